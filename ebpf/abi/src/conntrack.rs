//! Conntrack: the table of connections with NAT, both SNAT and per-packet DNAT.
//!
//! The programs evict no connection: an owner whose [share](crate::share) is used up gets no new ones. The agent removes expired
//! entries, both directions of a connection together, and makes room in a nearly full table. Without an agent, an expired entry is only
//! replaced by a new connection with the same key.

use crate::{Addr, Owner, proto};

/// The translation of an entry in `CONNTRACK` or `FRAGMENTS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CtKind {
    /// DNAT, client to Service: the destination becomes [`CtEntry::addr`], the backend.
    Service = 1,
    /// Its replies, backend to client: the source becomes [`CtEntry::addr`], the Service.
    ServiceReply = 2,
    /// SNAT, pod to external address: the source becomes [`CtEntry::addr`], the node.
    Snat = 3,
    /// Its replies, external address to node: the destination becomes [`CtEntry::addr`], the pod.
    SnatReply = 4,
    /// A connection from an external client to a pod's own address, without NAT: its replies must not get SNAT.
    Direct = 5,
    /// In `FRAGMENTS`: new destination of the later fragments of a translated packet. The ports are the two halves of
    /// the identification (the second is zero for IPv4).
    Fragment = 6,
    /// In `FRAGMENTS`: new source of the later fragments, with the same key; zero keeps their source.
    FragmentSource = 7,
    /// Replies of a pod to a connection that came through the host's network stack, while other packets bypass it. They must take
    /// the same path, since netfilter may have translated the connection. In `FRAGMENTS`: later fragments that must do so.
    Stack = 8,
    /// In `FRAGMENTS`: the first fragment has arrived, so that later ones are not held.
    FirstFragment = 9,
    /// Answers to datagrams of the node itself that a front end would take, or that its policies would drop.
    Own = 10,
    /// In `FRAGMENTS`: the egress policies of a pod have allowed the first fragment.
    AllowedFragment = 11,
    /// In `FRAGMENTS`: the first fragment has gone to another node without encryption.
    PlainFragment = 12,
    /// In `FRAGMENTS`: the first fragment was a reply, to a pod that has an egress address or from such a pod.
    ReplyFragment = 13,
}

/// Key of `CONNTRACK`: the packet before translation.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtKey {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// Source port, or the ICMP identifier; network byte order.
    pub sport: u16,
    /// Destination port, or the ICMP identifier; network byte order.
    pub dport: u16,
    /// IP protocol.
    pub proto: u8,
    /// A [`CtKind`].
    pub kind: u8,
    /// Always zero.
    pub pad: u16,
}

impl CtKey {
    /// The key of a packet for one kind of translation.
    #[inline(always)]
    pub const fn new(kind: CtKind, src: Addr, dst: Addr, sport: u16, dport: u16, proto: u8) -> Self {
        Self { src, dst, sport, dport, proto, kind: kind as u8, pad: 0 }
    }
}

/// Value of `CONNTRACK`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtEntry {
    /// The new address; which one depends on the [`CtKind`].
    pub addr: Addr,
    /// The new port or ICMP identifier; network byte order.
    pub port: u16,
    /// Bits of [`state`].
    pub state: u16,
    /// When a packet last used the entry, in seconds of `CLOCK_MONOTONIC`.
    pub last_seen: u32,
    /// Backend number, for [`CtKind::Service`]. For TCP with only one entry, the client's [position](crate::sequence).
    pub backend: u32,
    /// [`crate::Service::id`], for the Service kinds. Zero with direct server return, and if only the source port is changed.
    pub service: u32,
    /// When the entry was created, in seconds of `CLOCK_MONOTONIC`. TCP keeps the [position](crate::sequence) here, of the side whose
    /// packets have the entry's key.
    pub created: u32,
    /// For the Service kinds, the new port of the other side, network byte order: the client's port as the backend sees
    /// it, where its own port would make two connections indistinguishable. Zero keeps the port.
    pub other_port: u16,
    /// Whose share it uses.
    pub owner: Owner,
}

/// Bits of [`CtEntry::state`].
pub mod state {
    /// A FIN was seen, or the start of an SCTP shutdown.
    pub const FIN: u16 = 1;
    /// A RST was seen, or the end of an SCTP association.
    pub const RST: u16 = 2;
    /// The server has replied.
    pub const REPLIED: u16 = 4;
    /// For [`super::CtKind::ServiceReply`]: direct server return, so replies do not pass this node.
    pub const DIRECT_RETURN: u16 = 8;
    /// The client has not acknowledged a reply yet, so its address may be forged. Never cleared for protocols without a
    /// handshake; not set in entries of older versions.
    pub const OPENING: u16 = 16;
    /// The client has sent a FIN. [`FIN`] is set, too. Not set with direct server return, where nobody sees whether the
    /// server sends one.
    pub const CLIENT_FIN: u16 = 32;
    /// The server has sent a FIN. [`FIN`] is set, too.
    pub const SERVER_FIN: u16 = 64;
    /// For [`super::CtKind::SnatReply`]: as [`super::CtKind::Stack`], the client's last packet came through the network stack.
    pub const BY_STACK: u16 = 128;
    /// The client's [position](crate::sequence) is known.
    pub const CLIENT_POSITION: u16 = 1 << 8;
    /// The server's position is known.
    pub const SERVER_POSITION: u16 = 1 << 9;
    /// The client of an open TCP connection has sent another SYN, and the server has sent nothing since.
    pub const ASKED_AGAIN: u16 = 1 << 10;
    /// The client has sent a TCP reset. [`RST`] is set, too.
    pub const CLIENT_RST: u16 = 1 << 11;
    /// The server has sent a TCP reset. [`RST`] is set, too.
    pub const SERVER_RST: u16 = 1 << 12;
    /// For [`super::CtKind::Direct`]: the first packet did not open a connection, so its sender may be the server.
    pub const PICKED_UP: u16 = 1 << 13;
    /// Both sides have sent a FIN.
    pub const CLOSED: u16 = CLIENT_FIN | SERVER_FIN;
}

/// The side of a connection that sent a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The one that opened the connection.
    Client,
    /// The other one.
    Server,
}

/// Bits of the TCP flags byte (RFC 9293, 3.1).
pub mod tcp_flags {
    /// No more data from sender.
    pub const FIN: u8 = 0x01;
    /// Synchronize sequence numbers.
    pub const SYN: u8 = 0x02;
    /// Reset the connection.
    pub const RST: u8 = 0x04;
    /// Acknowledgment field is significant.
    pub const ACK: u8 = 0x10;
}

/// Seconds without packets after which an entry expires. The values are those of `nf_conntrack` (kernel documentation,
/// `networking/nf_conntrack-sysctl.rst`), with three exceptions for TCP. For established connections kube-proxy sets
/// a day. If only one side has closed, the other one may still send, for instance the answer to a long request: kube-proxy
/// sets an hour. Closed connections are kept for as long as Linux keeps the ports
/// of its own (TIME_WAIT). An SCTP association without a reply gets the timeout of a heartbeat, not the shorter one of
/// INIT, since the entry does not tell which of them it began with.
#[inline(always)]
pub const fn idle_timeout(protocol: u8, state: u16) -> u32 {
    match protocol {
        proto::TCP if state & state::RST != 0 => 10,
        proto::TCP if state & state::OPENING != 0 || state & state::CLOSED == state::CLOSED => 60,
        proto::TCP if state & state::CLOSED != 0 => 3600,
        proto::TCP if state & (state::REPLIED | state::FIN) == state::REPLIED => 86_400,
        proto::TCP => 120,
        proto::UDP if state & state::REPLIED != 0 => 120,
        proto::SCTP if state & state::RST != 0 => 10,
        proto::SCTP if state & state::FIN != 0 => 3,
        proto::SCTP if state & (state::REPLIED | state::OPENING) == state::REPLIED => 210,
        _ => 30,
    }
}

/// Seconds of traffic after which UDP packets are a stream, which expires later than a request with its reply (as in
/// `nf_conntrack` since Linux 5.0).
const STREAM: u32 = 2;

/// Whether a connection with these bits of [`state`] was reset, or closed by both sides.
#[inline(always)]
pub const fn has_ended(state: u16) -> bool {
    state & state::RST != 0 || state & state::CLOSED == state::CLOSED
}

/// Whether it has ended, or the client has closed it with direct server return. Then a SYN begins another connection.
#[inline(always)]
pub const fn is_over(state: u16) -> bool {
    has_ended(state) || state & (state::FIN | state::CLOSED) == state::FIN
}

/// What decides how long an entry is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Activity {
    /// IP protocol.
    pub protocol: u8,
    /// Bits of [`state`].
    pub state: u16,
    /// When the first packet passed, in seconds; it matters only for protocols without a handshake.
    pub created: u32,
    /// When the last one passed.
    pub last_seen: u32,
}

impl Activity {
    /// Seconds since the last packet. The clock of another CPU may be a second behind, which is not an age.
    #[inline(always)]
    pub const fn idle(&self, now: u32) -> u32 {
        now.saturating_sub(self.last_seen)
    }

    /// Whether the packets are not a stream yet, for a protocol without a handshake.
    #[inline(always)]
    const fn is_short(&self) -> bool {
        self.last_seen.wrapping_sub(self.created) < STREAM
    }

    /// Whether there was a real exchange: a complete handshake, or a stream with replies. `nf_conntrack` calls that "assured".
    #[inline(always)]
    pub const fn is_assured(&self) -> bool {
        let is_begun = if proto::has_handshake(self.protocol) {
            self.state & state::OPENING == 0
        } else {
            !self.is_short()
        };
        is_begun && self.state & state::REPLIED != 0
    }

    /// Whether the entry has expired at `now` (seconds), so that another connection may replace it.
    #[inline(always)]
    pub const fn expired(&self, now: u32) -> bool {
        let state = if self.protocol == proto::UDP && self.is_short() { 0 } else { self.state };
        self.idle(now) > idle_timeout(self.protocol, state)
    }
}

impl CtEntry {
    /// A new entry, with the state of a connection that is being opened.
    #[inline(always)]
    pub const fn opening(owner: Owner, now: u32) -> Self {
        let (addr, state) = (Addr { words: [0; 4] }, state::OPENING);
        Self {
            addr,
            port: 0,
            state,
            last_seen: now,
            backend: 0,
            service: 0,
            created: now,
            other_port: 0,
            owner,
        }
    }

    /// Its state and times.
    #[inline(always)]
    pub const fn activity(&self, protocol: u8) -> Activity {
        Activity { protocol, state: self.state, created: self.created, last_seen: self.last_seen }
    }

    /// The port of the other side after translation, if it is `port` before.
    #[inline(always)]
    pub const fn other_port_of(&self, port: u16) -> u16 {
        if self.other_port == 0 { port } else { self.other_port }
    }

    /// Whether the entry has expired at `now` (seconds), so that another connection may replace it.
    #[inline(always)]
    pub const fn expired(&self, protocol: u8, now: u32) -> bool {
        self.activity(protocol).expired(now)
    }

    /// See [`has_ended`].
    #[inline(always)]
    pub const fn has_ended(&self) -> bool {
        has_ended(self.state)
    }

    /// See [`is_over`].
    #[inline(always)]
    pub const fn is_over(&self) -> bool {
        is_over(self.state)
    }

    /// Whether a packet with these TCP flags, between client and backend, belongs to another connection, which the client has opened
    /// without NAT from the port of this one. Through the Service, its SYN would have opened this one again.
    #[inline(always)]
    pub const fn is_followed_by(&self, tcp: u8) -> bool {
        self.is_over() && tcp & tcp_flags::SYN != 0
    }

    /// Whether the connection is open, so that it keeps its backend although the client sends a SYN. If the server does not answer that
    /// one, the next SYN is a new connection.
    #[inline(always)]
    pub const fn ignores_syn(&self) -> bool {
        self.state & (state::REPLIED | state::OPENING | state::ASKED_AGAIN) == state::REPLIED
            && !self.is_over()
    }

    /// Whether another connection may take over the port for SNAT at `now` (seconds). A closed one keeps it for a moment,
    /// since its last packets may be sent again. Others keep it until the agent removes their expired entry; without an
    /// agent somewhat longer than [`Self::expired`] says, which takes more branches.
    #[inline(always)]
    pub const fn releases_port(&self, now: u32) -> bool {
        let seconds = if self.has_ended() {
            3
        } else if self.state & state::OPENING != 0 {
            idle_timeout(proto::UDP, state::REPLIED)
        } else {
            idle_timeout(proto::TCP, state::REPLIED)
        };
        now.wrapping_sub(self.last_seen) as i32 > seconds as i32
    }

    /// Whether another connection may take over the port if few are free: it has had no real exchange, and has been silent for longer
    /// than resolvers wait for an answer, or for a shorter time after a datagram's answer.
    #[inline(always)]
    pub const fn yields_port(&self, protocol: u8, now: u32) -> bool {
        let activity = self.activity(protocol);
        let is_answered = !proto::has_handshake(protocol) && self.state & state::REPLIED != 0;
        !activity.is_assured() && activity.idle(now) > if is_answered { 2 } else { 5 }
    }

    /// Sets the time as [`Self::touch`] does, and the state if a packet has changed it from `old`. Another CPU may have changed it since.
    #[inline(always)]
    pub const fn change(&mut self, old: u16, new: u16, now: u32) {
        self.touch(now);
        if new != old {
            self.state = new;
        }
    }

    /// Sets the time of the last packet. Writes only if it changes: the two directions of a connection usually pass on different CPUs,
    /// and each write takes the entry from the cache of the other one.
    #[inline(always)]
    pub const fn touch(&mut self, now: u32) {
        if self.last_seen != now {
            self.last_seen = now;
        }
    }

    /// The state bits after a packet with these TCP flags, or their equivalent ([`crate::sctp::as_tcp_flags`]), if they count
    /// ([`crate::sequence`]).
    #[inline(always)]
    pub const fn next_state(old: u16, protocol: u8, tcp: u8, sender: Sender) -> u16 {
        let (replied, fin) = match sender {
            Sender::Client => (0, state::FIN | state::CLIENT_FIN),
            Sender::Server => (state::REPLIED, state::FIN | state::SERVER_FIN),
        };
        if !proto::has_handshake(protocol) {
            return old | replied;
        }
        let mut new = old;
        if tcp & tcp_flags::SYN == 0 {
            if old & state::REPLIED != 0 {
                new &= !state::OPENING;
            }
        } else if old & (state::FIN | state::RST) != 0 {
            new = state::OPENING; // the ports are reused
        }
        if tcp & tcp_flags::FIN != 0 {
            new |= fin;
        }
        if tcp & tcp_flags::RST != 0 {
            new |= state::RST;
        }
        new | replied
    }
}

#[cfg(test)]
mod tests {
    use super::Sender::{Client, Server};
    use super::tcp_flags::{ACK, FIN, RST, SYN};
    use super::*;

    #[test]
    fn entries_expire_according_to_state() {
        let at = |state, last_seen| CtEntry { state, last_seen, ..CtEntry::default() };
        assert!(!at(0, 100).expired(proto::UDP, 130));
        assert!(at(0, 100).expired(proto::UDP, 131));
        assert!(!at(state::REPLIED, 100).expired(proto::TCP, 100 + 86_400));
        assert!(at(state::REPLIED, 100).expired(proto::TCP, 100 + 86_401));
        assert!(at(state::REPLIED | state::RST, 100).expired(proto::TCP, 111));
        // A request with its reply is not a stream yet.
        let answered = |created| CtEntry { created, ..at(state::REPLIED, 100) };
        assert!(answered(99).expired(proto::UDP, 131) && !answered(99).expired(proto::UDP, 130));
        assert!(!answered(98).expired(proto::UDP, 220) && answered(98).expired(proto::UDP, 221));
        assert!(!answered(100).expired(proto::TCP, 100 + 86_400));
        // The clock of another CPU may be a second behind, which is not an age.
        assert!(!at(0, 100).expired(proto::UDP, 99));
    }

    /// The timeout of a new connection after these packets.
    fn lives(protocol: u8, packets: &[(Sender, u8)]) -> u32 {
        let next =
            |state, (sender, flags): &(Sender, u8)| CtEntry::next_state(state, protocol, *flags, *sender);
        idle_timeout(protocol, packets.iter().fold(state::OPENING, next))
    }

    #[test]
    fn unacknowledged_replies_do_not_establish_a_connection() {
        let tcp = |packets: &[(Sender, u8)]| lives(proto::TCP, packets);
        let (asked, accepted) = ((Client, SYN), (Server, SYN | ACK));
        assert_eq!(tcp(&[]), 60);
        assert_eq!(tcp(&[accepted]), 60);
        assert_eq!(tcp(&[accepted, asked, accepted]), 60, "repeated packets");
        assert_eq!(tcp(&[(Client, FIN | ACK)]), 60, "nobody has accepted it");
        assert_eq!(tcp(&[accepted, (Client, ACK)]), 86_400);
        assert_eq!(tcp(&[accepted, (Client, ACK), asked]), 86_400, "a forged packet");
        assert_eq!(tcp(&[accepted, (Client, ACK), (Server, RST), asked, accepted]), 60, "opened again");
        assert_eq!(lives(proto::UDP, &[]), 30);
        assert_eq!(lives(proto::UDP, &[(Server, 0)]), 120);
    }

    #[test]
    fn tcp_connections_are_closed_when_both_sides_have_ended() {
        let after = |packets: &[(Sender, u8)]| {
            let open = [(Server, SYN | ACK), (Client, ACK)];
            lives(proto::TCP, &[&open[..], packets].concat())
        };
        assert_eq!(after(&[(Client, FIN | ACK), (Client, FIN | ACK), (Server, ACK)]), 3600);
        assert_eq!(after(&[(Server, FIN | ACK), (Client, ACK)]), 3600);
        assert_eq!(after(&[(Server, FIN | ACK), (Client, FIN | ACK), (Server, ACK)]), 60);
        assert_eq!(after(&[(Server, RST)]), 10);
    }

    #[test]
    fn closed_connections_release_their_port_after_seconds() {
        let at = |state| CtEntry { state, last_seen: 100, ..CtEntry::default() };
        let (open, closed) = (at(state::REPLIED), at(state::REPLIED | state::FIN | state::CLOSED));
        for ended in [closed, at(state::RST)] {
            assert!(!ended.releases_port(103) && ended.releases_port(104));
        }
        let half_closed = at(state::REPLIED | state::FIN | state::CLIENT_FIN);
        for kept in [open, half_closed] {
            assert!(!kept.releases_port(100 + 86_400) && kept.releases_port(100 + 86_401));
        }
        // Also UDP, where this bit stays.
        let opening = at(state::REPLIED | state::OPENING);
        assert!(!opening.releases_port(220) && opening.releases_port(221));
        assert!(!closed.releases_port(99), "the clock of another processor may be a second behind");
    }

    #[test]
    fn only_entries_without_a_real_exchange_yield_their_port() {
        let at = |state, created| CtEntry { state, created, last_seen: 100, ..CtEntry::default() };
        let asked = at(state::OPENING, 100);
        for protocol in [proto::UDP, proto::TCP, proto::ICMP] {
            assert!(!asked.yields_port(protocol, 105) && asked.yields_port(protocol, 106));
        }
        let answered = |created| at(state::OPENING | state::REPLIED, created);
        assert!(!answered(99).yields_port(proto::UDP, 102) && answered(99).yields_port(proto::UDP, 103));
        assert!(!answered(98).yields_port(proto::UDP, 200), "a stream");
        assert!(!at(state::REPLIED, 100).yields_port(proto::TCP, 50_000));
    }

    #[test]
    fn states_of_older_versions_keep_their_meaning() {
        for (state, timeout) in [(0, 120), (state::REPLIED, 86_400), (state::REPLIED | state::FIN, 120)] {
            assert_eq!(idle_timeout(proto::TCP, state), timeout);
        }
        assert_eq!(CtEntry::next_state(state::REPLIED, proto::TCP, ACK, Client), state::REPLIED);
    }

    #[test]
    fn sctp_timeout_follows_chunks() {
        use crate::sctp::{as_tcp_flags, chunk};
        let sctp = |chunks: &[(Sender, u8)]| {
            let packets = chunks.iter().map(|(sender, kind)| (*sender, as_tcp_flags(*kind)));
            lives(proto::SCTP, &packets.collect::<Vec<_>>())
        };
        let data = 0;
        let open = [(Client, chunk::INIT), (Server, chunk::INIT_ACK), (Client, data)];
        let after = |chunks: &[(Sender, u8)]| sctp(&[&open[..], chunks].concat());
        assert_eq!((sctp(&open[..1]), sctp(&open[..2]), sctp(&open)), (30, 30, 210));
        assert_eq!(after(&[(Client, chunk::SHUTDOWN), (Server, chunk::SHUTDOWN_ACK)]), 3);
        assert_eq!(after(&[(Client, chunk::SHUTDOWN), (Client, chunk::SHUTDOWN_COMPLETE)]), 10);
        assert_eq!(after(&[(Server, chunk::ABORT)]), 10);
        let again = [&[(Server, chunk::ABORT)][..], &open].concat();
        assert_eq!(after(&again), 210, "the ports are used again");
    }
}
