//! Questions to the gateway pods of this node: which endpoints they use, how many requests they have routed, and what they do with one.

use bytes::Bytes;
use hyper::{Request, StatusCode};
use skep_client::Informer;
use skep_http_client::{Client, Limits};
use skep_object::Object;
use skep_object::well_known::{GATEWAY_ADMIN_PORT, GATEWAY_LABEL, GATEWAY_NAMESPACE};
use skep_reports::{Peer, RouteReport};
use skep_views::{PodDetails, View as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// A gateway waits up to a second for its requests to removed endpoints.
const LIMITS: Limits = Limits::new(Duration::from_millis(1500), 8 << 20);

/// Returns the gateway pods of this node that may have clients, those that are not being deleted first.
pub type Gateways = Arc<dyn Fn() -> Vec<Gateway> + Send + Sync>;

/// The gateways among the pods of this node.
pub fn among(pods: Informer) -> Gateways {
    Arc::new(move || {
        let mut all = pods.labelled(GATEWAY_NAMESPACE, GATEWAY_LABEL.0, GATEWAY_LABEL.1);
        all.sort_by_key(|pod| pod.meta().deletion_timestamp.is_some());
        all.iter().filter_map(|pod| Gateway::of(pod)).collect()
    })
}

/// A pod of the gateway.
pub struct Gateway {
    /// Its name.
    pub name: String,
    /// Its port for questions.
    pub admin: SocketAddr,
    /// The address by which the pod recognizes its node.
    pub node: IpAddr,
}

impl Gateway {
    /// `None` if the pod has no clients. One that is being deleted is not Ready, but serves its clients until they have left.
    fn of(pod: &Object) -> Option<Self> {
        let details = PodDetails::decode(pod);
        let (is_ready, address, node) = (details.is_ready(), &details.status.pod_ip, &details.status.host_ip);
        let (admin, node) = (SocketAddr::new(address.parse().ok()?, GATEWAY_ADMIN_PORT), node.parse().ok()?);
        let name = pod.meta().name.to_string();
        (is_ready || pod.meta().deletion_timestamp.is_some()).then_some(Gateway { name, admin, node })
    }

    /// The body of the response for a path with its query.
    pub async fn get(&self, target: &str) -> anyhow::Result<String> {
        let client = Client::new(None, None, |builder| builder.local_address(self.node))?;
        let request = Request::get(format!("http://{}{target}", self.admin)).body(Bytes::new())?;
        let response = client.send(request, LIMITS).await?;
        let text = std::str::from_utf8(response.body())?;
        anyhow::ensure!(response.status() == StatusCode::OK, "{}", text.trim());
        Ok(text.to_owned())
    }

    /// Its requests by route and endpoint; none if it does not answer.
    pub async fn routes(&self) -> Vec<RouteReport> {
        let text = self.get("/routes").await.unwrap_or_default();
        let mut routes: Vec<RouteReport> = serde_json::from_str(&text).unwrap_or_default();
        let own = Peer {
            address: self.admin.ip().to_string(),
            namespace: GATEWAY_NAMESPACE.to_owned(),
            pod: self.name.clone(),
            workload: GATEWAY_LABEL.1.to_owned(),
            ..Peer::default()
        };
        routes.iter_mut().for_each(|route| route.http.client = own.clone());
        routes
    }
}

/// The report of a gateway about the request in a query. Blocks.
pub fn trace(gateways: &Gateways, query: &str) -> Result<serde_json::Value, String> {
    let gateway = gateways().into_iter().next().ok_or("the node has no ready pod of the gateway")?;
    let answer = tokio::runtime::Handle::current().block_on(gateway.get(&format!("/trace?{query}")));
    let report = answer.and_then(|text| Ok(serde_json::from_str(&text)?));
    report.map_err(|error| format!("no report from the pod {}: {error}", gateway.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn gateways_are_asked_while_they_may_have_clients() {
        let is_asked = |ready: &str, address: &str, is_deleted: bool| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}], "podIP": address, "hostIP": "192.0.2.1"});
            let mut pod = json!({"metadata": {"name": "a"}, "status": status});
            if is_deleted {
                pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
            }
            Gateway::of(&Object::from_value(pod, 1, &[]).unwrap()).is_some()
        };
        assert!(is_asked("True", "10.0.0.2", false) && is_asked("False", "10.0.0.2", true));
        assert!(!is_asked("False", "10.0.0.2", false) && !is_asked("False", "", true));
    }
}
