//! Network policies: which connections a pod may accept and open.
//!
//! The agent groups addresses into classes, whose members every policy treats alike, and pods into rule sets, whose
//! members have the same rules. Both have 64-bit numbers that are computed from their contents, so that a restarted
//! agent finds what it would write. The programs look up a verdict when a connection begins, and keep it with the
//! connection.

use crate::conntrack::{Activity, CtEntry, Sender, has_ended, state, tcp_flags};
use crate::ipv6::{ICMP6_ECHO, is_link_local};
use crate::packet::{ICMP_ECHO, ICMP_PARAMETER, ICMP_TIME_EXCEEDED, ICMP_UNREACHABLE, Tuple};
use crate::{Addr, Owner, proto};

/// Set in the key of a pod's second entry in `POD_POLICIES`. That has the rule sets that the pod would have if its reporting policies were
/// enforced, too. A connection that they deny passes, and is reported. No interface's index has this bit.
pub const REPORTING: u32 = 1 << 31;

/// Keys of `POD_POLICIES` whose rules for ingress apply to the node itself. No interface has such an index.
pub mod node {
    /// For connections from outside the cluster to the node's own ports. This is the lower key.
    pub const HOST: u32 = super::REPORTING - 2;
    /// For those to the front ends of Services and to host ports.
    pub const SERVICES: u32 = super::REPORTING - 1;
}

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

    /// Whether policies apply to the pod, if only to report.
    #[inline(always)]
    pub const fn is_isolated(&self) -> bool {
        self.ingress != rule_set::OPEN
            || self.egress != rule_set::OPEN
            || self.flags & pod_flags::REPORTS != 0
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
    /// The pod has a second entry, with [`super::REPORTING`] in its key.
    pub const REPORTS: u64 = 2;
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

/// Key of `FLOWS` and `POLICY_FLOWS`: a connection, seen from the pod whose policies allowed it.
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

/// Value of `FLOWS`: an allowed connection that has not ended.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeptFlow {
    /// The connection.
    pub flow: Flow,
    /// The pod whose policies have allowed it.
    pub owner: Owner,
    /// Always zero.
    pub pad: u16,
}

/// Value of `POLICY_FLOWS`: an allowed connection.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// [`PolicyState::epoch`] when it was last checked.
    pub epoch: u32,
    /// When a packet last used it, in seconds of `CLOCK_MONOTONIC`.
    pub last_seen: u32,
    /// When it began.
    pub created: u32,
    /// Bits of [`state`], by the flags of its packets.
    pub state: u16,
    /// An [`Opener`].
    pub opener: u8,
    /// Always zero.
    pub pad: u8,
}

impl Flow {
    /// The flow of a connection that this side opened, from a packet at this position on.
    #[inline(always)]
    pub const fn new(opener: Opener, position: Position, epoch: u32, now: u32) -> Self {
        let state = if matches!(position, Position::Later) { state::REPLIED } else { state::OPENING };
        Self { epoch, last_seen: now, created: now, state, opener: opener as u8, pad: 0 }
    }

    /// Its state and times.
    #[inline(always)]
    pub const fn activity(&self, protocol: u8) -> Activity {
        Activity { protocol, state: self.state, created: self.created, last_seen: self.last_seen }
    }

    /// Whether both are the same. (Without `==`, as [`Addr::is`].)
    #[inline(always)]
    pub const fn is(&self, other: &Self) -> bool {
        let rest = (self.state ^ other.state) as u32 | (self.opener ^ other.opener) as u32;
        (self.epoch ^ other.epoch)
            | (self.last_seen ^ other.last_seen)
            | (self.created ^ other.created)
            | rest
            == 0
    }

    /// Whether it was reset, or closed by both sides.
    #[inline(always)]
    pub const fn has_ended(&self) -> bool {
        has_ended(self.state)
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
            Position::Unknown => self.activity(protocol).expired(now),
        };
        if is_new {
            sender
        } else if self.opener == Opener::Pod as u8 {
            Opener::Pod
        } else {
            Opener::Peer
        }
    }

    /// Records a packet with these TCP flags. Sequence numbers are not checked, so data after the end shows that a flag was a stray one.
    /// Writes only what changes: other CPUs read the flow, too.
    #[inline(always)]
    pub const fn record(&mut self, protocol: u8, tcp: u8, has_data: bool, sender: Sender, now: u32) {
        if self.last_seen != now {
            self.last_seen = now;
        }
        let found = self.state;
        let mut old = found;
        if has_data && tcp & (tcp_flags::SYN | tcp_flags::FIN) == 0 && has_ended(old) {
            // It may also be a repetition, after which no FIN follows. So it counts as half-closed.
            old = old & !(state::RST | state::SERVER_FIN)
                | if old & state::FIN == 0 { 0 } else { state::CLIENT_FIN };
        }
        let new = CtEntry::next_state(old, protocol, tcp, sender);
        if new != found {
            self.state = new;
        }
    }
}
