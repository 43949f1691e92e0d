//! Topology labels of pods.

use crate::tests::secure::{ROOT, secure};
use serde_json::{Value, json};

#[tokio::test]
async fn pods_get_the_zone_of_their_node() {
    let test_server = secure().await;
    let labels = json!({"topology.kubernetes.io/zone": "a", "disk": "ssd"});
    test_server.make("/api/v1/nodes", json!({"metadata": {"name": "n1", "labels": labels}})).await;
    let pods = "/api/v1/namespaces/d/pods";
    let placed =
        [("waiting", Value::Null), ("kindless", Value::Null), ("placed", "n1".into()), ("lost", "n2".into())];
    for (name, node) in placed {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
        let metadata = json!({"name": name, "labels": {"app": "web"}});
        test_server.make(pods, json!({"metadata": metadata, "spec": spec})).await;
    }
    let labels = async |name: &str| {
        let pod = test_server.send(ROOT, "GET", &format!("{pods}/{name}"), &Value::Null).await.body;
        pod["metadata"]["labels"].clone()
    };
    let (own, both) = (json!({"app": "web"}), json!({"app": "web", "topology.kubernetes.io/zone": "a"}));
    for (name, expected) in [("waiting", &own), ("placed", &both), ("lost", &own)] {
        assert_eq!(labels(name).await, *expected, "{name}");
    }
    let target = json!({"apiVersion": "v1", "kind": "Node", "name": "n1"});
    let binding = json!({"metadata": {"name": "waiting"}, "target": target});
    test_server.make(&format!("{pods}/waiting/binding"), binding).await;
    assert_eq!(labels("waiting").await, both);
    // The kind is optional, but upstream adds labels only if it is there.
    let binding = json!({"metadata": {"name": "kindless"}, "target": {"name": "n1"}});
    test_server.make(&format!("{pods}/kindless/binding"), binding).await;
    assert_eq!(labels("kindless").await, own);
}
