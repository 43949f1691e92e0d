//! Subresources that are served by the agent of a pod's node: logs, exec, attach and port-forward.
//!
//! For streams, the client's upgrade request is forwarded to the agent, and after its 101 response bytes are copied in both
//! directions, so only the agent implements the streaming protocols. Logs are sent over WebSocket here, if a client requests it.

mod logs;
mod options;
mod reach;
#[cfg(test)]
mod tests;

use crate::gate::{AuthorizedRequest, Handler, Handlers};
use crate::proxy::find;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use skep_auth::authz::forbidden;
use skep_dial::{Dialer, Services, Target, agent, backend_failure, incoming};
use skep_macros::dyn_async;
use skep_object::{Reason, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Authorizer, Body, Decision, full};
use skep_registry::request::{RequestInfo, UserInfo, param, params};
use skep_views::PodDetails;
use std::sync::Arc;

/// Maximum size of an agent's error message.
const ERROR_TEXT: usize = 64 << 10;

/// Registers the subresources of this module and the `proxy` subresources.
pub fn register(
    handlers: &mut Handlers,
    authorizer: Arc<dyn Authorizer>,
    caches: Arc<Caches>,
    dialer: Dialer,
) {
    let services = Arc::new(Services::new(caches.clone()));
    crate::proxy::register(handlers, &caches, &services, &dialer);
    let nodes = Arc::new(Nodes { authorizer, caches, dialer });
    handlers.path(skep_object::well_known::REACH_PATH, Arc::new(reach::Reach(nodes.clone())));
    for kind in [Kind::Log, Kind::Exec, Kind::Attach, Kind::PortForward] {
        handlers.connect("", "pods", kind.subresource(), Arc::new(PodHandler { kind, nodes: nodes.clone() }));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Log,
    Exec,
    Attach,
    PortForward,
}

impl Kind {
    fn subresource(self) -> &'static str {
        match self {
            Kind::Log => "log",
            Kind::Exec => "exec",
            Kind::Attach => "attach",
            Kind::PortForward => "portforward",
        }
    }

    /// The fields of the options that admission sees; none for logs, which are only read.
    fn fields(self) -> Option<&'static [&'static str]> {
        match self {
            Kind::Log => None,
            Kind::Exec => Some(&["stdin", "stdout", "stderr", "tty", "container", "command"]),
            Kind::Attach => Some(&["stdin", "stdout", "stderr", "tty", "container"]),
            Kind::PortForward => Some(&["ports"]),
        }
    }

    /// The path on the agent, as on a kubelet.
    fn path(self) -> &'static str {
        match self {
            Kind::Log => "containerLogs",
            Kind::Exec => "exec",
            Kind::Attach => "attach",
            Kind::PortForward => "portForward",
        }
    }
}

struct Nodes {
    authorizer: Arc<dyn Authorizer>,
    caches: Arc<Caches>,
    dialer: Dialer,
}

impl Nodes {
    async fn agent_of(&self, node: &str) -> Result<Target, Status> {
        agent(&find(&self.caches, "nodes", "", node).await?)
    }
}

struct PodHandler {
    kind: Kind,
    nodes: Arc<Nodes>,
}

#[dyn_async]
impl Handler for PodHandler {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let info = &authorized.info;
        let query = authorized.request.uri().query().unwrap_or_default().to_owned();
        if self.kind != Kind::Log {
            crate::proxy::reject_dry_run(&authorized.request)?;
            self.authorize_create(&authorized.user, info).await?;
        }
        let pod: PodDetails = find(&self.nodes.caches, "pods", &info.namespace, &info.name).await?;
        let mut path = format!("/{}/{}/{}", self.kind.path(), info.namespace, info.name);
        if self.kind != Kind::PortForward {
            let container =
                options::container(&pod, param(&query, "container").as_deref().unwrap_or_default())?;
            path.push('/');
            path.push_str(&container);
        }
        if self.kind == Kind::Log {
            let query = options::log_query(&query)?;
            let answer = match options::node_of(&pod) {
                // As upstream: the log of an unscheduled pod is empty.
                None => plain(String::new())?,
                Some(node) => {
                    let target = self.nodes.agent_of(node).await?;
                    read(&self.nodes.dialer, &target, &join(&path, &query)).await?
                }
            };
            return logs::respond(authorized.request, answer);
        }
        if self.kind == Kind::Exec && params(&query, "command").is_empty() {
            return Err(Status::bad_request("you must specify at least 1 command for the container"));
        }
        let node = options::require_node(&pod, &info.name)?;
        let target = self.nodes.agent_of(node).await?;
        if !skep_streams::upgrade::is_upgrade(authorized.request.headers()) {
            return Err(Status::bad_request("Upgrade request required"));
        }
        let path_and_query = join(&path, &options::stream_query(&query));
        crate::proxy::upgrade(&self.nodes.dialer, &target, &path_and_query, authorized.request).await
    }

    fn connection(&self, _: &RequestInfo, query: &str) -> Option<Value> {
        self.kind.fields().map(|fields| options::connection(query, fields))
    }

    fn with_options(&self, _: &RequestInfo, uri: &Uri, changed: &Value) -> Result<String, String> {
        let (query, fields) = (uri.query().unwrap_or_default(), self.kind.fields().unwrap_or_default());
        Ok(join(uri.path(), &options::with_options(query, fields, changed)?))
    }
}

impl PodHandler {
    /// Opening a stream requires the permission `create`, even by GET, which WebSocket clients must use.
    async fn authorize_create(&self, user: &UserInfo, info: &RequestInfo) -> Result<(), Status> {
        let info = RequestInfo { verb: "create".into(), ..info.clone() };
        match self.nodes.authorizer.authorize(user, &info).await {
            Decision::Allow(_) => Ok(()),
            Decision::Deny(why) => Err(forbidden(user, &info, &why)),
        }
    }
}

fn join(path: &str, query: &str) -> String {
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

/// A plain text response.
fn plain(text: String) -> Result<Response<Body>, Status> {
    Response::builder().header(CONTENT_TYPE, "text/plain").body(full(text)).map_err(Status::internal)
}

/// Sends a GET to an agent and streams the response; its errors become a [`Status`].
async fn read(dialer: &Dialer, target: &Target, path: &str) -> Result<Response<Body>, Status> {
    let request = Request::builder()
        .uri(path)
        .header(HOST, target.authority())
        .body(full(Bytes::new()))
        .map_err(Status::internal)?;
    let answer = dialer.send(target, request).await.map_err(backend_failure)?;
    if !answer.status().is_success() {
        return Err(agent_error(incoming(answer)).await);
    }
    let mut answer = incoming(answer);
    answer.headers_mut().remove(http::header::CONNECTION);
    answer.headers_mut().remove(http::header::TRANSFER_ENCODING);
    Ok(answer)
}

/// Converts an agent's error response for the client.
async fn agent_error(response: Response<Body>) -> Status {
    let code = response.status();
    let text = match Limited::new(response.into_body(), ERROR_TEXT).collect().await {
        Ok(body) => String::from_utf8_lossy(&body.to_bytes()).trim().to_owned(),
        Err(why) => why.to_string(),
    };
    match code {
        StatusCode::BAD_REQUEST => Status::bad_request(text),
        StatusCode::NOT_FOUND => Status::new(Reason::NotFound, text),
        StatusCode::TOO_MANY_REQUESTS => Status::too_many_requests(text, 1),
        _ => Status::internal(format!("the agent returned {code}: {text}")),
    }
}
