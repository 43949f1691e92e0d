//! What the agent reads back from its Node object.

use serde_json::Value;
use skep_views::{Condition, Present, views};

views! {
    /// The present status of a node. What is written back stays a tree.
    pub struct ReportedStatus {
        addresses: Box<[Present]> = "addresses",
        allocatable: Value = "allocatable",
        capacity: Value = "capacity",
        conditions: Box<[Condition]> = "conditions",
        images: Box<[Value]> = "images",
        runtime_version: Option<String> = "nodeInfo" / "containerRuntimeVersion",
    }
}
