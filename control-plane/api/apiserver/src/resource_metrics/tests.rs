//! Requests to a server and to agents over real TLS.

use super::*;
use crate::server::Limits;
use crate::tests::{TestServer, names, test_server_with_caches};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use skep_pki::{Pki, ServingNames, tls};
use skep_registry::hooks::{Body, full};
use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// A certificate authority, and a dialer that trusts it.
fn authority() -> (tempfile::TempDir, Pki, Dialer) {
    let dir = tempfile::tempdir().unwrap();
    let ca = Pki::open_or_create(dir.path(), Timestamp::now()).unwrap();
    let identity = ca.kubelet_client(Timestamp::now()).unwrap();
    let config = tls::agent_client(tls::CurrentCertificate::new(&identity).unwrap(), ca.ca_pem()).unwrap();
    (dir, ca, Dialer::new(config).unwrap())
}

/// An agent, and how often it was asked.
struct TestAgent {
    port: u16,
    /// Whether it answers, and its node is Ready.
    healthy: bool,
    asked: Arc<AtomicUsize>,
}

impl TestAgent {
    /// Starts an agent that returns this summary, or never answers without one.
    async fn start(ca: &Pki, node: &str, summary: Option<Value>) -> TestAgent {
        let mut names = ServingNames::default();
        names.add("127.0.0.1");
        let identity = ca.server(&format!("system:node:{node}"), &names, Timestamp::now()).unwrap();
        let certificate = tls::CurrentCertificate::new(&identity).unwrap();
        let acceptor = TlsAcceptor::from(tls::server(certificate, ca.ca_pem()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (asked, healthy) = (Arc::new(AtomicUsize::new(0)), summary.is_some());
        let counter = asked.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (acceptor, counter, summary) = (acceptor.clone(), counter.clone(), summary.clone());
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                        assert_eq!(request.uri().path(), "/stats/summary");
                        counter.fetch_add(1, Ordering::Relaxed);
                        let summary = summary.clone();
                        async move {
                            match summary {
                                Some(summary) => {
                                    Ok::<Response<Body>, Infallible>(Response::new(full(summary.to_string())))
                                }
                                None => std::future::pending().await,
                            }
                        }
                    });
                    let http = hyper::server::conn::http1::Builder::new();
                    let _ = http.serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        TestAgent { port, healthy, asked }
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }

    /// The status of its node.
    fn status(&self) -> Value {
        let ready = if self.healthy { "True" } else { "Unknown" };
        json!({
            "conditions": [{"type": "Ready", "status": ready}],
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self.port}},
        })
    }

    fn node(&self, name: &str) -> Arc<Object> {
        let node =
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": self.status()});
        Arc::new(Object::from_value(node, 1, &[]).unwrap())
    }
}

fn part(name: &str, nano_cores: u64, memory: u64) -> Value {
    let at = "2026-05-01T12:00:00Z";
    json!({
        "name": name,
        "cpu": {"time": at, "usageNanoCores": nano_cores, "usageCoreNanoSeconds": 1_000_000_000_u64,
                "usageWindowNanoSeconds": 20_000_000_000_u64},
        "memory": {"time": at, "usageBytes": memory, "workingSetBytes": memory},
    })
}

/// What an agent reports about a node with two running pods, one of which it has just started.
fn summary() -> Value {
    let pod = |name: &str, containers: Value| {
        let about = json!({"name": name, "namespace": "d", "uid": "u"});
        json!({"podRef": about, "containers": containers})
    };
    json!({"node": part("", 1_500_000_000, 4 << 30), "pods": [
        pod("web", json!([part("server", 200_000_000, 64 << 20), part("sidecar", 50_000_000, 16 << 20)])),
        pod("new", json!([{"name": "c"}])),
    ]})
}

async fn create(server: &TestServer, collection: &str, object: Value, status: Value) {
    let created = server.json("POST", collection, object).await;
    assert_eq!(created.code, 201, "{}", created.body);
    let mut object = created.body;
    object["status"] = status;
    let path = format!("{collection}/{}/status", object["metadata"]["name"].as_str().unwrap());
    let updated = server.json("PUT", &path, object).await;
    assert_eq!(updated.code, 200, "{}", updated.body);
}

/// A server with the node `n` and its pods.
async fn serve(agent: &TestAgent, dialer: Dialer) -> TestServer {
    let server = test_server_with_caches(Limits::default(), |caches| {
        let mut handlers = Handlers::default();
        register(&mut handlers, caches, dialer);
        handlers
    })
    .await;
    let node =
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n", "labels": {"zone": "a"}}});
    create(&server, "/api/v1/nodes", node, agent.status()).await;
    for (name, phase) in [("web", "Running"), ("new", "Running"), ("done", "Succeeded")] {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]},
        });
        create(&server, "/api/v1/namespaces/d/pods", pod, json!({"phase": phase})).await;
    }
    server.server.registry().caches().fresh().await.unwrap();
    server
}

const API: &str = "/apis/metrics.k8s.io/v1beta1";

#[tokio::test]
async fn metrics_come_from_the_agent_of_the_node() {
    let (_dir, ca, dialer) = authority();
    let agent = TestAgent::start(&ca, "n", Some(summary())).await;
    let server = serve(&agent, dialer).await;
    assert_eq!(agent.asked(), 0, "nobody has read metrics yet");

    let nodes = server.get(&format!("{API}/nodes")).await.body;
    assert_eq!((&nodes["kind"], names(&nodes)), (&json!("NodeMetricsList"), vec!["n".to_owned()]));
    let node = &nodes["items"][0];
    assert_eq!(node["usage"], json!({"cpu": "1500m", "memory": "4Gi"}));
    assert_eq!((&node["timestamp"], &node["window"]), (&json!("2026-05-01T12:00:00Z"), &json!("20s")));
    assert_eq!(node["metadata"]["labels"]["zone"], "a");

    let pod = server.get(&format!("{API}/namespaces/d/pods/web")).await.body;
    assert_eq!(
        pod["containers"],
        json!([
            {"name": "server", "usage": {"cpu": "200m", "memory": "64Mi"}},
            {"name": "sidecar", "usage": {"cpu": "50m", "memory": "16Mi"}},
        ])
    );
    let stable = server.get("/apis/metrics.k8s.io/v1/namespaces/d/pods/web").await.body;
    assert_eq!(
        (&stable["apiVersion"], &stable["containers"]),
        (&json!("metrics.k8s.io/v1"), &pod["containers"])
    );
    assert_eq!(pod["apiVersion"], "metrics.k8s.io/v1beta1");
    assert_eq!(agent.asked(), 1, "a fresh answer is used again");
}

#[tokio::test]
async fn lists_are_restricted_by_namespace_and_selectors() {
    let (_dir, ca, dialer) = authority();
    let agent = TestAgent::start(&ca, "n", Some(summary())).await;
    let server = serve(&agent, dialer).await;
    for (path, want) in [
        ("/pods", 1),
        ("/namespaces/d/pods", 1),
        ("/namespaces/e/pods", 0),
        ("/pods?labelSelector=app%3Dweb", 1),
        ("/pods?labelSelector=app%3Dnew", 0),
        ("/pods?fieldSelector=metadata.namespace%3Dd", 1),
        ("/pods?fieldSelector=metadata.name%21%3Dweb", 0),
        ("/nodes?labelSelector=zone%3Da", 1),
        ("/nodes?labelSelector=zone%3Db", 0),
        ("/nodes?fieldSelector=metadata.name%3Dn", 1),
    ] {
        let answer = server.get(&format!("{API}{path}")).await;
        assert_eq!((answer.code, names(&answer.body).len()), (200, want), "{path}: {}", answer.body);
    }
    for (path, code, message) in [
        ("/nodes/m", 404, "nodemetrics.metrics.k8s.io \"m\" not found"),
        ("/namespaces/d/pods/new", 404, "podmetrics.metrics.k8s.io \"d/new\" not found"),
        ("/namespaces/d/pods/done", 404, "podmetrics.metrics.k8s.io \"d/done\" not found"),
    ] {
        let answer = server.get(&format!("{API}{path}")).await;
        assert_eq!((answer.code, &answer.body["message"]), (code, &json!(message)), "{path}");
    }
    assert_eq!(server.get(&format!("{API}/nodes?watch=true")).await.code, 405);
}

#[tokio::test]
async fn tables_have_the_columns_of_metrics_server() {
    let (_dir, ca, dialer) = authority();
    let agent = TestAgent::start(&ca, "n", Some(summary())).await;
    let server = serve(&agent, dialer).await;
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let request = Request::builder().uri(format!("{API}/namespaces/d/pods")).header("accept", accept);
    let answer = server.raw(request.body(full("")).unwrap()).await;
    let table: Value =
        serde_json::from_slice(&answer.into_body().collect().await.unwrap().to_bytes()).unwrap();
    let columns: Vec<&str> = table["columnDefinitions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|column| column["name"].as_str().unwrap())
        .collect();
    assert_eq!(columns, ["Name", "cpu", "memory", "Window"]);
    assert_eq!(table["rows"][0]["cells"], json!(["web", "250m", "80Mi", "20s"]));
}

#[tokio::test]
async fn node_that_does_not_answer_is_left_out_and_not_waited_for_again() {
    let (_dir, ca, dialer) = authority();
    let (healthy, silent) = (
        TestAgent::start(&ca, "healthy", Some(summary())).await,
        TestAgent::start(&ca, "silent", None).await,
    );
    let agents = Arc::new(Agents::new(dialer));
    for _ in 0..2 {
        let usage = agents.read(vec![silent.node("silent"), healthy.node("healthy")]).await;
        assert_eq!(usage.keys().map(|name| &**name).collect::<Vec<_>>(), ["healthy"]);
    }
    assert_eq!((healthy.asked(), silent.asked()), (1, 1));
}

#[tokio::test]
async fn concurrent_requests_ask_an_agent_once() {
    let (_dir, ca, dialer) = authority();
    let agent = TestAgent::start(&ca, "n", Some(summary())).await;
    let agents = Arc::new(Agents::new(dialer));
    let readings = (0..8).map(|_| agents.read(vec![agent.node("n")]));
    for usage in futures::future::join_all(readings).await {
        assert_eq!(usage["n"].pods.len(), 1);
    }
    assert_eq!(agent.asked(), 1);
}
