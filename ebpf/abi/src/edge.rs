//! Who talks to whom: connections by client and server, and single events.

use crate::Addr;
use crate::conntrack::tcp_flags::{ACK, SYN};
use crate::packet::Tuple;

/// Key of `EDGES`: the connections of one client address to one server.
///
/// A connection is counted once in the cluster: by the client's node, or by that of the server if the client is outside.
/// Not counted are connections within a pod, and those of a node to its own pods without a Service, which are probes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EdgeKey {
    /// Address of the client; all zero in the edge that counts what did not fit into the map.
    pub client: Addr,
    /// Address of the server: the backend's, for a connection through a Service; all zero if that has no backend.
    pub server: Addr,
    /// [`crate::Service::id`] of the Service that the client connected to; zero without one.
    pub service: u32,
    /// The server's port, or that of a Service without backends; network byte order.
    pub port: u16,
    /// IP protocol.
    pub proto: u8,
    /// Always zero.
    pub pad: u8,
}

impl EdgeKey {
    /// Whether it is a key of `DATAGRAMS`. Those have no Service, because a packet does not tell by which one its socket was translated.
    #[inline(always)]
    pub const fn is_of_datagrams(&self) -> bool {
        self.proto != crate::proto::TCP && self.service == 0 && !self.server.is_zero()
    }
}

/// Value of `EDGES`, and of `DATAGRAMS`, where it has only bytes. Programs add to it atomically; it is never reset.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Edge {
    /// Connections that were established; for UDP, sockets that chose this backend.
    pub opened: u64,
    /// Connections that were refused or got no answer; for UDP, calls that were refused.
    pub failed: u64,
    /// Established connections that have ended.
    pub closed: u64,
    /// Bytes that clients sent, of connections that have ended.
    pub sent: u64,
    /// Bytes that servers sent, of connections that have ended.
    pub received: u64,
    /// Segments that were sent again, by the sockets of this node. An edge whose connections another node counts may have only this.
    pub retransmitted: u64,
    /// Sum of the times until connections were established, in microseconds; for clients outside the cluster, without
    /// their first packet.
    pub connect_micros: u64,
    /// Sum of the smoothed round-trip times at the end of connections, in microseconds.
    pub rtt_micros: u64,
    /// When it last changed, in nanoseconds of `CLOCK_MONOTONIC`.
    pub last_seen: u64,
}

/// A record in the ring buffer `EVENTS`, about a TCP connection or a dropped packet. All are written while
/// [`crate::config::flags::WATCHED`] is set; otherwise only those within [`crate::quota`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// When it happened, in nanoseconds of `CLOCK_MONOTONIC`.
    pub at: u64,
    /// The connection; without a Service where the program does not know it. The client of a refused call is all zero if
    /// it is neither the node nor an attached pod.
    pub edge: EdgeKey,
    /// The client's port, network byte order.
    pub client_port: u16,
    /// An [`EventKind`].
    pub kind: u8,
    /// A [`crate::DropReason`] or [`Event::RESET`]; zero for events without one.
    pub reason: u8,
    /// Interface that the program ran on; zero for a socket.
    pub ifindex: u32,
    /// Bytes that the client sent; for a dropped packet, its length.
    pub sent: u64,
    /// Bytes that the server sent.
    pub received: u64,
    /// Time until the connection was established or has failed, in microseconds.
    pub connect_micros: u32,
    /// Smoothed round-trip time, in microseconds.
    pub rtt_micros: u32,
    /// Segments that were sent again.
    pub retransmitted: u32,
    /// For a connection that has failed: segments from the server, which has refused it. Without any, there was no answer, or
    /// an ICMP error.
    pub answers: u32,
}

impl Event {
    /// The reason of a connection that was closed before either side sent a FIN: by a reset, or by a timeout.
    pub const RESET: u8 = u8::MAX;

    /// Whether it is about a connection that has failed or was reset, or about a drop.
    #[inline(always)]
    pub const fn is_failure(&self) -> bool {
        self.kind == EventKind::Failed as u8 || self.reason != 0
    }

    /// Sets the connection that a dropped packet belongs to. The sender is the client, unless the packet `is_reply` by
    /// the connection's flow, or accepts a connection.
    #[inline(always)]
    pub const fn set_packet(&mut self, packet: &Tuple, tcp: u8, is_reply: bool) {
        if is_reply || tcp & (SYN | ACK) == SYN | ACK {
            (self.edge.client, self.edge.server) = (packet.dst, packet.src);
            (self.client_port, self.edge.port) = (packet.dport, packet.sport);
        } else {
            (self.edge.client, self.edge.server) = (packet.src, packet.dst);
            (self.client_port, self.edge.port) = (packet.sport, packet.dport);
        }
        self.edge.proto = packet.proto;
    }
}

/// What an [`Event`] reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EventKind {
    /// A connection was established.
    Opened = 1,
    /// A connection was refused, or got no answer.
    Failed = 2,
    /// An established connection has ended.
    Closed = 3,
    /// A packet was dropped, or a connection refused by the dataplane, for [`Event::reason`].
    Dropped = 4,
    /// A connection has passed that a reporting policy would have dropped.
    Reported = 5,
}

impl EventKind {
    /// The kind with this number.
    #[inline(always)]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Opened),
            2 => Some(Self::Failed),
            3 => Some(Self::Closed),
            4 => Some(Self::Dropped),
            5 => Some(Self::Reported),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conntrack::tcp_flags::RST;
    use crate::proto;

    fn addr(last: u32) -> Addr {
        Addr::v4((0x0a00_0000 | last).to_be())
    }

    fn packet(proto: u8, sport: u16, dport: u16) -> Tuple {
        let (sport, dport) = (sport.to_be(), dport.to_be());
        Tuple { src: addr(1), dst: addr(2), sport, dport, proto, ..Tuple::default() }
    }

    #[test]
    fn client_of_a_dropped_packet_is_the_side_that_opened_the_connection() {
        let dropped = |packet, tcp, is_known_reply| {
            let mut event = Event::default();
            event.set_packet(&packet, tcp, is_known_reply);
            (event.edge.client, event.client_port, event.edge.server, event.edge.port)
        };
        let (first, second) = (addr(1), addr(2));
        for (sport, dport, tcp, is_reply) in [
            (40_000, 80, SYN, false),
            (40_000, 80, ACK, false),
            (80, 40_000, SYN | ACK, true),
            (80, 40_000, RST, false),
            (80, 40_000, SYN, false),
            (40_000, 50_000, SYN | ACK, true),
            (80, 8080, ACK, false),
        ] {
            let (from, to) = (u16::to_be(sport), u16::to_be(dport));
            let desired = if is_reply { (second, to, first, from) } else { (first, from, second, to) };
            assert_eq!(dropped(packet(proto::TCP, sport, dport), tcp, false), desired, "{sport} to {dport}");
        }
        assert_eq!(dropped(packet(proto::UDP, 50_000, 53), 0, true).0, second, "an answer");
    }

    #[test]
    fn event_kinds_keep_their_numbers() {
        for kind in
            [EventKind::Opened, EventKind::Failed, EventKind::Closed, EventKind::Dropped, EventKind::Reported]
        {
            assert_eq!(EventKind::from_number(kind as u8), Some(kind));
        }
        assert_eq!(EventKind::from_number(0), None);
    }
}
