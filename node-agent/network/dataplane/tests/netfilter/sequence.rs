//! Sequences of socket calls, packets and changes, and their generator. Any step may be left out: one that does not apply does nothing.

use std::fmt;

use skep_dataplane::Forwarding;
use skep_testing::Random;

use super::cluster::{Endpoints, Family, HOST_PORTS, Host, Service, Target};
use crate::common::world::FORWARDINGS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Tcp,
    Udp,
    /// ICMP echo, whose identifier is the port.
    Ping,
}

/// The address to which a socket is bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bind {
    Any,
    Own,
    Loopback,
}

/// A socket of a client. It is bound at its first use, unless it has neither an address nor a port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub(super) host: Host,
    pub(super) protocol: Protocol,
    pub(super) bind: Bind,
    pub(super) port: u16,
    /// Whether it is an IPv6 socket that uses IPv4.
    pub(super) is_mapped: bool,
    /// Whether its datagrams and their answers need fragments.
    pub(super) is_large: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

/// The flags of a stray segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Flags {
    Syn = 0x02,
    Rst = 0x04,
    Ack = 0x10,
    FinAck = 0x11,
    SynAck = 0x12,
    RstAck = 0x14,
}

/// The sequence number of a stray segment. None is the next one that the receiver expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Number {
    /// That of the sender's SYN.
    First,
    Behind,
    /// In the window, as if the segment had overtaken others.
    Ahead,
    Far,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Connect(Target),
    Disconnect,
    SendTo(Target),
    /// A datagram to the socket's peer.
    Send,
    /// The server that got the last datagram for this target answers it.
    Answer(Target),
    /// That server, or a router before it, sends an ICMP error about the datagram.
    Reject(Target),
    Write(Side),
    Shutdown(Side),
    Close(Side),
    /// Closes with a reset.
    Abort(Side),
    Stray(Side, Flags, Number),
    /// This side, or a router before it, sends an ICMP error about a segment.
    Complain(Side),
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// An action on the client with this index, or on its connection.
    On(usize, Action),
    Endpoints(Service, Vec<Host>),
    /// Seconds pass.
    Wait(u32),
}

#[derive(Clone, Debug)]
pub(super) struct Sequence {
    pub(super) family: Family,
    pub(super) forwarding: Forwarding,
    pub(super) endpoints: Endpoints,
    pub(super) clients: Vec<Client>,
    pub(super) steps: Vec<Step>,
}

/// Source ports at the ends of the ranges that netfilter and Skep treat differently, and with the numbers of front ends.
const PORTS: [u16; 17] = [
    0, 0, 1, 123, 511, 512, 1023, 1024, 7000, 29_999, 30_080, 30_081, 40_000, 51_842, 51_842, 61_000, 65_535,
];
/// No sum of these and one [`MOMENT`] is just below a timeout, so the real time that a sequence takes does not matter.
const WAITS: [u32; 7] = [16, 16, 16, 48, 112, 320, 4000];
const MOMENT: u32 = 5;

/// Each sequence has few hosts, ports and targets, so that its flows meet.
struct Generator {
    random: Random,
    sequence: Sequence,
    hosts: Vec<Host>,
    protocols: Vec<Protocol>,
    ports: Vec<u16>,
    backends: Vec<Host>,
    targets: Vec<Target>,
    /// For each client, the targets that it has used; the last one at the end.
    used: Vec<Vec<Target>>,
}

/// Between one and `most` picks.
fn few<T: Clone>(random: &mut Random, of: &[T], most: usize) -> Vec<T> {
    (0..=random.below(most)).map(|_| random.pick(of)).collect()
}

impl Generator {
    fn new(seed: u64) -> Self {
        use {Host::*, Protocol::*};
        let mut random = Random::named(seed, "netfilter");
        let count = 1 + random.below(3_usize);
        let backends = random.sample(Host::BACKENDS.to_vec(), count);
        let mut all = vec![Target::Direct(Outside); 3];
        all.extend([Service::Time, Service::Dns, Service::Local].iter().flat_map(|service| service.fronts()));
        all.extend([Service::Time, Service::Dns].map(Target::ClusterIp));
        all.extend((0..4).map(|_| Target::Direct(random.pick(&backends))));
        all.extend(HOST_PORTS.map(|(pod, _)| Target::HostPort(pod)));
        all.push(random.pick(&Service::Deaf.fronts()));
        let closed = Target::Closed(random.pick(&Host::ALL));
        all.extend([
            random.pick(&[closed, closed, Target::OtherPort(Service::Time)]),
            Target::Loopback(PodA),
        ]);
        let count = 2 + random.below(4_usize);
        Self {
            sequence: Sequence {
                family: random.pick(&Family::ALL),
                forwarding: random.pick(&FORWARDINGS),
                endpoints: Endpoints::default(),
                clients: Vec::new(),
                steps: Vec::new(),
            },
            hosts: few(
                &mut random,
                &[PodA, PodA, PodB, MeshPod, Node, Node, Outside, Outside, Outside, FarPod],
                3,
            ),
            protocols: few(&mut random, &[Tcp, Tcp, Tcp, Tcp, Udp, Udp, Udp, Udp, Ping], 2),
            ports: few(&mut random, &PORTS, 2),
            targets: random.sample(all, count),
            used: Vec::new(),
            backends,
            random,
        }
    }

    fn endpoints(&mut self, service: Service) -> Vec<Host> {
        // Nothing shows which endpoint has refused a flow, so netfilter could not make the same choice.
        let most = if service == Service::Deaf { 1 } else { 3 };
        let count = if self.random.one_in(12) { 0 } else { 1 + self.random.below(most) };
        self.random.sample(self.backends.clone(), count)
    }

    fn target(&mut self, client: Client) -> Target {
        let is_v4 = self.sequence.family == Family::V4;
        let fits = |target: &Target| match *target {
            Target::Loopback(_) => client.host == Host::Node && is_v4 && client.protocol != Protocol::Ping,
            _ if client.bind == Bind::Loopback => false,
            Target::Direct(host) | Target::Closed(host) => host.is_local() || client.host.is_local(),
            // Its own node translates all other addresses.
            _ if client.host == Host::FarPod => false,
            Target::Balancer(_) => client.protocol != Protocol::Ping,
            _ => true,
        };
        let fitting: Vec<Target> = self.targets.iter().copied().filter(fits).collect();
        self.random.choose(&fitting).copied().unwrap_or(Target::Direct(Host::PodA))
    }

    fn push(&mut self, client: usize, action: Action) {
        self.sequence.steps.push(Step::On(client, action));
    }

    fn open(&mut self) {
        let (random, is_v4) = (&mut self.random, self.sequence.family == Family::V4);
        let protocol = random.pick(&self.protocols);
        let mut client = Client {
            host: random.pick(&self.hosts),
            protocol,
            bind: random.pick(&[Bind::Any, Bind::Any, Bind::Own]),
            port: if random.one_in(8) { 0 } else { random.pick(&self.ports) },
            is_mapped: is_v4 && protocol != Protocol::Ping && random.one_in(5),
            is_large: protocol != Protocol::Tcp && random.one_in(5),
        };
        let (index, target) = (self.used.len(), self.target(client));
        if matches!(target, Target::Loopback(_)) && self.random.one_in(2) {
            client.bind = Bind::Loopback;
        }
        self.sequence.clients.push(client);
        self.used.push(vec![target]);
        match protocol {
            Protocol::Tcp => self.push(index, Action::Connect(target)),
            _ => self.request(index, target),
        }
    }

    /// A datagram by one of the calls, and mostly its answer.
    fn request(&mut self, index: usize, target: Target) {
        let is_udp = self.sequence.clients[index].protocol == Protocol::Udp;
        if is_udp && self.random.one_in(4) {
            self.push(index, Action::Connect(target));
            self.push(index, Action::Send);
        } else {
            self.push(index, Action::SendTo(target));
        }
        if is_udp && self.random.percent(70) {
            self.push(index, Action::Answer(target));
        }
    }

    fn use_datagrams(&mut self, index: usize) {
        let known = self.random.pick(&self.used[index]);
        let action = match self.random.below(16) {
            0..=3 => return self.request(index, known),
            4..=7 => {
                let target = self.target(self.sequence.clients[index]);
                self.used[index].push(target);
                return self.request(index, target);
            }
            8..=11 => Action::Answer(known),
            12 => Action::Send,
            13 => Action::Disconnect,
            14 => Action::Reject(known),
            _ => Action::Close(Side::Client),
        };
        self.push(index, action);
    }

    fn use_connection(&mut self, index: usize) {
        use {Flags::*, Number::*};
        let random = &mut self.random;
        let (side, other) = random.pick(&[(Side::Client, Side::Server), (Side::Server, Side::Client)]);
        let action = match random.below(16) {
            0..=5 => Action::Write(side),
            6..=10 => {
                let flags = random.pick(&[Rst, Rst, RstAck, FinAck, FinAck, Syn, SynAck, Ack]);
                Action::Stray(side, flags, random.pick(&[First, Behind, Ahead, Far, Far]))
            }
            11 => Action::Shutdown(side),
            12 => Action::Abort(side),
            13 => Action::Complain(side),
            14 => Action::Close(side),
            _ => {
                self.push(index, Action::Close(other));
                Action::Close(side)
            }
        };
        self.push(index, action);
    }

    fn step(&mut self) {
        let count = self.used.len();
        match self.random.below(20) {
            _ if count == 0 => self.open(),
            0..=3 if count < 8 => self.open(),
            4 | 5 => {
                let has_moment = self.sequence.steps.iter().any(|step| matches!(step, Step::Wait(MOMENT)));
                let is_moment = !has_moment && self.random.one_in(5);
                self.sequence.steps.push(Step::Wait(if is_moment {
                    MOMENT
                } else {
                    self.random.pick(&WAITS)
                }));
            }
            6 => {
                if let Some(service) = self.random.pick(&self.targets).service() {
                    let endpoints = self.endpoints(service);
                    self.sequence.steps.push(Step::Endpoints(service, endpoints));
                }
            }
            _ => {
                let index = self.random.below(count).max(self.random.below(count));
                match self.sequence.clients[index].protocol {
                    Protocol::Tcp => self.use_connection(index),
                    _ => self.use_datagrams(index),
                }
            }
        }
    }
}

impl Sequence {
    pub(super) fn of(seed: u64) -> Self {
        let mut generator = Generator::new(seed);
        generator.sequence.endpoints = Service::ALL.map(|service| generator.endpoints(service));
        (0..30).for_each(|_| generator.step());
        // At the end, each connection shows whether it still works.
        for index in 0..generator.used.len() {
            if generator.sequence.clients[index].protocol == Protocol::Tcp {
                generator.push(index, Action::Write(Side::Server));
            }
        }
        generator.sequence
    }

    /// The sequences that lack one step or one endpoint.
    pub(super) fn smaller(&self) -> Vec<Self> {
        let changed = |change: &dyn Fn(&mut Self)| {
            let mut copy = self.clone();
            change(&mut copy);
            copy
        };
        let last = self.steps.len() - 1;
        let steps = (0..last).rev().map(|at| changed(&|copy| drop(copy.steps.remove(at))));
        let shared = self.endpoints.iter().enumerate().filter(|(_, hosts)| hosts.len() > 1);
        let places = shared.flat_map(|(service, hosts)| (0..hosts.len()).map(move |at| (service, at)));
        steps
            .chain(places.map(|(service, at)| changed(&|copy| _ = copy.endpoints[service].remove(at))))
            .collect()
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  {:?}, forwarding {:?}", self.family, self.forwarding)?;
        for service in Service::ALL {
            let is_used = self.steps.iter().any(|step| {
                matches!(step, Step::On(_, Action::Connect(to) | Action::SendTo(to)) if to.service() == Some(service))
            });
            if is_used {
                write!(f, ", {service:?} at {:?}", self.endpoints[service as usize])?;
            }
        }
        self.steps.iter().try_for_each(|step| match step {
            Step::On(index, action) => {
                let Client { host, protocol, bind, port, is_mapped, is_large } = self.clients[*index];
                let mapped = if is_mapped { ", mapped" } else { "" };
                let large = if is_large { ", large" } else { "" };
                write!(
                    f,
                    "\n  socket {index} ({host:?}, {protocol:?}, {bind:?}:{port}{mapped}{large}): {action:?}"
                )
            }
            other => write!(f, "\n  {other:?}"),
        })
    }
}
