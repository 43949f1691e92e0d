//! Parses the headers of IPv4 and layer 4.

use crate::ipv6::{ICMP6_ECHO, ICMP6_ECHO_REPLY};
use crate::{Addr, CtKey, CtKind, proto};

/// EtherType of IPv4 as `__sk_buff.protocol` has it (network byte order).
pub const ETH_P_IP_BE: u32 = 0x0800_u16.to_be() as u32;
/// Length of an Ethernet header.
pub const ETH_LEN: u32 = 14;

/// Offset of the time to live in an IPv4 header.
pub const IP_TTL: u32 = 8;
/// Offset of the checksum in an IPv4 header.
pub const IP_CHECK: u32 = 10;
/// Offset of the source address in an IPv4 header.
pub const IP_SRC: u32 = 12;
/// Offset of the destination address in an IPv4 header.
pub const IP_DST: u32 = 16;

/// Whether a packet with this EtherType, as `__sk_buff.protocol` has it, begins with a VLAN tag (IEEE 802.1Q, 802.1ad).
#[inline(always)]
pub const fn is_vlan(ethertype: u32) -> bool {
    const C_TAG: u32 = 0x8100_u16.to_be() as u32;
    const S_TAG: u32 = 0x88a8_u16.to_be() as u32;
    matches!(ethertype, C_TAG | S_TAG)
}

/// The number of bytes that the length field of an IP header (network byte order) stands for. Zero is more than the field can
/// hold, as in jumbograms and large buffers of segmentation offload: receivers take the whole buffer then, or nothing.
#[inline(always)]
pub const fn length(field: u16) -> u32 {
    u16::from_be(field).wrapping_sub(1) as u32 + 1
}

/// The first 20 bytes of an IPv4 header (RFC 791), as they are in a packet.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ipv4Header {
    /// Version and header length in words.
    pub version_ihl: u8,
    /// Type of service.
    pub tos: u8,
    /// Total length, network byte order.
    pub total_len: u16,
    /// Identification, network byte order.
    pub id: u16,
    /// Flags and fragment offset, network byte order.
    pub frag: u16,
    /// Time to live.
    pub ttl: u8,
    /// IP protocol.
    pub proto: u8,
    /// Header checksum.
    pub check: u16,
    /// Source address, network byte order.
    pub src: u32,
    /// Destination address, network byte order.
    pub dst: u32,
}

impl Ipv4Header {
    /// Length of the header with its options; `None` if it is not an IPv4 header.
    #[inline(always)]
    pub const fn header_len(&self) -> Option<u32> {
        let words = (self.version_ihl & 0x0f) as u32;
        if self.version_ihl >> 4 == 4 && words >= 5 { Some(words * 4) } else { None }
    }

    /// Whether this is a fragment other than the first, which has no layer 4 header.
    #[inline(always)]
    pub const fn is_later_fragment(&self) -> bool {
        self.fragment_offset() != 0
    }

    /// The number of bytes of the datagram before this fragment.
    #[inline(always)]
    pub const fn fragment_offset(&self) -> u16 {
        u16::from_be(self.frag) << 3
    }

    /// Whether this is a fragment that begins at the ninth byte of a TCP or SCTP header: it could replace the flags or the chunk
    /// type that the first fragment has shown (RFC 1858, 3.2).
    #[inline(always)]
    pub const fn overlaps_header(&self) -> bool {
        u16::from_be(self.frag) & 0x1fff == 1 && proto::has_handshake(self.proto)
    }

    /// Whether routers may divide this packet.
    #[inline(always)]
    pub const fn may_be_fragmented(&self) -> bool {
        u16::from_be(self.frag) & 0x4000 == 0
    }

    /// Whether fragments follow this packet.
    #[inline(always)]
    pub const fn has_more_fragments(&self) -> bool {
        u16::from_be(self.frag) & 0x2000 != 0
    }
}

/// The first eight bytes of a layer 4 header, which TCP, UDP, SCTP and ICMP all have.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct L4Start {
    /// Source port (TCP, UDP, SCTP), or ICMP type and code.
    pub a: u16,
    /// Destination port (TCP, UDP, SCTP), or the ICMP checksum.
    pub b: u16,
    /// For ICMP echo: the identifier.
    pub c: u16,
    /// For UDP: the checksum. For ICMP echo: the sequence number.
    pub d: u16,
}

impl L4Start {
    /// For TCP: the sequence number, in machine order.
    #[inline(always)]
    pub const fn sequence_number(&self) -> u32 {
        (u16::from_be(self.c) as u32) << 16 | u16::from_be(self.d) as u32
    }
}

/// ICMP type of an echo reply (RFC 792).
pub const ICMP_ECHO_REPLY: u8 = 0;
/// ICMP type of "destination unreachable" (RFC 792).
pub const ICMP_UNREACHABLE: u8 = 3;
/// ICMP type of an echo request (RFC 792).
pub const ICMP_ECHO: u8 = 8;
/// ICMP type of "time exceeded" (RFC 792).
pub const ICMP_TIME_EXCEEDED: u8 = 11;
/// ICMP type of "parameter problem" (RFC 792).
pub const ICMP_PARAMETER: u8 = 12;

/// Identifies one direction of a connection. For an ICMP echo both ports are the identifier.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tuple {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// Source port, network byte order.
    pub sport: u16,
    /// Destination port, network byte order.
    pub dport: u16,
    /// IP protocol.
    pub proto: u8,
    /// ICMP type; zero otherwise.
    pub icmp_type: u8,
    /// Always zero.
    pub pad: u16,
}

impl Tuple {
    /// Whether both have the same addresses, ports and protocol. (Without `==`, as [`Addr::is`].)
    #[inline(always)]
    pub const fn is(&self, other: &Self) -> bool {
        let rest =
            (self.sport ^ other.sport) | (self.dport ^ other.dport) | (self.proto ^ other.proto) as u16;
        rest == 0 && self.src.is(&other.src) && self.dst.is(&other.dst)
    }

    /// A quick hash, whose upper bits are the best.
    #[inline(always)]
    pub const fn hash(&self) -> u32 {
        let ports = (self.sport as u32) << 16 | self.dport as u32;
        (self.src.words[3].swap_bytes() ^ self.dst.words[3] ^ ports).wrapping_mul(0x9e37_79b1)
    }

    /// Reads the ports from a layer 4 header; false for protocols without ports and for ICMP other than echo.
    #[inline(always)]
    pub const fn read_ports(&mut self, l4: &L4Start) -> bool {
        let kind = l4.a.to_ne_bytes()[0];
        match self.proto {
            proto::TCP | proto::UDP | proto::SCTP => {
                self.sport = l4.a;
                self.dport = l4.b;
                return true;
            }
            proto::ICMP | proto::ICMPV6 => self.icmp_type = kind,
            _ => return false,
        }
        let has_identifier = match self.proto {
            proto::ICMP => kind == ICMP_ECHO || kind == ICMP_ECHO_REPLY,
            _ => kind == ICMP6_ECHO || kind == ICMP6_ECHO_REPLY,
        };
        if has_identifier {
            self.sport = l4.c;
            self.dport = l4.c;
        }
        has_identifier
    }

    /// Whether the ports are an ICMP identifier, which replies have in both places, too.
    #[inline(always)]
    pub const fn is_echo(&self) -> bool {
        proto::is_icmp(self.proto)
    }

    /// The conntrack key of this packet for one kind of translation.
    #[inline(always)]
    pub const fn key(&self, kind: CtKind) -> CtKey {
        CtKey::new(kind, self.src, self.dst, self.sport, self.dport, self.proto)
    }

    /// The conntrack key of replies to this packet for one kind of translation.
    #[inline(always)]
    pub const fn reply_key(&self, kind: CtKind) -> CtKey {
        CtKey::new(kind, self.dst, self.src, self.dport, self.sport, self.proto)
    }

    /// Offset of the source port (or ICMP identifier) in the layer 4 header.
    #[inline(always)]
    pub const fn sport_offset(&self) -> u32 {
        if self.is_echo() { 4 } else { 0 }
    }

    /// Offset of the destination port (or ICMP identifier) in the layer 4 header.
    #[inline(always)]
    pub const fn dport_offset(&self) -> u32 {
        if self.is_echo() { 4 } else { 2 }
    }

    /// Offset of the checksum in the layer 4 header; for SCTP see [`crate::sctp::CHECK`].
    #[inline(always)]
    pub const fn check_offset(&self) -> u32 {
        match self.proto {
            proto::TCP => 16,
            proto::UDP => 6,
            _ => 2,
        }
    }
}

/// Whether NAT applies to an IPv4 destination (network byte order): a single host, so not multicast, broadcast,
/// loopback or "this network". Link-local addresses are included: the metadata service of clouds at 169.254.169.254
/// only answers the machine itself.
#[inline(always)]
pub const fn is_unicast_host(word: u32) -> bool {
    let first = u32::from_be(word) >> 24;
    first != 0 && first != 127 && first < 224
}

/// Whether an IPv4 address (network byte order) is a loopback address, or `0.0.0.0`, which `connect` treats as one.
#[inline(always)]
pub const fn is_loopback(word: u32) -> bool {
    word == 0 || u32::from_be(word) >> 24 == 127
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::net::Ipv4Addr;

    fn word(ip: [u8; 4]) -> u32 {
        u32::from_ne_bytes(Ipv4Addr::from(ip).octets())
    }

    #[test]
    fn header_length_and_version_are_checked() {
        let at = |version_ihl| Ipv4Header { version_ihl, ..Ipv4Header::default() }.header_len();
        assert_eq!(at(0x45), Some(20));
        assert_eq!(at(0x4f), Some(60));
        assert_eq!(at(0x44), None);
        assert_eq!(at(0x65), None);
    }

    #[test]
    fn vlan_tags_are_recognized() {
        let is = |ethertype: u16| is_vlan(ethertype.to_be().into());
        assert!(is(0x8100) && is(0x88a8) && !is(0x0800) && !is(0x86dd) && !is(0x0806));
    }

    #[test]
    fn fragments_are_recognized() {
        let at = |frag: u16| Ipv4Header { frag: frag.to_be(), ..Ipv4Header::default() };
        assert!(!at(0x4000).is_later_fragment() && !at(0x4000).has_more_fragments());
        assert!(!at(0x2000).is_later_fragment() && at(0x2000).has_more_fragments());
        assert!(at(0x2005).is_later_fragment() && at(0x0005).is_later_fragment());
        assert!(!at(0x0005).has_more_fragments());
        let overlaps = |frag, proto| Ipv4Header { proto, ..at(frag) }.overlaps_header();
        assert!(overlaps(0x2001, proto::TCP) && overlaps(0x0001, proto::SCTP));
        assert!(!overlaps(0x0001, proto::UDP) && !overlaps(0x2000, proto::TCP) && !overlaps(2, proto::TCP));
    }

    #[test]
    fn length_zero_exceeds_the_field() {
        assert_eq!([1, 1500, u16::MAX, 0].map(|bytes| length(bytes.to_be())), [1, 1500, 65_535, 65_536]);
    }

    #[test]
    fn reply_key_swaps_addresses_and_ports() {
        let (src, dst) = (Addr::v4(word([10, 0, 0, 1])), Addr::v4(word([1, 1, 1, 1])));
        let mut there = Tuple { src, dst, proto: proto::TCP, ..Tuple::default() };
        assert!(there.read_ports(&L4Start { a: 1000_u16.to_be(), b: 80_u16.to_be(), ..L4Start::default() }));
        let back = Tuple { src: there.dst, dst: there.src, sport: there.dport, dport: there.sport, ..there };
        assert_eq!(there.reply_key(CtKind::Snat), back.key(CtKind::Snat));
        assert_ne!(there.key(CtKind::Snat), there.key(CtKind::Service));
    }

    #[test]
    fn icmp_echo_has_ports_and_errors_have_none() {
        for (proto, echo, error) in
            [(proto::ICMP, ICMP_ECHO, ICMP_UNREACHABLE), (proto::ICMPV6, ICMP6_ECHO_REPLY, 1)]
        {
            let mut tuple = Tuple { proto, ..Tuple::default() };
            let start = |kind| L4Start { a: u16::from_ne_bytes([kind, 0]), c: 77, ..L4Start::default() };
            assert!(!tuple.read_ports(&start(error)));
            assert_eq!((tuple.sport, tuple.dport), (0, 0));
            assert!(tuple.read_ports(&start(echo)));
            assert_eq!(
                (tuple.sport, tuple.dport, tuple.sport_offset(), tuple.check_offset()),
                (77, 77, 4, 2)
            );
            let mut other = Tuple { proto: 47, ..Tuple::default() };
            assert!(!other.read_ports(&start(echo)));
        }
        // Each IP version has its own ICMP types for echo.
        let mut tuple = Tuple { proto: proto::ICMP, ..Tuple::default() };
        assert!(!tuple.read_ports(&L4Start { a: u16::from_ne_bytes([ICMP6_ECHO, 0]), ..L4Start::default() }));
    }

    #[test]
    fn nat_excludes_non_host_destinations() {
        for ip in [[224, 0, 0, 1], [255, 255, 255, 255], [127, 0, 0, 1], [0, 0, 0, 0]] {
            assert!(!is_unicast_host(word(ip)), "{ip:?}");
        }
        for ip in [[8, 8, 8, 8], [192, 168, 1, 1], [223, 255, 255, 255], [169, 254, 169, 254]] {
            assert!(is_unicast_host(word(ip)), "{ip:?}");
        }
    }
}
