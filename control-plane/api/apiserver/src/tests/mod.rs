//! Requests to a server with a real store.

pub(crate) mod admission;
mod applying;
pub(crate) mod auth;
mod budget;
mod certificates;
mod devices;
pub(crate) mod dial;
mod differential;
mod evictions;
mod forms;
mod hardening;
pub(crate) mod https;
mod joining;
mod lifecycle;
mod live;
mod options;
mod peers;
mod quotas;
mod recorded;
mod requests;
mod restarts;
pub(crate) mod secure;
mod signers;
mod storage;
mod watches;
mod webhook_calls;

use crate::Handlers;
use crate::server::{ApiServer, Limits, Parts};
use http::{Request, Response};
use http_body_util::BodyExt;
use rustls_pki_types::CertificateDer;
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_object::{Object, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{
    Admission, Authenticator, Authorizer, Body, CertificateIdentity, Decision, WriteRequest, full,
};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_store::{Config, Store};
use std::sync::Arc;

/// Authenticates every user except `stranger`, and allows everything to every user except `nobody`.
struct AllowAll;

#[dyn_async]
impl Authenticator for AllowAll {
    fn certificate_identity(&self, _: &[CertificateDer<'_>]) -> CertificateIdentity {
        CertificateIdentity::Absent
    }

    async fn authenticate(
        &self,
        headers: &http::HeaderMap,
        _: &CertificateIdentity,
    ) -> Result<UserInfo, Status> {
        match headers.get("user").and_then(|u| u.to_str().ok()) {
            Some("stranger") => Err(Status::unauthorized()),
            name => Ok(UserInfo::new(name.unwrap_or("admin"), &[])),
        }
    }
}

#[dyn_async]
impl Authorizer for AllowAll {
    async fn authorize(&self, user: &UserInfo, _: &RequestInfo) -> Decision {
        if user.name == "nobody" { Decision::Deny(String::new()) } else { Decision::Allow(String::new()) }
    }
}

#[dyn_async]
impl Admission for AllowAll {
    async fn admit(
        &self,
        _: &WriteRequest<'_>,
        _: &mut Value,
        _: Option<&Object>,
        _: &mut Vec<String>,
    ) -> Result<bool, Status> {
        Ok(false)
    }

    async fn validate(
        &self,
        _: &WriteRequest<'_>,
        _: Option<&Value>,
        _: Option<&Object>,
        _: &mut Vec<String>,
    ) -> Result<(), Status> {
        Ok(())
    }
}

pub(crate) struct TestServer {
    pub(crate) server: Arc<ApiServer>,
    pub(crate) store: Store,
    _dir: tempfile::TempDir,
}

/// A response.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) code: u16,
    pub(crate) headers: http::HeaderMap,
    pub(crate) body: Value,
}

pub(crate) async fn test_server() -> TestServer {
    test_server_with(Limits::default(), Handlers::default()).await
}

pub(crate) async fn test_server_with(limits: Limits, handlers: Handlers) -> TestServer {
    test_server_with_caches(limits, |_| handlers).await
}

/// A server whose handlers use the caches.
pub(crate) async fn test_server_with_caches(
    limits: Limits,
    handlers: impl FnOnce(Arc<Caches>) -> Handlers,
) -> TestServer {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(Config::new(dir.path())).await.unwrap();
    let caches = Caches::start(store.clone(), skep_kinds::table()).await.unwrap();
    let handlers = handlers(caches.clone());
    let server = ApiServer::new(Parts {
        caches,
        authenticator: Arc::new(AllowAll),
        authorizer: Arc::new(AllowAll),
        admission: Arc::new(AllowAll),
        handlers,
        limits,
    });
    TestServer { server, store, _dir: dir }
}

impl TestServer {
    pub(crate) async fn raw(&self, request: Request<Body>) -> Response<Body> {
        self.server.clone().answer_to(request).await
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        kind: &str,
        body: impl Into<bytes::Bytes>,
    ) -> Answer {
        let mut request = Request::builder().method(method).uri(path);
        if !kind.is_empty() {
            request = request.header("content-type", kind);
        }
        let response = self.raw(request.body(full(body)).unwrap()).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let body = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&bytes).into_owned()));
        Answer { code: parts.status.as_u16(), headers: parts.headers, body }
    }

    pub(crate) async fn json(&self, method: &str, path: &str, body: Value) -> Answer {
        self.send(method, path, "application/json", body.to_string()).await
    }

    pub(crate) async fn get(&self, path: &str) -> Answer {
        self.send("GET", path, "", "").await
    }

    /// Creates a ConfigMap in namespace `d`.
    pub(crate) async fn config_map(&self, name: &str, labels: Value) -> Answer {
        let body =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}});
        let answer = self.json("POST", "/api/v1/namespaces/d/configmaps", body).await;
        assert_eq!(answer.code, 201, "{}", answer.body);
        answer
    }
}

/// The names of a list's items.
pub(crate) fn names(list: &Value) -> Vec<String> {
    list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["metadata"]["name"].as_str().unwrap().to_owned())
        .collect()
}

pub(crate) fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}
