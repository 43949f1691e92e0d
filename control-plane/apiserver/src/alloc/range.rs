//! The CIDRs of ClusterIPs.

use serde_json::Value;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

/// A CIDR such as `10.96.0.0/16` or `fd00:10:96::/108`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidr {
    base: IpAddr,
    bits: u8,
}

/// Why a text is not a valid Service CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    /// Not a CIDR, or one of an unsupported size.
    #[error(
        "{0:?} is not a valid CIDR: expected one such as 10.96.0.0/16 (prefix length 8 to 28) or fd00:10:96::/108 (64 to 124)"
    )]
    Range(String),
    /// Not one CIDR, or one per IP family.
    #[error("{0:?} is invalid: expected one CIDR, or an IPv4 and an IPv6 CIDR separated by a comma")]
    Families(String),
}

/// An address as a number, and how many bits it has.
fn number(ip: IpAddr) -> (u128, u32) {
    match ip {
        IpAddr::V4(ip) => (u32::from(ip).into(), 32),
        IpAddr::V6(ip) => (ip.into(), 128),
    }
}

impl std::str::FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        Cidr::parse(text, 8..=28, 64..=124).ok_or_else(|| CidrError::Range(text.to_owned()))
    }
}

impl std::fmt::Display for Cidr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.base, self.bits)
    }
}

impl Cidr {
    /// Parses a CIDR whose prefix length is in the range of its IP family.
    fn parse(text: &str, v4: RangeInclusive<u8>, v6: RangeInclusive<u8>) -> Option<Self> {
        let (ip, bits) = text.split_once('/')?;
        let (base, bits): (IpAddr, u8) = (ip.parse().ok()?, bits.parse().ok()?);
        let allowed = if base.is_ipv4() { v4 } else { v6 };
        if !allowed.contains(&bits) {
            return None;
        }
        let (value, width) = number(base);
        let host_bits = u128::MAX.checked_shr(128 - width + u32::from(bits)).unwrap_or(0);
        (value & host_bits == 0).then_some(Cidr { base, bits })
    }

    /// Number of usable addresses: all except the network address and, for IPv4, the broadcast address.
    pub fn size(&self) -> u64 {
        let (_, width) = number(self.base);
        let all = 1u128 << (width - u32::from(self.bits));
        let reserved = if self.base.is_ipv4() { 2 } else { 1 };
        u64::try_from(all - reserved).unwrap_or(u64::MAX)
    }

    /// The `n`th usable address, counted from 0.
    pub fn nth(&self, n: u64) -> IpAddr {
        let (base, _) = number(self.base);
        let ip = base + 1 + u128::from(n % self.size());
        match self.base {
            // Within the CIDR, so it fits into 32 bits.
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from(ip as u32)),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from(ip)),
        }
    }

    /// The first usable address, which the `kubernetes` Service has.
    pub fn first(&self) -> IpAddr {
        self.nth(0)
    }

    /// Whether an address is a usable address of the CIDR.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let ((base, _), (value, _)) = (number(self.base), number(ip));
        ip.is_ipv4() == self.base.is_ipv4() && value > base && value - base <= u128::from(self.size())
    }

    /// The IP family, as in the API.
    pub fn family(&self) -> &'static str {
        family(self.base)
    }
}

/// The IP family of an address, as in the API.
pub(super) fn family(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// The Service CIDRs of a cluster: one, or one per IP family with the default family first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ranges {
    /// The CIDR of the default family.
    pub first: Cidr,
    /// The CIDR of the other family, in dual-stack clusters.
    pub second: Option<Cidr>,
}

impl std::str::FromStr for Ranges {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let all = text.split(',').map(|range| range.trim().parse()).collect::<Result<Vec<Cidr>, _>>()?;
        match *all.as_slice() {
            [first] => Ok(Ranges { first, second: None }),
            [first, second] if first.family() != second.family() => {
                Ok(Ranges { first, second: Some(second) })
            }
            _ => Err(CidrError::Families(text.to_owned())),
        }
    }
}

impl Ranges {
    /// All CIDRs, the default family first.
    pub fn iter(&self) -> impl Iterator<Item = Cidr> + '_ {
        std::iter::once(self.first).chain(self.second)
    }
}

/// The CIDRs from which Services get addresses: those of the server's flags, and those of further ServiceCIDR objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pools {
    /// The IP families of the cluster, the default one first.
    pub(super) families: Vec<&'static str>,
    cidrs: Vec<Cidr>,
}

/// Whether new addresses may come from a ServiceCIDR. One without a condition is ready, since its controller may not run.
fn is_ready(object: &Value) -> bool {
    let conditions = object.pointer("/status/conditions").and_then(Value::as_array);
    let ready = conditions.into_iter().flatten().find(|condition| condition["type"] == "Ready");
    object.pointer("/metadata/deletionTimestamp").is_none_or(Value::is_null)
        && ready.is_none_or(|condition| condition["status"] == "True")
}

fn cidrs(object: &Value) -> impl Iterator<Item = Cidr> + '_ {
    let list = object.pointer("/spec/cidrs").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(|cidr| Cidr::parse(cidr.as_str()?, 1..=30, 64..=127))
}

impl Pools {
    /// `objects` are all ServiceCIDRs. The server's own ranges come first, unless their ServiceCIDR is being deleted.
    pub fn new(ranges: &Ranges, objects: &[Value]) -> Self {
        let ready: Vec<Cidr> = objects.iter().filter(|object| is_ready(object)).flat_map(cidrs).collect();
        // The object of the server's own ranges is created after the server has started.
        let listed = |range: &Cidr| objects.iter().flat_map(cidrs).any(|cidr| cidr == *range);
        let mut all: Vec<Cidr> =
            ranges.iter().filter(|range| ready.contains(range) || !listed(range)).collect();
        for cidr in ready {
            if !all.contains(&cidr) {
                all.push(cidr);
            }
        }
        Pools { families: ranges.iter().map(|range| range.family()).collect(), cidrs: all }
    }

    /// The CIDRs of a family.
    pub(super) fn of(&self, family: &str) -> Vec<Cidr> {
        self.cidrs.iter().copied().filter(|cidr| cidr.family() == family).collect()
    }
}
