//! The in-process client for controllers: requests for aggregated group versions go to their servers, all others to this one.

use super::Aggregator;
use super::connection::decode;
use crate::server::ApiServer;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http::{Method, Request, Response};
use hyper::body::Incoming;
use serde_json::Value;
use skep_client::net::{
    MAX_RESPONSE, collect, delete_body, list_path, parse_list, read_error, watch_events, watch_path,
    write_path,
};
use skep_client::{
    Client, Collection, DeleteOptions, ListOptions, ObjectList, Patch, Target, WatchOptions, WatchStream,
    WriteOptions,
};
use skep_macros::dyn_async;
use skep_object::{Object, Status};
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

fn object(value: Value) -> Result<Arc<Object>, Status> {
    Object::from_wire(value).map(Arc::new).map_err(Status::internal)
}

impl AggregatedClient {
    fn is_local(&self, collection: &Collection) -> bool {
        !self.aggregator.is_aggregated(&collection.group_version)
    }

    /// Authorizes and sends a request, given path and query; error responses become errors.
    async fn send(
        &self,
        method: Method,
        line: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, Status> {
        let (path, query) = line.split_once('?').unwrap_or((line, ""));
        let info = RequestInfo::parse(method.as_str(), path, query);
        self.server.gate.authorize_request(&self.user, &info).await?;
        let route = self.aggregator.route(&info).ok_or_else(Status::unknown_path)?;
        let mut request = Request::builder()
            .method(method)
            .uri(line)
            .header(ACCEPT, JSON)
            .header(USER_AGENT, "skep-server");
        if body.is_some() {
            request = request.header(CONTENT_TYPE, content_type);
        }
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let request = request.body(full(body)).map_err(|why| Status::bad_request(why.to_string()))?;
        let response = route.send(&self.user, request).await?;
        if response.status().is_success() { Ok(response) } else { Err(read_error(response).await) }
    }

    /// Sends a request and reads the response.
    async fn read(
        &self,
        method: Method,
        line: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Bytes, Status> {
        let exchange =
            async { collect(self.send(method, line, content_type, body).await?, MAX_RESPONSE).await };
        tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| {
            Err(Status::timeout(format!(
                "{line}: no response of the aggregated API server within {TIMEOUT:?}"
            )))
        })
    }

    /// As [`Self::read`], for a response in JSON.
    async fn json(
        &self,
        method: Method,
        line: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Value, Status> {
        let answer = self.read(method, line, content_type, body).await?;
        decode(&answer).map_err(|why| Status::internal(format!("{line}: {why}")))
    }
}

#[dyn_async]
impl Client for AggregatedClient {
    async fn get(&self, target: &Target) -> Result<Arc<Object>, Status> {
        if self.is_local(&target.collection) {
            return self.local.get(target).await;
        }
        object(self.json(Method::GET, &target.path(), JSON, None).await?)
    }

    async fn list(&self, collection: &Collection, options: &ListOptions) -> Result<ObjectList, Status> {
        if self.is_local(collection) {
            return self.local.list(collection, options).await;
        }
        let body = self.read(Method::GET, &list_path(collection, options), JSON, None).await?;
        parse_list(&body).map_err(Status::internal)
    }

    async fn watch(&self, collection: &Collection, options: &WatchOptions) -> Result<WatchStream, Status> {
        if self.is_local(collection) {
            return self.local.watch(collection, options).await;
        }
        let line = watch_path(collection, options);
        let opened = tokio::time::timeout(TIMEOUT, self.send(Method::GET, &line, JSON, None)).await;
        let response = opened.map_err(|_| Status::timeout(format!("{line}: no response")))??;
        Ok(watch_events(response.into_body()))
    }

    async fn create(
        &self,
        collection: &Collection,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        if self.is_local(collection) {
            return self.local.create(collection, body, options).await;
        }
        let line = write_path(collection.path(), options);
        object(self.json(Method::POST, &line, JSON, Some(&body)).await?)
    }

    async fn create_subresource(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        if self.is_local(&target.collection) {
            return self.local.create_subresource(target, body, options).await;
        }
        let line = write_path(target.path(), options);
        object(self.json(Method::POST, &line, JSON, Some(&body)).await?)
    }

    async fn update(
        &self,
        target: &Target,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        if self.is_local(&target.collection) {
            return self.local.update(target, body, options).await;
        }
        let line = write_path(target.path(), options);
        object(self.json(Method::PUT, &line, JSON, Some(&body)).await?)
    }

    async fn patch(
        &self,
        target: &Target,
        patch: &Patch,
        options: &WriteOptions,
    ) -> Result<Arc<Object>, Status> {
        if self.is_local(&target.collection) {
            return self.local.patch(target, patch, options).await;
        }
        let line = write_path(target.path(), options);
        object(self.json(Method::PATCH, &line, patch.content_type(), Some(patch.body())).await?)
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Option<Arc<Object>>, Status> {
        if self.is_local(&target.collection) {
            return self.local.delete(target, options).await;
        }
        let body = delete_body(options);
        let answer = self.json(Method::DELETE, &target.path(), JSON, Some(&body)).await?;
        if answer.get("kind").and_then(Value::as_str) == Some("Status") {
            return Ok(None);
        }
        object(answer).map(Some)
    }

    async fn delete_collection(
        &self,
        collection: &Collection,
        selectors: &ListOptions,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        if self.is_local(collection) {
            return self.local.delete_collection(collection, selectors, options).await;
        }
        let (line, body) = (list_path(collection, selectors), delete_body(options));
        self.read(Method::DELETE, &line, JSON, Some(&body)).await.map(drop)
    }
}
