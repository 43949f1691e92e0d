//! Nodes with the fields that [`Node`](crate::Node) leaves out to save memory, for readers that keep no view.

use crate::node::{NodeAddress, NodeSpec};
use crate::{ConditionDetails, ConditionStatus, ObjectMeta, Present, Reference, Text};
use serde_json::Value;
use skep_object::node_addresses;
use std::net::IpAddr;

views! {
    /// A node.
    pub struct NodeDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: NodeSpec = "spec",
        status: Status = "status",
    }

    /// The status of a node.
    pub struct Status {
        addresses: Box<[NodeAddress]> = "addresses",
        conditions: Box<[ConditionDetails]> = "conditions",
        info: Info = "nodeInfo",
        agent_port: Option<u16> = "daemonEndpoints" / "kubeletEndpoint" / "Port",
        allocatable: Value = "allocatable",
        declared_features: Box<[Text]> = "declaredFeatures",
        has_strict_groups: bool = "features" / "supplementalGroupsPolicy",
        volumes_attached: Box<[Reference]> = "volumesAttached",
        volumes_in_use: Box<[String]> = "volumesInUse",
    }

    /// The machine of a node.
    pub struct Info {
        boot_id: Text = "bootID",
        machine_id: Text = "machineID",
        system_uuid: Text = "systemUUID",
        runtime_version: Text = "containerRuntimeVersion",
        swap: Option<Present> = "swap",
    }
}

impl NodeDetails {
    /// All its IP addresses, without its host names.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.status.addresses.iter().filter_map(|one| one.address.parse().ok())
    }

    /// See [`node_addresses::in_cluster`].
    pub fn ips_in_cluster(&self) -> Vec<IpAddr> {
        node_addresses::in_cluster(self.status.addresses.iter().map(|one| (&*one.kind, &*one.address)))
    }

    /// The condition `Ready`.
    pub fn ready_condition(&self) -> Option<&ConditionDetails> {
        self.status.conditions.iter().find(|condition| condition.kind == "Ready")
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(&self) -> bool {
        self.ready_condition().is_some_and(|ready| ready.status == ConditionStatus::True)
    }
}
