//! The pods for whose node a claim waits (`WaitForFirstConsumer`).

use super::protect::{claims_of, may_have_claims, may_use};
use crate::runtime::Key;
use skep_client::{Change, Informer};
use skep_object::Object;
use skep_views::{ConditionStatus, Pod, View};

/// The claims of a pod that could not be scheduled.
pub(super) fn claims_of_waiting_pod(change: &Change) -> Vec<Key> {
    let Some(pod) = change.new.as_ref().filter(|pod| may_have_claims(pod)) else { return Vec::new() };
    let view = Pod::of(pod);
    if !view.spec.node_name.is_empty() || view.condition("PodScheduled", ConditionStatus::False).is_none() {
        return Vec::new();
    }
    claims_of(pod).iter().map(|claim| Key::new(&pod.meta().namespace, claim)).collect()
}

/// The names of the pods that use a claim and have no node yet.
pub(super) fn waiting_pods(pods: &Informer, claim: &Key) -> Vec<String> {
    let waits = |pod: &Object| {
        let view = Pod::of(pod);
        view.spec.node_name.is_empty() && !view.is_finished() && claims_of(pod).contains(&claim.name)
    };
    let all = pods.namespace(&claim.namespace);
    let users = all.iter().filter(|pod| may_use(pod, &claim.name) && waits(pod));
    users.map(|pod| pod.meta().name.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::{Value, json};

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
