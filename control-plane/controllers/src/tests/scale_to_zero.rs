//! An autoscaler with `minReplicas: 0`. The in-memory API has no subresources, so the target has the fields of its scale.

use super::{config, run};
use crate::ManagedResource;
use crate::testing::Api;
use serde_json::{Value, json};
use skep_object::GroupVersionKind;
use skep_object::conditions::{find, is_true};
use skep_object::json::list;
use skep_views::collections::DEPLOYMENTS;
use std::sync::Arc;
use std::time::Duration;

const AUTOSCALERS: &str = "horizontalpodautoscalers";

fn set_replicas(api: &Api, replicas: i64) {
    let status = json!({"replicas": replicas, "selector": "app=web"});
    let metadata = json!({"name": "web", "namespace": "d"});
    api.put("deployments", json!({"metadata": metadata, "spec": {"replicas": replicas}, "status": status}));
}

fn set_metric(api: &Api, value: i64) {
    api.put("queue", json!({"metadata": {"name": "q", "namespace": "d"}, "value": value.to_string()}));
}

/// An autoscaler that wants one replica for 10 items in a queue.
async fn start(replicas: i64, metric: i64) -> Arc<Api> {
    let api = Api::start();
    set_replicas(&api, replicas);
    set_metric(&api, metric);
    let source =
        json!({"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "10"}});
    let rules = json!({"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 100, "periodSeconds": 1}]});
    let spec = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "minReplicas": 0, "maxReplicas": 10, "metrics": [{"type": "External", "external": source}],
        "behavior": {"scaleUp": rules, "scaleDown": rules},
    });
    api.put(
        AUTOSCALERS,
        json!({"metadata": {"name": "web", "namespace": "d", "generation": 4}, "spec": spec}),
    );
    let kind = GroupVersionKind::new("apps", "v1", "Deployment");
    let resources = vec![ManagedResource { collection: DEPLOYMENTS, kind, namespaced: true }];
    let resources = tokio::sync::watch::channel(resources).1;
    run(&api, crate::Config { resources, ..config("horizontalpodautoscaling") }).await;
    api
}

fn autoscaler(api: &Api) -> Value {
    api.named(AUTOSCALERS, "web").value()
}

/// The replicas and the condition `ScaledToZero` after several rounds.
async fn state(api: &Api) -> (i64, bool) {
    tokio::time::sleep(Duration::from_secs(60)).await;
    let replicas = api.named("deployments", "web").value()["spec"]["replicas"].as_i64().unwrap();
    (replicas, is_true(&autoscaler(api), "ScaledToZero"))
}

#[tokio::test(start_paused = true)]
async fn a_target_is_scaled_to_zero_and_back() {
    let api = start(2, 0).await;
    assert_eq!(state(&api).await, (0, true));
    set_replicas(&api, 0);
    assert_eq!(state(&api).await, (0, true));
    set_metric(&api, 25);
    assert_eq!(state(&api).await, (3, false));
    let autoscaler = autoscaler(&api);
    let conditions = list(&autoscaler, "/status/conditions");
    assert_eq!((&autoscaler["status"]["observedGeneration"], conditions.len()), (&json!(4), 4));
    assert!(conditions.iter().all(|condition| condition["observedGeneration"] == 4));
}

#[tokio::test(start_paused = true)]
async fn a_target_that_a_person_has_scaled_to_zero_stays_there() {
    let api = start(1, 0).await;
    assert_eq!(state(&api).await, (0, true));
    // The autoscaler agrees with this count, so it does not scale.
    set_metric(&api, 30);
    set_replicas(&api, 3);
    assert_eq!(state(&api).await, (3, false));
    set_replicas(&api, 0);
    assert_eq!(state(&api).await, (0, false));
    assert_eq!(find(&autoscaler(&api), "ScalingActive").unwrap()["reason"], "ScalingDisabled");
}

#[tokio::test(start_paused = true)]
async fn a_target_is_not_scaled_to_zero_unless_that_is_recorded() {
    let api = start(1, 0).await;
    api.refuse("update", AUTOSCALERS, "web");
    assert_eq!(state(&api).await, (1, false));
}
