//! Health check port of the Service proxy, with the same responses as kube-proxy: `/healthz` reports whether
//! the Service maps follow the API and the node is not being deleted, `/livez` only the former.

use crate::plain_http::{self, Answer};
use crate::status::{AgentStatus, Health, HealthEndpoint, Subject};
use hyper::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_client::Informer;
use skep_views::{NodeDetails, View as _};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Instant;

/// Taint that the cluster autoscaler puts on a node before it deletes it.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
/// Go's zero time, as kube-proxy prints it.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Whether load balancers may send traffic to a node.
fn is_eligible(node: &NodeDetails) -> bool {
    node.metadata.deletion_timestamp.is_none()
        && !node.spec.taints.iter().any(|taint| taint.key == TO_BE_DELETED)
}

/// Response to a request: whether it is a success, and the body. `eligible` is `None` for `/livez`.
fn health_response(health: &Health, now: Timestamp, eligible: Option<bool>) -> (bool, Value) {
    let healthy = health.healthy && eligible.unwrap_or(true);
    let last = health.last.map_or(NEVER.to_owned(), |at| at.to_string());
    // A healthy proxy counts as updated now, even if there was nothing to do.
    let updated = if healthy { now.to_string() } else { last.clone() };
    let mut body = json!({
        "lastUpdated": updated,
        "currentTime": now.to_string(),
        "healthy": health.healthy,
    });
    if let Some(eligible) = eligible {
        body["nodeEligible"] = eligible.into();
    }
    if health.last.is_some() {
        body["status"] = json!({"IPv4": {"lastUpdated": last, "healthy": health.healthy}});
    }
    (healthy, body)
}

/// Server of the health check port.
#[derive(Clone)]
pub(crate) struct ProxyHealth {
    /// Sync state of the Service maps.
    pub(crate) status: AgentStatus,
    /// Informer of all nodes.
    pub(crate) nodes: Informer,
    /// Name of this node.
    pub(crate) node: String,
}

impl ProxyHealth {
    fn respond(&self, path: &str) -> Answer {
        let (endpoint, eligible) = match path {
            "/healthz" => {
                let own = self.nodes.get("", &self.node);
                (
                    HealthEndpoint::Healthz,
                    Some(own.is_some_and(|own| is_eligible(&NodeDetails::decode(&own)))),
                )
            }
            "/livez" => (HealthEndpoint::Livez, None),
            _ => return plain_http::not_found(),
        };
        let (healthy, body) =
            health_response(&self.status.health(Instant::now()), Timestamp::now(), eligible);
        self.status.count_request(endpoint, healthy);
        let status = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        plain_http::answer(status, "application/json", body.to_string())
    }

    /// Serves until the agent exits. Retries if the port is in use.
    pub(crate) async fn serve(self, port: u16) {
        // `::` includes IPv4 if the kernel supports both.
        let all = [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
        let listener =
            plain_http::listen(&all, "--proxy-healthz-port", Subject::ProxyHealth, &self.status).await;
        plain_http::serve(listener, move |path| {
            let response = self.respond(&path);
            async move { response }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_views::FromTree as _;

    #[test]
    fn deleted_node_is_not_eligible() {
        let is_eligible = |node: &Value| is_eligible(&NodeDetails::from_tree(node));
        assert!(is_eligible(&json!({"metadata": {}, "spec": {"taints": [{"key": "other"}]}})));
        assert!(!is_eligible(&json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})));
        let tainted =
            json!({"metadata": {}, "spec": {"taints": [{"key": TO_BE_DELETED, "effect": "NoSchedule"}]}});
        assert!(!is_eligible(&tainted));
    }

    #[test]
    fn same_responses_as_kube_proxy() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let last: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let health = |healthy, last| Health { healthy, last };
        let (healthy, body) = health_response(&health(true, Some(last)), now, Some(true));
        let status = json!({"IPv4": {"lastUpdated": "2026-01-01T00:00:00Z", "healthy": true}});
        let wanted = json!({
            "lastUpdated": "2026-01-01T00:01:00Z",
            "currentTime": "2026-01-01T00:01:00Z",
            "nodeEligible": true,
            "healthy": true,
            "status": status,
        });
        assert_eq!((healthy, body), (true, wanted));
        let (healthy, body) = health_response(&health(true, Some(last)), now, Some(false));
        assert_eq!((healthy, &body["lastUpdated"]), (false, &json!("2026-01-01T00:00:00Z")));
        assert_eq!(body["healthy"], true, "the maps are up to date");
        let (healthy, body) = health_response(&health(false, Some(last)), now, None);
        assert_eq!(
            (healthy, &body["status"]["IPv4"]["healthy"], body.get("nodeEligible")),
            (false, &json!(false), None)
        );
        let (healthy, body) = health_response(&health(true, None), now, None);
        assert_eq!((healthy, body.get("status")), (true, None));
    }
}
