//! The warnings of the gateway controller.

use crate::{Config, start};
use serde_json::json;
use skep_controllers::{Informers, Shared};
use skep_memory_api::Api;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn a_failed_write_is_reported_unless_its_namespace_is_deleted() {
    // This API cannot create objects by server-side apply, so no Gateway gets its Service.
    let api = Api::start();
    api.put("namespaces", json!({"metadata": {"name": "active"}}));
    let metadata = json!({"name": "terminating", "deletionTimestamp": "2026-01-01T00:00:00Z"});
    api.put("namespaces", json!({"metadata": metadata}));
    let spec = json!({"controllerName": "skep.dev/gateway"});
    api.put("gatewayclasses", json!({"metadata": {"name": "skep"}, "spec": spec}));
    for (name, port) in [("active", 81), ("terminating", 82), ("gone", 83)] {
        let listener = json!({"name": "web", "protocol": "HTTP", "port": port});
        let spec = json!({"gatewayClassName": "skep", "listeners": [listener]});
        api.put("gateways", json!({"metadata": {"name": name, "namespace": name}, "spec": spec}));
    }
    let informers = Informers::start(api.clone());
    informers.synced().await;
    let resources = tokio::sync::watch::channel(Vec::new()).1;
    let config = Config { is_enabled: true, acme_directory: String::new() };
    start(Shared { client: api.clone(), informers: &informers, resources }, config);
    // The paused clock advances only while all tasks wait.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let events = api.events(1).await;
    let failures = events.iter().filter(|event| event["reason"] == "ApplyFailed");
    assert_eq!(failures.map(|event| &event["metadata"]["namespace"]).collect::<Vec<_>>(), ["active"]);
}
