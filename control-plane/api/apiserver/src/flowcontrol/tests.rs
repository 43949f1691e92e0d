//! Priority and fairness on a server.

use crate::server::Limits;
use crate::tests::secure::{ROOT, SecureServer, secure};
use crate::tests::{TestServer, test_server_with};
use crate::{AuthorizedRequest, Handler, Handlers};
use futures::FutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::hooks::{Body, full};
use skep_testing::wait;
use std::sync::Arc;

const API: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/d/configmaps";

async fn get(server: &TestServer, path: &str) -> Response<Body> {
    server.raw(Request::builder().uri(path).body(full("")).unwrap()).await
}

/// A server that handles one request at a time.
async fn single_seat() -> TestServer {
    test_server_with(Limits { seats: 1, ..Limits::default() }, Handlers::default()).await
}

#[tokio::test]
async fn large_response_keeps_its_seat_until_it_is_sent() {
    let server = single_seat().await;
    let body = json!({"metadata": {"name": "big"}, "data": {"text": "x".repeat(200_000)}});
    assert_eq!(server.json("POST", MAPS, body).await.code, 201);
    let large = get(&server, MAPS).await;
    assert_eq!(large.status(), 200);
    let rejected = server.get("/api/v1/nodes").await;
    assert_eq!(rejected.code, 429);
    assert_eq!(rejected.headers["retry-after"], "1");
    assert!(rejected.headers.contains_key("x-kubernetes-pf-prioritylevel-uid"));
    assert!(large.into_body().collect().await.unwrap().to_bytes().len() > 200_000);
    assert_eq!(server.get("/api/v1/nodes").await.code, 200);
    // A client that stops reading gives the seat back as well.
    drop(get(&server, MAPS).await);
    assert_eq!(server.get("/api/v1/nodes").await.code, 200);
}

#[tokio::test]
async fn watch_keeps_its_seat_until_the_initial_events_are_sent() {
    let server = single_seat().await;
    server.config_map("one", json!({})).await;
    let mut watch = get(&server, &format!("{MAPS}?watch=true")).await.into_body();
    assert_eq!(server.get("/api/v1/nodes").await.code, 429);
    let first = watch.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(first.starts_with(b"{\"type\":\"ADDED\""));
    assert!(watch.frame().now_or_never().is_none(), "no further events");
    assert_eq!(server.get("/api/v1/nodes").await.code, 200);
    server.config_map("two", json!({})).await;
    let second = watch.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(second.starts_with(b"{\"type\":\"ADDED\""), "the watch goes on");
}

/// A priority level.
fn level(response: Value) -> Value {
    let limited =
        json!({"nominalConcurrencyShares": 100, "borrowingLimitPercent": 0, "limitResponse": response});
    json!({"metadata": {"name": "mine"}, "spec": {"type": "Limited", "limited": limited}})
}

/// A schema that assigns all requests of a user for other paths than resources to the level.
fn schema(user: &str) -> Value {
    json!({"metadata": {"name": "mine"}, "spec": {
        "priorityLevelConfiguration": {"name": "mine"}, "matchingPrecedence": 1000,
        "rules": [{
            "subjects": [{"kind": "User", "user": {"name": user}}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        }],
    }})
}

struct Waits;

#[dyn_async]
impl Handler for Waits {
    async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn client_that_has_gone_leaves_its_queue() {
    let mut handlers = Handlers::default();
    handlers.path("/waits", Arc::new(Waits));
    let server = test_server_with(Limits { seats: 2, ..Limits::default() }, handlers).await;
    let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 10});
    let level = level(json!({"type": "Queue", "queuing": queuing}));
    assert_eq!(server.json("POST", &format!("{API}/prioritylevelconfigurations"), level).await.code, 201);
    assert_eq!(server.json("POST", &format!("{API}/flowschemas"), schema("jane")).await.code, 201);
    let gauge = |name: &str| {
        let text = server.server.metrics().text();
        let sample = format!("apiserver_flowcontrol_{name}{{flow_schema=\"mine\",priority_level=\"mine\"}} ");
        text.lines().find_map(|line| line.strip_prefix(&sample)).map(str::to_owned)
    };
    // The configuration follows the watch cache.
    wait::until("the level has metrics", async || gauge("current_executing_requests").is_some()).await;
    let send = || {
        let request = Request::builder().uri("/waits").header("user", "jane").body(full("")).unwrap();
        let mut answer = Box::pin(server.raw(request));
        assert!(answer.as_mut().now_or_never().is_none());
        answer
    };
    let gauges =
        || ["current_executing_requests", "current_inqueue_requests"].map(|name| gauge(name).unwrap());
    let (first, _second) = (send(), send());
    let (third, mut fourth) = (send(), send());
    assert_eq!(gauges(), ["2", "2"]);
    drop(third);
    assert_eq!(gauges(), ["2", "1"]);
    drop(first);
    assert!(fourth.as_mut().now_or_never().is_none(), "it has got the seat and is being handled");
    assert_eq!(gauges(), ["2", "0"]);
    drop(fourth);
    assert_eq!(gauges(), ["1", "0"]);
}

/// The UIDs of level and schema in the headers of a user's response.
async fn classification(server: &SecureServer, user: &str) -> [String; 2] {
    let answer = server.send(user, "GET", "/version", &Value::Null).await;
    ["prioritylevel", "flowschema"]
        .map(|kind| answer.headers[format!("x-kubernetes-pf-{kind}-uid")].to_str().unwrap().to_owned())
}

#[tokio::test]
async fn headers_name_the_objects_that_classified_a_request() {
    let server = secure().await;
    let uid = |object: &Value| object["metadata"]["uid"].as_str().unwrap().to_owned();
    let level = level(json!({"type": "Reject"}));
    let level = server.make(&format!("{API}/prioritylevelconfigurations"), level).await;
    let schema = server.make(&format!("{API}/flowschemas"), schema("noxu")).await;
    let expected = [uid(&level), uid(&schema)];
    // The configuration follows the watch cache.
    wait::until("the schema and its level apply", async || classification(&server, "noxu").await == expected)
        .await;
    let other = classification(&server, "foo").await;
    assert!(other.iter().all(|uid| !uid.is_empty()) && other != expected, "{other:?}");
}

#[tokio::test]
async fn debug_pages_are_served_but_not_listed() {
    let server = single_seat().await;
    for (page, column) in [
        ("dump_priority_levels", "ActiveQueues"),
        ("dump_queues", "NextDispatchR"),
        ("dump_requests?includeRequestDetails=1", "APIPath"),
    ] {
        let answer = server.get(&format!("{}{page}", super::PAGES)).await;
        assert_eq!(answer.code, 200, "{page}");
        assert!(answer.body.as_str().unwrap().contains(column), "{}", answer.body);
    }
    assert_eq!(server.get(&format!("{}other", super::PAGES)).await.code, 404);
    let secure = secure().await;
    let path = format!("{}dump_requests", super::PAGES);
    assert_eq!(secure.send("jane", "GET", &path, &Value::Null).await.code, 403);
    assert_eq!(secure.send(ROOT, "GET", &path, &Value::Null).await.code, 200);
}
