//! The CIDRs of ClusterIPs.

use skep_base::cidr::{self, IpNet};
use skep_views::ConditionStatus;
use skep_views::service::ServiceCidr;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// A CIDR of Services, such as `10.96.0.0/16` or `fd00:10:96::/108`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceRange(IpNet);

/// Why a text is not a valid Service CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    /// Not a CIDR, or one of an unsupported size.
    #[error(
        "{0:?} is not a valid CIDR: expected one such as 10.96.0.0/16 (prefix length 8 to 29) or fd00:10:96::/108 (64 to 125)"
    )]
    Range(String),
    /// Not one CIDR, or one per IP family.
    #[error("{0:?} is invalid: expected one CIDR, or an IPv4 and an IPv6 CIDR separated by a comma")]
    Families(String),
}

impl std::str::FromStr for ServiceRange {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        ServiceRange::parse(text, 8..=29, 64..=125).ok_or_else(|| CidrError::Range(text.to_owned()))
    }
}

impl std::fmt::Display for ServiceRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl ServiceRange {
    /// Parses a CIDR whose prefix length is in the range of its IP family.
    fn parse(text: &str, v4: RangeInclusive<u8>, v6: RangeInclusive<u8>) -> Option<Self> {
        let net = cidr::parse_exact(text)?;
        let allowed = if net.addr().is_ipv4() { v4 } else { v6 };
        allowed.contains(&net.prefix_len()).then_some(ServiceRange(net))
    }

    /// Number of usable addresses: all except the network address and, for IPv4, the broadcast address.
    pub fn size(&self) -> u64 {
        let broadcast = u128::from(self.0.addr().is_ipv4());
        u64::try_from(cidr::last_offset(&self.0) - broadcast).unwrap_or(u64::MAX)
    }

    /// The `n`th usable address, counted from 0.
    pub fn nth(&self, n: u64) -> IpAddr {
        cidr::nth(&self.0, 1 + u128::from(n % self.size()))
    }

    /// The first usable address, which the `kubernetes` Service has.
    pub fn first(&self) -> IpAddr {
        self.nth(0)
    }

    /// Whether an address is a usable address of the CIDR.
    pub fn contains(&self, ip: IpAddr) -> bool {
        cidr::offset(&self.0, ip).is_some_and(|offset| (1..=u128::from(self.size())).contains(&offset))
    }

    /// The IP family, as in the API.
    pub fn family(&self) -> &'static str {
        family(self.0.addr())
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
    pub first: ServiceRange,
    /// The CIDR of the other family, in dual-stack clusters.
    pub second: Option<ServiceRange>,
}

impl std::str::FromStr for Ranges {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let all =
            text.split(',').map(|range| range.trim().parse()).collect::<Result<Vec<ServiceRange>, _>>()?;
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
    pub fn iter(&self) -> impl Iterator<Item = ServiceRange> + '_ {
        std::iter::once(self.first).chain(self.second)
    }
}

/// The CIDRs from which Services get addresses: those of the server's flags, and those of further ServiceCIDR objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pools {
    /// The IP families of the cluster, the default one first.
    pub(super) families: Vec<&'static str>,
    cidrs: Vec<ServiceRange>,
}

/// Whether new addresses may come from a ServiceCIDR. One without a condition is ready, since its controller may not run.
fn is_ready(object: &ServiceCidr) -> bool {
    let ready = object.conditions.iter().find(|condition| condition.kind == "Ready");
    object.metadata.deletion_timestamp.is_none()
        && ready.is_none_or(|condition| condition.status == ConditionStatus::True)
}

fn cidrs(object: &ServiceCidr) -> impl Iterator<Item = ServiceRange> + '_ {
    object.cidrs.iter().filter_map(|cidr| ServiceRange::parse(cidr, 1..=30, 64..=127))
}

impl Pools {
    /// `objects` are all ServiceCIDRs. The server's own ranges come first, unless their ServiceCIDR is being deleted.
    pub fn new(ranges: &Ranges, objects: &[ServiceCidr]) -> Self {
        let ready: Vec<ServiceRange> =
            objects.iter().filter(|object| is_ready(object)).flat_map(cidrs).collect();
        // The object of the server's own ranges is created after the server has started.
        let listed = |range: &ServiceRange| objects.iter().flat_map(cidrs).any(|cidr| cidr == *range);
        let mut all: Vec<ServiceRange> =
            ranges.iter().filter(|range| ready.contains(range) || !listed(range)).collect();
        for cidr in ready {
            if !all.contains(&cidr) {
                all.push(cidr);
            }
        }
        Pools { families: ranges.iter().map(|range| range.family()).collect(), cidrs: all }
    }

    /// The CIDRs of a family.
    pub(super) fn of(&self, family: &str) -> Vec<ServiceRange> {
        self.cidrs.iter().copied().filter(|cidr| cidr.family() == family).collect()
    }
}
