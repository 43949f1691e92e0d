//! Messages of ARP (RFC 826) and Neighbor Discovery (RFC 4861).

use crate::checksum::fold;
use crate::{Addr, proto};

/// A MAC address.
pub type MacAddr = [u16; 3];

/// EtherType of ARP as `__sk_buff.protocol` has it (network byte order).
pub const ETH_P_ARP_BE: u32 = 0x0806_u16.to_be() as u32;

/// ff02::1.
pub const ALL_NODES: Addr = Addr { words: [0xff02_0000_u32.to_be(), 0, 0, 1_u32.to_be()] };

/// A MAC address from its bytes.
#[must_use]
pub const fn mac([a, b, c, d, e, f]: [u8; 6]) -> MacAddr {
    [u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d]), u16::from_ne_bytes([e, f])]
}

/// A MAC address as a number, which is the same on all machines.
#[inline(always)]
#[must_use]
pub const fn mac_number(mac: &MacAddr) -> u64 {
    (u16::from_be(mac[0]) as u64) << 32 | (u16::from_be(mac[1]) as u64) << 16 | u16::from_be(mac[2]) as u64
}

/// The multicast group to which solicitations for an address are sent.
#[must_use]
pub const fn solicited_node(addr: &Addr) -> Addr {
    Addr { words: [ALL_NODES.words[0], 0, 1_u32.to_be(), addr.words[3] | 0xff00_0000_u32.to_be()] }
}

/// What a message means for the address that it is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Meaning {
    /// Nothing: it is another message, or an invalid one.
    Nothing,
    /// The sender asks who has the address.
    Question,
    /// The sender has the address.
    Statement,
}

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

    /// A request. It is a probe if `sender` is zero, and an announcement if both addresses are the same (RFC 5227).
    #[must_use]
    pub const fn request(mac: MacAddr, sender: u32, target: u32) -> Self {
        Self { start: Self::REQUEST, sender_mac: mac, sender, target_mac: [0; 3], target }
    }

    /// Its meaning, and the address that it is about.
    #[inline(always)]
    pub const fn read(&self) -> (Meaning, u32) {
        match self.start {
            Self::REQUEST if self.sender != self.target => (Meaning::Question, self.target),
            Self::REQUEST | Self::REPLY => (Meaning::Statement, self.sender),
            _ => (Meaning::Nothing, 0),
        }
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
    /// Source address; zero in a solicitation that looks for duplicate addresses.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// ICMPv6 type and code.
    kind: [u8; 2],
    check: u16,
    flags: u32,
    /// The address that it is about.
    pub target: Addr,
}

/// The option with a MAC address.
pub type MacOption = [u16; 4];

impl Discovery {
    /// The flag of a router's advertisements.
    pub const ROUTER: u32 = 0x8000_0000_u32.to_be();
    const SOLICITED: u32 = 0x4000_0000_u32.to_be();
    const OVERRIDE: u32 = 0x2000_0000_u32.to_be();
    const SOLICITATION: [u8; 2] = [135, 0];
    const ADVERTISEMENT: [u8; 2] = [136, 0];

    /// A solicitation from this MAC address, and the option that must follow it.
    #[must_use]
    pub const fn solicitation(mac: MacAddr, src: Addr, target: Addr) -> (Self, MacOption) {
        let (version, dst) = (0x6000_0000_u32.to_be(), solicited_node(&target));
        let message =
            Self { version, payload: [0; 4], src, dst, kind: Self::SOLICITATION, check: 0, flags: 0, target };
        (message, [u16::from_ne_bytes([1, 1]), mac[0], mac[1], mac[2]])
    }

    /// Its meaning for [`Discovery::target`]. The hop limit shows that no router has forwarded it. Nodes also ask each other for
    /// IPv4 addresses this way, in their mapped form, because switches limit the rate of ARP.
    #[inline(always)]
    pub const fn meaning(&self) -> Meaning {
        match (self.payload, self.kind) {
            ([_, _, proto::ICMPV6, 255], Self::SOLICITATION) => Meaning::Question,
            ([_, _, proto::ICMPV6, 255], Self::ADVERTISEMENT) => Meaning::Statement,
            _ => Meaning::Nothing,
        }
    }

    /// Makes a solicitation the advertisement of this MAC address: for its sender, or for all nodes if that has no address. Returns the
    /// option that must follow it.
    #[inline(always)]
    pub fn advertise(&mut self, mac: MacAddr, flags: u32) -> MacOption {
        self.flags = flags | Self::OVERRIDE | Self::SOLICITED;
        self.dst = self.src;
        if self.dst.is_zero() {
            self.flags &= !Self::SOLICITED;
            (self.dst.words[0], self.dst.words[3]) = (ALL_NODES.words[0], ALL_NODES.words[3]);
        }
        self.src = self.target;
        self.kind = Self::ADVERTISEMENT;
        [u16::from_ne_bytes([2, 1]), mac[0], mac[1], mac[2]]
    }

    /// Sets length and checksum for the options that follow it.
    #[inline(always)]
    pub fn finish<const N: usize>(&mut self, options: &[u16; N]) {
        let len = (24 + 2 * N) as u8;
        self.payload = [0, len, proto::ICMPV6, 255];
        let pseudo = u32::from_ne_bytes([0, len, 0, proto::ICMPV6]);
        let words = |words: &[u32; 4]| words.iter().map(|word| u64::from(*word)).sum::<u64>();
        let addresses = words(&self.src.words) + words(&self.dst.words) + words(&self.target.words);
        let rest = words(&[pseudo, self.flags, u16::from_ne_bytes(self.kind).into(), 0]);
        self.check = !fold(addresses + rest + options.iter().map(|half| u64::from(*half)).sum::<u64>());
    }
}
