//! Decides whether the node admits a pod.
//! Source: kubelet `lifecycle/predicate.go`, the scheduler's `AdmissionCheck`.

use super::apparmor;
use super::manifest::SOURCE;
use super::resources::is_extended_resource;
use super::sysctl::{self, SysctlPattern};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use skep_object::pod::refs;
use skep_object::scheduling::{RequiredNodeAffinity, host_ports, pod_requests, quantities};
use skep_object::taint::{Taint, Toleration, find_untolerated};
use skep_object::well_known::CACHE_TTL;
use skep_views::{FromTree, NodeDetails};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

pub use skep_object::scheduling::Quantities as Amounts;

/// The fields of a Node object that matter for its pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<Box<str>, Box<str>>,
    /// Its taints.
    pub taints: Vec<Taint>,
    /// Allocatable resources.
    pub allocatable: Amounts,
    /// Whether the container runtime supports `supplementalGroupsPolicy: Strict`.
    pub has_strict_groups: bool,
    /// For how many seconds the control plane lets the agent cache ConfigMaps and Secrets.
    pub cache_ttl: u32,
}

impl NodeView {
    /// Reads a Node object.
    pub fn read(node: &Value) -> Self {
        let NodeDetails { metadata, spec, status } = NodeDetails::from_tree(node);
        let cache_ttl = metadata.annotations.get(CACHE_TTL);
        Self {
            name: metadata.name.to_string(),
            labels: metadata.labels.iter().map(|(key, value)| (key.into(), value.into())).collect(),
            taints: spec.taints.into(),
            allocatable: quantities(Some(&status.allocatable)),
            has_strict_groups: status.has_strict_groups,
            cache_ttl: cache_ttl.and_then(|seconds| seconds.parse().ok()).unwrap_or(0),
        }
    }
}

/// Reason why the node does not admit a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The pod does not match the node.
    Mismatch {
        /// Name of the scheduler's predicate.
        rule: &'static str,
        /// Message of the predicate.
        why: &'static str,
    },
    /// A resource is insufficient.
    Insufficient {
        /// The resource.
        resource: String,
        /// Quantity that the pod requests.
        requested: i64,
        /// Quantity that other pods have requested.
        used: i64,
        /// Allocatable quantity.
        capacity: i64,
    },
}

/// The only predicate that depends on the node's labels.
const AFFINITY: Refusal =
    Refusal::Mismatch { rule: "NodeAffinity", why: "node(s) didn't match Pod's node affinity/selector" };
const NAME: Refusal =
    Refusal::Mismatch { rule: "NodeName", why: "node(s) didn't match the requested node name" };
const PORTS: Refusal = Refusal::Mismatch {
    rule: "NodePorts",
    why: "node(s) didn't have free ports for the requested pod ports",
};
const TAINTS: Refusal =
    Refusal::Mismatch { rule: "TaintToleration", why: "node(s) had taints that the pod didn't tolerate" };

/// Reason and message in the status of a rejected pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Machine-readable reason.
    pub reason: String,
    /// Message.
    pub message: String,
}

impl Rejection {
    /// A rejection with this reason and message.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into() }
    }
}

impl From<&Refusal> for Rejection {
    fn from(r: &Refusal) -> Self {
        match r {
            Refusal::Mismatch { rule, why } => Self::new(*rule, format!("Predicate {rule} failed: {why}")),
            Refusal::Insufficient { resource, requested, used, capacity } => Self::new(
                format!("OutOf{resource}"),
                format!(
                    "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
                ),
            ),
        }
    }
}

/// Whether only node affinity fails: the agent may not have received changed labels yet.
pub fn only_affinity(refusals: &[Refusal]) -> bool {
    !refusals.is_empty() && refusals.iter().all(|r| *r == AFFINITY)
}

/// Requests of a pod. `with_status` includes resources that its containers still have during a resize.
pub fn requests(pod: &Pod, with_status: bool) -> Amounts {
    let status = if with_status { json!(pod.status) } else { Value::Null };
    pod_requests(&json!(pod.spec), &status)
}

/// The requests of pods, computed once for each version of a pod: every new pod is compared with all others.
#[derive(Debug, Default)]
pub struct KnownRequests(HashMap<usize, (Weak<Pod>, Amounts)>);

impl KnownRequests {
    /// What these pods request together, with what their containers still have during a resize. Forgets all others.
    pub fn sum(&mut self, pods: &[Arc<Pod>]) -> Amounts {
        let mut before = std::mem::take(&mut self.0);
        let mut sum = Amounts::new();
        for pod in pods {
            // The weak reference keeps the address from being used again.
            let address = Arc::as_ptr(pod).addr();
            let known = before.remove(&address);
            let known = known.unwrap_or_else(|| (Arc::downgrade(pod), requests(pod, true)));
            for (name, amount) in &known.1 {
                let total = sum.entry(name.clone()).or_insert(0);
                *total = total.saturating_add(*amount);
            }
            self.0.insert(address, known);
        }
        sum
    }
}

/// Reason of the node's events about shutdowns, and in the status of pods that it refuses meanwhile.
pub const NODE_SHUTDOWN: &str = "NodeShutdown";

/// Whether a pod comes from a manifest file on the node.
pub fn is_static(pod: &Pod) -> bool {
    let source = pod.metadata.annotations.as_ref().and_then(|a| a.get(SOURCE));
    source.is_some_and(|s| s != "api")
}

/// Whether a pod is the API object (mirror pod) of a static pod.
pub fn is_mirror(pod: &Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|a| a.contains_key(refs::MIRROR))
}

/// Whether a pod is critical: static, mirror or of system priority.
pub fn is_critical(pod: &Pod) -> bool {
    let priority = pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0);
    is_static(pod) || is_mirror(pod) || priority >= 2_000_000_000
}

/// All reasons against admitting the pod beside `others`, which have requested `used`, in the kubelet's order.
pub fn refusals(pod: &Pod, node: &NodeView, others: &[&Pod], used: &Amounts) -> Vec<Refusal> {
    let Some(spec) = pod.spec.as_ref() else { return vec![NAME] };
    let mut out = insufficient_resources(pod, node, others.len(), used);
    let spec_json = json!(spec);
    if !RequiredNodeAffinity::from_spec(&spec_json).matches(&node.name, &node.labels) {
        out.push(AFFINITY);
    }
    if spec.node_name.as_ref().is_some_and(|n| !n.is_empty() && *n != node.name) {
        out.push(NAME);
    }
    let ports = host_ports(&spec_json);
    let conflicts = |other: &&Pod| {
        let used = host_ports(&json!(other.spec));
        used.iter().any(|used| ports.iter().any(|port| port.conflicts(used)))
    };
    if !ports.is_empty() && others.iter().any(conflicts) {
        out.push(PORTS);
    }
    let tolerations: Vec<Toleration> =
        serde_json::from_value(spec_json["tolerations"].clone()).unwrap_or_default();
    if !is_static(pod) && find_untolerated(&node.taints, &tolerations, &["NoExecute"]).is_some() {
        out.push(TAINTS);
    }
    out
}

/// The resources that are insufficient for the pod beside so many others, which have requested `used`.
fn insufficient_resources(pod: &Pod, node: &NodeView, others: usize, used: &Amounts) -> Vec<Refusal> {
    let mut out = Vec::new();
    let have = |name: &str| node.allocatable.get(name).copied().unwrap_or(0);
    let count = i64::try_from(others).unwrap_or(i64::MAX);
    if count >= have("pods") {
        let (resource, capacity) = ("pods".to_owned(), have("pods"));
        out.push(Refusal::Insufficient { resource, requested: 1, used: count, capacity });
    }
    let wants = requests(pod, false);
    let first = ["cpu", "memory", "ephemeral-storage"];
    let rest = wants.keys().map(String::as_str).filter(|n| !first.contains(n));
    for name in first.into_iter().chain(rest) {
        let requested = wants.get(name).copied().unwrap_or(0);
        let taken = used.get(name).copied().unwrap_or(0);
        // Extended resources that the node does not list are managed by others.
        let foreign = is_extended_resource(name) && !node.allocatable.contains_key(name);
        if requested > 0 && !foreign && requested > have(name).saturating_sub(taken) {
            let resource = name.to_owned();
            out.push(Refusal::Insufficient { resource, requested, used: taken, capacity: have(name) });
        }
    }
    out
}

/// Major and minor version of a kernel release.
pub fn kernel_version(release: &str) -> (u32, u32) {
    let mut parts = release.split(|c: char| !c.is_ascii_digit()).map(|p| p.parse().unwrap_or(0));
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

/// What the machine and its administrator allow to pods.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    /// Major and minor version of the kernel.
    pub kernel: (u32, u32),
    /// Whether AppArmor is enabled.
    pub has_apparmor: bool,
    /// Sysctls that pods may set besides the safe ones.
    pub sysctls: Vec<SysctlPattern>,
}

/// Whether no container of the pod has run yet.
pub fn is_new(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), None | Some("Pending"))
}

/// Reason why no node of this kind admits the pod, whatever else runs there.
pub fn forbidden(pod: &Pod, machine: &Machine) -> Option<Rejection> {
    let spec = pod.spec.as_ref()?;
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Some(Rejection::new("PodOSNotSupported", message));
    }
    if let Some(why) = sysctl::problem(spec, machine.kernel, &machine.sysctls) {
        return Some(Rejection::new("SysctlForbidden", format!("forbidden sysctl: {why}")));
    }
    apparmor::refusal(pod, machine.has_apparmor)
}

/// Reason why the node's container runtime cannot give a new pod the groups that it asks for.
pub fn groups_refusal(pod: &Pod, node: &NodeView) -> Option<Rejection> {
    let policy = pod.spec.as_ref()?.security_context.as_ref()?.supplemental_groups_policy.as_deref();
    (policy == Some("Strict") && is_new(pod) && !node.has_strict_groups).then(|| {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        Rejection::new("SupplementalGroupsPolicyNotSupported", message)
    })
}

/// Why the node does not admit pods during a shutdown.
pub fn during_shutdown() -> Rejection {
    Rejection::new(NODE_SHUTDOWN, "Pod was rejected as the node is shutting down.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_computed_once_for_each_version_of_a_pod() {
        let pod = |cpu: &str| {
            let containers = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
            let pod = json!({"metadata": {}, "spec": {"containers": containers}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let (first, second) = (pod("1"), pod("2"));
        let mut known = KnownRequests::default();
        assert_eq!(known.sum(&[first, second.clone()])["cpu"], 3000);
        let of_second = known.0.get_mut(&Arc::as_ptr(&second).addr()).unwrap();
        of_second.1.insert("cpu".into(), 7);
        assert_eq!(known.sum(&[pod("4"), second])["cpu"], 4007, "only the first one has changed");
        assert_eq!(known.0.len(), 2);
    }
}
