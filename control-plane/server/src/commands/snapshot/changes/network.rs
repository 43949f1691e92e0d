//! Pure: what changes for the pod network and for network policies.

use super::{Change, Cluster, name_of};
use serde_json::Value;
use skep_object::json::text;
use std::collections::BTreeSet;

/// The annotation of pods, and the label of the namespaces in which it counts.
const ANY_SOURCE: &str = "skep.dev/allow-any-source";

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn changes(cluster: &Cluster<'_>) -> Vec<Change> {
    let names = |resource: &str, is_affected: &dyn Fn(&Value) -> bool| -> Vec<String> {
        cluster.objects(resource).filter(is_affected).map(|object| name_of(&object)).collect()
    };
    let labelled =
        names("core/namespaces", &|namespace| namespace["metadata"]["labels"][ANY_SOURCE] == "true");
    let labelled = BTreeSet::from_iter(labelled);
    let routers = names("core/pods", &|pod| {
        pod["metadata"]["annotations"][ANY_SOURCE] == "true"
            && !labelled.contains(text(pod, "/metadata/namespace"))
    });
    let nodes = names("core/nodes", &|_| true);
    vec![
        Change::new(
            "Pods may send from other addresses only in labelled namespaces, unless allow-any-source is set.",
            &format!("Before the upgrade, run `kubectl label namespace NAME {ANY_SOURCE}=true`."),
            routers,
        ),
        Change::new(
            "Services keep their externalIPs, but get new ones only from external-ip-ranges.",
            "To create these Services again, add their addresses to that setting.",
            names("core/services", &|service| items(&service["spec"]["externalIPs"]).next().is_some()),
        ),
        Change::new(
            "In ClusterNetworkPolicies, `nodes` matches the selected nodes. It matched nothing in rules that accept, and everything in others.",
            "Check that these policies say what you want.",
            names("policy.networking.k8s.io/clusternetworkpolicies", &|policy| {
                items(&policy["spec"]["egress"])
                    .flat_map(|rule| items(&rule["to"]))
                    .any(|peer| !peer["nodes"].is_null())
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
    use serde_json::json;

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
