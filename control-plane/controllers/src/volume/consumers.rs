//! The pods for whose node a claim waits (`WaitForFirstConsumer`).

use super::protect::{claims_of, has_claims};
use crate::runtime::Key;
use skep_client::{Change, Indexer, Informer};
use skep_views::{ConditionStatus, Pod, View};

/// The claims of a pod that could not be scheduled.
pub(super) fn claims_of_waiting_pod(change: &Change) -> Vec<Key> {
    let Some(pod) = change.new.as_ref().filter(|pod| has_claims(pod)) else { return Vec::new() };
    let view = Pod::of(pod);
    if !view.spec.node_name.is_empty() || view.condition("PodScheduled", ConditionStatus::False).is_none() {
        return Vec::new();
    }
    claims_of(pod).iter().map(|claim| Key::new(&pod.meta().namespace, claim)).collect()
}

/// Finds the pods that have no node yet by the names of their claims.
const WAITING: Indexer = Indexer {
    name: "waiting for claim",
    terms: |pod, add| {
        let view = Pod::of(pod);
        if view.spec.node_name.is_empty() && !view.is_finished() {
            claims_of(pod).iter().for_each(|claim| add(("", claim)));
        }
    },
};

/// The names of the pods that use a claim and have no node yet.
pub(super) fn waiting_pods(pods: &Informer, claim: &Key) -> Vec<String> {
    let waiting = pods.indexed(&claim.namespace, &WAITING, ("", &claim.name));
    waiting.iter().map(|pod| pod.meta().name.to_string()).collect()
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
