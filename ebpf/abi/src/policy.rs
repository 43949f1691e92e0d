//! Network policies: which connections a pod may accept and open.
//!
//! The agent groups addresses into classes, whose members every policy treats alike, and pods into rule sets, whose
//! members have the same rules. Both have 64-bit numbers that are computed from their contents, so that a restarted
//! agent finds what it would write. The programs look up a verdict when a connection begins, and keep it with the
//! connection.

use crate::conntrack::{idle_timeout, state, tcp_flags};
use crate::ipv6::{ICMP6_ECHO, is_link_local};
use crate::packet::{ICMP_ECHO, ICMP_PARAMETER, ICMP_TIME_EXCEEDED, ICMP_UNREACHABLE, Tuple};
use crate::{Addr, proto};

/// Value of `POD_POLICIES`, whose key is the index of the host's side of a pod's veth pair: the pod's rule sets.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodPolicies {
    /// Rule set for connections to the pod, or one of [`rule_set`].
    pub ingress: u64,
    /// Rule set for connections from the pod, or one of [`rule_set`].
    pub egress: u64,
    /// Bits of [`pod_flags`].
    pub flags: u64,
}

impl PodPolicies {
    /// The rule set for connections that this side opens.
    #[inline(always)]
    pub const fn rule_set(&self, opener: Opener) -> u64 {
        match opener {
            Opener::Peer => self.ingress,
            Opener::Pod => self.egress,
        }
    }

    /// Whether policies apply to the pod.
    #[inline(always)]
    pub const fn is_isolated(&self) -> bool {
        self.ingress != rule_set::OPEN || self.egress != rule_set::OPEN
    }
}

/// Numbers of rule sets with a fixed meaning.
pub mod rule_set {
    /// No policy applies: everything is allowed.
    pub const OPEN: u64 = 0;
    /// The pod's policies are not known yet: only its own node may connect to it.
    pub const CLOSED: u64 = 1;
    /// The lowest number of a rule set that is computed from its contents.
    pub const FIRST: u64 = 2;
}

/// Bits of [`PodPolicies::flags`].
pub mod pod_flags {
    /// The pod may send packets from addresses that are not its own, as routers and VPN gateways do.
    pub const ANY_SOURCE: u64 = 1;
}

/// The class of addresses that no policy names; the lowest number of another class is 1. Verdicts of this class apply to
/// every address whose own class has none.
pub const ANY_CLASS: u64 = 0;

/// Key of `VERDICTS`, a longest-prefix table: the rule set and class, then protocol and port, which may be missing from
/// the end. The port is that of the server.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VerdictKey {
    /// A [`PodPolicies`]' rule set.
    pub set: u64,
    /// Class of the other side, or [`ANY_CLASS`].
    pub class: u64,
    /// IP protocol.
    pub proto: u8,
    /// The server's port, the high byte first.
    pub port: [u8; 2],
    /// Always zero.
    pub pad: [u8; 5],
}

/// Lengths of prefixes of a [`VerdictKey`], in bits.
pub mod verdict_prefix {
    /// All protocols.
    pub const CLASS: u32 = 128;
    /// All ports of a protocol.
    pub const PROTO: u32 = CLASS + 8;
    /// One port. A prefix between the two covers an aligned range of ports.
    pub const PORT: u32 = PROTO + 16;
}

/// Values of `VERDICTS`.
pub mod verdict {
    /// The connection may pass.
    pub const ALLOW: u32 = 1;
    /// It may not, whatever [`super::ANY_CLASS`] says.
    pub const DENY: u32 = 2;
}

/// The only value of `POLICY` (key 0).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PolicyState {
    /// Raised after each change of rules or classes: connections that were allowed earlier are checked again with their
    /// next packet.
    pub epoch: u32,
    /// Always zero.
    pub reserved: u32,
}

/// A side of a connection: the one that opened it, or the one that sent a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Opener {
    /// The other side: the pod's ingress rules apply.
    Peer = 0,
    /// The pod: its egress rules apply.
    Pod = 1,
}

impl Opener {
    /// The other side.
    #[inline(always)]
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Peer => Self::Pod,
            Self::Pod => Self::Peer,
        }
    }
}

/// What a packet shows about its position in a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// It opens the connection.
    First,
    /// It does not.
    Later,
    /// It may open one, or belong to one.
    Unknown,
}

impl Position {
    /// The position of a packet with these TCP flags, or their equivalent.
    #[inline(always)]
    pub const fn of(tuple: &Tuple, tcp: u8) -> Self {
        if proto::has_handshake(tuple.proto) {
            let opens = tcp & (tcp_flags::SYN | tcp_flags::ACK) == tcp_flags::SYN;
            return if opens { Self::First } else { Self::Later };
        }
        match (tuple.proto, tuple.icmp_type) {
            (proto::ICMP, ICMP_ECHO) | (proto::ICMPV6, ICMP6_ECHO) => Self::First,
            _ => Self::Unknown,
        }
    }
}

/// Whether a packet without ports passes whatever the rules say: ICMP errors, and the messages by which IPv6 hosts find
/// their neighbours and report multicast groups (RFC 4861, RFC 3810).
#[inline(always)]
pub const fn is_exempt(tuple: &Tuple) -> bool {
    match tuple.proto {
        proto::ICMP => {
            matches!(tuple.icmp_type, ICMP_UNREACHABLE | ICMP_TIME_EXCEEDED | ICMP_PARAMETER)
        }
        proto::ICMPV6 => matches!(tuple.icmp_type, 1..=127 | 130..=137 | 143),
        _ => false,
    }
}

/// Whether a source address is valid only between a pod and its node, which does not forward packets from it:
/// unspecified, or an IPv6 link-local address.
#[inline(always)]
pub const fn is_on_link(addr: &Addr) -> bool {
    is_link_local(addr) || addr.is_zero() || matches!(addr.as_v4(), Some(0))
}

/// Key of `POLICY_FLOWS`: a connection, seen from the pod whose policies allowed it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowKey {
    /// The pod's address.
    pub pod: Addr,
    /// The other side's address.
    pub peer: Addr,
    /// The pod's port, or the ICMP identifier; network byte order.
    pub pod_port: u16,
    /// The other side's port, or the ICMP identifier; network byte order.
    pub peer_port: u16,
    /// IP protocol.
    pub proto: u8,
    /// Always zero.
    pub pad: [u8; 3],
}

/// The lowest port that Linux gives to clients (`net.ipv4.ip_local_port_range`). Few servers listen on higher ones.
pub(crate) const FIRST_CLIENT_PORT: u16 = 32_768;

impl FlowKey {
    /// The key of a packet that this side sent.
    #[inline(always)]
    pub const fn new(tuple: &Tuple, sender: Opener) -> Self {
        let (source, destination) = ((&tuple.src, tuple.sport), (&tuple.dst, tuple.dport));
        let ((pod, pod_port), (peer, peer_port)) = match sender {
            Opener::Pod => (source, destination),
            Opener::Peer => (destination, source),
        };
        Self { pod: *pod, peer: *peer, pod_port, peer_port, proto: tuple.proto, pad: [0; 3] }
    }

    /// The side that opened the connection of a packet without a flow: the table has lost it, or no policy applied to
    /// the pod when it began. If the packet does not show the side, the ports do, unless both or neither are in the
    /// range for clients. The sender chooses its port, so this is no proof that the other side has opened anything.
    #[inline(always)]
    pub const fn likely_opener(&self, position: Position, sender: Opener) -> Option<Opener> {
        if !matches!(position, Position::Later) {
            return Some(sender);
        }
        let pod = u16::from_be(self.pod_port) >= FIRST_CLIENT_PORT;
        let peer = u16::from_be(self.peer_port) >= FIRST_CLIENT_PORT;
        match (pod, peer) {
            (true, false) => Some(Opener::Pod),
            (false, true) => Some(Opener::Peer),
            _ => None,
        }
    }

    /// The key of the verdict for this connection if this side opened it, in a rule set and for a class of the peer.
    #[inline(always)]
    pub const fn verdict_key(&self, set: u64, class: u64, opener: Opener) -> VerdictKey {
        let port = match opener {
            Opener::Peer => self.pod_port,
            Opener::Pod => self.peer_port,
        };
        // The identifier of an ICMP echo is not a port.
        let port = if proto::is_icmp(self.proto) { 0 } else { port };
        VerdictKey { set, class, proto: self.proto, port: port.to_ne_bytes(), pad: [0; 5] }
    }
}

/// Value of `POLICY_FLOWS`: an allowed connection. Its times and state tell replies from new connections, for protocols
/// without a handshake; they are not kept for the others.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// [`PolicyState::epoch`] when it was last checked.
    pub epoch: u32,
    /// When a packet last used it, in seconds of `CLOCK_MONOTONIC`.
    pub last_seen: u32,
    /// When it began.
    pub created: u32,
    /// [`state::REPLIED`] or zero.
    pub state: u16,
    /// An [`Opener`].
    pub opener: u8,
    /// Always zero.
    pub pad: u8,
}

impl Flow {
    /// The flow of a connection that the rules allow at this [`PolicyState::epoch`] and that this side opened. `known`
    /// is its entry before.
    #[inline(always)]
    pub const fn allowed(known: Option<Self>, opener: Opener, epoch: u32, now: u32) -> Self {
        match known {
            Some(flow) if flow.opener == opener as u8 => Self { epoch, ..flow },
            _ => Self { epoch, last_seen: now, created: now, state: 0, opener: opener as u8, pad: 0 },
        }
    }

    /// Whether the connection is allowed if this side opened it; otherwise its rules must be looked up.
    #[inline(always)]
    pub const fn is_current(&self, opener: Opener, epoch: u32) -> bool {
        self.opener == opener as u8 && self.epoch == epoch
    }

    /// The side that opened the connection of a packet with this flow's key. The side that did not open the flow may
    /// open another connection with the same ports.
    #[inline(always)]
    pub const fn opener_of(&self, position: Position, sender: Opener, protocol: u8, now: u32) -> Opener {
        let is_new = match position {
            Position::First => true,
            Position::Later => false,
            Position::Unknown => self.expired(protocol, now),
        };
        if is_new {
            sender
        } else if self.opener == Opener::Pod as u8 {
            Opener::Pod
        } else {
            Opener::Peer
        }
    }

    /// Whether it has ended, so that packets of the side that did not open it are not replies any more.
    #[inline(always)]
    pub const fn expired(&self, protocol: u8, now: u32) -> bool {
        let is_short = protocol == proto::UDP && self.last_seen.wrapping_sub(self.created) < 2;
        let state = if is_short { 0 } else { self.state };
        now.wrapping_sub(self.last_seen) > idle_timeout(protocol, state) && now > self.last_seen
    }

    /// Records a packet. Writes only what changes: other CPUs read the flow, too.
    #[inline(always)]
    pub const fn record(&mut self, is_reply: bool, now: u32) {
        if self.last_seen != now {
            self.last_seen = now;
        }
        if is_reply && self.state & state::REPLIED == 0 {
            self.state |= state::REPLIED;
        }
    }
}

#[cfg(test)]
#[path = "policy_tests.rs"]
mod tests;
