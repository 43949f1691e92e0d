//! When a ServiceCIDR can be deleted: no Service may be left with an address outside all others.

use skep_base::cidr::{self, IpNet};
use skep_views::service::ServiceCidr;
use std::net::IpAddr;

/// Whether Services can get this address from a CIDR: the network address is never used, nor is IPv4's broadcast address.
fn allocates(net: &IpNet, ip: IpAddr) -> bool {
    cidr::offset(net, ip)
        .is_some_and(|offset| offset != 0 && !(ip.is_ipv4() && offset == cidr::last_offset(net)))
}

fn prefixes(range: &ServiceCidr) -> Vec<IpNet> {
    range.cidrs().filter_map(cidr::parse).collect()
}

/// Whether each address of Services is also in another ServiceCIDR than `deleted`. `all` may include it.
pub(super) fn can_be_deleted(deleted: &ServiceCidr, all: &[ServiceCidr], addresses: &[IpAddr]) -> bool {
    let others = all.iter().filter(|other| other.metadata.name != deleted.metadata.name);
    let (own, others) = (prefixes(deleted), Vec::from_iter(others.flat_map(prefixes)));
    let replaced = |prefix: &IpNet| others.iter().any(|other| other.contains(prefix));
    if own.iter().all(replaced) {
        return true;
    }
    let has = |prefixes: &[IpNet], ip: IpAddr| prefixes.iter().any(|prefix| allocates(prefix, ip));
    !addresses.iter().any(|ip| has(&own, *ip) && !has(&others, *ip))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    fn cidr(name: &str, cidrs: &[&str]) -> ServiceCidr {
        ServiceCidr::from_tree(&json!({"metadata": {"name": name}, "spec": {"cidrs": cidrs}}))
    }

    #[test]
    fn network_and_broadcast_addresses_are_not_allocated() {
        for (cidr, ip, expected) in [
            ("10.0.0.0/24", "10.0.0.0", false),
            ("10.0.0.0/24", "10.0.0.1", true),
            ("10.0.0.0/24", "10.0.0.255", false),
            ("10.0.0.0/24", "10.0.1.1", false),
            ("10.0.0.0/24", "a00::1", false),
            ("0.0.0.0/0", "10.0.0.1", true),
            ("fd00::/112", "fd00::", false),
            ("fd00::/112", "fd00::ffff", true),
            ("fd00::/112", "fd00::1:0", false),
            ("::/0", "fd00::1", true),
        ] {
            let prefix = cidr::parse(cidr).unwrap();
            assert_eq!(allocates(&prefix, ip.parse().unwrap()), expected, "{cidr} {ip}");
        }
        for invalid in ["", "10.0.0.0", "10.0.0.0/33", "fd00::/129", "x/8"] {
            assert_eq!(cidr::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_service_cidr_stays_while_services_have_addresses_only_from_it() {
        let (old, new) = (cidr("old", &["10.0.0.0/24"]), cidr("new", &["10.0.0.0/16"]));
        let (other, dual) = (cidr("other", &["10.0.0.0/25"]), cidr("dual", &["10.0.0.0/24", "fd00::/112"]));
        let (low, high): (IpAddr, IpAddr) = ("10.0.0.9".parse().unwrap(), "10.0.0.200".parse().unwrap());
        let alone = std::slice::from_ref(&old);
        assert!(can_be_deleted(&old, alone, &[]));
        assert!(!can_be_deleted(&old, alone, &[low]));
        assert!(can_be_deleted(&old, alone, &["10.9.9.9".parse().unwrap()]), "an address of another one");
        assert!(can_be_deleted(&old, &[old.clone(), new], &[low, high]), "contained in a larger one");
        let both = [old.clone(), other];
        assert!(can_be_deleted(&old, &both, &[low]) && !can_be_deleted(&old, &both, &[low, high]));
        let both = [old.clone(), dual.clone()];
        assert!(can_be_deleted(&old, &both, &[low]));
        assert!(!can_be_deleted(&dual, &both, &[low, "fd00::9".parse().unwrap()]));
    }
}
