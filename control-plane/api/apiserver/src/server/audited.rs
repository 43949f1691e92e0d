//! Records the requests of clients in this process.

use crate::audit::{Audit, Incoming, RequestAudit};
use crate::http::accept::Accept;
use crate::http::response::{self, Shape};
use crate::http::table::IncludeObject;
use crate::server::ApiServer;
use futures::StreamExt;
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue};
use serde_json::Value;
use skep_client::{
    Client, Collection, DeleteOptions, ListOptions, ObjectList, Patch, Target, WatchOptions, WatchStream,
    WriteOptions,
};
use skep_macros::dyn_async;
use skep_object::{Object, Status};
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
    /// Records the arrival of a request and the decision about it.
    async fn begin(&self, method: &str, path: &str, query: &str) -> Result<RequestAudit, Status> {
        let info = &RequestInfo::parse(method, path, query);
        let request = RequestAudit::new(&self.headers, Instant::now());
        let long_running = info.verb == "watch";
        let incoming = Incoming { info, query, headers: &self.headers, address: None, long_running };
        request.begin(&self.audit, &incoming, &self.user).await?;
        if let Some(recorder) = request.recorder() {
            recorder.decided(&self.server.gate.authorizer.authorize(&self.user, info).await);
        }
        Ok(request)
    }

    /// As [`RecordedClient::begin`], with a body.
    async fn begin_write(&self, method: &str, path: &str, body: &Value) -> Result<RequestAudit, Status> {
        let request = self.begin(method, path, "").await?;
        if let Some(recorder) = request.recorder() {
            recorder.request_object(body);
        }
        Ok(request)
    }

    /// The list as it would be sent, if response bodies are recorded.
    async fn record_list(&self, request: &RequestAudit, path: &str, list: &ObjectList) -> Result<(), Status> {
        let Some(recorder) = request.recorder().filter(|recorder| recorder.wants_response()) else {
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
        recorder.response(response::list_bytes(&Accept::default(), shape, listing).await?);
        Ok(())
    }
}

/// Records the result of a request: `code` and the object, or the error.
async fn end(request: &RequestAudit, code: u16, result: Result<Option<&Arc<Object>>, &Status>) {
    let Some(recorder) = request.recorder() else { return };
    let code = match result {
        Ok(object) => {
            if let Some(object) = object.filter(|_| recorder.wants_response()) {
                recorder.response(object.to_json());
            }
            code
        }
        Err(status) => {
            recorder.failure(status);
            status.code
        }
    };
    request.respond(code).await;
}

#[dyn_async]
impl Client for RecordedClient {
    async fn get(&self, target: &Target) -> Result<Arc<Object>, Status> {
        let request = self.begin("GET", &target.path(), "").await?;
        let result = self.client.get(target).await;
        end(&request, 200, result.as_ref().map(Some)).await;
        result
    }

    async fn list(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        let path = collection.path();
        let request = self.begin("GET", &path, "").await?;
        let result = self.client.list(collection, options).await;
        if let Ok(list) = &result
            && let Err(error) = self.record_list(&request, &path, list).await
        {
            tracing::warn!(path, %error, "cannot record the body of a response");
        }
        end(&request, 200, result.as_ref().map(|_| None)).await;
        result
    }

    async fn watch(&self, collection: &Collection, options: &WatchOptions) -> Result<WatchStream, Status> {
        let request = self.begin("GET", &collection.path(), "watch=true").await?;
        match self.client.watch(collection, options).await {
            Ok(events) => Ok(match request.respond(200).await {
                // The request ends when the stream is dropped.
                Some(recorder) => events
                    .map(move |event| {
                        let _recorder = &recorder;
                        event
                    })
                    .boxed(),
                None => events,
            }),
            Err(status) => {
                end(&request, 0, Err(&status)).await;
                Err(status)
            }
        }
    }

    async fn create(
        &self,
        collection: &Collection,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        let request = self.begin_write("POST", &collection.path(), &body).await?;
        let result = self.client.create(collection, body, options).await;
        end(&request, 201, result.as_ref().map(Some)).await;
        result
    }

    async fn create_subresource(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        let request = self.begin_write("POST", &target.path(), &body).await?;
        let result = self.client.create_subresource(target, body, options).await;
        end(&request, 201, result.as_ref().map(Some)).await;
        result
    }

    async fn update(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        let request = self.begin_write("PUT", &target.path(), &body).await?;
        let result = self.client.update(target, body, options).await;
        end(&request, 200, result.as_ref().map(Some)).await;
        result
    }

    async fn patch(
        &self,
        target: &Target,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        let request = self.begin("PATCH", &target.path(), "").await?;
        if let Some(recorder) = request.recorder() {
            recorder.request_patch(patch.body());
        }
        let result = self.client.patch(target, patch, options).await;
        end(&request, 200, result.as_ref().map(Some)).await;
        result
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        let request = self.begin("DELETE", &target.path(), "").await?;
        let result = self.client.delete(target, options).await;
        end(&request, 200, result.as_ref().map(Option::as_ref)).await;
        result
    }

    async fn delete_collection(
        &self,
        collection: &Collection,
        selectors: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let request = self.begin("DELETE", &collection.path(), "").await?;
        let result = self.client.delete_collection(collection, selectors, options).await;
        end(&request, 200, result.as_ref().map(|()| None)).await;
        result
    }
}
