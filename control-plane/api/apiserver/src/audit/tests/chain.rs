//! What events say about requests.

use super::{policy, site, site_with, stages};
use crate::gate::{AuthorizedRequest, Handler};
use crate::server::{ApiServer, Limits, Parts};
use crate::{Handlers, audit};
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use serde_json::{Value, json};
use skep_admission::BuiltIn;
use skep_auth::authz::Rbac;
use skep_client::{Client, Collection, DeleteOptions, ListOptions, WatchOptions, WriteOptions};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Authenticator, Body, CertificateIdentity, ImpersonatedUser, full};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_store::{Config, Store};
use std::sync::Arc;

const CONFIG_MAPS: &str = "/api/v1/namespaces/d/configmaps";

fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request<Body> {
    let request = Request::builder().method(method).uri(path);
    headers
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value))
        .body(full(""))
        .unwrap()
}

#[tokio::test]
async fn an_event_says_who_did_what_from_where_and_with_which_result() {
    let site = site(&policy("Metadata")).await;
    site.server.config_map("c", json!({})).await;
    let headers = [
        ("audit-id", "my-id"),
        ("user-agent", "kubectl/v1.36.0"),
        ("x-forwarded-for", "192.0.2.7, unknown, 2001:db8::1"),
        ("x-real-ip", "192.0.2.7"),
    ];
    let answer = site.server.raw(request("GET", &format!("{CONFIG_MAPS}/c?pretty=false"), &headers)).await;
    assert_eq!(answer.headers()["audit-id"], "my-id");
    let events = site.events();
    assert_eq!(stages(&events[2..]), ["RequestReceived", "ResponseComplete"]);
    let mut event = events[3].clone();
    for key in ["requestReceivedTimestamp", "stageTimestamp"] {
        let time = event.as_object_mut().unwrap().remove(key).unwrap();
        assert_eq!(time.as_str().unwrap().len(), "2026-01-02T03:04:05.000006Z".len());
    }
    let expected = json!({
        "kind": "Event",
        "apiVersion": "audit.k8s.io/v1",
        "level": "Metadata",
        "auditID": "my-id",
        "stage": "ResponseComplete",
        "requestURI": "/api/v1/namespaces/d/configmaps/c?pretty=false",
        "verb": "get",
        "user": {"username": "admin", "groups": ["system:authenticated"]},
        "sourceIPs": ["192.0.2.7", "2001:db8::1"],
        "userAgent": "kubectl/v1.36.0",
        "objectRef": {"resource": "configmaps", "namespace": "d", "name": "c", "apiVersion": "v1"},
        "responseStatus": {"metadata": {}, "code": 200},
        "annotations": {"authorization.k8s.io/decision": "allow", "authorization.k8s.io/reason": ""},
    });
    assert_eq!(event, expected);
}

#[tokio::test]
async fn secrets_at_the_level_metadata_leave_no_value_in_the_log() {
    let site = site(&policy("Metadata")).await;
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hunter2"}});
    let created = site.server.json("POST", "/api/v1/namespaces/d/secrets", secret).await;
    assert_eq!(created.code, 201, "{}", created.body);
    let value = created.body["data"]["password"].as_str().unwrap().to_owned();
    let patch = json!({"stringData": {"password": "hunter2"}}).to_string();
    let path = "/api/v1/namespaces/d/secrets/s";
    site.server.send("PATCH", path, "application/merge-patch+json", patch).await;
    site.server.get("/api/v1/secrets").await;
    site.server.send("DELETE", path, "", "").await;
    let text = site.text();
    assert_eq!(site.events().len(), 8);
    assert!(!text.contains("hunter2") && !text.contains(&value), "{text}");
    assert_eq!(site.events()[1]["objectRef"]["name"], "s", "the path of a creation has no name");
}

#[tokio::test]
async fn bodies_are_recorded_up_to_the_level() {
    for (level, with_response) in [("Request", false), ("RequestResponse", true)] {
        let site = site(&policy(level)).await;
        site.server.config_map("c", json!({"a": "b"})).await;
        let created = site.last();
        assert_eq!(created["requestObject"]["metadata"]["labels"], json!({"a": "b"}));
        assert_eq!(created["objectRef"]["name"], "c");
        let path = format!("{CONFIG_MAPS}/c");
        let patch = json!({"data": {"k": "merged"}});
        site.server.send("PATCH", &path, "application/merge-patch+json", patch.to_string()).await;
        let patched = site.last();
        assert_eq!(patched["requestObject"], patch);
        let applied = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\ndata:\n  other: applied\n";
        let apply = format!("{path}?fieldManager=m");
        site.server.send("PATCH", &apply, "application/apply-patch+yaml", applied).await;
        let applied = site.last();
        assert_eq!(applied["requestObject"]["data"], json!({"other": "applied"}));
        site.server.get(CONFIG_MAPS).await;
        let listed = site.last();
        site.server.json("DELETE", &path, json!({"propagationPolicy": "Background"})).await;
        let deleted = site.last();
        assert_eq!(deleted["requestObject"]["propagationPolicy"], "Background");
        assert_eq!(deleted["responseStatus"]["status"], "Success");
        if with_response {
            let both = json!({"k": "merged", "other": "applied"});
            assert_eq!(patched["responseObject"]["data"], json!({"k": "merged"}));
            assert_eq!(applied["responseObject"]["data"], both);
            assert!(applied["responseObject"]["metadata"]["managedFields"].is_array());
            assert_eq!(listed["responseObject"]["kind"], "ConfigMapList");
            assert_eq!(listed["responseObject"]["items"][0]["data"], both);
            assert_eq!(deleted["responseObject"]["kind"], "Status");
        } else {
            assert!(site.events().iter().all(|event| event.get("responseObject").is_none()));
        }
    }
}

#[tokio::test]
async fn managed_fields_are_left_out_on_demand() {
    let text = policy("RequestResponse").replace("rules", "omitManagedFields: true, rules");
    let site = site(&text).await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"k": "v"}});
    site.server.json("POST", &format!("{CONFIG_MAPS}?fieldManager=m"), map).await;
    let listed = site.server.get(CONFIG_MAPS).await;
    assert!(listed.body["items"][0]["metadata"]["managedFields"].is_array(), "the client gets them");
    assert!(site.text().contains("ConfigMapList") && !site.text().contains("managedFields"));
}

#[tokio::test]
async fn a_watch_is_complete_when_its_connection_ends() {
    let site = site(&policy("Metadata")).await;
    let response = site.server.raw(request("GET", "/api/v1/pods?watch=true", &[])).await;
    assert_eq!(stages(&site.events()), ["RequestReceived", "ResponseStarted"]);
    drop(response);
    assert_eq!(stages(&site.events()), ["RequestReceived", "ResponseStarted", "ResponseComplete"]);
    assert_eq!(site.last()["responseStatus"]["code"], 200);
}

/// Handles a connection that lasts until the recorder is taken away.
struct Session(Arc<Mutex<Option<Arc<audit::Recorder>>>>);

#[dyn_async]
impl Handler for Session {
    async fn handle(&self, exchange: AuthorizedRequest) -> Result<Response<Body>, Status> {
        *self.0.lock() = audit::Recorder::of(&exchange.request);
        Ok(Response::new(full("")))
    }
}

#[tokio::test]
async fn a_session_is_complete_when_its_handler_has_ended() {
    let session = Arc::new(Mutex::new(None));
    let mut handlers = Handlers::default();
    handlers.connect("", "pods", "exec", Arc::new(Session(session.clone())));
    let site = site_with(&policy("Metadata"), Limits::default(), handlers, |_, _| {}).await;
    site.server.raw(request("GET", "/api/v1/namespaces/d/pods/p/exec", &[])).await;
    assert_eq!(stages(&site.events()), ["RequestReceived", "ResponseStarted"]);
    let recorder = session.lock().take();
    assert!(recorder.is_some());
    drop(recorder);
    assert_eq!(site.last()["stage"], "ResponseComplete");
}

struct Panics;

#[dyn_async]
impl Handler for Panics {
    async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
        panic!("out of ideas")
    }
}

#[tokio::test]
async fn refused_and_failed_requests_are_recorded() {
    let mut handlers = Handlers::default();
    handlers.path("/panics", Arc::new(Panics));
    let site = site_with(&policy("Metadata"), Limits::default(), handlers, |_, _| {}).await;
    let mut known = 0;
    let mut new = || {
        let events = site.events().split_off(known);
        known += events.len();
        events
    };
    site.server.raw(request("GET", "/api/v1/pods", &[("user", "stranger")])).await;
    let events = new();
    assert_eq!(stages(&events), ["ResponseStarted"]);
    assert_eq!(events[0]["user"], json!({}));
    assert_eq!(
        (&events[0]["responseStatus"]["code"], &events[0]["responseStatus"]["reason"]),
        (&json!(401), &json!("Unauthorized"))
    );

    site.server.raw(request("GET", "/api/v1/pods?timeout=soon", &[])).await;
    let events = new();
    assert_eq!(stages(&events), ["ResponseStarted"]);
    assert_eq!(events[0]["responseStatus"]["code"], 400);

    site.server.raw(request("GET", "/api/v1/pods", &[("user", "nobody")])).await;
    let events = new();
    assert_eq!(stages(&events), ["RequestReceived", "ResponseComplete"]);
    assert_eq!(events[1]["annotations"]["authorization.k8s.io/decision"], "forbid");
    assert_eq!(events[1]["responseStatus"]["code"], 403);

    site.server.raw(request("GET", "/panics", &[])).await;
    let events = new();
    assert_eq!(stages(&events), ["RequestReceived", "Panic"]);
    assert_eq!(events[1]["responseStatus"]["message"], "APIServer panic'd: out of ideas");
}

#[tokio::test]
async fn deprecated_versions_are_annotated() {
    let site = site(&policy("Metadata")).await;
    site.server.get("/api/v1/namespaces/d/endpoints").await;
    assert_eq!(site.last()["annotations"]["k8s.io/deprecated"], "true");
}

#[tokio::test]
async fn patches_of_webhooks_are_recorded_only_with_the_object() {
    for (level, is_recorded) in [("Metadata", false), ("Request", true)] {
        let session = Arc::new(Mutex::new(None));
        let mut handlers = Handlers::default();
        handlers.connect("", "pods", "exec", Arc::new(Session(session.clone())));
        let site = site_with(&policy(level), Limits::default(), handlers, |_, _| {}).await;
        site.server.raw(request("GET", "/api/v1/namespaces/d/pods/p/exec", &[])).await;
        let recorder = session.lock().take().unwrap();
        let patch = "patch.webhook.admission.k8s.io/round_0_index_0";
        recorder.annotate(vec![(patch.into(), "[]".into()), ("a.example.com/b".into(), "c".into())]);
        drop(recorder);
        let event = site.last();
        assert_eq!(event["annotations"]["a.example.com/b"], "c", "{event}");
        assert_eq!(event["annotations"].get(patch).is_some(), is_recorded, "{event}");
    }
}

/// Authenticates root, who can impersonate everybody.
struct Impersonation;

#[dyn_async]
impl Authenticator for Impersonation {
    fn certificate_identity(&self, _: &[CertificateDer<'_>]) -> CertificateIdentity {
        CertificateIdentity::Absent
    }

    async fn authenticate(&self, _: &HeaderMap, _: &CertificateIdentity) -> Result<UserInfo, Status> {
        Ok(UserInfo::new("root", &["system:masters"]))
    }

    async fn impersonate(
        &self,
        _: &UserInfo,
        headers: &HeaderMap,
        _: &RequestInfo,
    ) -> Result<Option<ImpersonatedUser>, Status> {
        let name = headers.get("impersonate-user").map(|name| name.to_str().unwrap());
        let constraint = "impersonate:user-info".to_owned();
        Ok(name.map(|name| ImpersonatedUser { user: UserInfo::new(name, &[]), constraint }))
    }
}

#[tokio::test]
async fn both_users_of_an_impersonation_are_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(Config::new(dir.path().join("store"))).await.unwrap();
    let caches = Caches::start(store, skep_kinds::table()).await.unwrap();
    let rbac = Arc::new(Rbac::new(caches.clone()));
    let server = ApiServer::new(Parts {
        caches: caches.clone(),
        authenticator: Arc::new(Impersonation),
        authorizer: rbac.clone(),
        admission: Arc::new(BuiltIn::new(caches, rbac)),
        handlers: Handlers::default(),
        limits: Limits::default(),
    });
    // The policy applies to the user who impersonates.
    let policy = policy("Metadata").replace("level: Metadata", "level: Metadata, users: [root]");
    server.record_with(audit::Audit::start(super::config(dir.path(), &policy)).unwrap());
    server.answer_to(request("GET", "/api/v1/pods", &[("impersonate-user", "jane")])).await;
    let text = std::fs::read_to_string(dir.path().join("audit.log")).unwrap();
    let event: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert_eq!(event["user"]["username"], "root");
    assert_eq!(event["impersonatedUser"]["username"], "jane");
    assert_eq!(event["authenticationMetadata"], json!({"impersonationConstraint": "impersonate:user-info"}));
    assert_eq!(event["responseStatus"]["code"], 403, "jane may not list pods");
}

#[tokio::test]
async fn requests_of_clients_in_this_process_are_recorded() {
    let site = site(&policy("RequestResponse")).await;
    let client: Arc<dyn Client> =
        site.server.server.local_client(UserInfo::new("system:kube-scheduler", &[]));
    let maps = Collection::core("configmaps").within("d");
    let body = json!({"metadata": {"name": "c"}, "data": {"k": "v"}});
    client.create(&maps, body, &WriteOptions::default()).await.unwrap();
    let created = site.last();
    assert_eq!(created["user"]["username"], "system:kube-scheduler");
    assert_eq!((&created["userAgent"], &created["verb"]), (&json!("kube-scheduler"), &json!("create")));
    assert_eq!(created["requestObject"]["data"], json!({"k": "v"}));
    assert_eq!(created["responseObject"]["data"], json!({"k": "v"}));
    client.list(&maps, &ListOptions::default()).await.unwrap();
    assert_eq!(site.last()["responseObject"]["items"][0]["metadata"]["name"], "c");
    client.delete(&maps.object("missing"), &DeleteOptions::default()).await.unwrap_err();
    assert_eq!(site.last()["responseStatus"]["reason"], "NotFound");
    let known = site.events().len();
    drop(client.watch(&maps, &WatchOptions::default()).await.unwrap());
    assert_eq!(stages(&site.events()[known..]), ["RequestReceived", "ResponseStarted", "ResponseComplete"]);
}
