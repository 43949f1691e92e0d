//! Pure: what changes for the pod network and for network policies.

use super::{Change, Cluster};
use skep_views::{Present, Service, views};
use std::collections::BTreeSet;

/// The annotation of pods, and the label of the namespaces in which it counts.
const ANY_SOURCE: &str = "skep.dev/allow-any-source";

views! {
    /// A ClusterNetworkPolicy.
    struct Policy {
        egress: Box<[Rule]> = "spec" / "egress",
    }

    struct Rule {
        to: Box<[Peer]> = "to",
    }

    struct Peer {
        nodes: Option<Present> = "nodes",
    }
}

pub(super) fn changes(cluster: &Cluster<'_>) -> Vec<Change> {
    let labelled =
        cluster.names("core/namespaces", |meta, Present| meta.labels.get(ANY_SOURCE) == Some("true"));
    let labelled = BTreeSet::from_iter(labelled);
    let routers = cluster.names("core/pods", |meta, Present| {
        meta.annotations.get(ANY_SOURCE) == Some("true") && !labelled.contains(&*meta.namespace)
    });
    let nodes = cluster.names("core/nodes", |_, Present| true);
    vec![
        Change::new(
            "Pods may send from other addresses only in labelled namespaces, unless allow-any-source is set.",
            &format!("Before the upgrade, run `kubectl label namespace NAME {ANY_SOURCE}=true`."),
            routers,
        ),
        Change::new(
            "Services keep their externalIPs, but get new ones only from external-ip-ranges.",
            "To create these Services again, add their addresses to that setting.",
            cluster.names("core/services", |_, service: Service| !service.spec.external_ips.is_empty()),
        ),
        Change::new(
            "In ClusterNetworkPolicies, `nodes` matches the selected nodes. It matched nothing in rules that accept, and everything in others.",
            "Check that these policies say what you want.",
            cluster.names("policy.networking.k8s.io/clusternetworkpolicies", |_, policy: Policy| {
                policy.egress.iter().flat_map(|rule| &rule.to).any(|peer| peer.nodes.is_some())
            }),
        ),
        Change::new(
            "Unless tunnel-senders is set, the tunnel accepts only the addresses of nodes, and pods cannot send to its UDP port outside the cluster.",
            "Give nodes behind NAT their node-external-ip, or set `tunnel-senders: any`.",
            if nodes.len() > 1 { nodes } else { Vec::new() },
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn only_objects_that_rely_on_former_defaults_are_named() {
        let router = |namespace: &str| json!({"metadata": {"namespace": namespace, "name": "vpn", "annotations": {ANY_SOURCE: "true"}}});
        let with = |name: &str, spec: Value| json!({"metadata": {"name": name}, "spec": spec});
        let policies = "policy.networking.k8s.io/clusternetworkpolicies";
        let stored = super::super::stored(&[
            ("core/namespaces", json!({"metadata": {"name": "a", "labels": {ANY_SOURCE: "true"}}})),
            ("core/pods", router("a")),
            ("core/pods", router("b")),
            ("core/pods", with("plain", json!({}))),
            ("core/services", with("outer", json!({"externalIPs": ["192.0.2.1"]}))),
            ("core/services", with("inner", json!({"externalIPs": []}))),
            (policies, with("nodes", json!({"egress": [{"to": [{"nodes": {}}]}]}))),
            (policies, with("pods", json!({"egress": [{"to": [{"namespaces": {}}]}]}))),
            ("core/nodes", with("n1", json!({}))),
            ("core/nodes", with("n2", json!({}))),
        ]);
        let subjects: Vec<String> =
            changes(&Cluster(&stored)).iter().map(|change| change.subjects.join(" ")).collect();
        assert_eq!(subjects, ["b/vpn", "outer", "nodes", "n1 n2"]);
    }
}
