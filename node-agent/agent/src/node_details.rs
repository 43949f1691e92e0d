//! The fields of Node objects that the agent reads. Pure: no clock or I/O.

use skep_agent_common::subnets::parse_subnet;
use skep_base::cidr::IpNet;
use skep_object::node_addresses;
use skep_views::node::{NodeAddress, NodeSpec};
use skep_views::{Condition, ObjectMeta, views};
use std::net::IpAddr;

views! {
    /// A node. Unlike [`skep_views::Node`], it has its agent's port and whole conditions, and no images.
    pub(crate) struct NodeDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: NodeSpec = "spec",
        status: Status = "status",
    }

    /// The status of a node.
    pub(crate) struct Status {
        addresses: Box<[NodeAddress]> = "addresses",
        conditions: Box<[Condition]> = "conditions",
        agent_port: Option<u16> = "daemonEndpoints" / "kubeletEndpoint" / "Port",
    }
}

impl NodeDetails {
    /// All its IP addresses.
    pub(crate) fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.status.addresses.iter().filter_map(|one| one.address.parse().ok())
    }

    /// See [`node_addresses::in_cluster`].
    pub(crate) fn ips_in_cluster(&self) -> Vec<IpAddr> {
        node_addresses::in_cluster(self.status.addresses.iter().map(|one| (&*one.kind, &*one.address)))
    }

    /// The valid ones of `spec.podCIDRs`.
    pub(crate) fn pod_cidrs(&self) -> Vec<IpNet> {
        self.spec.pod_cidrs.iter().filter_map(|cidr| parse_subnet(cidr)).collect()
    }

    /// Its condition `Ready`, whatever the status.
    pub(crate) fn readiness(&self) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == "Ready")
    }
}
