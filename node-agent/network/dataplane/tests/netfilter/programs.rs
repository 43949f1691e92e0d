//! The clients and servers of one world during one sequence: they carry out its actions, and report what they observe.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::os::fd::AsFd as _;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use skep_testing::wait;
use socket2::{Domain, Socket, Type};

use super::cluster::{Family, Host, SERVED, Target};
use super::machines::Machines;
use super::sequence::{Action, Bind, Client, Flags, Number, Protocol, Sequence, Side};
use super::sockets::{self, for_socket, plain, receive, set};
use crate::common::packet::{IcmpError, Ip, Packet};

/// How long a handshake may take after its first answer, in milliseconds. A server in TIME_WAIT may answer with an ACK, and then the client
/// repeats its SYN.
const HANDSHAKE: u16 = 2500;

/// A connection, datagram or ping at a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) server: Host,
    pub(super) source: SocketAddr,
    /// The port of the client's socket.
    pub(super) own_port: u16,
    /// Whether the socket's last datagram to this target had the same server and source.
    pub(super) is_as_before: bool,
}

/// What else a program observes. The numbers are those of the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A socket is connected, and `getpeername` shows this.
    Peer(SocketAddr),
    Datagram(usize, SocketAddr),
    Data(usize, Side),
    End(usize, Side),
    /// The result of a call, or a pending error.
    Error(usize, Side, Errno),
    /// An error at a UDP server.
    Bounce(Host, Errno),
}

/// What the programs observe after a step.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    /// Whether the step applied to its socket.
    pub(super) is_done: bool,
    pub(super) arrivals: Vec<Arrival>,
    pub(super) events: Vec<Event>,
    /// The destination that a client's error queue names.
    pub(super) quoted: Option<SocketAddr>,
}

impl Outcome {
    fn note<T>(&mut self, client: usize, side: Side, result: io::Result<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => errno(&error),
        };
        let event = Event::Error(client, side, error);
        if !matches!(error, Errno::EAGAIN | Errno::EINPROGRESS) && !self.events.contains(&event) {
            self.events.push(event);
        }
        None
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for Arrival { server, source, is_as_before, .. } in &self.arrivals {
            write!(f, "at {server:?} from {source}{}; ", if *is_as_before { " as before" } else { "" })?;
        }
        self.quoted.iter().try_for_each(|to| write!(f, "an error about {to}; "))?;
        write!(f, "{:?}", self.events)
    }
}

/// A rule that rejects a datagram of the node makes the call fail with `EPERM`, and sends an ICMP error, too.
fn errno(error: &io::Error) -> Errno {
    match Errno::from_raw(error.raw_os_error().unwrap()) {
        Errno::EPERM => Errno::ECONNREFUSED,
        other => other,
    }
}

/// One side of a TCP connection, as its packets show it.
#[derive(Clone, Copy)]
struct Half {
    host: Host,
    own: SocketAddr,
    peer: SocketAddr,
    first: u32,
    next: u32,
    has_sent_fin: bool,
    has_read_fin: bool,
}

/// A client with its connection or its requests.
#[derive(Default)]
struct Flow {
    /// The client's socket, and the one that the server has accepted.
    ends: [Option<Socket>; 2],
    is_bound: bool,
    /// Whether its client has closed, and another one uses the port. It does not matter when the server notices that.
    is_replaced: bool,
    peer: Option<Target>,
    halves: Option<[Half; 2]>,
    requests: HashMap<Target, Arrival>,
}

pub(super) struct Programs<'a> {
    machines: &'a Machines,
    family: Family,
    clients: &'a [Client],
    flows: Vec<Flow>,
    servers: Vec<(Host, Protocol, Socket)>,
}

impl<'a> Programs<'a> {
    pub(super) fn new(machines: &'a Machines, sequence: &'a Sequence) -> Self {
        let flows = sequence.clients.iter().map(|_| Flow::default()).collect();
        Self { machines, family: sequence.family, clients: &sequence.clients, flows, servers: Vec::new() }
    }

    /// Creates the sockets of these hosts. They stay in the cgroup that the process has now.
    pub(super) fn start(&mut self, is_due: impl Fn(Host) -> bool) {
        for host in Host::ALL.into_iter().filter(|host| is_due(*host)) {
            self.machines.enter(host);
            for (index, client) in self.clients.iter().enumerate().filter(|(_, client)| client.host == host) {
                self.flows[index].ends[0] = Some(self.socket(client.protocol, client.is_mapped, Type::DGRAM));
            }
            for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Ping] {
                if self.clients.iter().any(|client| client.protocol == protocol) {
                    let socket = self.socket(protocol, false, Type::RAW);
                    let port = if protocol == Protocol::Ping { 0 } else { SERVED };
                    socket.bind(&SocketAddr::new(host.address(self.family), port).into()).unwrap();
                    if protocol == Protocol::Tcp {
                        socket.listen(8).unwrap();
                    }
                    self.servers.push((host, protocol, socket));
                }
            }
        }
    }

    fn socket(&self, protocol: Protocol, is_mapped: bool, for_pings: Type) -> Socket {
        let domain = if is_mapped { Domain::IPV6 } else { self.family.pick(Domain::IPV4, Domain::IPV6) };
        let icmp = self.family.pick(socket2::Protocol::ICMPV4, socket2::Protocol::ICMPV6);
        let (kind, number) = match protocol {
            Protocol::Tcp => (Type::STREAM, None),
            Protocol::Udp => (Type::DGRAM, None),
            Protocol::Ping => (for_pings, Some(icmp)),
        };
        let socket = Socket::new(domain, kind.nonblocking(), number).unwrap();
        socket.set_reuse_address(protocol == Protocol::Tcp).unwrap();
        if protocol == Protocol::Tcp {
            socket.set_tcp_nodelay(true).unwrap();
        }
        if kind != Type::RAW {
            set(&socket, libc::SOL_IP, libc::IP_RECVERR, 1);
            if domain == Domain::IPV6 {
                set(&socket, libc::SOL_IPV6, libc::IPV6_RECVERR, 1);
            }
        }
        socket
    }

    /// The target of an action, or else the one to which the client is connected.
    pub(super) fn target(&self, index: usize, action: Action) -> Option<Target> {
        match action {
            Action::Connect(to) | Action::SendTo(to) | Action::Answer(to) | Action::Reject(to) => Some(to),
            _ => self.flows[index].peer,
        }
    }

    /// The server of a client's TCP connection.
    pub(super) fn server(&self, index: usize) -> Option<Host> {
        self.flows[index].halves.map(|halves| halves[1].host)
    }

    /// Carries out an action. The client's packets get this DSCP.
    pub(super) fn act(&mut self, index: usize, action: Action, dscp: u8) -> Outcome {
        if let Some(socket) = &self.flows[index].ends[0] {
            let (level, name) =
                self.family.pick((libc::SOL_IP, libc::IP_TOS), (libc::SOL_IPV6, libc::IPV6_TCLASS));
            set(socket, level, name, i32::from(dscp << 2));
        }
        let mut outcome = Outcome::default();
        let done = match self.clients[index].protocol {
            Protocol::Tcp => self.use_connection(index, action, dscp, &mut outcome),
            _ => self.use_datagrams(index, action, &mut outcome),
        };
        outcome.is_done = done.is_some();
        self.observe(&mut outcome);
        if let (Action::Send | Action::SendTo(_), [arrival]) = (action, &mut outcome.arrivals[..]) {
            let (target, flow) = (self.target(index, action).unwrap(), &mut self.flows[index]);
            arrival.own_port = plain(&flow.ends[0].as_ref().unwrap().local_addr().unwrap()).port();
            let last = flow.requests.insert(target, *arrival);
            arrival.is_as_before =
                last.is_some_and(|last| (last.server, last.source) == (arrival.server, arrival.source));
        }
        outcome
    }

    /// Binds a client's socket at its first use; `None` if it is closed, or its port is in use.
    fn bind(&mut self, index: usize) -> Option<()> {
        let (client, flow) = (self.clients[index], &mut self.flows[index]);
        let socket = flow.ends[0].as_ref()?;
        if !flow.is_bound && (client.bind, client.port) != (Bind::Any, 0) {
            let address = match client.bind {
                Bind::Any if client.is_mapped => Ipv6Addr::UNSPECIFIED.into(),
                Bind::Any => self.family.plan().any,
                Bind::Own => client.host.address(self.family),
                Bind::Loopback => Ipv4Addr::LOCALHOST.into(),
            };
            match socket.bind(&for_socket((address, client.port).into(), client.is_mapped)) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return None,
                bound => bound.unwrap(),
            }
        }
        flow.is_bound = true;
        Some(())
    }

    fn use_datagrams(&mut self, index: usize, action: Action, outcome: &mut Outcome) -> Option<()> {
        let (client, family) = (self.clients[index], self.family);
        let address = |target: Target| for_socket(target.address(family), client.is_mapped);
        // For a ping socket, this is an echo request.
        let mut data = vec![0; if client.is_large { 3000 } else { 8 }];
        data[0] = family.pick(8, 128);
        if let Action::Connect(_) | Action::SendTo(_) = action {
            self.bind(index)?;
        }
        let flow = &mut self.flows[index];
        match action {
            Action::Connect(target) => {
                let socket = flow.ends[0].as_ref()?;
                if outcome.note(index, Side::Client, socket.connect(&address(target))).is_some() {
                    flow.peer = Some(target);
                    outcome.events.push(Event::Peer(plain(&socket.peer_addr().unwrap())));
                }
            }
            Action::Disconnect => sockets::disconnect(flow.peer.take().and(flow.ends[0].as_ref())?),
            Action::SendTo(target) => {
                outcome.note(index, Side::Client, flow.ends[0].as_ref()?.send_to(&data, &address(target)));
            }
            Action::Send => {
                outcome.note(index, Side::Client, flow.peer.and(flow.ends[0].as_ref())?.send(&data));
            }
            Action::Answer(target) | Action::Reject(target) if client.protocol == Protocol::Udp => {
                let Arrival { server, source, .. } = *flow.requests.get(&target)?;
                if action == Action::Reject(target) {
                    let about = Packet::udp(
                        Ip::new(source.ip(), server.address(family)),
                        source.port(),
                        SERVED,
                        true,
                    );
                    self.complain(server, &about);
                } else {
                    let (.., socket) =
                        self.servers.iter().find(|(at, of, _)| (*at, *of) == (server, Protocol::Udp))?;
                    let error = socket.send_to(&data, &source.into()).err();
                    outcome.events.extend(error.map(|error| Event::Bounce(server, errno(&error))));
                }
            }
            Action::Close(_) => drop(flow.ends[0].take()?),
            _ => return None,
        }
        Some(())
    }

    /// Sends an ICMP error about a packet to a host.
    fn complain(&self, host: Host, about: &Packet) {
        let from = if host.is_local() { about.dst() } else { self.family.router() };
        self.machines
            .inject(host, &Packet::icmp_error(Ip::new(from, about.src()), IcmpError::PortClosed, about));
    }

    fn connect(&mut self, index: usize, target: Target, outcome: &mut Outcome) -> Option<()> {
        self.bind(index)?;
        // Unless the handshake succeeds, the socket is closed, so that no timer repeats its SYN.
        let (client, socket) = (self.clients[index], self.flows[index].ends[0].take()?);
        for (other, flow) in self.clients.iter().zip(&mut self.flows) {
            let is_closed = flow.halves.is_some() && flow.ends[0].is_none();
            flow.is_replaced |= is_closed && (other.host, other.port) == (client.host, client.port);
        }
        outcome.note(
            index,
            Side::Client,
            socket.connect(&for_socket(target.address(self.family), client.is_mapped)),
        );
        self.machines.settle();
        if sockets::has_heard(&socket) {
            poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], HANDSHAKE).unwrap();
        }
        outcome.note(index, Side::Client, socket.take_error().unwrap().map_or(Ok(()), Err));
        let Ok(peer) = socket.peer_addr() else { return Some(()) };
        outcome.events.push(Event::Peer(plain(&peer)));
        let mut accepted = None;
        let _ = wait::within(Duration::from_millis(HANDSHAKE.into()), || {
            let mut listeners = self.servers.iter().filter(|(_, protocol, _)| *protocol == Protocol::Tcp);
            accepted = listeners.find_map(|(host, _, listener)| Some((*host, listener.accept().ok()?)));
            accepted.is_some()
        });
        let Some((server, (other, source))) = accepted else { return Some(()) };
        other.set_nonblocking(true).unwrap();
        let (own, source, numbers) =
            (plain(&socket.local_addr().unwrap()), plain(&source), sockets::next_numbers(&socket));
        outcome.arrivals.push(Arrival { server, source, own_port: own.port(), is_as_before: false });
        let half = |host, own, peer, next: u32| Half {
            host,
            own,
            peer,
            first: next.wrapping_sub(1),
            next,
            has_sent_fin: false,
            has_read_fin: false,
        };
        let halves = [
            half(client.host, own, self.machines.destination(client.host, &socket), numbers[0]),
            half(server, Target::Direct(server).address(self.family), source, numbers[1]),
        ];
        let flow = &mut self.flows[index];
        (flow.ends, flow.peer, flow.halves) = ([Some(socket), Some(other)], Some(target), Some(halves));
        Some(())
    }

    fn use_connection(
        &mut self,
        index: usize,
        action: Action,
        dscp: u8,
        outcome: &mut Outcome,
    ) -> Option<()> {
        if let Action::Connect(target) = action {
            return self.connect(index, target, outcome);
        }
        let Flow { ends, halves, .. } = &mut self.flows[index];
        let halves = halves.as_mut()?;
        match action {
            Action::Write(side) | Action::Shutdown(side) => {
                let (socket, half) = (ends[side as usize].as_ref()?, &mut halves[side as usize]);
                if half.has_sent_fin {
                    return None;
                }
                half.has_sent_fin = action == Action::Shutdown(side);
                half.next = half.next.wrapping_add(1);
                let result = if half.has_sent_fin {
                    socket.shutdown(Shutdown::Write)
                } else {
                    socket.send(&[0]).map(drop)
                };
                outcome.note(index, side, result);
            }
            Action::Close(side) | Action::Abort(side) => {
                let (socket, half) = (ends[side as usize].take()?, &mut halves[side as usize]);
                socket.set_linger((action == Action::Abort(side)).then_some(Duration::ZERO)).unwrap();
                half.next =
                    half.next.wrapping_add((action == Action::Close(side) && !half.has_sent_fin).into());
            }
            Action::Stray(side, flags, number) => {
                let (half, other) = (halves[side as usize], halves[1 - side as usize]);
                let number = match number {
                    Number::First => half.first,
                    Number::Behind => half.next.wrapping_sub(1000),
                    Number::Ahead => half.next.wrapping_add(1000),
                    Number::Far => half.next.wrapping_add(1 << 30),
                };
                self.machines
                    .inject(half.host, &segment([half.own, half.peer], flags, [number, other.next], dscp));
            }
            Action::Complain(side) => {
                let (half, other) = (halves[side as usize], halves[1 - side as usize]);
                self.complain(
                    half.host,
                    &segment([half.peer, half.own], Flags::Ack, [other.next, half.next], 0),
                );
            }
            _ => return None,
        }
        Some(())
    }

    /// Reads from all sockets until nothing more happens.
    pub(super) fn observe(&mut self, outcome: &mut Outcome) {
        self.read(outcome);
        // A delayed ACK would pass at some later step. The option sends it, if everything was read.
        for flow in self.flows.iter().filter(|flow| flow.halves.is_some()) {
            flow.ends.iter().flatten().for_each(|socket| socket.set_tcp_quickack(true).unwrap());
        }
        self.read(outcome);
    }

    fn read(&mut self, outcome: &mut Outcome) {
        self.machines.settle();
        for (index, flow) in self.flows.iter_mut().enumerate().filter(|(_, flow)| flow.is_bound) {
            for side in [Side::Client, Side::Server] {
                let Some(mut socket) = flow.ends[side as usize].as_ref() else { continue };
                outcome.note(index, side, socket.take_error().unwrap().map_or(Ok(()), Err));
                let Some(halves) = &mut flow.halves else {
                    outcome.quoted =
                        drain(socket, libc::MSG_ERRQUEUE).last().map(|(_, to)| to).or(outcome.quoted);
                    outcome.events.extend(drain(socket, 0).map(|(_, from)| Event::Datagram(index, from)));
                    continue;
                };
                match outcome.note(index, side, socket.read(&mut [0; 64])) {
                    Some(1..) => outcome.events.push(Event::Data(index, side)),
                    Some(0) if !std::mem::replace(&mut halves[side as usize].has_read_fin, true) => {
                        outcome.events.push(Event::End(index, side));
                    }
                    _ => {}
                }
            }
        }
        outcome.events.retain(
            |event| !matches!(event, Event::Error(of, ..) | Event::End(of, _) if self.flows[*of].is_replaced),
        );
        for (server, protocol, socket) in
            self.servers.iter().filter(|(_, protocol, _)| *protocol != Protocol::Tcp)
        {
            if let Some(error) = socket.take_error().unwrap() {
                let event = Event::Bounce(*server, errno(&error));
                outcome.events.extend((!outcome.events.contains(&event)).then_some(event));
                drain(socket, libc::MSG_ERRQUEUE).for_each(drop);
            }
            // A raw socket gets all ICMP messages, for IPv4 with the IP header.
            let (at, echo_request) = self.family.pick((20, 8), (0, 128));
            let requests =
                drain(socket, 0).filter(|(bytes, _)| *protocol == Protocol::Udp || bytes[at] == echo_request);
            let arrival = |(_, source)| Arrival { server: *server, source, own_port: 0, is_as_before: false };
            outcome.arrivals.extend(requests.map(arrival));
        }
    }
}

impl Drop for Programs<'_> {
    fn drop(&mut self) {
        for socket in self.flows.iter().flat_map(|flow| flow.ends.iter().flatten()) {
            let _ = socket.set_linger(Some(Duration::ZERO));
        }
    }
}

fn drain(socket: &Socket, flags: i32) -> impl Iterator<Item = (Vec<u8>, SocketAddr)> {
    std::iter::from_fn(move || receive(socket, flags))
}

/// A TCP segment without data, with its sequence and acknowledgment number.
fn segment([from, to]: [SocketAddr; 2], flags: Flags, numbers: [u32; 2], dscp: u8) -> Packet {
    let (ports, numbers) = ([from.port(), to.port()].map(u16::to_be_bytes), numbers.map(u32::to_be_bytes));
    let header =
        [ports.as_flattened(), numbers.as_flattened(), &[0x50, flags as u8, 2, 0, 0, 0, 0, 0]].concat();
    let mut packet = Packet::with_extensions(Ip::new(from.ip(), to.ip()), &[], 6, &header).seal(16);
    // The kernel computes the checksum of an IPv4 header.
    let class = u16::from(dscp) << if from.is_ipv4() { 2 } else { 6 };
    packet.0[14..16].iter_mut().zip(class.to_be_bytes()).for_each(|(byte, bits)| *byte |= bits);
    packet
}
