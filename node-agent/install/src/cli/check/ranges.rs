//! Checks whether the networks of the machine overlap with the addresses of pods and Services.

use super::Problems;
use crate::{Cluster, Paths};
use std::net::{IpAddr, Ipv4Addr};

/// A range of addresses: family, first address, length of the prefix. IPv4 addresses are in the upper bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range {
    v4: bool,
    bits: u128,
    length: u32,
}

impl Range {
    fn new(ip: IpAddr, length: u32) -> Self {
        match ip {
            IpAddr::V4(ip) => Range { v4: true, bits: u128::from(u32::from(ip)) << 96, length },
            IpAddr::V6(ip) => Range { v4: false, bits: u128::from(ip), length },
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (ip, length) = text.split_once('/')?;
        Some(Self::new(ip.parse().ok()?, length.parse().ok()?))
    }

    /// Whether all of `other` is in this range.
    fn contains(self, other: Self) -> bool {
        let differing = (self.bits ^ other.bits).leading_zeros();
        self.v4 == other.v4 && self.length <= other.length && differing >= self.length
    }

    fn overlaps(self, other: Self) -> bool {
        self.contains(other) || other.contains(self)
    }
}

/// A route other than the default route.
#[derive(Debug, PartialEq, Eq)]
struct Route {
    to: Range,
    text: String,
    interface: String,
    /// Whether the addresses are on the interface's own network.
    direct: bool,
}

/// Reads `/proc/net/route`.
fn routes(text: &str) -> Vec<Route> {
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address = |text: &str| u32::from_str_radix(text, 16).ok().map(u32::from_be);
        let (to, via) = (address(fields.get(1)?)?, address(fields.get(2)?)?);
        let length = address(fields.get(7)?)?.count_ones();
        let ip = Ipv4Addr::from(to);
        let interface = (*fields.first()?).to_owned();
        Some(Route {
            to: Range::new(ip.into(), length),
            text: format!("{ip}/{length}"),
            interface,
            direct: via == 0,
        })
    };
    // VPNs replace the default route by two routes for half of all addresses each. Interfaces of the node agent do not count.
    text.lines()
        .skip(1)
        .filter_map(route)
        .filter(|one| one.to.length > 1 && !one.interface.starts_with("skep"))
        .collect()
}

/// Checks the cluster's ranges. Each message about a network ends with `remedy` and the name of the setting.
pub(super) fn check(paths: &Paths, cluster: &Cluster, remedy: &str, problems: &mut Problems) {
    let parsed: Vec<(&str, Range)> =
        cluster.ranges().filter_map(|text| Some((text, Range::parse(text)?))).collect();
    for (at, (text, range)) in parsed.iter().enumerate() {
        for (other, _) in parsed[..at].iter().filter(|(_, other)| other.overlaps(*range)) {
            problems.error(format!("the ranges {other} and {text} of pods and Services overlap: choose others with cluster-cidr and service-cluster-ip-range"));
        }
    }
    let found = routes(&std::fs::read_to_string(paths.at("/proc/net/route")).unwrap_or_default());
    for (key, ranges) in [
        ("cluster-cidr", &cluster.cluster_cidr),
        ("service-cluster-ip-range", &cluster.service_cluster_ip_range),
    ] {
        for text in ranges.split(',').map(str::trim) {
            let Some(range) = Range::parse(text) else { continue };
            for route in found.iter().filter(|route| route.to.overlaps(range)) {
                let overlap =
                    format!("{text} of {key} overlaps the network {} at {}", route.text, route.interface);
                if route.direct || !route.to.contains(range) {
                    problems.error(format!("{overlap}: {remedy} {key}"));
                } else {
                    problems.warning(format!("{overlap}: addresses of that network in this range become unreachable; if they are used, {remedy} {key}"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTES: &str = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
        eth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
        tun0\t0000000A\t0100F40A\t0003\t0\t0\t0\t000000FF\t0\t0\t0\n\
        eth1\t0000F40A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n\
        skep1234\t0500F40A\t00000000\t0005\t0\t0\t0\tFFFFFFFF\t0\t0\t0\n";

    #[test]
    fn routes_are_read_without_default_route_and_own_interfaces() {
        let found: Vec<String> =
            routes(ROUTES).into_iter().map(|route| format!("{} {}", route.text, route.direct)).collect();
        assert_eq!(found, ["10.0.0.0/8 false", "10.244.0.0/16 true"]);
    }

    #[test]
    fn ranges_overlap_when_one_contains_the_other() {
        let range = |text| Range::parse(text).unwrap();
        assert!(
            range("10.0.0.0/8").overlaps(range("10.244.0.0/16"))
                && range("10.244.3.0/24").overlaps(range("10.244.0.0/16"))
        );
        assert!(!range("10.244.0.0/16").overlaps(range("10.245.0.0/16")));
        assert!(!range("::/0").overlaps(range("10.0.0.0/8")));
        assert!(range("fd00::/8").contains(range("fd00:10::/56")));
    }
}
