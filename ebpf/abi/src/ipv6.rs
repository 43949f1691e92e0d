//! Parses IPv6 headers (RFC 8200), and types of ICMPv6 (RFC 4443).

use crate::Addr;

/// EtherType of IPv6 as `__sk_buff.protocol` has it (network byte order).
pub const ETH_P_IPV6_BE: u32 = 0x86dd_u16.to_be() as u32;
/// Length of an IPv6 header without extension headers.
pub const HEADER_LEN: u32 = 40;
/// Offset of the length of what follows in an IPv6 header.
pub const IP6_LEN: u32 = 4;
/// Offset of the hop limit in an IPv6 header.
pub const IP6_HOPS: u32 = 7;
/// Offset of the source address in an IPv6 header.
pub const IP6_SRC: u32 = 8;
/// Offset of the destination address in an IPv6 header.
pub const IP6_DST: u32 = 24;

/// ICMPv6 type of "destination unreachable".
pub const ICMP6_UNREACHABLE: u8 = 1;
/// ICMPv6 type of "parameter problem", the last error that is translated (between them: packet too big, time exceeded).
pub const ICMP6_PARAMETER: u8 = 4;
/// ICMPv6 type of an echo request.
pub const ICMP6_ECHO: u8 = 128;
/// ICMPv6 type of an echo reply.
pub const ICMP6_ECHO_REPLY: u8 = 129;

/// The part of an IPv6 header at [`IP6_LEN`] that describes its payload.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PayloadStart {
    /// Length of the payload, network byte order.
    pub len: u16,
    /// Protocol of the next header.
    pub next: u8,
    /// Hop limit.
    pub hops: u8,
}

impl PayloadStart {
    /// The same after inserting `bytes` bytes (modulo 2^16) that begin with the protocol `next`.
    #[inline(always)]
    #[must_use]
    pub const fn longer(self, bytes: u16, next: u8) -> Self {
        Self { len: u16::from_be(self.len).wrapping_add(bytes).to_be(), next, ..self }
    }
}

/// How many extension headers of a packet are parsed; a packet with more of them is malformed.
pub const MAX_EXTENSIONS: u32 = 6;

/// The first eight bytes of an extension header: a complete fragment header, or the start of any other.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExtensionStart {
    /// Protocol of the next header.
    pub next: u8,
    /// Length after the first eight bytes, in units of eight bytes (zero in a fragment header).
    pub len: u8,
    /// Fragment header: offset in units of eight bytes, and the "more fragments" bit; network byte order. Routing
    /// header: its type, and the number of segments left.
    pub part: u16,
    /// Fragment header: the identification.
    pub id: u32,
}

impl ExtensionStart {
    /// Length of an extension header other than a fragment header.
    #[inline(always)]
    pub const fn bytes(&self) -> u32 {
        (self.len as u32 + 1) * 8
    }

    /// Whether a fragment header is not that of the first fragment.
    #[inline(always)]
    pub const fn is_later_fragment(&self) -> bool {
        self.fragment_offset() != 0
    }

    /// The number of bytes of the datagram before the fragment with this header.
    #[inline(always)]
    pub const fn fragment_offset(&self) -> u16 {
        u16::from_be(self.part) & 0xfff8
    }

    /// Whether a fragment header says that more fragments follow.
    #[inline(always)]
    pub const fn has_more_fragments(&self) -> bool {
        u16::from_be(self.part) & 1 != 0
    }

    /// Whether a routing header has segments left, so that the destination in the IPv6 header is not the final one.
    #[inline(always)]
    pub const fn has_segments_left(&self) -> bool {
        self.part.to_ne_bytes()[1] != 0
    }
}

/// What a protocol number in a chain of headers means for parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Hop-by-hop or destination options: skipped.
    Options,
    /// A routing header: skipped if it has no segments left.
    Routing,
    /// A fragment header.
    Fragment,
    /// Not an extension header that is skipped: the protocol of the packet.
    Protocol,
}

impl Step {
    /// The step for a protocol number (RFC 8200, 4.1).
    #[inline(always)]
    pub const fn of(next: u8) -> Self {
        match next {
            0 | 60 => Self::Options,
            43 => Self::Routing,
            44 => Self::Fragment,
            _ => Self::Protocol,
        }
    }
}

/// Whether an address is a unicast address of a single link (`fe80::/10`).
#[inline(always)]
pub const fn is_link_local(addr: &Addr) -> bool {
    u32::from_be(addr.words[0]) >> 22 == 0xfe80 >> 6
}

/// Whether NAT applies to a destination: a single host, so not multicast, link-local (both are used by Neighbor
/// Discovery), loopback, unspecified or IPv4-mapped, which would look like IPv4 in the maps.
#[inline(always)]
pub const fn is_unicast_host(addr: &Addr) -> bool {
    let first = u32::from_be(addr.words[0]);
    let local = addr.words[0] | addr.words[1] | addr.words[2] == 0 && u32::from_be(addr.words[3]) <= 1;
    first >> 24 != 0xff && !is_link_local(addr) && !local && !addr.is_v4()
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::net::Ipv6Addr;

    #[test]
    fn nat_excludes_non_host_destinations() {
        let is = |ip: &str| is_unicast_host(&ip.parse::<Ipv6Addr>().unwrap().into());
        for ip in
            ["ff02::1", "ff02::1:ff00:5", "ff05::2", "fe80::1", "febf::1", "::1", "::", "::ffff:10.0.0.1"]
        {
            assert!(!is(ip), "{ip}");
        }
        for ip in ["2001:db8::1", "fd00::1", "fec0::1", "64:ff9b::1", "::2"] {
            assert!(is(ip), "{ip}");
        }
    }

    #[test]
    fn fragment_headers_are_parsed() {
        let at = |part: u16| ExtensionStart { part: part.to_be(), ..ExtensionStart::default() };
        assert!(!at(0).is_later_fragment() && !at(0).has_more_fragments());
        assert!(!at(1).is_later_fragment() && at(1).has_more_fragments());
        assert!(at(0x05a9).is_later_fragment() && at(0x05a9).has_more_fragments());
        assert!(at(0x05a8).is_later_fragment() && !at(0x05a8).has_more_fragments());
    }

    #[test]
    fn routing_header_with_segments_left_is_recognized() {
        let at = |kind, left| ExtensionStart {
            part: u16::from_ne_bytes([kind, left]),
            ..ExtensionStart::default()
        };
        assert!(at(4, 1).has_segments_left() && !at(4, 0).has_segments_left());
        assert_eq!(ExtensionStart { len: 2, ..ExtensionStart::default() }.bytes(), 24);
    }
}
