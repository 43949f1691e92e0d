//! The status of a node's dataplane, which the agent serves and `kubectl skep status` shows.

use serde::{Deserialize, Serialize};

/// The dataplane of one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Name of the node.
    pub node: String,
    /// Version of the agent.
    pub version: String,
    /// Layout of the maps.
    pub layout: u32,
    /// The loaded programs.
    pub programs: Vec<ProgramReport>,
    /// The maps.
    pub maps: Vec<MapReport>,
    /// Number of pod interfaces with attached programs.
    pub attached_pods: usize,
    /// Number of pod interfaces that have lost their programs.
    pub detached_pods: usize,
    /// The last update of the Service maps; absent before the first one.
    pub last_sync: Option<SyncReport>,
    /// The cluster's network policies; absent before they are known.
    pub policies: Option<PolicyReport>,
    /// Who forwards the packets of pods; absent before the first check of the host's rules, and beside another CNI plugin.
    pub host_routing: Option<RoutingReport>,
    /// Whether the kernel can abort sockets of removed endpoints; absent before the first attempt.
    pub ends_sockets: Option<bool>,
    /// What is not working, and why; empty if the node is healthy.
    pub problems: Vec<Problem>,
}

/// One loaded program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProgramReport {
    /// Its name.
    pub name: String,
    /// Its ID in the kernel.
    pub id: u32,
    /// The kernel's hash of its instructions, as hexadecimal digits.
    pub tag: String,
    /// Instructions that the verifier processed (since Linux 5.16).
    pub verified_instructions: Option<u32>,
    /// Where it is attached.
    pub attached_to: Vec<String>,
}

/// One map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MapReport {
    /// Its name.
    pub name: String,
    /// Number of entries.
    pub entries: u64,
    /// Maximum number of entries.
    pub max_entries: u64,
    /// Kernel memory in bytes.
    pub bytes: u64,
}

/// An update of the Service maps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SyncReport {
    /// When it ended (RFC 3339).
    pub at: String,
    /// Duration in seconds.
    pub seconds: f64,
    /// Number of front ends.
    pub services: usize,
    /// Number of backends.
    pub backends: usize,
    /// Number of map writes.
    pub writes: usize,
}

/// Network policies on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyReport {
    /// Whether the agent enforces them. Beside another CNI plugin, that is the plugin's task.
    pub enforced: bool,
    /// Number of policies in the cluster.
    pub policies: usize,
    /// Number of pods on the node to which at least one applies.
    pub isolated_pods: usize,
    /// When the rules of the node's pods last changed (RFC 3339); absent if the agent has not changed any.
    pub last_change: Option<String>,
}

/// Who forwards packets between the pods of a node and its other interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoutingReport {
    /// Whether the eBPF programs do, instead of the kernel's network stack.
    pub ebpf: bool,
    /// The setting, or the rules of the host that have decided.
    pub reason: String,
}

impl RoutingReport {
    /// The name of the path, as in the setting `host-routing`.
    #[must_use]
    pub const fn path(&self) -> &'static str {
        if self.ebpf { "ebpf" } else { "kernel" }
    }
}

/// A problem of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Problem {
    /// What is affected.
    pub subject: String,
    /// What is wrong, and why.
    pub message: String,
}
