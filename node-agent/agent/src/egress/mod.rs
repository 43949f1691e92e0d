//! The egress addresses on this node ([`skep_abi::egress`]): their entries, the interface to the other nodes, and the search for their holders
//! (`election`). Which pod gets which address is decided with its network policies.

mod election;

use crate::announce::{Addresses, ForEgress};
use crate::dataplane::DataplaneHandle;
use crate::routes::{Endpoints, egress_link};
use crate::status::{AgentStatus, Subject};
use anyhow::Context as _;
use election::{Election, Messages, Role, TICK};
use nix::sys::socket::{setsockopt, sockopt::SndBufForce};
use skep_abi::bytes_of;
use skep_abi::egress::{ETH_P_MESSAGE_BE, Header, Message, OVERHEAD, VNI, id};
use skep_announce::Interest;
use skep_dataplane::{EgressAddresses, Network, Remotes};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Interval at which the interface is checked, and the node's own addresses.
const CHECK: Duration = Duration::from_secs(2);
/// How long a new agent waits for a BGP session before it gives up the addresses of the former one.
const STARTUP: Duration = Duration::from_secs(30);
/// The shortest lease, which the agent renews several times meanwhile.
const SHORTEST_LEASE: Duration = Duration::from_secs(1);
/// Messages to lost neighbours wait in the kernel for seconds. They must leave room for those to other nodes.
const SEND_BUFFER: usize = 4 << 20;

/// The task.
pub(crate) struct Egress {
    /// The UDP port of the interface on all nodes.
    pub(crate) port: u16,
    /// The MTU of the network between nodes, if it is set.
    pub(crate) mtu: Option<u32>,
    pub(crate) addresses: Addresses,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) status: AgentStatus,
}

/// What lasts while addresses and nodes change.
struct Rounds {
    began: Instant,
    jitter: RandomState,
    /// Each with the position of the node whose turn it is.
    elections: BTreeMap<IpAddr, (Election, usize)>,
}

/// The way to the other nodes.
struct Link<'a> {
    endpoints: &'a Endpoints,
    /// None while the interface cannot be set up. Pods of this node can use its addresses all the same.
    socket: Option<UdpSocket>,
    /// Those of the addresses of nodes that this one is to hold and has.
    own: BTreeSet<IpAddr>,
    problems: Vec<String>,
}

/// Removes all addresses and the interface.
pub(crate) async fn remove(dataplane: &DataplaneHandle) -> anyhow::Result<()> {
    dataplane.0.egress_addresses()?.sync(&BTreeSet::new())?;
    egress_link::remove().await?;
    dataplane.0.set_egress_link(0, Ipv4Addr::UNSPECIFIED)?;
    dataplane.0.sync_egress_nodes(&[])?;
    Ok(dataplane.0.use_egress_addresses(false)?)
}

impl Egress {
    /// Runs until the agent exits. What an earlier agent has left stays until addresses and nodes are known.
    pub(crate) async fn run(self, mut endpoints: watch::Receiver<Option<Endpoints>>) {
        let mut wanted = self.addresses.egress();
        let mut rounds =
            Rounds { began: Instant::now(), jitter: RandomState::new(), elections: BTreeMap::new() };
        loop {
            let inputs = wanted.borrow_and_update().clone().zip(endpoints.borrow_and_update().clone());
            let changed = async {
                tokio::select! {
                    Ok(()) = wanted.changed() => {}
                    Ok(()) = endpoints.changed() => {}
                    else => std::future::pending().await,
                }
            };
            let mut changed = std::pin::pin!(changed);
            let Some((addresses, nodes)) = inputs else {
                changed.await;
                continue;
            };
            if let Err(error) = self.serve(&addresses, &nodes, &mut rounds, changed.as_mut()).await {
                let problem = format!("cannot update the egress addresses: {error:#}");
                tracing::warn!("{problem}");
                self.status.set_problems(Subject::Egress, vec![problem]);
                sleep(RETRY).await;
            }
        }
    }

    /// Serves these addresses until they or the nodes have `changed`.
    async fn serve(
        &self,
        addresses: &[ForEgress],
        endpoints: &Endpoints,
        rounds: &mut Rounds,
        mut changed: std::pin::Pin<&mut impl Future<Output = ()>>,
    ) -> anyhow::Result<()> {
        if addresses.is_empty() {
            rounds.elections.clear();
            self.addresses.set_held(BTreeMap::new());
            remove(&self.dataplane).await?;
            self.status.set_problems(Subject::Egress, Vec::new());
            changed.await;
            return Ok(());
        }
        let dataplane = &self.dataplane.0;
        dataplane.use_egress_addresses(true)?;
        let of_node = |(endpoint, ranges): &(Ipv4Addr, Vec<skep_base::cidr::IpNet>)| {
            Vec::from_iter(
                ranges
                    .iter()
                    .map(|range| (Network { addr: range.addr(), prefix: range.prefix_len() }, *endpoint)),
            )
        };
        dataplane.sync_egress_nodes(&Vec::from_iter(endpoints.others.iter().flat_map(of_node)))?;
        let mut map = dataplane.egress_addresses()?;
        let left_out = map.sync(&addresses.iter().map(|one| one.address).collect())?;
        let addresses = Vec::from_iter(addresses.iter().filter(|one| !left_out.contains(&one.address)));
        rounds.elections.retain(|address, _| addresses.iter().any(|one| one.address == *address));
        let (mut ticks, mut checks) = (interval(TICK), interval(CHECK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Frequent changes must not shorten the elections.
        ticks.reset();
        let mut link = Link { endpoints, socket: None, own: BTreeSet::new(), problems: Vec::new() };
        loop {
            tokio::select! {
                biased;
                _ = checks.tick() => {
                    self.check(&mut link, &addresses).await?;
                    let lost = addresses.iter().filter(|one| rounds.elections.get(&one.address).is_some_and(|(it, _)| it.is_lost()));
                    let no_room = left_out.iter().map(|address| {
                        format!("pods cannot use {address}: a cluster has room for 256 egress addresses with different hashes; use another one")
                    });
                    let all = link.problems.drain(..).chain(no_room).chain(lost.map(|one| self.without_holder(one)));
                    self.status.set_problems(Subject::Egress, all.collect());
                }
                () = &mut changed => return Ok(()),
                _ = ticks.tick() => self.round(&mut map, &addresses, &link, rounds)?,
            }
        }
    }

    fn without_holder(&self, ForEgress { address, policies, pool, .. }: &ForEgress) -> String {
        let holder = match pool {
            None => "the node in spec.nodeName runs and has that address",
            Some(pool) if pool.layer2 => "a node of its pool has an interface in that network",
            Some(_) => "a node of its pool has a BGP session",
        };
        format!(
            "no node answers for {address} of the EgressPolicy {}, so its connections are dropped: check that {holder}, and that UDP port {} \
             is open between the nodes",
            policies.join(", "),
            self.port
        )
    }

    /// Repairs the interface, and looks for the addresses that the node is to have itself.
    async fn check(&self, link: &mut Link<'_>, addresses: &[&ForEgress]) -> anyhow::Result<()> {
        link.own.clear();
        for one in addresses.iter().filter(|one| one.pool.is_none() && one.interest != Interest::None) {
            match self.dataplane.0.mtu_at(one.address)? {
                Some(_) => _ = link.own.insert(one.address),
                None => link.problems.push(format!(
                    "the EgressPolicy {} names this node, but no interface has {}: add the address to one",
                    one.policies.join(", "),
                    one.address
                )),
            }
        }
        let own = link.endpoints.own;
        let opened = async {
            let mtu = self
                .dataplane
                .0
                .mtu_at(own.into())?
                .with_context(|| format!("no interface has the node's address {own}"))?;
            let mtu = mtu.min(self.mtu.unwrap_or(mtu)).saturating_sub(OVERHEAD);
            egress_link::ensure(self.port, mtu, |ifindex| self.dataplane.0.set_egress_link(ifindex, own))
                .await?;
            link.socket.take().map_or_else(|| open_socket(own), Ok)
        };
        match opened.await {
            Ok(socket) => link.socket = Some(socket),
            Err(error) => link.problems.push(format!(
                "cannot set up {}, the interface to other nodes: {error:#}",
                egress_link::NAME
            )),
        }
        Ok(())
    }

    fn round(
        &self,
        map: &mut EgressAddresses,
        addresses: &[&ForEgress],
        link: &Link<'_>,
        rounds: &mut Rounds,
    ) -> anyhow::Result<()> {
        let (now, mut held) = (Remotes::now()?.as_nanos() as u64, BTreeMap::new());
        let (sender, others) = (u32::from_ne_bytes(link.endpoints.own.octets()), &link.endpoints.others);
        for one in addresses {
            let role = self.role(one, map, link, rounds.began.elapsed() < STARTUP)?;
            let new = || (Election::new(rounds.jitter.hash_one(one.address)), 0);
            let (election, turn) = rounds.elections.entry(one.address).or_insert_with(new);
            let (before, was_held) = (map.get(one.address)?, election.is_held());
            let mut entry = before;
            let messages = election.step(&mut entry, role, now, others.len());
            if entry != before {
                map.set(&entry)?;
            }
            if was_held != election.is_held() {
                tracing::info!(address = %one.address, held = !was_held, "the holder of an egress address has changed");
            }
            held.extend(election.is_held().then_some((one.address, entry.term)));
            let (message, first, count) = match messages {
                Messages::Questions(count) => (Message { sender, ..Message::default() }, entry.holder, count),
                Messages::Claims(count) => (entry.claim(sender), 0, count),
                Messages::None => continue,
            };
            let first = Some(Ipv4Addr::from(first.to_ne_bytes())).filter(|holder| !holder.is_unspecified());
            let in_turn = others.iter().cycle().skip(*turn).take(count).map(|(endpoint, _)| *endpoint);
            let datagram = datagram(one.address, &message);
            for (to, socket) in first
                .into_iter()
                .chain(in_turn.filter(|to| Some(*to) != first))
                .zip(link.socket.iter().cycle())
            {
                // A failure is like a message that the network has lost.
                let _ = socket.send_to(&datagram, (to, self.port));
            }
            *turn = (*turn + count).checked_rem(others.len()).unwrap_or(0);
        }
        self.addresses.set_held(held);
        Ok(())
    }

    fn role(
        &self,
        one: &ForEgress,
        map: &EgressAddresses,
        link: &Link<'_>,
        is_starting: bool,
    ) -> anyhow::Result<Role> {
        let candidate = |lease: Duration| Role::Candidate {
            lease: lease.max(SHORTEST_LEASE),
            is_last_resort: one.interest != Interest::Willing,
        };
        Ok(match &one.pool {
            Some(pool) if pool.layer2 => Role::OnLink { is_held: map.is_held_on_link(one.address)? },
            _ if one.interest == Interest::None => Role::Watcher,
            Some(pool) => self
                .addresses
                .routed_for(pool)
                .map_or(if is_starting { Role::Undecided } else { Role::Watcher }, candidate),
            None if link.own.contains(&one.address) => candidate(Duration::MAX),
            None => Role::Watcher,
        })
    }
}

fn open_socket(own: Ipv4Addr) -> anyhow::Result<UdpSocket> {
    let socket = UdpSocket::bind((own, 0))?;
    socket.set_nonblocking(true)?;
    // In a user namespace, only the usual size is allowed.
    let _ = setsockopt(&socket, SndBufForce, &SEND_BUFFER);
    Ok(socket)
}

/// A message in VXLAN (RFC 7348, section 5).
fn datagram(address: IpAddr, message: &Message) -> Vec<u8> {
    const HAS_VNI: [u8; 4] = [8, 0, 0, 0];
    let header = Header::new(id(&address.into()), ETH_P_MESSAGE_BE);
    [&HAS_VNI, &(VNI << 8).to_be_bytes(), bytes_of(&header), bytes_of(message)].concat()
}
