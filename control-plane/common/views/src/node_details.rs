//! Nodes with the fields that [`Node`](crate::Node) leaves out to save memory, for readers that keep no view.

use crate::node::{NodeAddress, NodeSpec};
use crate::{ConditionStatus, ObjectMeta, Text};
use jiff::Timestamp;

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
        conditions: Box<[Condition]> = "conditions",
        info: Info = "nodeInfo",
    }

    /// A condition of a node.
    pub struct Condition {
        kind: Text = "type",
        status: ConditionStatus = "status",
        message: Text = "message",
        last_heartbeat_time: Option<Timestamp> = "lastHeartbeatTime",
        last_transition_time: Option<Timestamp> = "lastTransitionTime",
    }

    /// What identifies the machine of a node.
    pub struct Info {
        boot_id: Text = "bootID",
        machine_id: Text = "machineID",
        system_uuid: Text = "systemUUID",
    }
}

impl NodeDetails {
    /// The condition `Ready`.
    pub fn ready_condition(&self) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == "Ready")
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(&self) -> bool {
        self.ready_condition().is_some_and(|ready| ready.status == ConditionStatus::True)
    }
}
