//! Consecutive addresses.

use skep_base::cidr::{self, IpNet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// Consecutive addresses of one family, at least one. Ranges are ordered by their first address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Range {
    /// The lowest address.
    pub first: IpAddr,
    /// The highest address.
    pub last: IpAddr,
}

/// Addresses that clients in a network cannot connect to.
const SPECIAL: [(&str, &str); 8] = [
    ("0.0.0.0/8", "reserved"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/4", "multicast"),
    ("255.255.255.255/32", "broadcast"),
    ("::/80", "reserved"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

impl Range {
    /// Whether the address is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.first <= address && address <= self.last
    }

    /// Whether two ranges have an address in common.
    pub fn overlaps(&self, other: &Range) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// The number of addresses.
    pub fn size(&self) -> u128 {
        (cidr::number(self.last) - cidr::number(self.first)).saturating_add(1)
    }

    /// The address at an offset from the first one; `None` beyond the last one.
    pub fn nth(&self, offset: u128) -> Option<IpAddr> {
        let number = cidr::number(self.first).checked_add(offset)?;
        let address = match self.first {
            IpAddr::V4(_) => Ipv4Addr::from_bits(number.try_into().ok()?).into(),
            IpAddr::V6(_) => Ipv6Addr::from_bits(number).into(),
        };
        Some(address).filter(|address| *address <= self.last)
    }

    /// The addresses of a CIDR without the ends that usually belong to the surrounding network: `.0`, `.255` and `::`.
    fn usable(net: IpNet) -> Range {
        let last = cidr::last_offset(&net);
        if last < 3 {
            return net.into();
        }
        let (low, high) = (cidr::number(net.network()), cidr::number(net.broadcast()));
        let (skips_first, skips_last) = match net {
            IpNet::V4(_) => (low & 0xff == 0, high & 0xff == 0xff),
            IpNet::V6(_) => (low & u128::from(u64::MAX) == 0, false),
        };
        Range {
            first: cidr::nth(&net, skips_first.into()),
            last: cidr::nth(&net, last - u128::from(skips_last)),
        }
    }
}

/// All addresses of a CIDR.
impl From<IpNet> for Range {
    fn from(net: IpNet) -> Range {
        Range { first: net.network(), last: net.broadcast() }
    }
}

impl From<IpAddr> for Range {
    fn from(address: IpAddr) -> Range {
        Range { first: address, last: address }
    }
}

/// Parses an entry of a pool's `addresses`: `FIRST-LAST`, a CIDR or one address. The error says what is wrong with it.
impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Range, String> {
        const FORMS: &str = "must be a range such as 192.168.1.240-192.168.1.250, a CIDR or one address";
        let address = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| FORMS);
        let range = if let Some((first, last)) = text.split_once('-') {
            Range { first: address(first)?, last: address(last)? }
        } else if text.contains('/') {
            Range::usable(crate::fields::network(text)?)
        } else {
            address(text)?.into()
        };
        if range.first.is_ipv4() != range.last.is_ipv4() {
            return Err("must not mix IPv4 and IPv6; use one range for each".into());
        }
        if range.first > range.last {
            return Err("must begin with the lower address".into());
        }
        let touches = |net: &str| cidr::parse(net).is_some_and(|net| range.overlaps(&net.into()));
        match SPECIAL.iter().find(|(net, _)| touches(net)) {
            Some((net, what)) => Err(format!("must not contain {what} addresses ({net})")),
            None => Ok(range),
        }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidrs_lose_only_the_ends_that_look_like_those_of_a_network() {
        for (text, shown, size) in [
            ("10.0.0.0/24", "10.0.0.1-10.0.0.254", 254),
            ("10.0.0.0/23", "10.0.0.1-10.0.1.254", 510),
            ("10.0.0.240/28", "10.0.0.240-10.0.0.254", 15),
            ("10.0.0.16/28", "10.0.0.16-10.0.0.31", 16),
            ("10.0.0.0/31", "10.0.0.0-10.0.0.1", 2),
            ("10.0.0.255/32", "10.0.0.255", 1),
            ("10.0.0.0 - 10.0.0.255", "10.0.0.0-10.0.0.255", 256),
            ("10.0.0.7", "10.0.0.7", 1),
            ("fd00::/64", "fd00::1-fd00::ffff:ffff:ffff:ffff", u64::MAX.into()),
            ("fd00::100/120", "fd00::100-fd00::1ff", 256),
        ] {
            let range: Range = text.parse().unwrap();
            assert_eq!((range.to_string().as_str(), range.size()), (shown, size), "{text}");
            assert_eq!((range.nth(size - 1), range.nth(size)), (Some(range.last), None), "{text}");
            assert_eq!(range.nth(u128::MAX), None);
        }
    }

    #[test]
    fn unusable_ranges_are_refused_with_the_reason() {
        for (text, reason) in [
            ("", "such as"),
            ("10.0.0.1-9", "such as"),
            ("10.0.0.9-10.0.0.1", "lower address"),
            ("10.0.0.1-fd00::1", "mix"),
            ("10.0.0.240/24", "10.0.0.0/24"),
            ("10.0.0.0/33", "CIDR"),
            ("0.0.0.0/0", "reserved"),
            ("126.0.0.0-128.0.0.0", "loopback"),
            ("::ffff:10.0.0.1", "reserved"),
            ("fe80::1", "link-local"),
        ] {
            let error = text.parse::<Range>().unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
