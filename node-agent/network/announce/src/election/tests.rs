//! Nodes on a simulated network, with the decisions of the real programs.

use skep_abi::neighbor::Meaning;

use super::*;
use crate::Link;

const ADDRESS: Addr = Addr::v4(0x0102_0304);

struct Host {
    wish: Wish,
    entry: PoolAddress,
    /// `None` while the agent is down.
    agent: Option<Election>,
    /// Frames reach only nodes on the same side.
    side: usize,
    shared: Node,
    /// The frames of ARP that it has sent.
    frames: u64,
}

struct Network {
    nodes: Vec<Host>,
    now: Millis,
    /// Where a client on side 0 sends its packets.
    client: Option<MacAddr>,
    /// The MAC address of a host on side 0 that answers too.
    stranger: Option<MacAddr>,
    /// Frames that the holders have received.
    questions: u64,
    passes_ipv6: bool,
    /// Whether broadcasts of ARP reach other nodes.
    floods_arp: bool,
}

impl Network {
    /// Nodes whose MAC addresses follow from the seed. They have agreed on a holder.
    fn settled(count: usize, seed: u64) -> Self {
        let mut network = Self::new(count, seed);
        network.run(SPREAD + 2 * ANNOUNCING);
        network
    }

    fn new(count: usize, seed: u64) -> Self {
        let node = |index: usize| {
            let link = Link { ifindex: 2, mac: Mac([2, seed as u16, index as u16]) };
            let wish = Wish { interest: Interest::Willing, link: Some(link), nodes: count };
            Host {
                wish,
                entry: PoolAddress::default(),
                agent: None,
                side: 0,
                shared: Node { held: 1, pause: 0 },
                frames: 0,
            }
        };
        let mut network = Self {
            nodes: (0..count).map(node).collect(),
            now: 0,
            client: None,
            stranger: None,
            questions: 0,
            passes_ipv6: true,
            floods_arp: true,
        };
        (0..count).for_each(|index| network.start_agent(index));
        network
    }

    /// The clocks of agents differ.
    fn clock(&self, index: usize) -> Millis {
        self.now + index as Millis * 37
    }

    fn start_agent(&mut self, index: usize) {
        let (now, node) = (self.clock(index), &mut self.nodes[index]);
        node.agent = Some(Election::new(ADDRESS, node.wish, &node.entry, now));
    }

    fn want(&mut self, index: usize, interest: Interest) {
        let (now, node) = (self.clock(index), &mut self.nodes[index]);
        node.wish.interest = interest;
        node.agent.as_mut().unwrap().set_wish(node.wish, now);
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].entry.is_held()).collect()
    }

    /// The only holder, which the client knows.
    #[track_caller]
    fn holder(&self) -> usize {
        let [holder] = self.holders()[..] else { panic!("holders: {:?}", self.holders()) };
        assert_eq!(self.client, Some(self.nodes[holder].entry.mac));
        holder
    }

    fn run(&mut self, duration: Millis) {
        let end = self.now + duration;
        while self.now < end {
            for index in 0..self.nodes.len() {
                let (now, node) = (self.clock(index), &mut self.nodes[index]);
                // The client sends all the time.
                if node.side == 0 && self.client == Some(node.entry.mac) {
                    node.agent.iter_mut().for_each(|agent| agent.reach(now));
                }
                let agent = node.agent.as_mut().filter(|agent| agent.due() <= now);
                if let Some(message) =
                    agent.and_then(|agent| agent.step(&mut node.entry, now, &mut node.shared))
                {
                    self.send(index, message);
                }
            }
            let wait = |(index, node): (usize, &Host)| {
                Some(node.agent.as_ref()?.due().saturating_sub(self.clock(index)))
            };
            self.now += self
                .nodes
                .iter()
                .enumerate()
                .filter_map(wait)
                .min()
                .unwrap_or(NEVER)
                .clamp(1, end - self.now);
        }
    }

    fn send(&mut self, from: usize, message: Message) {
        let Host { entry, side, .. } = self.nodes[from];
        let seen = |entry: &PoolAddress, role| Sighting {
            address: ADDRESS,
            asked: entry.asked,
            mac: entry.mac,
            role,
            reserved: 0,
        };
        let (meaning, to) = match message {
            Message::Probe(_) if !self.passes_ipv6 => return,
            Message::Question(to) | Message::Probe(to) => (Meaning::Question, to),
            Message::Announcement => (Meaning::Statement, None),
        };
        let is_arp = u64::from(!matches!(message, Message::Probe(_)));
        self.nodes[from].frames += is_arp;
        if side == 0 && meaning == Meaning::Statement {
            self.client = Some(entry.mac);
        }
        if !self.floods_arp && matches!(message, Message::Question(None) | Message::Announcement) {
            return;
        }
        if let (0, Message::Question(None), Some(mac)) = (side, message, self.stranger) {
            self.receive(
                from,
                Meaning::Statement,
                &Sighting { mac, role: role::STRANGER, ..Sighting::default() },
            );
        }
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if index == from || node.side != side || to.is_some_and(|to| to != node.entry.mac) {
                continue;
            }
            let answer = self.receive(index, meaning, &seen(&entry, entry.role));
            if answer != role::NONE {
                self.questions += 1;
                self.nodes[index].frames += is_arp;
                self.receive(from, Meaning::Statement, &seen(&self.nodes[index].entry, answer));
            }
        }
    }

    /// Returns the role in the answer.
    fn receive(&mut self, index: usize, meaning: Meaning, seen: &Sighting) -> u8 {
        let (now, node) = (self.clock(index), &mut self.nodes[index]);
        if node.entry.ifindex == 0 {
            return role::NONE;
        }
        node.agent.iter_mut().for_each(|agent| agent.reach(now));
        let reaction = node.entry.hear(meaning, seen);
        if let Some(agent) = node.agent.as_mut().filter(|_| reaction.report) {
            agent.hear(seen, now);
        }
        reaction.answer
    }

    fn power_off(&mut self, index: usize) {
        (self.nodes[index].agent, self.nodes[index].entry) = (None, PoolAddress::default());
    }
}

/// Networks of several sizes, at several times within a tick.
fn each(test: impl Fn(Network)) {
    for (count, seeds) in [(2, 40), (3, 40), (7, 20), (60, 3)] {
        for seed in 0..seeds {
            println!("{count} nodes, seed {seed}");
            let mut network = Network::settled(count, seed);
            network.run(seed * 23 + 1);
            test(network);
        }
    }
}

#[test]
fn a_lost_holder_is_replaced_within_a_second_and_does_not_return() {
    each(|mut network| {
        let lost = network.holder();
        network.power_off(lost);
        network.run(950);
        let successor = network.holder();
        network.start_agent(lost);
        network.run(10_000);
        assert_eq!(network.holder(), successor);
    });
}

#[test]
fn nodes_find_the_holder_where_switches_suppress_arp() {
    each(|mut network| {
        let holder = network.holder();
        network.floods_arp = false;
        let other = (holder + 1) % network.nodes.len();
        network.power_off(other);
        network.start_agent(other);
        for _ in 0..100 {
            network.run(100);
            assert_eq!(network.holders(), [holder]);
        }
        network.power_off(holder);
        network.run(2 * ANNOUNCING);
        assert_eq!(network.holders().len(), 1);
    });
}

#[test]
fn nothing_moves_while_agents_stop_and_start() {
    each(|mut network| {
        let holder = network.holder();
        for index in [holder, (holder + 1) % network.nodes.len()] {
            network.nodes[index].agent = None;
            network.run(3_000);
            network.start_agent(index);
            network.run(1_500);
            assert_eq!(network.holder(), holder);
        }
    });
}

#[test]
fn a_leaving_holder_answers_until_its_successor_does() {
    for interest in [Interest::None, Interest::LastResort] {
        each(|mut network| {
            let leaving = network.holder();
            network.want(leaving, interest);
            for _ in 0..100 {
                network.run(1);
                assert_ne!(network.holders(), [0; 0]);
            }
            assert_ne!(network.holder(), leaving);
        });
    }
}

#[test]
fn one_holder_remains_a_second_after_a_partition() {
    for (is_holder, has_agent) in [(true, true), (true, false), (false, true)] {
        each(|mut network| {
            let alone = (network.holder() + usize::from(!is_holder)) % network.nodes.len();
            network.nodes[alone].side = 1;
            network.nodes[alone].agent.take_if(|_| !has_agent);
            network.run(12_000);
            let of_clients: Vec<usize> =
                network.holders().into_iter().filter(|index| *index != alone).collect();
            assert_eq!((network.holders().len(), of_clients.len()), (2, 1));
            network.nodes[alone].side = 0;
            network.run(950);
            let holder = network.holder();
            assert!(holder == of_clients[0], "the node that was alone has won");
        });
    }
}

#[test]
fn a_node_of_last_resort_holds_an_address_only_while_no_other_wants_it() {
    let mut network = Network::new(3, 0);
    network.want(0, Interest::None);
    network.want(1, Interest::LastResort);
    network.want(2, Interest::None);
    network.run(60_000);
    assert_eq!(network.holder(), 1);
    network.want(2, Interest::Willing);
    network.run(50);
    assert_eq!(network.holder(), 2);
    network.want(1, Interest::None);
    network.want(2, Interest::None);
    network.run(HANDOVER + CHECK);
    assert!(network.nodes.iter().all(|node| node.entry == PoolAddress::default()));
}

#[test]
fn a_node_without_carrier_claims_nothing() {
    let mut network = Network::settled(1, 0);
    let (now, node) = (network.now, &mut network.nodes[0]);
    node.agent.as_mut().unwrap().set_wish(Wish { link: None, ..node.wish }, now);
    for duration in [1, 10_000] {
        network.run(duration);
        assert_eq!(network.holders(), [0; 0]);
    }
}

#[test]
fn a_stranger_keeps_its_address_but_cannot_take_one_or_prevent_a_failover() {
    let (mut network, stranger) = (Network::new(3, 0), [4, 4, 4]);
    let named =
        |network: &Network, index: usize| network.nodes[index].agent.as_ref().unwrap().status().stranger;
    network.stranger = Some(stranger);
    network.run(20_000);
    assert_eq!((network.holders(), named(&network, 0)), (vec![], Some(Mac(stranger))));
    network.stranger = None;
    network.run(10_000);
    let holder = network.holder();
    assert_eq!(named(&network, holder), None);
    network.stranger = Some(stranger);
    network.run(1_000);
    assert_eq!((network.holder(), named(&network, holder)), (holder, Some(Mac(stranger))));
    network.power_off(holder);
    network.run(950);
    assert_ne!(network.holder(), holder);
}

#[test]
fn many_nodes_take_turns_to_ask() {
    // In the last case, few nodes of a large cluster want the address.
    for (count, of) in [(30, 30), (300, 300), (3, 5_000)] {
        let mut network = Network::new(count, 0);
        for index in 0..count {
            network.nodes[index].wish.nodes = of;
            network.start_agent(index);
        }
        network.run(20_000);
        network.questions = 0;
        network.run(10_000);
        assert!((150..800).contains(&network.questions), "{count} nodes: {} questions", network.questions);
        let lost = network.holder();
        network.power_off(lost);
        network.run(950);
        assert_ne!(network.holder(), lost);
    }
}

#[test]
fn a_gap_at_another_node_leaves_the_address_and_its_clients_with_the_holder() {
    for gap in [1_000, 1_450, 3_000, 7_000] {
        each(|mut network| {
            let holder = network.holder();
            let other = (holder + 1) % network.nodes.len();
            network.nodes[other].side = 1;
            network.run(gap);
            // Just before it takes over, a node cannot tell the end of a gap from the loss of the holder.
            while network.nodes[other]
                .agent
                .as_ref()
                .is_some_and(|agent| agent.listens_on().is_some() && !agent.is_holding())
            {
                network.run(10);
            }
            network.nodes[other].side = 0;
            for _ in 0..200 {
                network.run(10);
                assert!(
                    network.nodes[holder].entry.is_held()
                        && network.client == Some(network.nodes[holder].entry.mac)
                );
            }
            assert_eq!(network.holder(), holder);
        });
    }
}

#[test]
fn at_rest_only_the_holder_sends_arp_unless_the_network_drops_ipv6() {
    each(|mut network| {
        let holder = network.holder();
        network.nodes.iter_mut().for_each(|node| node.frames = 0);
        network.run(8_000);
        assert!((9..=11).contains(&network.nodes.iter().map(|node| node.frames).sum::<u64>()));
        network.passes_ipv6 = false;
        network.run(8_000);
        assert_eq!(network.holder(), holder);
    });
}

#[test]
fn a_holder_of_many_addresses_asks_for_each_in_turn_with_fewer_than_ten_frames_a_second() {
    for count in [1, 10, 100] {
        let link = Link { ifindex: 2, mac: Mac([2, 0, 1]) };
        let wish = Wish { interest: Interest::Willing, link: Some(link), nodes: 1 };
        let entry = PoolAddress { ifindex: 2, mac: link.mac.0, role: role::HOLDER, ..PoolAddress::default() };
        let mut all: Vec<_> =
            (0..count).map(|at| (Election::new(Addr::v4(at), wish, &entry, 0), entry, 0)).collect();
        let (mut node, mut times) = (Node { held: all.len(), pause: 0 }, Vec::new());
        for now in (0..200_000).step_by(TICK as usize) {
            for (election, entry, asked) in all.iter_mut().filter(|(election, ..)| election.due() <= now) {
                if !matches!(election.step(entry, now, &mut node), Some(Message::Probe(_)))
                    && now > ANNOUNCING
                {
                    *asked += 1;
                    times.push(now);
                }
            }
        }
        assert!(
            times.windows(10).all(|ten| ten[9] - ten[0] > 1_000) && all.iter().all(|(.., asked)| *asked > 0),
            "{count}"
        );
    }
}
