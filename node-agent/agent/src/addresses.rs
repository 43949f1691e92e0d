//! IP addresses of nodes, and CIDRs of pods and Services.

pub(crate) use skep_agent_common::subnets::{parse_subnet, pod_cidrs, subnet};

use skep_dataplane::{Ipv4Cidr, Ipv6Cidr};
use skep_views::{Condition, ConditionStatus, NodeDetails, PodDetails};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// The addresses that a CNI plugin has given to a pod. Those of a pod without a sandbox are outdated.
pub(crate) fn of_pod(PodDetails { spec, status, .. }: &PodDetails) -> Vec<IpAddr> {
    let connected = Condition::find(&status.conditions, "PodReadyToStartContainers", ConditionStatus::True);
    let counts = !spec.host_network && connected.is_some();
    status.pod_ips.iter().filter(|_| counts).filter_map(|one| one.ip.parse().ok()).collect()
}

/// IP addresses of the node. The IPv4 address is used wherever IPv6 is not required.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeIps {
    /// IPv4.
    pub(crate) v4: Ipv4Addr,
    /// IPv6, on dual-stack nodes.
    pub(crate) v6: Option<Ipv6Addr>,
}

impl NodeIps {
    /// The addresses that a Node object reports for traffic within the cluster; `None` without an IPv4 address.
    pub(crate) fn of_node(node: &NodeDetails) -> Option<Self> {
        let all = node.ips_in_cluster();
        let v4 = all.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None })?;
        let v6 = all.iter().find_map(|ip| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None });
        Some(Self { v4, v6 })
    }

    /// All addresses, IPv4 first.
    pub(crate) fn to_strings(self) -> Vec<String> {
        std::iter::once(self.v4.to_string()).chain(self.v6.map(|ip| ip.to_string())).collect()
    }
}

impl FromStr for NodeIps {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all: Result<Vec<IpAddr>, _> = text.split(',').map(|ip| ip.trim().parse()).collect();
        match all.as_deref() {
            Ok([IpAddr::V4(v4)]) => Ok(Self { v4: *v4, v6: None }),
            Ok([IpAddr::V4(v4), IpAddr::V6(v6)]) => Ok(Self { v4: *v4, v6: Some(*v6) }),
            _ => {
                Err(format!("invalid address {text:?}; use one such as 192.0.2.1, or 192.0.2.1,2001:db8::1"))
            }
        }
    }
}

/// An item of `--nodeport-addresses`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodePortAddresses {
    /// The node's own addresses.
    Primary,
    Within(skep_dataplane::Network),
}

impl NodePortAddresses {
    pub(crate) fn networks(self, node: NodeIps) -> Vec<skep_dataplane::Network> {
        match self {
            Self::Primary => [node.v4.into()]
                .into_iter()
                .chain(node.v6.map(IpAddr::V6))
                .map(skep_dataplane::Network::host)
                .collect(),
            Self::Within(network) => vec![network],
        }
    }
}

impl FromStr for NodePortAddresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let network = skep_dataplane::Network::parse(text).map(Self::Within);
        let found = network.or((text == "primary").then_some(Self::Primary));
        found.ok_or_else(|| format!("invalid range {text:?}; use one such as 10.0.0.0/8, or primary"))
    }
}

/// CIDR ranges: IPv4, and IPv6 in dual-stack clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ranges {
    /// IPv4.
    pub(crate) v4: Ipv4Cidr,
    /// IPv6.
    pub(crate) v6: Option<Ipv6Cidr>,
}

impl FromStr for Ranges {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all: Vec<&str> = text.split(',').map(str::trim).collect();
        let bad = || {
            format!(
                "invalid CIDR range {text:?}; use one such as 10.244.0.0/16, or 10.244.0.0/16,fd00:10:244::/56"
            )
        };
        // In either order: the order only matters to the API server.
        let both = |v4: &str, v6: &str| Some(Self { v4: v4.parse().ok()?, v6: Some(v6.parse().ok()?) });
        match all.as_slice() {
            [v4] => Ok(Self { v4: v4.parse().map_err(|_| bad())?, v6: None }),
            [a, b] => both(a, b).or_else(|| both(b, a)).ok_or_else(bad),
            _ => Err(bad()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_base::cidr::IpNet;
    use skep_views::FromTree as _;

    #[test]
    fn only_pods_with_a_sandbox_of_their_own_have_addresses() {
        let count = |on_host: bool, sandbox: &str| {
            let conditions = json!([{"type": "PodReadyToStartContainers", "status": sandbox}]);
            let status = json!({"conditions": conditions, "podIPs": [{"ip": "10.0.0.5"}, {"ip": "fd00::5"}]});
            of_pod(&PodDetails::from_tree(&json!({"spec": {"hostNetwork": on_host}, "status": status}))).len()
        };
        assert_eq!([count(false, "True"), count(true, "True"), count(false, "False")], [2, 0, 0]);
    }

    fn net(text: &str) -> IpNet {
        parse_subnet(text).unwrap()
    }

    #[test]
    fn parses_and_compares_ranges() {
        assert_eq!(net("10.244.3.7/24"), net("10.244.3.0/24"));
        assert!(
            net("0.0.0.0/0").contains(&net("10.0.0.0/8")) && net("10.0.0.0/8").contains(&net("10.0.0.0/8"))
        );
        assert!(!net("10.244.1.0/24").contains(&net("10.244.0.0/16")));
        assert!(!net("10.244.1.0/24").contains(&net("10.244.2.0/25")));
        assert_eq!(net("fd00:1:2:3::9/56"), net("fd00:1:2::/56"));
        assert_eq!(net("fd00:1:2:3::9/56").addr().to_string(), "fd00:1:2::");
        assert!(net("::/0").contains(&net("fd00::/64")) && net("fd00::9/128").contains(&net("fd00::9/128")));
        assert!(!net("::/0").contains(&net("10.0.0.0/8")) && !net("0.0.0.0/0").contains(&net("::/96")));
        for bad in ["", "10.0.0.0", "10.0.0.0/33", "fd00::/129", "fd00::", "10.0.0/8", "10.0.0.0/-1"] {
            assert_eq!(parse_subnet(bad), None, "{bad}");
        }
    }
}
