//! Compact lists and watches, and the reports of agents, on a server with the real authorizer.

use super::applied::PATIENCE;
use super::feed::pause;
use crate::tests::secure::{NODE, ROOT, SecureServer, secure};
use bytes::Bytes;
use futures::FutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use skep_client::compact::{CONTENT_TYPE, Kind, Line, Mirror, applied_path};
use skep_client::{Config, Credentials, HttpClient};
use skep_registry::hooks::{Body, full};
use skep_testing::Random;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/d/endpointslices";
const OTHER: &str = "system:node:n2+system:nodes";

async fn open(site: &SecureServer, who: &str, method: &str, path: &str) -> Response<Body> {
    let request = Request::builder().method(method).uri(path).header("as", who);
    site.server.clone().answer_to(request.body(full("")).unwrap()).await
}

async fn frame(response: &mut Response<Body>) -> Bytes {
    response.body_mut().frame().await.unwrap().unwrap().into_data().unwrap()
}

async fn reached(site: &SecureServer) -> u64 {
    site.server.registry.caches.fresh().await.unwrap()
}

/// Creates or changes an object.
async fn put(site: &SecureServer, path: &str, name: &str, mut object: Value) {
    let sub = if path.ends_with("nodes") { "/status" } else { "" };
    let (code, why) = site.write(ROOT, "PATCH", &format!("{path}/{name}{sub}"), object.clone()).await;
    assert!(matches!(code, 200 | 404), "{why}");
    if code == 404 {
        object["metadata"]["name"] = name.into();
        site.make(path, object).await;
    }
}

async fn put_node(site: &SecureServer, name: &str, is_ready: bool, heartbeat: u64) {
    let (status, at) =
        (if is_ready { "True" } else { "False" }, format!("2026-01-01T00:00:{:02}Z", heartbeat % 60));
    let conditions = json!([{"type": "Ready", "status": status, "lastHeartbeatTime": at}]);
    put(site, "/api/v1/nodes", name, json!({"status": {"conditions": conditions}})).await;
}

/// A slice with an endpoint for each of the lowest 8 bits that is set; the next 8 bits say whether they are ready.
async fn put_slice(site: &SecureServer, name: &str, bits: u64) {
    let endpoint = |at: u64| json!({"addresses": [format!("10.0.0.{}", at + 1)], "conditions": {"ready": bits >> (at + 8) & 1 == 1}});
    let endpoints: Vec<Value> = (0..8).filter(|at| bits >> at & 1 == 1).map(endpoint).collect();
    put(site, SLICES, name, json!({"addressType": "IPv4", "endpoints": endpoints})).await;
}

/// The server behind a port on the loopback address.
struct Front {
    client: HttpClient,
    /// Whether it ignores the parameter for compact answers, as other API servers do.
    is_ordinary: Arc<AtomicBool>,
    lists: Arc<AtomicUsize>,
}

async fn front(site: &SecureServer, is_ordinary: bool) -> Front {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let authority = rcgen::generate_simple_self_signed(vec!["unused".to_owned()]).unwrap().cert.pem();
    let config =
        Config::new(format!("http://{}", listener.local_addr().unwrap()), authority, Credentials::Anonymous);
    let (is_ordinary, lists) = (Arc::new(AtomicBool::new(is_ordinary)), Arc::new(AtomicUsize::new(0)));
    let front = Front {
        client: HttpClient::new(&config, "test").unwrap(),
        is_ordinary: is_ordinary.clone(),
        lists: lists.clone(),
    };
    let server = site.server.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let mut uri = request.uri().to_string();
        if is_ordinary.load(SeqCst) {
            uri = uri.replace("skepCompact", "unknown").replace("limit=500", "limit=2");
        }
        lists.fetch_add(usize::from(!uri.contains("watch=") && !uri.contains("continue=")), SeqCst);
        let request = Request::get(uri).header("as", NODE).body(full("")).unwrap();
        server.clone().answer_to(request).map(Ok::<_, Infallible>).boxed()
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    front
}

/// Waits until a mirror has the objects of the server.
async fn assert_converges(site: &SecureServer, mirror: &Mirror) {
    let kind = mirror.kind();
    let form = |revision: u64, body: Bytes| ((!kind.skips_equal_versions()).then_some(revision), body);
    reached(site).await;
    let stored = super::cache_of(&site.server.registry.caches, kind).unwrap().view(0, "", "", 0).items;
    let expected: Vec<_> = stored.iter().map(|one| form(one.revision(), kind.reduce(one))).collect();
    let kept = || -> Vec<_> {
        mirror.informer().list().iter().map(|one| form(one.revision(), one.body().clone())).collect()
    };
    let mut changes = mirror.reached();
    let equal = changes.wait_for(|_| mirror.informer().is_synced() && kept() == expected);
    let _ = tokio::time::timeout(Duration::from_secs(60), equal).await;
    assert_eq!(kept(), expected, "{kind:?}");
}

#[tokio::test]
async fn compact_and_ordinary_watches_give_the_same_objects_and_continue_each_other() {
    let site = secure().await;
    // The third one is upgraded and downgraded.
    let fronts = [front(&site, false).await, front(&site, true).await, front(&site, true).await];
    let mirrors: Vec<(Mirror, &Front)> =
        fronts.iter().flat_map(|front| Kind::ALL.map(|kind| (Mirror::new(kind), front))).collect();
    let mut random = Random::new(7);
    let mut change = async || {
        let (name, bits) = (format!("x{}", random.below(4)), random.below(1_u64 << 44));
        let paths = ["/api/v1/nodes", "/api/v1/namespaces/d/services", SLICES];
        match random.below(8) {
            0 => {
                _ = site
                    .write(ROOT, "DELETE", &format!("{}/{name}", paths[bits as usize % 3]), Value::Null)
                    .await
            }
            1 | 2 => put_node(&site, &name, !bits.is_multiple_of(3), bits).await,
            3 => put(&site, paths[1], &name, json!({"spec": {"ports": [{"port": 80 + bits % 3}]}})).await,
            _ => put_slice(&site, &name, bits).await,
        }
    };
    for round in 0..8 {
        fronts[2].is_ordinary.store(round % 2 == 0, SeqCst);
        // While nobody watches, so that they come in one batch.
        for _ in 0..8 {
            change().await;
        }
        let follow =
            futures::future::join_all(mirrors.iter().map(|(mirror, front)| mirror.follow(&front.client)));
        let check = async {
            for _ in 0..8 {
                change().await;
            }
            for (mirror, front) in &mirrors {
                assert_converges(&site, mirror).await;
                let is_compact = !front.is_ordinary.load(SeqCst);
                mirror.is_compact().wait_for(|is| *is == is_compact).await.unwrap();
            }
        };
        tokio::select! {
            _ = follow => unreachable!(),
            () = check => {}
        }
    }
    drop(mirrors);
    assert_eq!(fronts.map(|front| front.lists.load(SeqCst)), [Kind::ALL.len(); 3]);
}

#[tokio::test]
async fn a_client_that_lacks_the_version_before_a_change_lists_again() {
    let site = secure().await;
    put_slice(&site, "s", 0xff).await;
    let (front, mirror) = (front(&site, false).await, Mirror::new(Kind::Slices));
    let (revision, mut reader) = (reached(&site).await, mirror.reader());
    reader.read(b"*").unwrap();
    reader.read(format!("= {revision}").as_bytes()).unwrap();
    put_slice(&site, "s", 0x1ff).await;
    tokio::select! {
        () = mirror.follow(&front.client) => unreachable!(),
        () = assert_converges(&site, &mirror) => assert_eq!(front.lists.load(SeqCst), 1),
    }
}

#[tokio::test]
async fn watchers_share_a_batch_and_hear_of_no_heartbeat() {
    let site = secure().await;
    put_node(&site, "n1", true, 0).await;
    let path = Kind::Nodes.watch_path(reached(&site).await, false);
    let (mut one, mut other) =
        (open(&site, NODE, "GET", &path).await, open(&site, OTHER, "GET", &path).await);
    for heartbeat in 1..4 {
        put_node(&site, "n1", true, heartbeat).await;
    }
    put_node(&site, "n1", false, 4).await;
    let (batch, same) = (frame(&mut one).await, frame(&mut other).await);
    assert_eq!(batch.as_ptr(), same.as_ptr());
    let text = String::from_utf8_lossy(&batch);
    assert!(text.lines().count() == 2 && text.contains("False"), "{text}");
    assert_eq!([3, 250, 100_000].map(|watchers| pause(watchers).as_millis()), [3, 250, 1000]);
}

#[tokio::test]
async fn compact_answers_need_the_rights_of_ordinary_ones() {
    let site = secure().await;
    // As in a cluster whose roles an older server has written.
    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/skep:node-proxier";
    let (code, _) = site
        .write(
            ROOT,
            "PATCH",
            role,
            json!({"rules": [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["list", "watch"]}]}),
        )
        .await;
    assert_eq!(code, 200);
    let (dns, revision) = ("dns+skep:dns", reached(&site).await);
    for kind in Kind::ALL {
        for path in [kind.list_path(), kind.watch_path(revision, true)] {
            assert_eq!(
                open(&site, NODE, "GET", &path).await.headers()["content-type"],
                CONTENT_TYPE,
                "{path}"
            );
            assert_eq!(open(&site, "ann", "GET", &path).await.status(), 403, "{path}");
            assert_eq!(open(&site, dns, "GET", &path).await.status() == 403, kind == Kind::Nodes, "{path}");
        }
    }
    // The right for one object or one namespace must not give all objects.
    for path in [
        "/api/v1/nodes?fieldSelector=metadata.name%3Dn1&",
        "/api/v1/namespaces/d/services?",
        "/api/v1/services?labelSelector=a&",
    ] {
        let response = open(&site, NODE, "GET", &format!("{path}skepCompact=1")).await;
        assert_eq!(response.headers()["content-type"], "application/json", "{path}");
    }
    for method in ["GET", "POST"] {
        for (who, code) in [(NODE, 200), ("ann", 403), (dns, 403), (ROOT, 403), ("system:node:n1", 403)] {
            assert_eq!(
                open(&site, who, method, &applied_path(revision)).await.status(),
                code,
                "{who} {method}"
            );
        }
        assert_eq!(open(&site, NODE, method, "/skep/endpoints?revision=x").await.status(), 400);
    }
}

#[tokio::test]
async fn a_deleted_pod_waits_for_the_agents_that_watch_and_learns_of_the_other_ready_nodes() {
    let site = secure().await;
    for (name, is_ready) in [("n1", true), ("n2", true), ("elsewhere", true), ("down", false)] {
        put_node(&site, name, is_ready, 0).await;
    }
    let change = async |bits| {
        put_slice(&site, "s", bits).await;
        reached(&site).await
    };
    let revision = change(1).await;
    let watch =
        async |who, reports| open(&site, who, "GET", &Kind::Slices.watch_path(revision, reports)).await;
    let (mut first, second) = (watch(NODE, true).await, watch(OTHER, true).await);
    let _without_reports = watch("system:node:elsewhere+system:nodes", false).await;
    let wait = async |revision| open(&site, NODE, "GET", &applied_path(revision)).await;
    let report = async |who, revision| {
        assert_eq!(open(&site, who, "POST", &applied_path(revision)).await.status(), 200)
    };

    let mut waiting = wait(revision).await;
    assert_eq!(frame(&mut first).await, Line::Report(revision).to_bytes());
    report(NODE, revision).await;
    report(OTHER, revision - 1).await;
    assert!(tokio::time::timeout(Duration::from_millis(20), frame(&mut waiting)).await.is_err());
    report(OTHER, revision).await;
    assert_eq!(frame(&mut waiting).await, r#"["elsewhere"]"#);
    // No agent has to know a revision at which no slice has changed.
    put_node(&site, "n1", true, 1).await;
    assert_eq!(frame(&mut wait(reached(&site).await).await).await, r#"["elsewhere"]"#);

    let (next, later, last) = (change(2).await, change(3).await, change(4).await);
    report(NODE, last).await;
    tokio::time::pause();
    let began = tokio::time::Instant::now();
    for revision in [next, later] {
        assert_eq!(frame(&mut wait(revision).await).await, r#"["elsewhere","n2"]"#);
        assert_eq!(began.elapsed().as_secs(), PATIENCE.as_secs(), "a silent agent delays only one round");
    }
    report(OTHER, later).await;
    let mut waiting = wait(last).await;
    assert!(tokio::time::timeout(PATIENCE / 4, frame(&mut waiting)).await.is_err(), "it counts again");
    drop(second);
    let answer = tokio::time::timeout(PATIENCE / 4, frame(&mut waiting)).await;
    assert_eq!(answer.unwrap(), r#"["elsewhere","n2"]"#);
}

#[tokio::test]
async fn any_number_of_pods_in_a_batch_cost_each_agent_one_report() {
    let site = secure().await;
    for name in ["n1", "elsewhere"] {
        put_node(&site, name, true, 0).await;
    }
    let mut watch = open(&site, NODE, "GET", &Kind::Slices.watch_path(reached(&site).await, true)).await;
    put_slice(&site, "a", 1).await;
    let first = reached(&site).await;
    put_slice(&site, "b", 1).await;
    reached(&site).await;
    let last = super::cache_of(&site.server.registry.caches, Kind::Slices).unwrap().last_change();
    while !String::from_utf8_lossy(&frame(&mut watch).await).contains(r#""name":"b""#) {}

    let mut waiting = vec![open(&site, NODE, "GET", &applied_path(first)).await];
    assert_eq!(frame(&mut watch).await, Line::Report(last).to_bytes());
    for _ in 0..100 {
        waiting.push(open(&site, NODE, "GET", &applied_path(last)).await);
    }
    assert_eq!(open(&site, NODE, "POST", &applied_path(last)).await.status(), 200);
    let answer = frame(&mut waiting[0]).await;
    assert_eq!(answer, r#"["elsewhere"]"#);
    for other in &mut waiting[1..] {
        assert_eq!(frame(other).await.as_ptr(), answer.as_ptr(), "one round answers all");
    }
}
