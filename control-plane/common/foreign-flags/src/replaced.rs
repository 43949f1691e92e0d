//! The objects that only a program which Skep replaces would obey. An import reports them, and admission refuses new ones.

/// Such a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// CoreDNS.
    Dns,
    /// A CNI plugin.
    PodNetwork,
}

/// Whether an API group is that of a pod network.
pub fn is_of_pod_network(group: &str) -> bool {
    ["cilium.io", "operator.tigera.io", "kubeovn.io", "policy.networking.k8s.io"].contains(&group)
        || ["projectcalico.org", "antrea.io"].iter().any(|end| group.ends_with(end))
}

/// The program without which an object protects or resolves nothing.
pub fn reader(group: &str, kind: &str, namespace: &str, name: &str) -> Option<Program> {
    match (group, kind, namespace, name) {
        ("", "ConfigMap", "kube-system", "coredns-custom") => Some(Program::Dns),
        ("policy.networking.k8s.io", "ClusterNetworkPolicy", ..) => None,
        _ if kind.ends_with("NetworkPolicy") || kind == "HostEndpoint" => {
            is_of_pod_network(group).then_some(Program::PodNetwork)
        }
        _ => None,
    }
}
