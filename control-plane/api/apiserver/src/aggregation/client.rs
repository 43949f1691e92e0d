//! The in-process client for controllers: requests for aggregated group versions go to their servers, all others to this one.

use super::Aggregator;
use super::connection::decode;
use crate::server::ApiServer;
use bytes::Bytes;
use http::Response;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use hyper::body::Incoming;
use skep_client::net::{
    HttpRequest, MAX_RESPONSE, collect, parse_answer, parse_list, read_error, watch_events,
};
use skep_client::{Answer, Client, Request};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::hooks::full;
use skep_registry::request::{RequestInfo, UserInfo};
use skep_store::Term;
use std::sync::Arc;
use std::time::Duration;

/// Time limit of requests, and of the start of a watch.
const TIMEOUT: Duration = Duration::from_secs(30);
const JSON: &str = "application/json";

struct AggregatedClient {
    aggregator: Arc<Aggregator>,
    server: Arc<ApiServer>,
    user: UserInfo,
    /// For the group versions of this server.
    local: Arc<dyn Client>,
}

/// A client that acts as `user`.
pub(super) fn new(
    aggregator: Arc<Aggregator>,
    server: &Arc<ApiServer>,
    user: UserInfo,
    term: Option<Term>,
) -> Arc<dyn Client> {
    server.extended_client(user.clone(), term, |local| {
        Arc::new(AggregatedClient { aggregator, server: server.clone(), user, local })
    })
}

impl AggregatedClient {
    /// Authorizes and sends a request; error responses become errors.
    async fn send(&self, sent: &HttpRequest<'_>) -> Result<Response<Incoming>, Status> {
        let (line, body) = (sent.path.as_str(), sent.body.as_deref());
        let (path, query) = line.split_once('?').unwrap_or((line, ""));
        let info = RequestInfo::parse(sent.method.as_str(), path, query);
        self.server.gate.authorize_request(&self.user, &info).await?;
        let route = self.aggregator.route(&info).ok_or_else(Status::unknown_path)?;
        let mut request = http::Request::builder()
            .method(sent.method.clone())
            .uri(line)
            .header(ACCEPT, JSON)
            .header(USER_AGENT, "skep-server");
        if body.is_some() {
            request = request.header(CONTENT_TYPE, sent.content_type);
        }
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let request = request.body(full(body)).map_err(|why| Status::bad_request(why.to_string()))?;
        let response = route.send(&self.user, request).await?;
        if response.status().is_success() { Ok(response) } else { Err(read_error(response).await) }
    }

    /// Sends a request and reads the response.
    async fn read(&self, sent: &HttpRequest<'_>) -> Result<Bytes, Status> {
        let exchange = async { collect(self.send(sent).await?, MAX_RESPONSE).await };
        tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| {
            let line = &sent.path;
            Err(Status::timeout(format!(
                "{line}: no response of the aggregated API server within {TIMEOUT:?}"
            )))
        })
    }
}

#[dyn_async]
impl Client for AggregatedClient {
    async fn request(&self, request: Request<'_>) -> Result<Answer, Status> {
        if !self.aggregator.is_aggregated(&request.collection().group_version) {
            return self.local.request(request).await;
        }
        let sent = HttpRequest::of(&request);
        let line = &sent.path;
        if let Request::Watch(..) = request {
            let opened = tokio::time::timeout(TIMEOUT, self.send(&sent)).await;
            let response = opened.map_err(|_| Status::timeout(format!("{line}: no response")))??;
            return Ok(Answer::Watch(watch_events(response.into_body())));
        }
        let body = self.read(&sent).await?;
        match request {
            Request::List(..) => parse_list(&body).map(Answer::List).map_err(Status::internal),
            // The body of this response need not be JSON.
            Request::DeleteCollection(..) => Ok(Answer::Deleted),
            _ => {
                let body = decode(&body).map_err(|why| Status::internal(format!("{line}: {why}")))?;
                parse_answer(&request, body)
            }
        }
    }
}
