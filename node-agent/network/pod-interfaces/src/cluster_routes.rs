//! The routes of a pod to its node and to the cluster's ranges. With them, DNS queries and answers to probes still use the main interface
//! when another plugin adds an interface in the node's network, or replaces the default route.

use crate::with_context;
use netlink_packet_route::rule::{RuleAction, RuleFlags};
use rtnetlink::{Handle, RouteMessageBuilder};
use skep_base::cidr::IpNet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

/// Not a default, so that a pod can add its own routes to the same ranges.
const METRIC: u32 = 1536;
/// The routing table for packets from the pod's main address.
const TABLE: u32 = 1536;
/// Right before the rule of the main table, so that the rules of meshes and other plugins come first.
const PRIORITY: u32 = 32_765;
/// `FIB_RULE_FIND_SADDR`: an IPv6 rule also matches if the kernel would choose its source address.
const FIND_SOURCE: RuleFlags = RuleFlags::from_bits_retain(0x1_0000);

/// Where pods get routes beside their default route.
#[derive(Debug, Clone, Default)]
pub struct ClusterRoutes {
    pub(crate) node: Vec<IpAddr>,
    pub(crate) ranges: Vec<IpNet>,
    /// Whether a plugin such as Multus may add addresses, whose answers to the node must use their own interface. That needs rules,
    /// which make each lookup of a route slower.
    pub(crate) has_other_addresses: bool,
}

impl ClusterRoutes {
    /// Adds the routes of one address family to the pod's interface `index`.
    pub(crate) async fn add(
        &self,
        handle: &Handle,
        index: u32,
        pod: IpAddr,
        gateway: IpAddr,
    ) -> io::Result<()> {
        // A kernel without policy routing refuses the rules.
        let has_rules = self.has_other_addresses && add_rules(handle, pod).await.is_ok();
        let node = self.node.iter().map(|ip| (IpNet::from(*ip), has_rules));
        let all = node.chain(self.ranges.iter().map(|range| (*range, false)));
        let of_family: Vec<_> = all.filter(|(range, _)| range.addr().is_ipv4() == pod.is_ipv4()).collect();
        for (range, is_by_rule) in of_family {
            let route = RouteMessageBuilder::<IpAddr>::new()
                .destination_prefix(range.network(), range.prefix_len())
                .and_then(|route| route.gateway(gateway))
                .map_err(io::Error::other)?;
            let route = if is_by_rule { route.table_id(TABLE) } else { route };
            let route = route.output_interface(index).priority(METRIC).build();
            let added = handle.route().add(route).replace().execute().await;
            added.map_err(with_context("cannot add the pod's route to the cluster"))?;
        }
        Ok(())
    }
}

/// Selects [`TABLE`] for packets from `pod`, and for sockets that have no address yet.
async fn add_rules(handle: &Handle, pod: IpAddr) -> Result<(), rtnetlink::Error> {
    let rule = || handle.rule().add().action(RuleAction::ToTable).table_id(TABLE).priority(PRIORITY);
    match pod {
        IpAddr::V4(pod) => {
            rule().v4().source_prefix(Ipv4Addr::UNSPECIFIED, 32).replace().execute().await?;
            rule().v4().source_prefix(pod, 32).replace().execute().await
        }
        IpAddr::V6(pod) => {
            let mut rule = rule().v6().source_prefix(pod, 128).replace();
            rule.message_mut().header.flags = FIND_SOURCE;
            rule.execute().await
        }
    }
}
