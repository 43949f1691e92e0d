//! API client over HTTPS.

mod choice;
mod config;
mod connect;
mod exchange;
mod failover;
#[cfg(test)]
pub(crate) mod fake;
mod kubeconfig;
mod lines;
mod list;
mod overrides;
mod plugin;
mod proxy;
mod proxy_variables;
mod request;
mod response;
mod session;
mod tls;
mod watch;

pub use config::{Config, ConfigError, Credentials, SERVICE_ACCOUNT};
pub use lines::{LineStream, lines};
pub use list::parse as parse_list;
pub use overrides::Overrides;
pub use plugin::Plugin;
pub use proxy::Proxy;
pub use proxy_variables::ProxyVariables;
pub use request::{HttpRequest, list_path, quote, watch_path};
pub use response::{MAX_RESPONSE, collect, parse_answer, read_error};
pub use watch::events as watch_events;

use crate::{Answer, Client, Collection, ListOptions, ObjectList, Request};
use bytes::Bytes;
use exchange::{Exchange, Message};
use failover::Failure;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::{HeaderName, HeaderValue, Method, Response};
use hyper::body::Incoming;
use serde_json::Value;
use session::{Sessions, Timing};
use skep_macros::dyn_async;
use skep_object::{Reason, Status};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Header of a watch that ends with an error when its server has lost the others. Without it, a watch ends later, and without an error.
pub const NEEDS_QUORUM: &str = "skep-needs-quorum";

/// Page size of lists without a limit, which bounds the memory for response bodies.
const PAGE_SIZE: usize = 2_000;

/// A client with one (multiplexed) HTTPS connection. Lists and watches return objects without `managedFields`.
///
/// It uses the server of its configuration, and others that it is told of only when that one fails: see [`HttpClient::set_servers`].
#[derive(Clone)]
pub struct HttpClient {
    sessions: Arc<Sessions>,
    user_agent: Arc<str>,
    header: Option<(HeaderName, HeaderValue)>,
    max_response: usize,
    timeout: Duration,
}

impl HttpClient {
    /// A client for the server and credentials of `config`; `user_agent` is the name of the component. If the configuration is from a
    /// file, changes of the file take effect within ten seconds.
    ///
    /// # Errors
    /// If certificates or keys are invalid.
    pub fn new(config: &Config, user_agent: &str) -> Result<Self, ConfigError> {
        HttpClient::with_timing(config, user_agent, Timing::default())
    }

    fn with_timing(config: &Config, user_agent: &str, timing: Timing) -> Result<Self, ConfigError> {
        let sessions = Arc::new(Sessions::new(config, timing)?);
        let (user_agent, timeout) = (user_agent.into(), config.timeout);
        Ok(HttpClient { sessions, user_agent, header: None, max_response: MAX_RESPONSE, timeout })
    }

    /// Refuses responses with more than this number of bytes, for servers that have no reason to send large ones.
    #[must_use]
    pub fn with_max_response(self, max_response: usize) -> Self {
        HttpClient { max_response, ..self }
    }

    /// Sends another header with all requests, for a server behind the API server's proxy.
    #[must_use]
    pub fn with_header(self, name: HeaderName, value: HeaderValue) -> Self {
        HttpClient { header: Some((name, value)), ..self }
    }

    /// How long a request may take, or the beginning of an answer without an end. [`HttpClient::send`] leaves this limit to its caller.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Tells the client the addresses of all API servers of the cluster; an empty list changes nothing.
    ///
    /// After a failure of the server that it uses, the client moves to another one and stays there. Requests in flight are sent again if
    /// that does no harm, and watches end, so that they can be continued. `name` must differ between the clients of different nodes: it
    /// decides which server comes next, so that not all clients choose the same one.
    pub fn set_servers(&self, name: &str, servers: &[SocketAddr]) {
        self.sessions.set_servers(name, servers);
    }

    /// Gets the credentials of the kubeconfig's plugin, if it has one. Otherwise the first request does that.
    ///
    /// # Errors
    /// If the plugin fails.
    pub async fn log_in(&self) -> Result<(), ConfigError> {
        self.sessions.log_in().await.map(drop)
    }

    /// Sends a request; a response with a status code outside 200 to 299 is returned as an error [`Status`].
    pub fn send<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        content_type: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Response<Incoming>, Status>> {
        Box::pin(async move { self.exchange(method, path, content_type, body).await?.response().await })
    }

    async fn exchange<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        content_type: &'a str,
        body: Bytes,
    ) -> Result<Exchange<'a>, Status> {
        let session = self.sessions.log_in().await;
        let session = session.map_err(|error| Status::new(Reason::Unauthorized, error.to_string()))?;
        let (user_agent, header) = (&*self.user_agent, self.header.as_ref());
        let message = Message { method, path, content_type, body, user_agent, header };
        Ok(Exchange::new(&self.sessions, session, message, self.max_response))
    }

    /// Sends a request and reads the JSON response.
    pub async fn json(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, Status> {
        let bytes = self.bytes(method, path, content_type, body).await?;
        serde_json::from_slice(&bytes).map_err(|e| invalid_json(path, &e))
    }

    /// Sends a request and reads the response body.
    async fn bytes(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Bytes, Status> {
        let body = match body {
            Some(value) => serde_json::to_vec(value).map_err(Status::internal)?.into(),
            None => Bytes::new(),
        };
        let mut exchange = self.exchange(method, path, content_type, body).await?;
        let answer = tokio::time::timeout(self.timeout, exchange.body()).await;
        answer.map_err(|_| Status::timeout(format!("{path}: no response within {:?}", self.timeout)))?
    }

    /// Starts a watch whose response `decode` reads. It ends when the client leaves its server.
    pub(crate) async fn watch_as<T: Send + 'static>(
        &self,
        path: &str,
        decode: impl FnOnce(Response<Incoming>) -> BoxStream<'static, Result<T, Status>>,
    ) -> Result<BoxStream<'static, Result<T, Status>>, Status> {
        let mut exchange = self.exchange(Method::GET, path, JSON, Bytes::new()).await?;
        exchange.is_watch = true;
        let response = tokio::time::timeout(self.timeout, exchange.response())
            .await
            .map_err(|_| Status::timeout(format!("{path}: no response")))??;
        let (sessions, session) = (self.sessions.clone(), exchange.session);
        let left = session.left();
        let events = decode(response).inspect(move |event| {
            if event.as_ref().is_err_and(failover::is_out_of_service) {
                sessions.leave(&session, Failure::ConnectionLost);
            }
        });
        Ok(events.take_until(left).boxed())
    }

    /// One page of a list.
    async fn page(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        let path = list_path(collection, options);
        let body = self.bytes(Method::GET, &path, JSON, None).await?;
        list::parse(&body).map_err(|e| invalid_json(&path, &e))
    }

    /// All pages of a list, unless the options ask for one.
    async fn pages(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        if options.limit > 0 || options.continue_token.is_some() {
            return self.page(collection, options).await;
        }
        let mut next = ListOptions { limit: PAGE_SIZE, ..options.clone() };
        let mut all = self.page(collection, &next).await?;
        while let Some(token) = all.continue_token.take() {
            (next.continue_token, next.revision) = (Some(token), None);
            match self.page(collection, &next).await {
                Ok(page) => {
                    all.items.extend(page.items);
                    all.continue_token = page.continue_token;
                }
                // The first page's revision was compacted.
                Err(status) if status.is_expired() => return self.page(collection, options).await,
                Err(status) => return Err(status),
            }
        }
        Ok(all)
    }
}

const JSON: &str = "application/json";

fn invalid_json(path: &str, error: &serde_json::Error) -> Status {
    Status::internal(format!("{path}: the response is not valid JSON: {error}"))
}

#[dyn_async]
impl Client for HttpClient {
    async fn request(&self, request: Request<'_>) -> Result<Answer, Status> {
        match request {
            Request::List(collection, options) => self.pages(collection, options).await.map(Answer::List),
            Request::Watch(collection, options) => {
                let path = watch_path(collection, options);
                self.watch_as(&path, |response| watch::events(response.into_body())).await.map(Answer::Watch)
            }
            _ => {
                let HttpRequest { method, path, content_type, body } = HttpRequest::of(&request);
                let answer = self.json(method, &path, content_type, body.as_deref()).await?;
                parse_answer(&request, answer)
            }
        }
    }
}
