//! The gateway of all pods, whose addresses no interface has: its answers to ARP (RFC 826) and Neighbor Discovery (RFC 4861).

use crate::checksum::fold;
use crate::{Addr, proto};

/// A MAC address.
pub type MacAddr = [u16; 3];

/// EtherType of ARP as `__sk_buff.protocol` has it (network byte order).
pub const ETH_P_ARP_BE: u32 = 0x0806_u16.to_be() as u32;

/// 169.254.1.1.
const GATEWAY: u32 = u32::from_ne_bytes([169, 254, 1, 1]);
/// fe80::1.
const GATEWAY6: Addr = Addr { words: [0xfe80_0000_u32.to_be(), 0, 0, 1_u32.to_be()] };

/// An ARP message for IPv4 over Ethernet.
#[repr(C, packed(2))]
#[derive(Clone, Copy, Debug)]
pub struct Arp {
    /// Types and lengths of the addresses, and the operation.
    start: u64,
    sender_mac: MacAddr,
    sender: u32,
    target_mac: MacAddr,
    target: u32,
}

impl Arp {
    const REQUEST: u64 = u64::from_ne_bytes([0, 1, 8, 0, 6, 4, 0, 1]);
    const REPLY: u64 = u64::from_ne_bytes([0, 1, 8, 0, 6, 4, 0, 2]);

    /// Whether it is a request for the gateway.
    #[inline(always)]
    pub const fn is_for_gateway(&self) -> bool {
        self.start == Self::REQUEST && self.target == GATEWAY
    }

    /// The reply to it from this MAC address.
    #[inline(always)]
    #[must_use]
    pub const fn reply(&self, mac: MacAddr) -> Self {
        let (target_mac, target) = (self.sender_mac, self.sender);
        Self { start: Self::REPLY, sender_mac: mac, sender: self.target, target_mac, target }
    }
}

/// An IPv6 packet with a Neighbor Solicitation or Advertisement, without options.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Discovery {
    version: u32,
    /// Length of the payload, next header, and hop limit.
    payload: [u8; 4],
    src: Addr,
    dst: Addr,
    /// ICMPv6 type and code.
    kind: [u8; 2],
    check: u16,
    flags: u32,
    target: Addr,
}

impl Discovery {
    /// Whether it is a solicitation for the gateway, other than one that looks for duplicate addresses.
    #[inline(always)]
    pub const fn is_for_gateway(&self) -> bool {
        matches!((self.payload, self.kind), ([_, _, proto::ICMPV6, 255], [135, 0]))
            && self.target.is(&GATEWAY6)
            && !self.src.is_zero()
    }

    /// Makes it the advertisement of a router with this MAC address. Returns the option that must follow it.
    #[inline(always)]
    pub fn advertise(&mut self, mac: MacAddr) -> [u16; 4] {
        const LEN: u8 = 32;
        // The target's link-layer address.
        let option = [u16::from_ne_bytes([2, 1]), mac[0], mac[1], mac[2]];
        self.payload = [0, LEN, proto::ICMPV6, 255];
        (self.src, self.dst) = (GATEWAY6, self.src);
        self.kind = [136, 0];
        // Router, solicited, override.
        self.flags = 0xe000_0000_u32.to_be();
        let pseudo = u32::from_ne_bytes([0, LEN, 0, proto::ICMPV6]);
        let words = [self.src.words, self.dst.words, GATEWAY6.words, [pseudo, self.flags, 0, 0]];
        let halves = option.into_iter().chain([u16::from_ne_bytes(self.kind)]).map(u64::from);
        self.check = !fold(
            words.as_flattened().iter().map(|word| u64::from(*word)).sum::<u64>() + halves.sum::<u64>(),
        );
        option
    }
}
