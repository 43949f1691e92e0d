//! What nodes may read of each other's pods (`network.skep.dev`). It is not stored, but served from the Pods.

use super::columns::{Field, NAME, Text, of_each, string};
use serde_json::Value;
use skep_api::{Column, Stored, Strategy};
use skep_object::projection::Part::{self, All, Fields};
use skep_object::{GroupResource, GroupVersionKind};

/// `network.skep.dev/v1` PodPeers: the labels, addresses and ports of a Pod, below the same paths as there.
#[derive(Debug, Default)]
pub struct PodPeer;

const CONTAINERS: Part = Fields(&[
    ("name", All),
    ("restartPolicy", All),
    ("ports", Fields(&[("name", All), ("containerPort", All), ("protocol", All)])),
]);

const METADATA: Part =
    Fields(&[("name", All), ("namespace", All), ("uid", All), ("labels", All), ("deletionTimestamp", All)]);

const PEER: Part = Fields(&[
    ("metadata", METADATA),
    ("spec", Fields(&[("hostNetwork", All), ("containers", CONTAINERS), ("initContainers", CONTAINERS)])),
    ("status", Fields(&[("phase", All), ("podIPs", All)])),
]);

fn of_pod(pod: Value) -> Value {
    let mut peer = PEER.of(pod);
    if let Some(top) = peer.as_object_mut() {
        top.insert("apiVersion".into(), "network.skep.dev/v1".into());
        top.insert("kind".into(), "PodPeer".into());
    }
    peer
}

/// They are parts of the stored Pods.
pub(crate) fn stored() -> Stored {
    Stored::projection(GroupResource::new("", "pods"), GroupVersionKind::new("", "v1", "Pod"), of_pod)
}

impl Strategy for PodPeer {
    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Phase", "Where the pod is in its lifecycle.", Text("/status/phase")),
    string("IPs", "The addresses of the pod.", Field("/status/podIPs", |list| of_each(list, "ip"))),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;
    use serde_json::json;

    #[test]
    fn peers_have_only_what_connections_depend_on() {
        let port = json!({"name": "http", "containerPort": 80, "protocol": "TCP"});
        let peer = json!({
            "apiVersion": "network.skep.dev/v1", "kind": "PodPeer",
            "metadata": {
                "name": "p", "namespace": "d", "uid": "u", "labels": {"app": "web"},
                "deletionTimestamp": "2026-05-01T12:00:00Z",
            },
            "spec": {
                "hostNetwork": true, "containers": [{"name": "c", "ports": [port]}, {"name": "e"}],
                "initContainers": [{"name": "i", "restartPolicy": "Always"}],
            },
            "status": {"phase": "Running", "podIPs": [{"ip": "10.244.0.5"}, {"ip": "fd00::5"}]},
        });
        let mut pod = peer.clone();
        (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
        pod["metadata"]["annotations"] = json!({"secret": "a"});
        pod["metadata"]["managedFields"] = json!([{"manager": "kubectl"}]);
        pod["spec"]["nodeName"] = "n1".into();
        pod["spec"]["containers"][0]["env"] = json!([{"name": "PASSWORD", "value": "a"}]);
        pod["spec"]["containers"][0]["ports"][0]["hostPort"] = 8080.into();
        pod["status"]["containerStatuses"] = json!([{"name": "c", "ready": true}]);
        assert_eq!(of_pod(pod), peer);
        assert_eq!(PodPeer.cells(&peer, now()), ["p", "Running", "10.244.0.5,fd00::5"].map(Value::from));
    }

    #[test]
    fn absent_fields_stay_absent() {
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": []}});
        let peer = json!({
            "apiVersion": "network.skep.dev/v1", "kind": "PodPeer", "metadata": {"name": "p"}, "spec": {"containers": []},
        });
        assert_eq!(of_pod(pod), peer);
    }
}
