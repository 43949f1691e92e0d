//! The gate that every request passes, over HTTP and in this process.
//!
//! [`Gate::resolve`] finds what serves a request, and [`Gate::admit`] authorizes it. Only that returns a [`Permit`], which the
//! verbs on objects need, and only a [`Handover`] makes the [`AuthorizedRequest`] that a [`Handler`] needs. Their fields are private to this
//! module.

pub(crate) mod catch_up;
mod handlers;
mod rights;
mod routes;
#[cfg(test)]
mod tests;

pub use handlers::{Handler, Handlers};
use http::{Method, Request, Response};
use skep_api::Resource;
use skep_auth::authz::forbidden;
use skep_object::{GroupResource, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Authorizer, Body, Decision, Origin};
use skep_registry::registry::Call;
use skep_registry::request::{RequestInfo, UserInfo};
use skep_views::View as _;
use skep_views::extensions::ApiService;
use std::sync::Arc;
use std::sync::OnceLock;

/// What serves a request.
enum Endpoint {
    /// The verbs on the objects of a resource.
    Objects(Arc<Resource>),
    /// The handler of a subresource such as `exec`.
    Connection(Arc<Resource>, Arc<dyn Handler>),
    /// The handler of a path without a resource.
    Path(Arc<dyn Handler>),
    /// An aggregated API server.
    Aggregated(Arc<dyn Handler>),
}

/// A request that is resolved, but not yet authorized. Only those who may send it learn that nothing serves it.
pub(crate) struct Resolved {
    method: Method,
    info: Arc<RequestInfo>,
    endpoint: Result<Endpoint, Status>,
}

impl Resolved {
    /// Whether the request needs no seat and has no time limit. What a client asks for in headers has no part in this.
    pub(crate) fn is_connection(&self) -> bool {
        match self.endpoint {
            Ok(Endpoint::Connection(..)) => true,
            Ok(Endpoint::Aggregated(_)) => is_long_running(&self.info),
            _ => false,
        }
    }
}

/// A request that has passed the gate.
pub(crate) enum Admitted<'a> {
    /// For the objects of a resource.
    Objects(Permit<'a>),
    /// For a connection to a subresource, which admission must see first.
    Connection(Permit<'a>, Handover<'a>),
    /// For a path without a resource, or for an aggregated API server.
    Handler(Handover<'a>),
}

/// The proof that a user may send a request, and that the resource has its scope, subresource and verb.
pub(crate) struct Permit<'a> {
    user: &'a UserInfo,
    info: Arc<RequestInfo>,
    row: Arc<Resource>,
}

impl Permit<'_> {
    /// The call of a request; for cluster-scoped objects the namespace is empty, whatever the path contains.
    pub(crate) fn call<'a>(&'a self, dry_run: bool, manager: &'a str) -> Call<'a> {
        let (user, info, row) = (self.user(), self.info(), self.row());
        let namespace = if row.namespaced() { info.namespace.as_str() } else { "" };
        let (subresource, name, origin) = (&info.subresource, &info.name, Origin::Client(""));
        Call { user, row, subresource, namespace, name, dry_run, manager, origin, term: None }
    }

    /// The user.
    pub(crate) fn user(&self) -> &UserInfo {
        self.user
    }

    /// Attributes of the request.
    pub(crate) fn info(&self) -> &RequestInfo {
        &self.info
    }

    /// Row of the resource.
    pub(crate) fn row(&self) -> &Arc<Resource> {
        &self.row
    }
}

/// The right to call the handler of an authorized request.
pub(crate) struct Handover<'a> {
    user: &'a UserInfo,
    info: Arc<RequestInfo>,
    handler: Arc<dyn Handler>,
}

impl Handover<'_> {
    /// The handler.
    pub(crate) fn handler(&self) -> &dyn Handler {
        &*self.handler
    }

    /// Calls the handler.
    pub(crate) async fn handle(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (user, info) = (self.user.clone(), RequestInfo::clone(&self.info));
        self.handler.handle(AuthorizedRequest { user, info, request, _admitted: Seal }).await
    }
}

/// Keeps other modules from making an [`AuthorizedRequest`].
struct Seal;

/// An authenticated and authorized request whose path and method are served.
pub struct AuthorizedRequest {
    /// The user.
    pub user: UserInfo,
    /// Attributes of the request.
    pub info: RequestInfo,
    /// The request; hyper's upgrade is among its extensions.
    pub request: Request<Body>,
    _admitted: Seal,
}

/// Finds the aggregated API server that serves a request.
pub(crate) type Aggregated = Box<dyn Fn(&RequestInfo) -> Option<Arc<dyn Handler>> + Send + Sync>;

/// Resolves and authorizes requests.
pub(crate) struct Gate {
    pub(crate) caches: Arc<Caches>,
    pub(crate) handlers: Handlers,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// Set once the aggregator is attached.
    pub(crate) aggregated: OnceLock<Aggregated>,
}

impl Gate {
    /// Finds what serves a request.
    pub(crate) fn resolve(&self, method: Method, info: Arc<RequestInfo>) -> Resolved {
        let endpoint = match self.aggregated.get().and_then(|route| route(&info)) {
            Some(route) if !info.spelling.has_gap => Ok(Endpoint::Aggregated(route)),
            _ => self.own_endpoint(&method, &info),
        };
        Resolved { method, info, endpoint }
    }

    /// What serves a request in this server.
    fn own_endpoint(&self, method: &Method, info: &RequestInfo) -> Result<Endpoint, Status> {
        let (caches, handlers) = (&self.caches, &self.handlers);
        // A second spelling of a path would be unknown to proxies that filter by path.
        if info.spelling.has_gap {
            return Err(Status::unknown_path());
        }
        if !info.is_resource {
            let handler = handlers.path_handler(&info.path).ok_or_else(Status::unknown_path)?;
            return Ok(Endpoint::Path(handler.clone()));
        }
        let row = caches.row(&info.group, &info.version, &info.resource).ok_or_else(|| {
            let unavailable = aggregated_unavailable(caches, &info.group, &info.version);
            unavailable.unwrap_or_else(Status::unknown_path)
        })?;
        routes::check(&row, method, info)?;
        Ok(match handlers.connect_handler(info) {
            Some(handler) => Endpoint::Connection(row, handler.clone()),
            None => Endpoint::Objects(row),
        })
    }

    /// Authorizes a request, and records the decision.
    ///
    /// # Errors
    /// 403 if the user may not send it; otherwise 404 or 405 if nothing serves it.
    pub(crate) async fn admit<'a>(
        &self,
        resolved: Resolved,
        user: &'a UserInfo,
        record: impl FnOnce(&Decision),
    ) -> Result<Admitted<'a>, Status> {
        let Resolved { method, mut info, mut endpoint } = resolved;
        let decision = rights::decide(&*self.authorizer, user, &info).await;
        record(&decision);
        allowed(decision, user, &info)?;
        if self.await_definition(&info, &endpoint).await {
            endpoint = self.own_endpoint(&method, &info);
        }
        let creates_object = matches!(endpoint, Ok(Endpoint::Objects(_))) && info.verb == "create";
        if creates_object && info.subresource.is_empty() && !info.name.is_empty() {
            // A custom object can be created at any name's path. Only its body names it, so a right for that name is not enough.
            Arc::make_mut(&mut info).name.clear();
            self.authorize_request(user, &info).await?;
        }
        let permit = |row| Permit { user, info: info.clone(), row };
        let handover = |handler| Handover { user, info: info.clone(), handler };
        Ok(match endpoint? {
            Endpoint::Objects(row) => Admitted::Objects(permit(row)),
            Endpoint::Connection(row, handler) => Admitted::Connection(permit(row), handover(handler)),
            Endpoint::Path(handler) => Admitted::Handler(handover(handler)),
            Endpoint::Aggregated(route) => Admitted::Handler(handover(route)),
        })
    }

    /// Waits for a CustomResourceDefinition that was written a moment ago; returns false if no definition can concern the request.
    async fn await_definition(&self, info: &RequestInfo, endpoint: &Result<Endpoint, Status>) -> bool {
        match endpoint {
            Ok(Endpoint::Objects(row)) if row.custom.is_some() => {
                catch_up::of_row(&self.caches, row).await;
            }
            Err(_) if info.is_resource => _ = catch_up::all(&self.caches).await,
            _ => return false,
        }
        true
    }

    /// The gate for clients in this process, which only ask for objects. They follow the table themselves, so they do not wait for it.
    pub(crate) async fn admit_local<'a>(
        &self,
        user: &'a UserInfo,
        method: Method,
        path: &str,
        query: &str,
    ) -> Result<Permit<'a>, Status> {
        let info = Arc::new(RequestInfo::parse(method.as_str(), path, query));
        let endpoint = self.own_endpoint(&method, &info);
        self.authorize_request(user, &info).await?;
        match endpoint? {
            Endpoint::Objects(row) => Ok(Permit { user, info, row }),
            _ => Err(Status::method_not_allowed()),
        }
    }

    /// Authorizes a request, or what it does besides its verb; 403 if that is denied.
    pub(crate) async fn authorize_request(&self, user: &UserInfo, info: &RequestInfo) -> Result<(), Status> {
        allowed(rights::decide(&*self.authorizer, user, info).await, user, info)
    }
}

fn allowed(decision: Decision, user: &UserInfo, info: &RequestInfo) -> Result<(), Status> {
    match decision {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(why) => Err(forbidden(user, info, &why)),
    }
}

/// Subresources whose requests may take any time.
const LONG_RUNNING: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];

/// Whether a request to an aggregated server may take any time: watches, logs, proxies and streams. Another one that asks for an upgrade has a seat and a time
/// limit until the answer.
pub(crate) fn is_long_running(info: &RequestInfo) -> bool {
    info.is_resource && (info.verb == "watch" || LONG_RUNNING.contains(&info.subresource.as_str()))
}

/// 503 for a version that an APIService assigns to another server; none if there is no such APIService. Only clients in this process
/// that do not reach aggregated servers get it.
fn aggregated_unavailable(caches: &Caches, group: &str, version: &str) -> Option<Status> {
    let resource = GroupResource::new("apiregistration.k8s.io", "apiservices");
    let found = caches.peek(&resource, "", &format!("{version}.{group}"))?;
    let service = ApiService::decode(&found).spec?.service?;
    let why = format!("{group}/{version} is served by Service {}/{}", service.namespace, service.name);
    Some(Status::unavailable(why))
}
