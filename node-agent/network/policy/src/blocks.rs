//! Blocks of IP addresses, IPv4 in its v4-mapped form, as the eBPF maps have them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};

use skep_abi::Addr;

/// The addresses with a common prefix. Shorter prefixes are less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Block {
    /// Length of the prefix in bits.
    pub(crate) length: u32,
    /// The first address.
    pub(crate) base: u128,
}

impl Block {
    /// All IPv4 addresses.
    pub(crate) const IPV4: Self = Self { length: 96, base: 0xffff_0000_0000 };

    /// All IPv6 addresses.
    pub(crate) const IPV6: Self = Self { length: 0, base: 0 };

    /// Parses a CIDR. Bits after the prefix are ignored.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        skep_abi::cidr::network(text).map(|(address, prefix)| Self::new(address, prefix))
    }

    /// The network of an address, with the length of its prefix in the address's own family.
    pub(crate) fn new(address: IpAddr, prefix: u8) -> Self {
        let length = u32::from(prefix) + if address.is_ipv4() { Self::IPV4.length } else { 0 };
        Self { length, base: Self::from(address).base & mask(length) }
    }

    /// Whether all addresses of another block belong to it. IPv4 addresses are in no IPv6 block, whatever their form.
    pub(crate) fn contains(self, other: Self) -> bool {
        self.is_ipv4() == other.is_ipv4()
            && self.length <= other.length
            && other.base & mask(self.length) == self.base
    }

    pub(crate) fn is_ipv4(self) -> bool {
        self.length >= Self::IPV4.length && self.base & mask(Self::IPV4.length) == Self::IPV4.base
    }

    /// The block as the key of a map: network address, and length of the prefix.
    pub(crate) fn key(self) -> (Addr, u32) {
        (Ipv6Addr::from_bits(self.base).into(), self.length)
    }

    /// The block with this key.
    pub(crate) fn from_key((base, length): (Addr, u32)) -> Self {
        Self { length, ..Self::from(IpAddr::from(base)) }
    }
}

impl From<IpAddr> for Block {
    /// The block with a single address.
    fn from(address: IpAddr) -> Self {
        let address = match address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        Self { length: u128::BITS, base: address.to_bits() }
    }
}

fn mask(length: u32) -> u128 {
    u128::MAX.checked_shl(u128::BITS - length).unwrap_or(0)
}

/// Values of blocks, of which the one with the longest prefix applies.
#[derive(Debug)]
pub(crate) struct BlockMap<T>(BTreeMap<Reverse<u32>, HashMap<u128, T>>);

impl<T> BlockMap<T> {
    /// An empty map.
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Sets the value of a block.
    pub(crate) fn insert(&mut self, block: Block, value: T) {
        self.0.entry(Reverse(block.length)).or_default().insert(block.base, value);
    }

    /// The value of the smallest block that contains this one.
    pub(crate) fn get(&self, block: Block) -> Option<&T> {
        let mut by_length = self.0.range(Reverse(block.length)..);
        by_length.find_map(|(Reverse(length), values)| values.get(&(block.base & mask(*length))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(text: &str) -> Block {
        Block::parse(text).unwrap()
    }

    #[test]
    fn blocks_contain_addresses_of_their_family() {
        let contains =
            |cidr: &str, address: &str| block(cidr).contains(address.parse::<IpAddr>().unwrap().into());
        assert!(contains("10.0.0.0/8", "10.255.0.1") && !contains("10.0.0.0/8", "11.0.0.1"));
        assert!(contains("10.1.2.3/8", "10.255.0.1"), "bits after the prefix are ignored");
        assert!(contains("fd00::/8", "fd12::1") && !contains("fd00::/8", "fe80::1"));
        assert!(contains("0.0.0.0/0", "192.0.2.1") && !contains("0.0.0.0/0", "fd00::1"));
        assert!(contains("::/0", "fd00::1") && !contains("::/0", "192.0.2.1"));
        assert!(contains("192.0.2.1/32", "192.0.2.1") && !contains("192.0.2.1/32", "192.0.2.2"));
        assert_eq!(block("0.0.0.0/0"), Block::IPV4);
        assert_eq!(block("010.1.0.0/016"), block("10.1.0.0/16"), "numbers may begin with zeros");
        for bad in ["10.0.0.0", "10.0.0.0/33", "::/129", "x/8", ""] {
            assert_eq!(Block::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn keys_of_maps_round_trip() {
        for text in ["10.1.0.0/16", "0.0.0.0/0", "::/0", "fd00:1::/32", "192.0.2.1/32", "::1/128"] {
            assert_eq!(Block::from_key(block(text).key()), block(text), "{text}");
        }
        assert_eq!(block("10.1.0.0/16").key(), (Addr::from("10.1.0.0".parse::<IpAddr>().unwrap()), 112));
    }

    #[test]
    fn longest_prefix_applies() {
        let mut map = BlockMap::new();
        for (text, value) in [("::/0", 0), ("10.0.0.0/8", 8), ("10.1.0.0/16", 16)] {
            map.insert(block(text), value);
        }
        let get = |text: &str| map.get(block(text)).copied();
        assert_eq!(get("10.1.2.3/32"), Some(16));
        assert_eq!(get("10.1.0.0/16"), Some(16));
        assert_eq!(get("10.0.0.0/15"), Some(8), "a longer prefix covers only part of the block");
        assert_eq!(get("11.0.0.0/8"), Some(0), "IPv4 addresses are v4-mapped");
        assert_eq!(BlockMap::<u8>::new().get(block("::/0")), None);
    }
}
