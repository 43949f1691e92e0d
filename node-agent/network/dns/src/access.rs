//! Access control: only pods and this machine are answered, since an open resolver can be abused for
//! amplification attacks.

use crate::core::resolv;
use nix::ifaddrs::getifaddrs;
use parking_lot::Mutex;
use skep_client::PodCidrs;
use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Cache time of the machine's own addresses.
const ADDRESS_CACHE_TIME: Duration = Duration::from_secs(5);

/// Allowed client ranges, and the machine's own addresses as last read.
pub struct Access {
    ranges: PodCidrs,
    own: Mutex<(Option<Instant>, HashSet<IpAddr>)>,
}

/// IP addresses of this network namespace.
pub fn own_addresses() -> HashSet<IpAddr> {
    let Ok(all) = getifaddrs() else { return HashSet::new() };
    let address = |interface: nix::ifaddrs::InterfaceAddress| {
        let address = interface.address?;
        let four = address.as_sockaddr_in().map(|four| IpAddr::V4(four.ip()));
        four.or_else(|| address.as_sockaddr_in6().map(|six| IpAddr::V6(six.ip())))
    };
    all.filter_map(address).collect()
}

impl Access {
    /// Allows clients in these ranges and on this machine.
    pub fn new(ranges: impl Into<PodCidrs>) -> Self {
        Access { ranges: ranges.into(), own: Mutex::default() }
    }

    /// Whether a client is allowed.
    pub fn allows(&self, peer: SocketAddr) -> bool {
        let ip = resolv::plain(peer).ip();
        ip.is_loopback() || self.ranges.any(|range| resolv::within(*range, ip)) || self.is_own(ip)
    }

    /// Whether an IP address belongs to this machine.
    pub fn is_own(&self, ip: IpAddr) -> bool {
        let mut own = self.own.lock();
        if own.1.contains(&ip) || ip.is_loopback() {
            return true;
        }
        if own.0.is_none_or(|seen| seen.elapsed() > ADDRESS_CACHE_TIME) {
            *own = (Some(Instant::now()), own_addresses());
        }
        own.1.contains(&ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_pods_and_this_machine() {
        let access = Access::new(vec!["10.244.0.0/16".parse().unwrap()]);
        let allows = |ip: &str| access.allows(SocketAddr::new(ip.parse().unwrap(), 5000));
        assert!(allows("10.244.3.4") && allows("127.0.0.1") && allows("::1") && allows("::ffff:10.244.3.4"));
        assert!(!allows("198.51.100.7") && !allows("2001:db8::7"));
        assert!(own_addresses().iter().all(|own| access.allows(SocketAddr::new(*own, 5000))));
    }
}
