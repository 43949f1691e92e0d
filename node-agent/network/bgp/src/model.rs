//! Peers and routes.

use skep_base::cidr::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

/// The longest password that the kernel accepts, in bytes.
pub const MAX_PASSWORD: usize = 80;

/// A router, and the settings of the session with it. Without `Debug`, because of the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Peer {
    /// Where it listens.
    pub address: SocketAddr,
    /// The address from which to connect; by default the kernel chooses one.
    pub source: Option<IpAddr>,
    /// Its AS number.
    pub peer_as: u32,
    /// The AS number of this node; the same for iBGP.
    pub local_as: u32,
    /// The key for TCP MD5 signatures (RFC 2385).
    pub password: Option<Vec<u8>>,
    /// The proposed hold time in seconds. The router withdraws the routes of a node that is silent for so long.
    pub hold_time: u16,
    /// Seconds for which the router keeps the routes after the connection was closed, at most 4095. Zero turns graceful restart off.
    pub restart_time: u16,
}

/// The prefixes to announce.
pub type Routes = BTreeMap<IpNet, Arc<Attributes>>;

/// What differs between the routes of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attributes {
    /// The communities of RFC 1997, which include the well-known ones.
    pub standard: BTreeSet<u32>,
    /// Those of RFC 8092.
    pub large: BTreeSet<[u32; 3]>,
    /// The multi-exit discriminator. Of the routes from one AS, a router prefers that with the lowest.
    pub metric: Option<u32>,
}

/// The addresses of a node to which its routes lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHops {
    /// For IPv4 routes; also the BGP identifier.
    pub ipv4: Ipv4Addr,
    /// For IPv6 routes, which are not announced without it.
    pub ipv6: Option<Ipv6Addr>,
}

impl NextHops {
    /// The next hops for a connection from the address `source`, which the peer is known to reach.
    pub(crate) fn with(self, source: IpAddr) -> Self {
        match source {
            IpAddr::V4(ipv4) => Self { ipv4, ..self },
            IpAddr::V6(ipv6) => Self { ipv6: Some(ipv6), ..self },
        }
    }

    pub(crate) fn of(self, family: Family) -> Option<IpAddr> {
        match family {
            Family::Ipv4 => Some(self.ipv4.into()),
            Family::Ipv6 => self.ipv6.map(IpAddr::from),
        }
    }

    /// The families that have a next hop.
    pub(crate) fn families(self) -> impl Iterator<Item = Family> {
        Family::ALL.into_iter().filter(move |family| self.of(*family).is_some())
    }
}

/// An address family of unicast routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
}

impl Family {
    const ALL: [Self; 2] = [Self::Ipv4, Self::Ipv6];

    /// The family of a prefix.
    pub fn of(prefix: &IpNet) -> Self {
        if prefix.addr().is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    /// Its usual name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ipv4 => "IPv4",
            Self::Ipv6 => "IPv6",
        }
    }

    /// AFI and SAFI (RFC 4760).
    pub(crate) const fn code(self) -> [u8; 3] {
        match self {
            Self::Ipv4 => [0, 1, 1],
            Self::Ipv6 => [0, 2, 1],
        }
    }

    pub(crate) fn from_code(code: [u8; 3]) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.code() == code)
    }
}
