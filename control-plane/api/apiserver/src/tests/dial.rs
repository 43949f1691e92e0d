//! Connections over real TLS: certificates of both sides are verified.

use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use skep_dial::*;
use skep_pki::{Pki, ServingNames, tls};
use skep_registry::hooks::Body;
use skep_registry::hooks::full;
use socket2::SockRef;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// A server with a certificate of `ca` for 127.0.0.1; responds whether the client presented a certificate of the same CA.
async fn start(ca: &Pki) -> u16 {
    let mut names = ServingNames::default();
    names.add("127.0.0.1");
    let identity = ca.server("system:node:n1", &names, jiff::Timestamp::now()).unwrap();
    let certificate = tls::CurrentCertificate::new(&identity).unwrap();
    let acceptor = TlsAcceptor::from(tls::server(certificate, ca.ca_pem()).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else { return };
                let known = stream.get_ref().1.peer_certificates().is_some();
                let service = service_fn(move |_| async move {
                    Ok::<_, Infallible>(Response::new(full(if known { "known" } else { "stranger" })))
                });
                let http = hyper::server::conn::http1::Builder::new();
                let _ = http.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    port
}

fn pki() -> (tempfile::TempDir, Pki) {
    let dir = tempfile::tempdir().unwrap();
    let pki = Pki::open_or_create(dir.path(), jiff::Timestamp::now()).unwrap();
    (dir, pki)
}

fn config(ca: &Pki) -> Arc<rustls::ClientConfig> {
    let identity = ca.kubelet_client(jiff::Timestamp::now()).unwrap();
    tls::agent_client(tls::CurrentCertificate::new(&identity).unwrap(), ca.ca_pem()).unwrap()
}

/// A dialer with a certificate of its own authority.
pub(crate) fn dialer() -> Dialer {
    let (_dir, ca) = pki();
    Dialer::new(config(&ca)).unwrap()
}

fn request() -> Request<Body> {
    Request::builder().uri("/").header("host", "x").body(full("")).unwrap()
}

fn target(port: u16, security: Security) -> Target {
    Target { host: "127.0.0.1".into(), port, security, relay: None }
}

async fn text(answer: Response<Incoming>) -> String {
    String::from_utf8(answer.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

#[tokio::test]
async fn server_authenticates_to_agents_only() {
    let (_dir, ca) = pki();
    let (port, dialer) = (start(&ca).await, Dialer::new(config(&ca)).unwrap());
    let answer = dialer.send(&target(port, Security::Agent("n1".into())), request()).await.unwrap();
    assert_eq!(text(answer).await, "known");
    let answer = dialer.send(&target(port, Security::Unverified), request()).await.unwrap();
    assert_eq!(text(answer).await, "stranger");
}

/// The server minds the case of names, and ends TLS without `close_notify`, as Python's does.
#[tokio::test]
async fn pods_and_webhooks_may_send_what_go_reads() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (_dir, ca) = pki();
    let mut names = ServingNames::default();
    names.add("127.0.0.1");
    let identity = ca.server("pod", &names, jiff::Timestamp::now()).unwrap();
    let certificate = tls::CurrentCertificate::new(&identity).unwrap();
    let mut config = tls::server(certificate, ca.ca_pem()).unwrap();
    Arc::make_mut(&mut config).alpn_protocols.clear();
    let acceptor = TlsAcceptor::from(config);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, dialer) = (listener.local_addr().unwrap().port(), dialer());
    let bundle = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, ca.ca_pem());
    let config = serde_json::json!({"url": format!("https://127.0.0.1:{port}/"), "caBundle": bundle});
    let hook = webhook::Target::read(&config).unwrap();
    let cluster = crate::tests::test_server().await;
    let services = Services::new(cluster.server.registry().caches().clone());
    let webhooks = webhook::Webhooks::new(services, dialer.clone());
    let many = "Set-Cookie: a=b\r\n".repeat(120);
    for (headers, is_read) in [
        ("", true),
        ("X-List: a,\r\n b\r\n", true),
        ("X-Name : a\r\n", true),
        ("Server Name: a\n", true),
        (&many, true),
        ("Content-Length: 3\r\n", false),
    ] {
        let server = async {
            for end in [&b"\r\n\r\n"[..], b"null"] {
                let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
                let mut request = Vec::new();
                while !request.ends_with(end) {
                    request.push(stream.read_u8().await.unwrap());
                }
                assert!(String::from_utf8(request).unwrap().contains("\nHost: "));
                stream.write_all(format!("HTTP/1.0 200\r\n{headers}\r\n42").as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
            }
        };
        let client = async {
            let proxied = dialer.send(&target(port, Security::Unverified), request()).await.unwrap();
            let proxied = proxied.into_body().collect().await.is_ok_and(|body| body.to_bytes() == "42");
            let called = webhooks.call(&hook, &serde_json::Value::Null, webhook::TIMEOUT).await;
            [proxied, called.is_ok_and(|answer| answer == 42)]
        };
        assert_eq!(tokio::join!(server, client).1, [is_read; 2], "{headers}");
    }
}

#[tokio::test]
async fn agent_with_a_certificate_of_another_ca_is_rejected() {
    let ((_one, ours), (_two, theirs)) = (pki(), pki());
    let (port, dialer) = (start(&theirs).await, Dialer::new(config(&ours)).unwrap());
    let why = dialer.send(&target(port, Security::Agent("n1".into())), request()).await.unwrap_err();
    assert!(matches!(why, DialError::Tls { .. }), "{why}");
    let answer = dialer.send(&target(port, Security::Unverified), request()).await.unwrap();
    assert_eq!(answer.status(), 200);
}

#[tokio::test]
async fn only_the_agent_of_the_named_node_gets_a_request() {
    let (_dir, ca) = pki();
    let (port, dialer) = (start(&ca).await, Dialer::new(config(&ca)).unwrap());
    let other = target(port, Security::Agent("n2".into()));
    let relayed = Target { relay: Some(Box::new(other.clone())), ..target(port, Security::Plain) };
    for to in [other, relayed] {
        let why = dialer.send(&to, request()).await.unwrap_err().to_string();
        assert!(why.contains("is that of \"system:node:n1\", not of system:node:n2"), "{why}");
    }
}

#[tokio::test]
async fn a_node_cannot_lead_the_server_to_other_ports_of_its_own_machine() {
    let server = plain(|_| async { Ok(Response::new(full("reached"))) }).await;
    for host in ["127.0.0.1", "localhost"] {
        let to = Target { host: host.into(), security: Security::Node { secure: false }, ..server.clone() };
        let refused = dialer().send(&to, request()).await.unwrap_err().status(unreachable);
        assert_eq!((refused.code, refused.message.as_str()), (400, "address not allowed"), "{host}");
    }
}

/// The agent of a node with one pod, whose address is 127.0.0.1 and which listens on port 80.
async fn relay(mut request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let answer = |code, body: &'static str| Response::builder().status(code).body(full(body)).unwrap();
    match request.uri().path() {
        "/skep/dial/127.0.0.1/80" => {}
        path if path.starts_with("/skep/dial/127.0.0.1/") => return Ok(answer(502, "111")),
        _ => return Ok(answer(404, "no pod of this node has that address\n")),
    }
    let client = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let pod = service_fn(|_| async { Ok::<_, Infallible>(Response::new(full("pod"))) });
        let http = hyper::server::conn::http1::Builder::new();
        let _ = http.serve_connection(client.await.unwrap(), pod).await;
    });
    Ok(answer(101, ""))
}

/// A server on the loopback address.
async fn plain<A>(answer: fn(Request<Incoming>) -> A) -> Target
where
    A: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service_fn(answer)).with_upgrades());
        }
    });
    target(port, Security::Plain)
}

#[tokio::test]
async fn pods_are_reached_through_the_agent_of_their_node() {
    let agent = plain(relay).await;
    let stranger = plain(|_| async { Ok(Response::new(full("stranger"))) }).await;
    let by_agent = |host: &str, port| Target {
        host: host.into(),
        relay: Some(Box::new(agent.clone())),
        ..target(port, Security::Plain)
    };
    let dialer = dialer();
    assert_eq!(text(dialer.send(&by_agent("127.0.0.1", 80), request()).await.unwrap()).await, "pod");
    // The pod does not listen or no longer exists, and another process has its address on this machine.
    let port = stranger.port;
    let why = dialer.send(&by_agent("127.0.0.1", port), request()).await.unwrap_err();
    assert_eq!(why.to_string(), format!("dial tcp 127.0.0.1:{port}: connect: connection refused"));
    let why = dialer.send(&by_agent("127.0.0.2", port), request()).await.unwrap_err();
    assert_eq!(why.to_string(), format!("dial tcp 127.0.0.2:{port}: connect: no route to host"));
}

#[tokio::test]
async fn pods_of_other_kubelets_are_reached_directly() {
    let kubelet =
        |_| async { Ok(Response::builder().status(404).body(full("404 page not found\n")).unwrap()) };
    let kubelet = plain(kubelet).await;
    let pod = plain(|_| async { Ok(Response::new(full("pod"))) }).await;
    let pod = Target { relay: Some(Box::new(kubelet)), ..pod };
    assert_eq!(text(dialer().send(&pod, request()).await.unwrap()).await, "pod");
}

#[tokio::test]
async fn only_a_verified_pod_is_reached_directly_while_its_agent_is_down_or_starts() {
    let ((_one, ours), (_two, theirs), dialer) = (pki(), pki(), dialer());
    let port = start(&ours).await;
    let down = target(skep_testing::port::reserve(), Security::Plain);
    let starting =
        |_| async { Ok(Response::builder().status(404).body(full("no pod of this node")).unwrap()) };
    for (agent, cause, is_reached) in [
        (down, "the agent of the pod's node", true),
        (plain(starting).await, "no route to host", true),
        (plain(relay).await, "connection refused", false),
    ] {
        let pod = Target { relay: Some(Box::new(agent)), ..target(port, Security::Plain) };
        let open = |ca| dialer.open_verified(pod.clone(), config(ca).into(), "127.0.0.1".try_into().unwrap());
        assert_eq!(open(&ours).await.is_ok(), is_reached, "{cause}");
        for failure in [open(&theirs).await.err(), dialer.send(&pod, request()).await.err()] {
            assert!(failure.unwrap().to_string().contains(cause), "{cause}");
        }
    }
}

#[tokio::test]
async fn agent_that_never_responds_times_out() {
    // With a paused clock timers fire as soon as nothing else is left to do.
    let agent = plain(|_| async {
        tokio::time::pause();
        std::future::pending().await
    });
    let pod = Target { relay: Some(Box::new(agent.await)), ..target(80, Security::Plain) };
    let why = dialer().send(&pod, request()).await.unwrap_err();
    assert_eq!(why.to_string(), "dial tcp 127.0.0.1:80: i/o timeout");
}

#[tokio::test]
async fn connection_errors_match_go_messages() {
    let dialer = dialer();
    let port = skep_testing::port::reserve();
    let why = dialer.send(&target(port, Security::Plain), request()).await.unwrap_err();
    assert_eq!(why.to_string(), format!("dial tcp 127.0.0.1:{port}: connect: connection refused"));
}

#[tokio::test]
async fn connections_to_vanished_machines_are_closed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = tcp("127.0.0.1", listener.local_addr().unwrap().port()).await.unwrap();
    let socket = SockRef::from(&stream);
    assert!(socket.keepalive().unwrap());
    let times = [socket.tcp_keepalive_time(), socket.tcp_keepalive_interval()].map(Result::unwrap);
    assert_eq!(times.map(|time| time.as_secs()), [30, 15]);
}

#[tokio::test]
async fn services_resolve_to_their_pods() {
    use serde_json::json;
    let test_server = crate::tests::test_server().await;
    let services = Services::new(test_server.server.registry().caches().clone());
    let resolve = |id: &str| {
        let target = services.target("d", id);
        target.map(|t| (t.authority(), t.security)).map_err(|s| (s.code, s.message))
    };
    let missing = |kind: &str| (404, format!("{kind} \"s\" not found"));
    assert_eq!(resolve("s:80").unwrap_err(), missing("services"));
    assert_eq!(resolve("s:web").unwrap_err(), missing("endpoints"));
    assert_eq!(resolve("a:b:c:d").unwrap_err(), (400, "invalid service request \"a:b:c:d\"".to_owned()));

    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"},
        "spec": {"ports": [{"name": "web", "port": 80}, {"name": "tls", "port": 443}]}});
    assert_eq!(test_server.json("POST", "/api/v1/namespaces/d/services", service).await.code, 201);
    let no_endpoints = |id: &str| (503, format!("no endpoints available for service {id:?}"));
    test_server.server.registry().caches().fresh().await.unwrap();
    assert_eq!(resolve("s:web").unwrap_err(), missing("endpoints"));
    let endpoints = json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "s"}});
    assert_eq!(test_server.json("POST", "/api/v1/namespaces/d/endpoints", endpoints).await.code, 201);
    test_server.server.registry().caches().fresh().await.unwrap();
    assert_eq!(resolve("s:web").unwrap_err(), no_endpoints("s"));
    assert_eq!(resolve("s:81").unwrap_err(), (503, "no service port 81 found for service \"s\"".to_owned()));

    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
        "ports": [{"name": "web", "port": 8080}],
        "endpoints": [
            {"addresses": ["10.9.0.1"], "targetRef": {"kind": "Pod", "name": "p", "namespace": "d"}},
            {"addresses": ["10.9.0.7"], "targetRef": {"kind": "Pod", "name": "p", "namespace": "d"}},
            {"addresses": ["10.9.0.8"]}]});
    let made = test_server.json("POST", "/apis/discovery.k8s.io/v1/namespaces/d/endpointslices", slice).await;
    assert_eq!(made.code, 201, "{}", made.body);
    test_server.server.registry().caches().fresh().await.unwrap();
    // Endpoints without a pod, or with an address that is not their pod's, are not proxied to.
    assert_eq!(resolve("s:web").unwrap_err(), no_endpoints("s:web"));
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(test_server.json("POST", "/api/v1/namespaces/d/pods", pod.clone()).await.code, 201);
    let mut running = test_server.get("/api/v1/namespaces/d/pods/p").await.body;
    running["status"] = json!({"podIP": "10.9.0.1", "podIPs": [{"ip": "10.9.0.1"}]});
    assert_eq!(test_server.json("PUT", "/api/v1/namespaces/d/pods/p/status", running).await.code, 200);
    test_server.server.registry().caches().fresh().await.unwrap();
    for id in ["s:web", "s:80", "http:s:web"] {
        assert_eq!(resolve(id), Ok(("10.9.0.1:8080".to_owned(), Security::Plain)), "{id}");
    }
    assert_eq!(resolve("https:s:80").unwrap().1, Security::Unverified);
    assert_eq!(resolve("s:tls").unwrap_err(), no_endpoints("s:tls"));

    // Webhooks go to any ready endpoint, in turn.
    let endpoint = || services.endpoint("d", "s", 80).unwrap();
    let mut seen: Vec<String> = (0..3).map(|_| services.target_of(&endpoint()).authority()).collect();
    seen.sort();
    assert_eq!(seen, ["10.9.0.1:8080", "10.9.0.7:8080", "10.9.0.8:8080"]);
    assert_eq!(services.endpoint("d", "s", 81).unwrap_err().code, 503);
    assert_eq!(services.endpoint("d", "t", 80).unwrap_err().code, 404);
}
