//! The warnings of the gateway controller.

use super::{config, run};
use crate::Config;
use crate::testing::Api;
use serde_json::json;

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
    run(&api, Config { gateway: true, ..config("gateway") }).await;
    let events = api.events(1).await;
    let failures = events.iter().filter(|event| event["reason"] == "ApplyFailed");
    assert_eq!(failures.map(|event| &event["metadata"]["namespace"]).collect::<Vec<_>>(), ["active"]);
}
