//! Forwards requests of clients to aggregated servers. Bodies are streamed in both directions, and upgraded connections copied.

use super::Aggregator;
use super::connection::ConnectionError;
use super::registration::{Backend, Registration};
use crate::gate::{AuthorizedRequest, Handler};
use crate::proxy;
use crate::proxy::identity;
use futures::future::BoxFuture;
use http::header::{CONNECTION, CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use skep_dial::webhook::Aggregated;
use skep_dial::{incoming, unreachable};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::hooks::{Body, full};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_streams::upgrade::is_upgrade;
use std::sync::Arc;
use std::time::Duration;

/// Time limit of discovery requests: clients send one for each group version.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The way to the aggregated server of a request.
pub(crate) struct Route {
    aggregator: Arc<Aggregator>,
    backend: Arc<Backend>,
    is_available: bool,
}

/// The group and version of a path: `/apis/GROUP/VERSION` or `/api/VERSION`.
fn version_path(path: &str) -> Option<(&str, &str)> {
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    match (parts.next()?, parts.next()?, parts.next(), parts.next()) {
        ("apis", group, Some(version), None) => Some((group, version)),
        ("api", version, None, None) => Some(("", version)),
        _ => None,
    }
}

impl Route {
    pub(super) fn new(aggregator: &Arc<Aggregator>, registration: &Registration) -> Option<Self> {
        Some(Route {
            aggregator: aggregator.clone(),
            backend: registration.backend.clone()?,
            is_available: registration.is_available,
        })
    }

    /// The group and version that a request belongs to.
    pub(super) fn version(info: &RequestInfo) -> Option<(&str, &str)> {
        if info.is_resource {
            return Some((info.group.as_str(), info.version.as_str()));
        }
        version_path(&info.path)
    }

    /// Sends a request as `user` and returns the server's response.
    ///
    /// # Errors
    /// 503 if the server is unavailable or unreachable, 400 if the user's name cannot be sent.
    pub(super) async fn send(
        &self,
        user: &UserInfo,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Status> {
        if !self.is_available {
            return Err(unavailable());
        }
        identity::set(request.headers_mut(), user)?;
        self.aggregator.connections.send(&self.backend, request).await.map_err(|why| match why {
            ConnectionError::Service(status) => {
                tracing::debug!(backend = self.backend.host(), %status, "an aggregated API server has no endpoint");
                unavailable()
            }
            why => unreachable(why),
        })
    }
}

#[dyn_async]
impl Handler for Route {
    /// Forwards a request; 400 if that is impossible.
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let (user, request) = (&authorized.user, authorized.request);
        let path = request.uri().path().to_owned();
        let line = request.uri().path_and_query().map_or("/", |line| line.as_str()).to_owned();
        if is_upgrade(request.headers()) {
            let mut forwarded = proxy::upgrade_request(&request, &line)?;
            // The client could name the headers of its identity here, which a proxy before the server would then remove.
            forwarded.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            return match self.send(user, forwarded).await {
                Ok(answer) => proxy::switch_protocols(request, answer),
                Err(status) => as_text(status),
            };
        }
        let forwarded = proxy::forwarded_request(request, &line, &path)?;
        let sent = self.send(user, forwarded);
        let answer = if version_path(&path).is_some() {
            let late = |_| Err(unreachable("context deadline exceeded"));
            tokio::time::timeout(DISCOVERY_TIMEOUT, sent).await.unwrap_or_else(late)
        } else {
            sent.await
        };
        match answer {
            Ok(answer) if answer.status().is_redirection() && answer.headers().contains_key(LOCATION) => {
                // It could lead clients, with their credentials, to another server.
                let why = "the backend attempted to redirect this request, which is not permitted";
                let mut refused = Response::new(full(why));
                *refused.status_mut() = StatusCode::BAD_GATEWAY;
                Ok(refused)
            }
            Ok(answer) => {
                let mut answer = incoming(answer);
                proxy::filter_response_headers(answer.headers_mut());
                Ok(answer)
            }
            Err(status) => as_text(status),
        }
    }
}

fn unavailable() -> Status {
    Status::unavailable("service unavailable")
}

/// 503 as plain text, as upstream; other errors stay.
fn as_text(status: Status) -> Result<Response<Body>, Status> {
    if status.code != StatusCode::SERVICE_UNAVAILABLE.as_u16() {
        return Err(status);
    }
    let mut response = Response::new(full(format!("{}\n", status.message)));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}

impl Aggregated for Aggregator {
    fn send_own(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Incoming>, Status>> {
        Box::pin(async move {
            let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
            let info = RequestInfo::parse(request.method().as_str(), path, query);
            let route = self.route(&info).ok_or_else(Status::unknown_path)?;
            route.send(&UserInfo::new("system:apiserver", &["system:masters"]), request).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_request_of_a_version_belongs_to_it() {
        for (path, want) in [
            ("/apis/wardle.example.com/v1", Some(("wardle.example.com", "v1"))),
            ("/apis/wardle.example.com/v1/", Some(("wardle.example.com", "v1"))),
            ("/apis/wardle.example.com/v1/namespaces/d/flunders/a/x/y", Some(("wardle.example.com", "v1"))),
            ("/apis/wardle.example.com", None),
            ("/apis", None),
            ("/api/v1", Some(("", "v1"))),
            ("/api", None),
            ("/openapi/v3/apis/wardle.example.com/v1", None),
        ] {
            let info = RequestInfo::parse("GET", path, "");
            assert_eq!(Route::version(&info), want, "{path}");
        }
    }

    #[test]
    fn requests_without_a_natural_end_have_no_time_limit() {
        let long =
            |path: &str, query: &str| crate::gate::is_long_running(&RequestInfo::parse("GET", path, query));
        assert!(long("/apis/g/v1/a", "watch=true"));
        assert!(long("/apis/g/v1/a/b/log", ""));
        assert!(!long("/apis/g/v1/a", ""));
        assert!(!long("/apis/g/v1/a/b/anything", ""));
    }
}
