//! The nodes for a user who may see the traffic of a namespace, but not list them: any node can count a connection to it.

use http::header::CONTENT_TYPE;
use http::{Method, Response};
use serde_json::{Value, json};
use skep_apiserver::{AuthorizedRequest, Handler};
use skep_client::traffic_paths::namespace_of_nodes;
use skep_macros::dyn_async;
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Body, full};
use skep_views::{NodeDetails, View as _};
use std::sync::Arc;

/// Serves [`skep_client::traffic_paths::NODES`], as an array of Nodes. The gate checks the right.
pub(crate) struct TrafficNodes(pub(crate) Arc<Caches>);

/// A Node with only its name, its pod CIDRs, and whether it is Ready.
fn outline(node: &Object) -> Value {
    let details = NodeDetails::decode(node);
    let ready = details.ready_condition().map(|ready| {
        json!({"type": "Ready", "status": format!("{:?}", ready.status), "lastTransitionTime": ready.last_transition_time.map(|time| time.to_string())})
    });
    let cidrs = Vec::from_iter(details.spec.pod_cidrs.iter().map(ToString::to_string));
    json!({"metadata": {"name": node.meta().name}, "spec": {"podCIDRs": cidrs}, "status": {"conditions": Vec::from_iter(ready)}})
}

#[dyn_async]
impl Handler for TrafficNodes {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        namespace_of_nodes(&authorized.info.path).ok_or_else(Status::unknown_path)?;
        if authorized.request.method() != Method::GET {
            return Err(Status::method_not_allowed());
        }
        let nodes = self.0.peek_all(&GroupResource::new("", "nodes"), None);
        let body = Value::from_iter(nodes.iter().map(|node| outline(node))).to_string();
        Response::builder()
            .header(CONTENT_TYPE, "application/json")
            .body(full(body))
            .map_err(Status::internal)
    }
}
