//! The server's answer to `kubectl skep why`: why a pod is on its node, or why the pod waits.

use serde::{Deserialize, Serialize};

/// Prefix of the path, which continues with `NAMESPACE/NAME`. A request needs the right to get that pod.
pub const PATH: &str = "/skep/placement/";

/// The path for a pod.
pub fn path(namespace: &str, name: &str) -> String {
    format!("{PATH}{namespace}/{name}")
}

/// Namespace and name of the pod in a path.
pub fn pod_of(path: &str) -> Option<(&str, &str)> {
    let (namespace, name) = path.strip_prefix(PATH)?.split_once('/')?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains('/')).then_some((namespace, name))
}

/// How far the scheduling of a pod has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The pod waits for a node.
    #[default]
    Waiting,
    /// The pod has scheduling gates.
    Gated,
    /// ResourceClaims must first be created for the pod.
    MissingClaims,
    /// The scheduler has chosen a node, and prepares volumes or devices there.
    Preparing,
    /// A scheduler has bound the pod.
    Bound,
    /// The pod was created with `spec.nodeName`.
    Assigned,
    /// The pod has ended or was deleted without a node.
    Ended,
}

/// Where a pod is, and what the scheduler would decide for the pod now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Placement {
    /// `NAMESPACE/NAME`.
    pub pod: String,
    /// How far the pod has got.
    pub stage: Stage,
    /// The node of the pod, or the node to which the pod is nominated.
    pub node: String,
    /// `spec.schedulerName`.
    pub scheduler: String,
    /// The scheduler names that Skep serves; none if Skep's scheduler is turned off.
    pub profiles: Vec<String>,
    /// The names of the scheduling gates.
    pub gates: Vec<String>,
    /// Missing if the pod is not for Skep's scheduler, or cannot be evaluated.
    pub evaluation: Option<Evaluation>,
}

/// Filters and scores for a pod on all nodes, at the time of the request. A pod with a node counts as if it had none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Evaluation {
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Number of nodes that pass all filters.
    pub feasible: usize,
    /// Number of feasible nodes at which the scheduler stops searching.
    pub sample: usize,
    /// A reason that applies to all nodes.
    pub blocked: Option<String>,
    /// The nodes by the first filter that removes them.
    pub removed: Vec<Removed>,
    /// Why the pod's own node does not pass the filters.
    pub own_node: Vec<String>,
    /// The best nodes, and the pod's own.
    pub scores: Vec<Score>,
    /// Alternatives, each of which would make a node feasible.
    pub changes: Vec<String>,
    /// Whether names and properties of nodes are left out, because the user may not list nodes.
    pub hides_nodes: bool,
}

/// Nodes that a filter removes for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Removed {
    /// The plugin, by its name in kube-scheduler.
    pub plugin: String,
    /// The reason, as in the pod's events.
    pub reason: String,
    /// Number of nodes.
    pub count: usize,
    /// The first of their names.
    pub examples: Vec<String>,
}

/// The score of a feasible node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Score {
    /// The node.
    pub node: String,
    /// 1 for the best nodes; nodes with equal sums have equal ranks.
    pub rank: usize,
    /// The score of each plugin, multiplied by the plugin's weight.
    pub plugins: Vec<(String, i64)>,
}
