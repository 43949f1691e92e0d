//! The pods for whose node a claim waits (`WaitForFirstConsumer`).

use super::protect::{claims_of, may_have_claims, may_use};
use super::text;
use crate::runtime::Key;
use serde::Deserialize;
use serde_json::Value;
use skep_client::{Change, Informer};
use skep_object::Object;

/// The fields read of each version of a pod.
#[derive(Deserialize)]
struct PodView {
    spec: Option<SpecView>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecView {
    node_name: Option<String>,
}

fn is_unbound(pod: &Object) -> bool {
    let spec = pod.read::<PodView>().ok().and_then(|pod| pod.spec);
    spec.is_some_and(|spec| spec.node_name.is_none_or(|node| node.is_empty()))
}

/// The claims of a pod that could not be scheduled.
pub(super) fn claims_of_waiting_pod(change: &Change) -> Vec<Key> {
    let unbound = change.new.as_ref().filter(|pod| may_have_claims(pod) && is_unbound(pod));
    let Some(pod) = unbound else { return Vec::new() };
    let tree = pod.value();
    let conditions = tree.pointer("/status/conditions").and_then(Value::as_array);
    let is_rejection = |c: &Value| c["type"] == "PodScheduled" && c["status"] == "False";
    if !conditions.into_iter().flatten().any(is_rejection) {
        return Vec::new();
    }
    claims_of(&tree).iter().map(|claim| Key::new(&pod.meta().namespace, claim)).collect()
}

/// The names of the pods that use a claim and have no node yet.
pub(super) fn waiting_pods(pods: &Informer, claim: &Key) -> Vec<String> {
    let is_user = |pod: &Object| {
        let tree = pod.value();
        !matches!(text(&tree, "/status/phase"), "Succeeded" | "Failed")
            && claims_of(&tree).contains(&claim.name)
    };
    let all = pods.namespace(&claim.namespace);
    let users = all.iter().filter(|pod| may_use(pod, &claim.name) && is_unbound(pod) && is_user(pod));
    users.map(|pod| pod.meta().name.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::json;

    #[tokio::test]
    async fn a_claim_waits_for_its_pods_without_a_node() {
        let api = Api::start();
        let put = |name: &str, claim: &str, node: Value, scheduled: &str| {
            let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
            let change = api.put(
                "pods",
                json!({
                    "metadata": {"name": name, "namespace": "d"},
                    "spec": {"volumes": [volume], "nodeName": node},
                    "status": {"conditions": [{"type": "PodScheduled", "status": scheduled}]},
                }),
            );
            claims_of_waiting_pod(&Change { old: None, new: Some(change) })
        };
        let claim = Key::new("d", "c");
        assert_eq!(put("a", "c", Value::Null, "False"), std::slice::from_ref(&claim));
        assert_eq!(put("b", "c", "".into(), "Unknown"), []);
        assert_eq!(put("bound", "c", "n".into(), "False"), []);
        put("other", "x", Value::Null, "False");
        assert_eq!(waiting_pods(&api.informer("pods").await, &claim), ["a", "b"]);
    }
}
