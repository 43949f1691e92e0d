//! Aggregated servers on the loopback address, which verify this server's client certificate.

mod server;
mod webhooks;

use super::*;
use crate::audit::{Audit, Config, Format, LogConfig, Mode, Rotation};
use crate::endpoints::Endpoints;
use crate::tests::dial::dialer;
use crate::tests::{Answer, TestServer, test_server_with_caches};
use crate::{Handlers, Limits};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use server::{FLUNDERS, GROUP, flunder, start};
use skep_auth::authn::jwt::Keys;
use skep_client::{Collection, ListOptions, WatchEvent, WatchOptions};
use skep_object::{GroupResource, Object};
use skep_pki::{Pki, ServingNames};
use skep_registry::cache::store_key;
use skep_registry::hooks::{BodyError, full};
use skep_store::{Op, Txn};
use skep_testing::wait;
use std::convert::Infallible;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Certificates of a new cluster.
pub(crate) fn certificates(dir: &Path) -> (Arc<Pki>, ServerCertificates) {
    let now = jiff::Timestamp::now();
    let pki = Arc::new(Pki::open_or_create(&dir.join("pki"), now).unwrap());
    let mut names = ServingNames::default();
    names.add("127.0.0.1");
    let admin = skep_pki::AdminKubeconfig::new(dir.join("admin.kubeconfig"), "https://127.0.0.1:6443");
    (pki.clone(), ServerCertificates::open(pki, names, admin, now).unwrap())
}

struct Cluster {
    server: TestServer,
    aggregator: Arc<Aggregator>,
    dir: tempfile::TempDir,
}

impl Cluster {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (pki, certificates) = certificates(dir.path());
        let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
        let mut created = None;
        let server = test_server_with_caches(Limits::default(), |caches| {
            let aggregator = Aggregator::new(caches.clone(), dialer(), &certificates);
            created = Some(aggregator.clone());
            let mut handlers = Handlers::default();
            let address = "127.0.0.1:6443".to_owned();
            let (live, services, ready) = (Vec::new(), Vec::new(), Vec::new());
            Endpoints { caches, aggregator, address, keys, live, services, ready }.register(&mut handlers);
            handlers
        })
        .await;
        let aggregator = created.unwrap();
        aggregator.attach(&server.server);
        let client = server.server.local_client(UserInfo::new("system:apiserver", &["system:masters"]));
        tokio::spawn(aggregator.clone().follow_all(client.clone()));
        tokio::spawn(aggregator.clone().maintain(client));
        Cluster { server, aggregator, dir }
    }

    /// With an aggregated server that trusts the CA in the ConfigMap, once it is available.
    async fn with_flunders() -> Self {
        let this = Cluster::new().await;
        let config = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
        let client_ca = wait::value("the client CA is published", async || {
            let found = this.server.get(config).await.body;
            found["data"]["requestheader-client-ca-file"].as_str().map(str::to_owned)
        })
        .await;
        let (port, bundle) = start(&client_ca).await;
        this.expose("api", port).await;
        this.register(GROUP, json!({"namespace": "d", "name": "api"}), json!({"caBundle": bundle})).await;
        let condition = this.condition(GROUP, "True").await;
        assert_eq!(
            (&condition["reason"], &condition["message"]),
            (&json!("Passed"), &json!("all checks passed"))
        );
        this
    }

    /// Stores a Service with one endpoint on the loopback address, which validation would reject.
    async fn expose(&self, name: &str, port: u16) {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "d"},
            "spec": {"type": "ClusterIP", "clusterIP": "10.96.0.9", "ports": [{"port": 443}]}});
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": name, "namespace": "d", "labels": {"kubernetes.io/service-name": name}},
            "ports": [{"name": "", "port": port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
        let put = |group: &'static str, resource: &'static str, object: Value| Op::Put {
            key: store_key(&GroupResource::new(group, resource), "d", name).into(),
            value: Object::canonical(object).unwrap(),
        };
        let ops = vec![put("", "services", service), put("discovery.k8s.io", "endpointslices", slice)];
        self.server.store.txn(Txn { compare: Vec::new(), ops }).await.unwrap();
        self.server.server.registry().caches().fresh().await.unwrap();
    }

    async fn register(&self, group: &str, service: Value, more: Value) {
        let mut object = json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": format!("v1alpha1.{group}")},
            "spec": {"group": group, "version": "v1alpha1", "service": service, "groupPriorityMinimum": 2000, "versionPriority": 200},
        });
        for (key, value) in more.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        let made = self.server.json("POST", "/apis/apiregistration.k8s.io/v1/apiservices", object).await;
        assert_eq!(made.code, 201, "{}", made.body);
    }

    /// The condition `Available` of a group's version, once it has this status.
    async fn condition(&self, group: &str, status: &str) -> Value {
        let path = format!("/apis/apiregistration.k8s.io/v1/apiservices/v1alpha1.{group}");
        wait::value("the APIService has the expected availability", async || {
            let found = self.server.get(&path).await.body;
            let condition = skep_object::conditions::find(&found, "Available")?.clone();
            (condition["status"] == status).then_some(condition)
        })
        .await
    }

    /// Sends a request with additional headers.
    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &'static str) -> Answer {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, body) = self.server.raw(request.body(full(body)).unwrap()).await.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let text = || Value::String(String::from_utf8_lossy(&bytes).into_owned());
        let body = serde_json::from_slice(&bytes).unwrap_or_else(|_| text());
        Answer { code: parts.status.as_u16(), headers: parts.headers, body }
    }

    /// Records the requests for flunders from now on.
    fn record(&self) {
        let policy = self.dir.path().join("policy.yaml");
        let rule = json!({"level": "Metadata", "resources": [{"group": GROUP}]});
        let text = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]}).to_string();
        std::fs::write(&policy, text).unwrap();
        let log = LogConfig {
            path: self.dir.path().join("audit.log"),
            rotation: Rotation::default(),
            format: Format::Json,
            mode: Mode::Blocking,
            buffer: 1,
            max_event: None,
        };
        let audit = Audit::start(Config { policy, log: Some(log), webhook: None }).unwrap();
        self.server.server.record_with(audit);
    }

    /// The user, verb and stage of each recorded event.
    fn recorded(&self) -> Vec<String> {
        let event = |line: &str| {
            let event: Value = serde_json::from_str(line).unwrap();
            [&event["user"]["username"], &event["verb"], &event["stage"]]
                .map(|it| it.as_str().unwrap())
                .join(" ")
        };
        let text = std::fs::read_to_string(self.dir.path().join("audit.log")).unwrap();
        text.lines().map(event).collect()
    }

    /// The entry of a group's version in aggregated discovery.
    async fn discovered(&self, group: &str) -> Value {
        let document = self.send("GET", "/apis", &[("accept", AGGREGATED)], "").await.body;
        let groups = document["items"].as_array().unwrap();
        let found = groups.iter().find(|entry| entry["metadata"]["name"] == group);
        found.map(|entry| entry["versions"][0].clone()).unwrap_or_default()
    }
}

#[tokio::test]
async fn requests_reach_the_aggregated_server_as_their_user() {
    let cluster = Cluster::with_flunders().await;
    let headers = [
        ("user", "jane"),
        ("authorization", "Bearer secret"),
        ("x-remote-user", "root"),
        ("x-remote-group", "system:masters"),
        ("x-remote-extra-scopes", "all"),
    ];
    for (method, path) in [
        ("POST", FLUNDERS.to_owned()),
        ("PUT", format!("{FLUNDERS}/b/status?dryRun=All")),
        ("DELETE", format!("{FLUNDERS}/b/any/depth")),
    ] {
        let answer = cluster.send(method, &path, &headers, "sent").await;
        let want = json!({
            "method": method, "uri": path, "body": "sent", "host": ["api.d.svc:443"], "user": ["jane"],
            "groups": ["system:authenticated"], "extra": [], "authorization": [],
        });
        assert_eq!((answer.code, answer.body), (200, want));
    }
    let list = cluster.server.get("/apis/wardle.example.com/v1alpha1").await;
    assert_eq!((list.code, &list.body["kind"]), (200, &json!("APIResourceList")));
    assert_eq!(cluster.send("GET", FLUNDERS, &[("user", "nobody")], "").await.code, 403);
    let moved = cluster.server.get("/apis/wardle.example.com/v1alpha1/moved").await;
    assert_eq!(moved.code, 502, "clients must not be led to other servers");
}

#[tokio::test]
async fn watches_are_streamed() {
    let cluster = Cluster::with_flunders().await;
    let request = Request::builder().uri(format!("{FLUNDERS}?watch=true")).body(full("")).unwrap();
    let mut events = cluster.server.raw(request).await.into_body();
    let first = events.frame().await.unwrap().unwrap().into_data().unwrap();
    let event: Value = serde_json::from_slice(&first).unwrap();
    assert_eq!((&event["type"], &event["object"]), (&json!("ADDED"), &flunder()));
}

#[tokio::test]
async fn upgraded_connections_are_copied_and_recorded_until_their_end() {
    let cluster = Cluster::with_flunders().await;
    cluster.record();
    for protocol in ["SPDY/3.1", "websocket"] {
        let (near, far) = tokio::io::duplex(1 << 16);
        let server = cluster.server.server.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let request = request.map(|body| body.map_err(BodyError::from).boxed_unsync());
            let answer: futures::future::BoxFuture<'static, _> = Box::pin(server.clone().answer_to(request));
            async move { Ok::<_, Infallible>(answer.await) }
        });
        let http = hyper::server::conn::http1::Builder::new();
        tokio::spawn(http.serve_connection(TokioIo::new(far), service).with_upgrades());
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        let request = Request::builder().method("GET").uri(format!("{FLUNDERS}/a/exec")).header("host", "h");
        let request = request.header("connection", "Upgrade").header("upgrade", protocol);
        let mut answer = sender.send_request(request.body(full("")).unwrap()).await.unwrap();
        assert_eq!(answer.status(), StatusCode::SWITCHING_PROTOCOLS);
        assert_eq!(answer.headers()["upgrade"], protocol);
        let mut stream = TokioIo::new(hyper::upgrade::on(&mut answer).await.unwrap());
        stream.write_all(b"hello").await.unwrap();
        let mut echoed = [0; 5];
        stream.read_exact(&mut echoed).await.unwrap();
        assert_eq!(&echoed, b"HELLO");
        assert_eq!(cluster.recorded().pop().unwrap(), "admin get ResponseStarted");
        drop(stream);
        let is_complete = |event: String| (event == "admin get ResponseComplete").then_some(());
        wait::value("the end of the request is recorded", async || {
            cluster.recorded().pop().and_then(is_complete)
        })
        .await;
    }
}

#[tokio::test]
async fn documents_of_this_server_include_the_aggregated_version() {
    let cluster = Cluster::with_flunders().await;
    let entry = wait::value("discovery is current", async || {
        let entry = cluster.discovered(GROUP).await;
        (entry["freshness"] == "Current").then_some(entry)
    })
    .await;
    assert_eq!(entry["resources"][0]["resource"], "flunders");
    let group = cluster.server.get("/apis/wardle.example.com").await.body;
    assert_eq!(group["preferredVersion"]["groupVersion"], "wardle.example.com/v1alpha1");

    let json = [("accept", "application/json")];
    let url = wait::value("the OpenAPI index has the group", async || {
        let index = cluster.send("GET", "/openapi/v3", &json, "").await.body;
        let entry = &index["paths"]["apis/wardle.example.com/v1alpha1"];
        entry["serverRelativeURL"].as_str().map(str::to_owned)
    })
    .await;
    let new = cluster.send("GET", &url, &json, "").await.body;
    assert!(new["paths"].get(FLUNDERS).is_some(), "{new}");
    let old = cluster.send("GET", "/openapi/v2", &json, "").await.body;
    assert!(old["paths"].get(FLUNDERS).is_some() && old["paths"].get("/api/v1/pods").is_some());

    let deleted = "/apis/apiregistration.k8s.io/v1/apiservices/v1alpha1.wardle.example.com";
    assert_eq!(cluster.server.json("DELETE", deleted, json!({})).await.code, 200);
    wait::until("discovery drops the group", async || cluster.discovered(GROUP).await.is_null()).await;
    assert_eq!(cluster.server.get("/apis/wardle.example.com").await.code, 404);
    assert_eq!(cluster.server.get(FLUNDERS).await.code, 404);
}

#[tokio::test]
async fn controllers_see_aggregated_resources() {
    let cluster = Cluster::with_flunders().await;
    let mut resources = cluster.aggregator.resources();
    let all =
        tokio::time::timeout(Duration::from_secs(60), resources.wait_for(|all| !all.resources.is_empty()));
    let found = all.await.unwrap().unwrap().resources[0].clone();
    assert_eq!(
        (found.collection.path(), found.namespaced),
        ("/apis/wardle.example.com/v1alpha1/flunders".into(), true)
    );
    let client = cluster.aggregator.client(&cluster.server.server, UserInfo::new("controller", &[]), None);
    let collection = found.collection.within("d");
    let list = client.list(&collection, &ListOptions::default()).await.unwrap();
    assert_eq!((list.revision, &*list.items[0].meta().name), (7, "a"));
    let mut events = client.watch(&collection, &WatchOptions::default()).await.unwrap();
    let event = events.next().await.unwrap().unwrap();
    assert!(matches!(event, WatchEvent::Added(object) if object.revision() == 5));
    // Other resources are those of this server.
    cluster.server.config_map("c", json!({})).await;
    let own = client.get(&Collection::core("configmaps").item("d", "c")).await.unwrap();
    assert_eq!(&*own.meta().name, "c");
    let denied = cluster.aggregator.client(&cluster.server.server, UserInfo::new("nobody", &[]), None);
    assert_eq!(denied.list(&collection, &ListOptions::default()).await.unwrap_err().code, 403);
}

#[tokio::test]
async fn requests_of_controllers_to_aggregated_servers_are_recorded() {
    let cluster = Cluster::with_flunders().await;
    cluster.record();
    let client = cluster.aggregator.client(&cluster.server.server, UserInfo::new("controller", &[]), None);
    let flunders = Collection::of(GROUP, "v1alpha1", "flunders").within("d");
    client.list(&flunders, &ListOptions::default()).await.unwrap();
    drop(client.watch(&flunders, &WatchOptions::default()).await.unwrap());
    let wanted = [
        "controller list RequestReceived",
        "controller list ResponseComplete",
        "controller watch RequestReceived",
        "controller watch ResponseStarted",
        "controller watch ResponseComplete",
    ];
    assert_eq!(cluster.recorded(), wanted);
}

#[tokio::test]
async fn a_server_that_fails_only_the_check_is_still_discovered() {
    let (cluster, group) = (Cluster::with_flunders().await, "unchecked.example.com");
    cluster
        .register(group, json!({"namespace": "d", "name": "api"}), json!({"insecureSkipTLSVerify": true}))
        .await;
    cluster.condition(group, "False").await;
    wait::until("its discovery is read", async || cluster.discovered(group).await["freshness"] == "Current")
        .await;
}

#[tokio::test]
async fn dead_servers_affect_only_their_own_group() {
    let cluster = Cluster::with_flunders().await;
    // One accepts connections and never answers, the other is gone.
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gone = skep_testing::port::reserve();
    cluster.expose("hung", hung.local_addr().unwrap().port()).await;
    cluster.expose("gone", gone).await;
    for name in ["hung", "gone", "missing"] {
        let insecure = json!({"insecureSkipTLSVerify": true});
        cluster
            .register(&format!("{name}.example.com"), json!({"namespace": "d", "name": name}), insecure)
            .await;
    }
    let missing = cluster.condition("missing.example.com", "False").await;
    assert_eq!(missing["reason"], "ServiceNotFound");
    let condition = cluster.condition("gone.example.com", "False").await;
    assert_eq!(condition["reason"], "FailedDiscoveryCheck");
    let url = "https://10.96.0.9:443/apis/gone.example.com/v1alpha1";
    let why = format!(
        "failing or missing response from {url}: Get {url:?}: dial tcp 127.0.0.1:{gone}: connect: connection refused"
    );
    assert_eq!(condition["message"], why);
    for name in ["hung", "gone", "missing"] {
        let path = format!("/apis/{name}.example.com/v1alpha1/things");
        let answer = cluster.server.get(&path).await;
        assert_eq!((answer.code, answer.body), (503, json!("service unavailable\n")), "{name}");
        let entry = wait::value("discovery has the group", async || {
            let entry = cluster.discovered(&format!("{name}.example.com")).await;
            (!entry.is_null()).then_some(entry)
        });
        assert_eq!(entry.await["freshness"], "Stale", "{name}");
    }
    assert_eq!(cluster.server.get(FLUNDERS).await.code, 200);
}
