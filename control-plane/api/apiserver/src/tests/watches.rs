//! Watches over HTTP and by in-process clients.

use super::{TestServer, test_server, version};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use skep_client::{Collection, ListOptions, WatchEvent, WatchOptions};
use skep_registry::hooks::{BodyError, full};
use skep_registry::request::UserInfo;
use skep_streams::websocket::Message;
use std::convert::Infallible;
use std::sync::Arc;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

const MAPS: &str = "/api/v1/namespaces/d/configmaps";

/// An open watch over HTTP, which sends one event per line.
pub(super) struct Lines {
    body: skep_registry::hooks::Body,
    rest: Vec<u8>,
}

impl Lines {
    async fn open(server: &TestServer, query: &str) -> Lines {
        Lines::of(server, &format!("{MAPS}?watch=true&{query}")).await
    }

    pub(super) async fn of(server: &TestServer, uri: &str) -> Lines {
        let response = server.raw(Request::builder().uri(uri).body(full("")).unwrap()).await;
        assert_eq!(response.status(), 200);
        Lines { body: response.into_body(), rest: Vec::new() }
    }

    /// The next event; `None` at the end of the watch.
    pub(super) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.rest.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = self.body.frame().await?.unwrap();
            self.rest.extend_from_slice(frame.data_ref().unwrap());
        }
    }

    async fn next_type_and_name(&mut self) -> (String, String) {
        let event = self.next().await.unwrap();
        let name = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
        (event["type"].as_str().unwrap().to_owned(), name.to_owned())
    }
}

fn pair(kind: &str, name: &str) -> (String, String) {
    (kind.into(), name.into())
}

#[tokio::test]
async fn running_watches_are_counted_in_metrics() {
    let server = test_server().await;
    let counted = || {
        let text = server.server.metrics().text();
        text.lines().find_map(|line| line.strip_prefix("apiserver_longrunning_requests ")).unwrap().to_owned()
    };
    assert_eq!(counted(), "0");
    let (first, second) = (Lines::open(&server, "").await, Lines::open(&server, "").await);
    assert_eq!(counted(), "2");
    drop((first, second));
    assert_eq!(counted(), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_starts_at_the_requested_revision() {
    let server = test_server().await;
    let first = version(&server.config_map("a", json!({})).await.body);
    let second = version(&server.config_map("b", json!({})).await.body);
    let mut after = Lines::open(&server, &format!("resourceVersion={first}")).await;
    assert_eq!(after.next_type_and_name().await, pair("ADDED", "b"));
    let mut present = Lines::open(&server, "").await;
    assert_eq!(present.next_type_and_name().await, pair("ADDED", "a"));
    assert_eq!(present.next_type_and_name().await, pair("ADDED", "b"));
    let mut now = Lines::open(&server, "sendInitialEvents=false&resourceVersionMatch=NotOlderThan").await;
    server.json("DELETE", &format!("{MAPS}/a"), json!({})).await;
    for lines in [&mut after, &mut present, &mut now] {
        let event = lines.next().await.unwrap();
        assert_eq!(
            (event["type"].as_str(), event["object"]["metadata"]["name"].as_str()),
            (Some("DELETED"), Some("a"))
        );
        assert!(version(&event["object"]) > second, "a deletion has a revision of its own");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streaming_list_ends_with_a_bookmark() {
    let server = test_server().await;
    server.config_map("a", json!({})).await;
    let last = version(&server.config_map("b", json!({})).await.body);
    let explicit = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut opened = Vec::new();
    for query in [explicit, "allowWatchBookmarks=true", "resourceVersion=0&allowWatchBookmarks=true"] {
        let mut lines = Lines::open(&server, query).await;
        assert_eq!(lines.next_type_and_name().await, pair("ADDED", "a"), "{query}");
        assert_eq!(lines.next_type_and_name().await, pair("ADDED", "b"), "{query}");
        let mark = lines.next().await.unwrap();
        assert_eq!(mark["type"], "BOOKMARK");
        assert_eq!(mark["object"]["kind"], "ConfigMap");
        assert_eq!(mark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
        assert!(version(&mark["object"]) >= last);
        opened.push(lines);
    }
    server.config_map("c", json!({})).await;
    for mut lines in opened {
        assert_eq!(lines.next_type_and_name().await, pair("ADDED", "c"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn object_that_no_longer_matches_is_reported_as_deleted() {
    let server = test_server().await;
    let start = server.store.revision();
    let mut lines =
        Lines::open(&server, &format!("labelSelector=in%3Dyes&resourceVersion={}", start.max(1))).await;
    let label = async |value: &str| {
        let body = json!({"metadata": {"labels": {"in": value}}}).to_string();
        server.send("PATCH", &format!("{MAPS}/a"), "application/merge-patch+json", body).await
    };
    server.config_map("a", json!({"in": "no"})).await;
    label("yes").await;
    server.send("PATCH", &format!("{MAPS}/a"), "application/merge-patch+json", r#"{"data":{"k":"v"}}"#).await;
    let left = label("no").await;
    label("yes").await;
    server.json("DELETE", &format!("{MAPS}/a"), json!({})).await;
    assert_eq!(lines.next_type_and_name().await, pair("ADDED", "a"));
    assert_eq!(lines.next_type_and_name().await, pair("MODIFIED", "a"));
    let gone = lines.next().await.unwrap();
    assert_eq!(gone["type"], "DELETED");
    assert_eq!(
        version(&gone["object"]),
        version(&left.body),
        "the event has the revision at which the object stopped matching"
    );
    assert_eq!(
        gone["object"]["metadata"]["labels"]["in"], "yes",
        "the event has the last version that matched"
    );
    assert_eq!(lines.next_type_and_name().await, pair("ADDED", "a"));
    assert_eq!(lines.next_type_and_name().await, pair("DELETED", "a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_deliver_every_change_once_and_in_order() {
    let server = Arc::new(test_server().await);
    server.config_map("seed", json!({})).await;
    let client = server.server.local_client(UserInfo::new("watcher", &[]));
    let maps = Collection::core("configmaps").within("d");
    let begin = server.store.revision();
    const WRITERS: usize = 6;
    const ROUNDS: usize = 20;
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..WRITERS {
        let server = server.clone();
        tasks.spawn(async move {
            for round in 0..ROUNDS {
                server.config_map(&format!("w{n}-{round}"), json!({})).await;
                let body = r#"{"data":{"k":"v"}}"#;
                server
                    .send("PATCH", &format!("{MAPS}/w{n}-{round}"), "application/merge-patch+json", body)
                    .await;
                server.json("DELETE", &format!("{MAPS}/w{n}-{round}"), json!({})).await;
            }
        });
    }
    let options = WatchOptions { revision: Some(begin), ..WatchOptions::default() };
    let mut watches = Vec::new();
    for _ in 0..3 {
        watches.push(client.watch(&maps, &options).await.unwrap());
    }
    tasks.join_all().await;
    for mut watch in watches {
        let mut last = begin;
        let mut state = std::collections::BTreeMap::<String, u32>::new();
        for _ in 0..WRITERS * ROUNDS * 3 {
            let (object, step) = match watch.next().await.unwrap().unwrap() {
                WatchEvent::Added(object) => (object, 1),
                WatchEvent::Modified(object) => (object, 2),
                WatchEvent::Deleted(object) => (object, 3),
                WatchEvent::Bookmark { .. } => panic!("no bookmark was requested"),
            };
            assert!(object.revision() > last, "revisions only grow");
            last = object.revision();
            let seen = state.entry(object.meta().name.to_string()).or_default();
            assert_eq!(*seen + 1, step, "{}", object.meta().name);
            *seen = step;
        }
        assert!(state.values().all(|step| *step == 3) && state.len() == WRITERS * ROUNDS);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn in_process_clients_share_one_object() {
    let server = test_server().await;
    server.config_map("a", json!({})).await;
    let client = server.server.local_client(UserInfo::new("someone", &[]));
    let maps = Collection::core("configmaps");
    let list = client.list(&maps, &ListOptions::default()).await.unwrap();
    let got = client.get(&maps.item("d", "a")).await.unwrap();
    let mut watch = client.watch(&maps, &WatchOptions::default()).await.unwrap();
    let WatchEvent::Added(watched) = watch.next().await.unwrap().unwrap() else { panic!("not added") };
    assert!(Arc::ptr_eq(&list.items[0], &got) && Arc::ptr_eq(&got, &watched));
    let nobody = server.server.local_client(UserInfo::new("nobody", &[]));
    assert_eq!(nobody.get(&maps.item("d", "a")).await.unwrap_err().code, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_revisions_that_it_cannot_start_from_and_ends_after_its_timeout() {
    let server = test_server().await;
    for n in 0..3 {
        server.config_map(&format!("c{n}"), json!({})).await;
    }
    // A cache that starts after a compaction has no earlier events.
    server.store.compact(server.store.revision()).await.unwrap();
    let caches =
        skep_registry::cache::Caches::start(server.store.clone(), server.server.registry().caches().table())
            .await
            .unwrap();
    let cache = caches.cache(&skep_object::GroupResource::new("", "configmaps")).unwrap();
    assert!(cache.watch(1).is_none());
    let registry =
        skep_registry::registry::Registry::new(caches, Arc::new(super::AllowAll), Default::default());
    let table = server.server.registry().caches().table();
    let row = table.get("", "v1", "configmaps").unwrap();
    let query = skep_registry::registry::WatchQuery {
        namespace: String::new(),
        selection: Default::default(),
        begin: skep_registry::registry::WatchStart::After(1),
        mark_initial_end: false,
        bookmarks: false,
        timeout: std::time::Duration::from_secs(60),
    };
    let mut old = registry.watch(row, query).await.unwrap();
    let status = old.next().await.unwrap().unwrap_err();
    assert!(status.is_expired() && status.message.starts_with("too old resource version: 1 ("), "{status:?}");

    let future = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&resourceVersion=99999999";
    let mut future = Lines::open(&server, future).await;
    let event = future.next().await.unwrap();
    assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(504)));
    assert!(future.next().await.is_none());

    let mut short =
        Lines::open(&server, "timeoutSeconds=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan")
            .await;
    assert!(short.next().await.is_none());
}

#[tokio::test]
async fn bookmarks_of_a_watch_by_name_pass_the_changes_of_other_objects() {
    use skep_registry::registry::{WatchEvent, WatchQuery, WatchStart};
    use skep_registry::selection::Selection;
    let server = test_server().await;
    let registry = server.server.registry();
    let row = registry.caches().row("", "v1", "configmaps").unwrap();
    let query = WatchQuery {
        namespace: "d".into(),
        selection: Selection::default().named("a"),
        begin: WatchStart::Now,
        mark_initial_end: false,
        bookmarks: true,
        timeout: std::time::Duration::from_secs(300),
    };
    let mut watch = registry.watch(&row, query).await.unwrap();
    let mut next = Box::pin(watch.next());
    assert!(next.as_mut().now_or_never().is_none());
    let changed = version(&server.config_map("b", json!({})).await.body);
    registry.caches().fresh().await.unwrap();
    tokio::time::pause();
    let events = next.await.unwrap().unwrap();
    let [WatchEvent::Bookmark { revision, initial_end: false }] = events[..] else { panic!("{events:?}") };
    assert!(revision >= changed, "{revision}");
}

#[tokio::test]
async fn a_watch_writes_large_objects_only_as_its_client_reads() {
    let server = test_server().await;
    let first = version(&server.config_map("first", json!({})).await.body);
    for number in 0..20 {
        let map =
            json!({"metadata": {"name": format!("large-{number:02}")}, "data": {"key": "x".repeat(40_000)}});
        assert_eq!(server.json("POST", MAPS, map).await.code, 201);
    }
    // Initial events, and changes.
    for query in [String::new(), format!("resourceVersion={first}")] {
        let mut watch = Lines::open(&server, &query).await;
        for number in 0..20 {
            let mut event = watch.next().await.unwrap();
            if event["object"]["metadata"]["name"] == "first" {
                event = watch.next().await.unwrap();
            }
            assert_eq!(event["object"]["metadata"]["name"], format!("large-{number:02}"));
            assert!(watch.rest.len() < 50_000, "{query}: {} bytes were written ahead", watch.rest.len());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn browsers_get_each_event_as_a_message() {
    let server = test_server().await;
    for name in ["a", "b"] {
        server.config_map(name, json!({})).await;
    }
    let (near, far) = tokio::io::duplex(1 << 16);
    let api = server.server.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let request = request.map(|body| body.map_err(BodyError::from).boxed_unsync());
        let answer: BoxFuture<'static, _> = Box::pin(api.clone().answer_to(request));
        async move { Ok::<_, Infallible>(answer.await) }
    });
    let http = hyper::server::conn::http1::Builder::new();
    tokio::spawn(http.serve_connection(TokioIo::new(far), service).with_upgrades());
    let mut request = format!("ws://server{MAPS}?watch=true").into_client_request().unwrap();
    let protocols = "base64url.bearer.authorization.k8s.io.eA, base64.binary.k8s.io";
    request.headers_mut().insert("sec-websocket-protocol", protocols.parse().unwrap());
    let (mut socket, answer) = tokio_tungstenite::client_async(request, near).await.unwrap();
    assert_eq!(answer.headers()["sec-websocket-protocol"], "base64.binary.k8s.io", "not the token");
    for name in ["a", "b", "c"] {
        if name == "c" {
            server.config_map(name, json!({})).await;
        }
        let Message::Text(text) = socket.next().await.unwrap().unwrap() else { panic!("no text") };
        let event: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!(name)));
    }
}

#[tokio::test]
async fn a_watch_ends_with_a_bookmark_when_the_server_stops() {
    let server = test_server().await;
    let start = version(&server.config_map("a", json!({})).await.body);
    let query = format!("resourceVersion={start}&fieldSelector=metadata.name%3Da&allowWatchBookmarks=");
    let mut with = Lines::open(&server, &format!("{query}true")).await;
    let mut without = Lines::open(&server, &format!("{query}false")).await;
    assert!(with.next().now_or_never().is_none() && without.next().now_or_never().is_none());
    let changed = version(&server.config_map("b", json!({})).await.body);
    server.server.registry().caches().fresh().await.unwrap();
    server.server.stopping.send_replace(true);
    let last = with.next().await.unwrap();
    assert_eq!((&last["type"], version(&last["object"])), (&json!("BOOKMARK"), changed));
    assert!(with.next().await.is_none() && without.next().await.is_none());
}

#[tokio::test]
async fn each_page_counts_the_remaining_objects_of_its_revision() {
    let server = test_server().await;
    for n in 0..9 {
        server.config_map(&format!("c{n}"), json!({})).await;
    }
    let (mut token, mut counts) = (String::new(), Vec::new());
    for limit in [2, 3, 1, 3] {
        let page = server.get(&format!("{MAPS}?limit={limit}&continue={token}")).await.body;
        counts.push(page["metadata"]["remainingItemCount"].as_u64());
        token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        server.config_map(&format!("later{}", counts.len()), json!({})).await;
    }
    assert_eq!((counts, &*token), (vec![Some(7), Some(4), Some(3), None], ""));
}
