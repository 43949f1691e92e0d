//! The `proxy` subresources.

use super::path::Route;
use crate::gate::{AuthorizedRequest, Handler, Handlers};
use http::{Request, Response, Uri};
use serde_json::{Value, json};
use skep_dial::{Dialer, ProxyName, Services, Target, node, pod};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::cache::Caches;
use skep_registry::hooks::Body;
use skep_registry::request::{RequestInfo, param};
use skep_views::View;
use std::sync::Arc;

/// Number of path segments up to `proxy`, for namespaced and for cluster-scoped objects.
const NAMESPACED: usize = 7;
const CLUSTER: usize = 5;

#[derive(Clone, Copy)]
enum ProxyKind {
    Pods,
    Services,
    Nodes,
}

struct Proxy {
    kind: ProxyKind,
    caches: Arc<Caches>,
    services: Arc<Services>,
    dialer: Dialer,
}

/// Registers the `proxy` subresources.
pub(crate) fn register(
    handlers: &mut Handlers,
    caches: &Arc<Caches>,
    services: &Arc<Services>,
    dialer: &Dialer,
) {
    for (kind, resource) in
        [(ProxyKind::Pods, "pods"), (ProxyKind::Services, "services"), (ProxyKind::Nodes, "nodes")]
    {
        let proxy =
            Proxy { kind, caches: caches.clone(), services: services.clone(), dialer: dialer.clone() };
        handlers.connect("", resource, "proxy", Arc::new(proxy));
    }
}

/// The view of an object of the core group; 404 if there is none.
pub(crate) async fn find<V: View>(
    caches: &Caches,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Result<V, Status> {
    let row = caches.row("", "v1", resource).ok_or_else(Status::unknown_path)?;
    let found = caches.expected(&row, namespace, name).await?;
    found.as_deref().map(V::decode).ok_or_else(|| Status::not_found(&row.group_resource(), name))
}

impl Proxy {
    async fn target(&self, info: &RequestInfo) -> Result<Target, Status> {
        match self.kind {
            ProxyKind::Pods => {
                let requested = ProxyName::parse(&info.name, "pod")?;
                let found = find(&self.caches, "pods", &info.namespace, requested.name).await?;
                Ok(Target { relay: self.services.agent_of(&found), ..pod(&found, &requested)? })
            }
            ProxyKind::Services => self.services.target(&info.namespace, &info.name),
            ProxyKind::Nodes => {
                let requested = ProxyName::parse(&info.name, "node")?;
                node(&find(&self.caches, "nodes", "", requested.name).await?, &requested)
            }
        }
    }
}

fn route(info: &RequestInfo, uri: &Uri) -> Route {
    Route::cut(uri.path(), if info.namespace.is_empty() { CLUSTER } else { NAMESPACED })
}

/// 400 for dry runs, which the target could not honour.
pub(crate) fn reject_dry_run(request: &Request<Body>) -> Result<(), Status> {
    match param(request.uri().query().unwrap_or_default(), "dryRun") {
        Some(_) => Err(Status::bad_request("dryRun is not supported")),
        None => Ok(()),
    }
}

#[dyn_async]
impl Handler for Proxy {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        reject_dry_run(&authorized.request)?;
        let target = self.target(&authorized.info).await?;
        let route = route(&authorized.info, authorized.request.uri());
        super::forward(&self.dialer, &target, &route, authorized.request).await
    }

    fn connection(&self, info: &RequestInfo, _: &str) -> Option<Value> {
        let slash = if info.path.ends_with('/') { "/" } else { "" };
        Some(match (info.rest.as_str(), slash) {
            ("", "") => json!({}),
            ("", _) => json!({"path": "/"}),
            (rest, slash) => json!({"path": format!("/{rest}{slash}")}),
        })
    }

    fn with_options(&self, info: &RequestInfo, uri: &Uri, options: &Value) -> Result<String, String> {
        let path = match &options["path"] {
            Value::Null => "",
            path => path.as_str().ok_or("path must be a string")?,
        };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        Ok(route(info, uri).leading_to(path) + query.as_str())
    }
}
