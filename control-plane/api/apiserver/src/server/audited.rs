//! Records the requests of clients in this process.

use crate::audit::{Audit, Incoming, RequestAudit};
use crate::http::accept::Accept;
use crate::http::list::ListPieces;
use crate::http::response::Shape;
use crate::http::table::IncludeObject;
use crate::server::ApiServer;
use futures::StreamExt;
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Method};
use skep_client::{Answer, Client, ObjectList, Request};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::registry::{Listing, Token};
use skep_registry::request::{RequestInfo, UserInfo};
use std::sync::Arc;
use std::time::Instant;

/// Records the requests of `client`, which acts as `user`. Without an audit log, returns the client itself.
pub(crate) fn client(
    server: &Arc<ApiServer>,
    user: UserInfo,
    agent: &str,
    client: Arc<dyn Client>,
) -> Arc<dyn Client> {
    let Some(audit) = server.audit.get() else { return client };
    let agent = HeaderValue::from_str(agent).ok();
    let headers = agent.map(|agent| (USER_AGENT, agent)).into_iter().collect();
    Arc::new(RecordedClient { server: server.clone(), audit: audit.clone(), user, headers, client })
}

struct RecordedClient {
    server: Arc<ApiServer>,
    audit: Arc<Audit>,
    user: UserInfo,
    headers: HeaderMap,
    client: Arc<dyn Client>,
}

impl RecordedClient {
    /// Records the arrival of a request, the decision about it, and its body.
    async fn begin(&self, request: &Request<'_>, path: &str) -> Result<RequestAudit, Status> {
        let query = if let Request::Watch(..) = request { "watch=true" } else { "" };
        let info = &RequestInfo::parse(request.method().as_str(), path, query);
        let audit = RequestAudit::new(&self.headers, Instant::now());
        let long_running = info.verb == "watch";
        let incoming = Incoming { info, query, headers: &self.headers, address: None, long_running };
        audit.begin(&self.audit, &incoming, &self.user).await?;
        if let Some(recorder) = audit.recorder() {
            recorder.decided(&self.server.gate.authorizer.authorize(&self.user, info).await);
            match request {
                Request::Create(_, body, _)
                | Request::CreateSubresource(_, body, _)
                | Request::Update(_, body, _) => recorder.request_object(body),
                Request::Patch(_, patch, _) => recorder.request_patch(patch.body()),
                _ => {}
            }
        }
        Ok(audit)
    }

    /// The list as it would be sent, if response bodies are recorded.
    fn record_list(&self, audit: &RequestAudit, path: &str, list: &ObjectList) -> Result<(), Status> {
        let Some(recorder) = audit.recorder().filter(|recorder| recorder.wants_response()) else {
            return Ok(());
        };
        // Lists of aggregated servers are recorded without their body.
        let info = RequestInfo::parse("GET", path, "");
        let row = self.server.registry.caches.row(&info.group, &info.version, &info.resource);
        let Some(row) = row else { return Ok(()) };
        let listing = Listing {
            items: list.items.clone(),
            revision: list.revision,
            token: list.continue_token.as_deref().map(Token::decode).transpose()?,
            remaining: None,
        };
        let shape = Shape { row: &row, subresource: "", include: IncludeObject::default() };
        recorder.list(|edit| ListPieces::new(&Accept::default(), shape, listing).edited(edit));
        Ok(())
    }
}

#[dyn_async]
impl Client for RecordedClient {
    async fn request(&self, request: Request<'_>) -> Result<Answer, Status> {
        let path = request.path();
        let mut code = if request.method() == Method::POST { 201 } else { 200 };
        let audit = self.begin(&request, &path).await?;
        let result = self.client.request(request).await;
        let Some(recorder) = audit.recorder() else { return result };
        match result {
            Ok(Answer::Object(ref object)) if recorder.wants_response() => {
                recorder.response(object.to_json())
            }
            Ok(Answer::List(ref list)) => {
                if let Err(error) = self.record_list(&audit, &path, list) {
                    tracing::warn!(path, %error, "cannot record the body of a response");
                }
            }
            Ok(_) => {}
            Err(ref status) => {
                recorder.failure(status);
                code = status.code;
            }
        }
        match (audit.respond(code).await, result) {
            // The request ends when the stream is dropped.
            (Some(recorder), Ok(Answer::Watch(events))) => {
                let events = events.map(move |event| {
                    let _recorder = &recorder;
                    event
                });
                Ok(Answer::Watch(events.boxed()))
            }
            (_, result) => result,
        }
    }
}
