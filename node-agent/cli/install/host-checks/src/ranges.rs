//! Checks whether the networks of the machine overlap with the addresses of pods and Services.

use crate::Problems;
use skep_base::cidr::{self, IpNet};
use skep_configuration::{Cluster, Paths, Settings};
use std::net::Ipv4Addr;

/// A route other than the default route.
#[derive(Debug, PartialEq, Eq)]
struct Route {
    to: IpNet,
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
        let to = IpNet::new(Ipv4Addr::from(to).into(), length.try_into().ok()?).ok()?;
        let interface = (*fields.first()?).to_owned();
        Some(Route { to, interface, direct: via == 0 })
    };
    // VPNs replace the default route by two routes for half of all addresses each. Interfaces of the node agent do not count.
    text.lines()
        .skip(1)
        .filter_map(route)
        .filter(|one| one.to.prefix_len() > 1 && !one.interface.starts_with("skep"))
        .collect()
}

/// Checks the cluster's ranges. Each message about a network ends with `remedy` and the name of the setting.
pub(super) fn check(
    paths: &Paths,
    settings: &Settings,
    cluster: &Cluster,
    remedy: &str,
    problems: &mut Problems,
) {
    let parsed: Vec<(&str, IpNet)> =
        cluster.ranges().filter_map(|text| Some((text, cidr::parse(text)?))).collect();
    for (at, (text, range)) in parsed.iter().enumerate() {
        for (other, _) in parsed[..at].iter().filter(|(_, other)| cidr::overlap(other, range)) {
            problems.error(format!("the ranges {other} and {text} of pods and Services overlap: choose others with cluster-cidr and service-cluster-ip-range"));
        }
    }
    let found = routes(&std::fs::read_to_string(paths.at("/proc/net/route")).unwrap_or_default());
    for (key, ranges) in [
        ("cluster-cidr", &cluster.cluster_cidr),
        (skep_client::pod_cidrs::ADDED, &cluster.added_cluster_cidrs),
        ("service-cluster-ip-range", &cluster.service_cluster_ip_range),
    ] {
        for text in ranges.split(',').map(str::trim) {
            let Some(range) = cidr::parse(text) else { continue };
            for route in found.iter().filter(|route| cidr::overlap(&route.to, &range)) {
                let overlap =
                    format!("{text} of {key} overlaps the network {} at {}", route.to, route.interface);
                // The plugin of a former cluster leaves a route for each node or pod.
                if settings.has_external_network() && !key.starts_with("service") && range.contains(&route.to)
                {
                    problems.warning(format!(
                        "{overlap}: unless the CNI plugin has made that route, {remedy} {key}"
                    ));
                    break;
                } else if route.direct || !route.to.contains(&range) {
                    problems.error(format!("{overlap}: {remedy} {key}"));
                } else {
                    problems.warning(format!("{overlap}: addresses of that network in this range become unreachable; if they are used, {remedy} {key}"));
                }
            }
        }
    }
}

/// The pod CIDRs of a cluster.
pub(super) fn of_pods(cluster: &Cluster) -> Vec<IpNet> {
    let all =
        [&cluster.cluster_cidr, &cluster.added_cluster_cidrs].into_iter().flat_map(|list| list.split(','));
    all.filter_map(|text| cidr::parse(text.trim())).collect()
}

/// Checks that no routing rule takes the packets for pods away from Skep's routes. Another CNI plugin may have tables of its own.
pub(super) fn check_routing(paths: &Paths, settings: &Settings, cluster: &Cluster, problems: &mut Problems) {
    if paths.is_machine() && !settings.has_external_network() {
        skep_firewall::explain_diversions(&of_pods(cluster))
            .into_iter()
            .for_each(|text| problems.warning(text));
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
            routes(ROUTES).into_iter().map(|route| format!("{} {}", route.to, route.direct)).collect();
        assert_eq!(found, ["10.0.0.0/8 false", "10.244.0.0/16 true"]);
    }

    #[test]
    fn ranges_overlap_when_one_contains_the_other() {
        let range = |text| cidr::parse(text).unwrap();
        assert!(
            cidr::overlap(&range("10.0.0.0/8"), &range("10.244.0.0/16"))
                && cidr::overlap(&range("10.244.3.0/24"), &range("10.244.0.0/16"))
        );
        assert!(!cidr::overlap(&range("10.244.0.0/16"), &range("10.245.0.0/16")));
        assert!(!cidr::overlap(&range("::/0"), &range("10.0.0.0/8")));
        assert!(range("fd00::/8").contains(&range("fd00:10::/56")));
    }
}
