//! Requests leave the endpoints of excluded nodes. A backend that reads and does not answer stands for one on a lost node.

use super::*;
use std::collections::HashMap;

/// For each address, whether it is excluded, and the number of queries since that was set.
#[derive(Clone, Default)]
struct Dataplane(Arc<Mutex<HashMap<SocketAddr, (bool, u32)>>>);

impl Dataplane {
    fn with_gateway() -> (Self, Gateway) {
        let dataplane = Dataplane::default();
        let addresses = dataplane.0.clone();
        let query = move |address| {
            let mut addresses = addresses.lock();
            let (is_excluded, queries) = addresses.entry(address).or_default();
            *queries += 1;
            *is_excluded
        };
        (dataplane, Gateway::with(|options| options.is_excluded = Arc::new(query), None))
    }

    fn set(&self, address: SocketAddr, is_excluded: bool) {
        self.0.lock().insert(address, (is_excluded, 0));
    }

    async fn is_asked(&self, address: SocketAddr, times: u32) {
        wait::until("queries", async || self.0.lock().get(&address).is_some_and(|one| one.1 >= times)).await;
    }
}

const NO_CONTENT: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";

/// Sends a request, and returns the client's connection and the backend's, once the backend has read the request up to `end`.
async fn begin(gateway: &Gateway, backend: &TcpListener, request: &str, end: &str) -> (TcpStream, TcpStream) {
    let mut client = gateway.connect().await;
    let read = async {
        let mut server = backend.accept().await.unwrap().0;
        read_until(&mut server, end).await;
        server
    };
    let (written, server) = tokio::join!(client.write_all(request.as_bytes()), read);
    written.unwrap();
    (client, server)
}

#[tokio::test]
async fn a_get_on_a_pooled_connection_moves_past_all_excluded_endpoints_and_later_ones_return() {
    let (dataplane, mut gateway) = Dataplane::with_gateway();
    let (echo, backend) = (gateway.echo("web").await, scripted(&gateway, "web").await);
    let lost = backend.local_addr().unwrap();
    gateway.route([("", rule("web"))]);
    let (mut client, mut pooled) = begin(&gateway, &backend, GET, "\r\n\r\n").await;
    pooled.write_all(NO_CONTENT).await.unwrap();
    assert_eq!(Answer::read(&mut client).await.status, 204);
    client.write_all(GET.as_bytes()).await.unwrap();
    read_until(&mut pooled, "\r\n\r\n").await;

    let others = futures::future::join_all((0..5).map(|_| Echo::start("other", None))).await;
    let mut all: Vec<SocketAddr> = others.iter().map(|other| other.address).chain([lost]).collect();
    all.iter().for_each(|address| dataplane.set(*address, true));
    all.push(echo.address);
    gateway.endpoints("web", &all);
    assert_eq!(Answer::read(&mut client).await.seen()["name"], "web");
    assert_eq!(rest(&mut pooled).await, "");
    for request in [GET, POST].repeat(all.len()) {
        assert_eq!(exchange(&mut client, request).await.seen()["name"], "web");
    }
    let trace = gateway.admin(&format!("/trace?port={}&url=http://site/", gateway.address.port())).await;
    assert!(trace.contains("7 endpoints, of which 6 are excluded"), "{trace}");
    assert!(trace.contains(&format!(r#""destination":"{}""#, echo.address)), "{trace}");

    dataplane.set(others[0].address, false);
    wait::until("the return", async || exchange(&mut client, GET).await.seen()["name"] == "other").await;
}

#[tokio::test]
async fn requests_that_cannot_be_repeated_keep_waiting() {
    let large =
        format!("PUT / HTTP/1.1\r\nHost: site\r\nContent-Length: 70004\r\n\r\n{}body", "x".repeat(70_000));
    for request in [POST, &large] {
        let (dataplane, mut gateway) = Dataplane::with_gateway();
        let (echo, backend) = (gateway.echo("web").await, scripted(&gateway, "web").await);
        let lost = backend.local_addr().unwrap();
        gateway.route([("", rule("web"))]);
        let (mut client, mut server) = begin(&gateway, &backend, request, "body").await;
        gateway.endpoints("web", &[lost, echo.address]);
        dataplane.set(lost, true);
        dataplane.is_asked(lost, 4).await;
        server.write_all(NO_CONTENT).await.unwrap();
        assert_eq!((Answer::read(&mut client).await.status, echo.count()), (204, 0));
    }
}

#[tokio::test]
async fn a_post_moves_if_it_has_no_connection_yet() {
    for is_http2 in [false, true] {
        let (dataplane, mut gateway) = Dataplane::with_gateway();
        let (echo, (socket, lost)) = (gateway.echo("web").await, reserve());
        // A listener with a full queue ignores further connections.
        let _full = (socket.listen(0).unwrap(), TcpStream::connect(lost).await.unwrap());
        gateway.endpoints("web", &[lost, echo.address]);
        let timeouts = Timeouts { connect: Some(Duration::from_secs(3600)), ..Timeouts::default() };
        gateway.route([("", Rule { timeouts, ..to(Upstream { is_http2, ..upstream("web") }, []) })]);
        let mut client = gateway.connect().await;
        let exclude = async {
            dataplane.is_asked(lost, 1).await;
            dataplane.set(lost, true);
        };
        assert_eq!(tokio::join!(exchange(&mut client, POST), exclude).0.seen()["body"], "body");
        assert!(gateway.admin("/metrics").await.contains("skep_gateway_retries_total 1\n"));
    }
}

#[tokio::test]
async fn the_last_endpoints_keep_their_requests_and_get_new_ones() {
    let (dataplane, mut gateway) = Dataplane::with_gateway();
    let (echo, backend) = (gateway.echo("web").await, scripted(&gateway, "web").await);
    let lost = backend.local_addr().unwrap();
    gateway.route([("", rule("web"))]);
    dataplane.set(lost, true);
    dataplane.set(echo.address, true);
    let (mut client, mut server) = begin(&gateway, &backend, GET, "\r\n\r\n").await;
    gateway.endpoints("web", &[lost, echo.address]);
    dataplane.is_asked(echo.address, 2).await;
    server.write_all(NO_CONTENT).await.unwrap();
    assert_eq!((Answer::read(&mut client).await.status, echo.count()), (204, 0));
    let trace = gateway.admin(&format!("/trace?port={}&url=http://site/", gateway.address.port())).await;
    assert!(trace.contains("no node with an endpoint answers"), "{trace}");
}

#[tokio::test]
async fn an_annotated_service_keeps_its_excluded_endpoints() {
    let (dataplane, mut gateway) = Dataplane::with_gateway();
    let (echo, backend) = (gateway.echo("web").await, scripted(&gateway, "web").await);
    let lost = backend.local_addr().unwrap();
    let keeping = to(Upstream { keeps_unreachable: true, ..upstream("keep") }, []);
    gateway.route([("/keep", keeping), ("", rule("web"))]);
    gateway.endpoints("keep", &[lost, echo.address]);
    dataplane.set(lost, true);
    let (mut kept, mut server) = begin(&gateway, &backend, &GET.replacen('/', "/keep", 1), "\r\n\r\n").await;
    // A later request to the same address moves meanwhile.
    let (mut moved, _server) = begin(&gateway, &backend, GET, "\r\n\r\n").await;
    gateway.endpoints("web", &[lost, echo.address]);
    assert_eq!(Answer::read(&mut moved).await.status, 200);
    server.write_all(NO_CONTENT).await.unwrap();
    assert_eq!((Answer::read(&mut kept).await.status, echo.count()), (204, 1));
}

#[tokio::test]
async fn streams_of_http2_move_to_where_the_next_request_with_their_cookie_or_hash_goes() {
    let affinity =
        Affinity { cookie: "at".to_owned(), path: None, attributes: String::new(), is_secure: None };
    let upstream = Upstream { is_http2: true, ..upstream("web") };
    let hashed = to(upstream.clone(), [Filter::HashBy([Part::Path].into())]);
    for rule in [Rule { affinity: Some(Box::new(affinity)), ..to(upstream, []) }, hashed] {
        let (dataplane, mut gateway) = Dataplane::with_gateway();
        let echos = futures::future::join_all((0..8).map(|_| Echo::start("web", None))).await;
        gateway.endpoints("web", &echos.iter().map(|echo| echo.address).collect::<Vec<_>>());
        gateway.route([("", rule)]);
        let cookie = |answer: &Answer| format!("Cookie: {}\r\n", answer.header("set-cookie"));
        let first = gateway.ask("GET /", "").await;
        let lost = echos.iter().find(|echo| echo.count() == 1).unwrap();

        let headers =
            format!("{}X-Hang-From: {}\r\n", cookie(&first), first.seen()["from"].as_str().unwrap());
        let exclude = async {
            wait::until("the second request", async || lost.count() == 2).await;
            dataplane.set(lost.address, true);
        };
        let moved = tokio::join!(gateway.ask("GET /", &headers), exclude).0;
        let next = gateway.ask("GET /", &cookie(&moved)).await;
        assert_eq!(next.seen()["from"], moved.seen()["from"]);
        assert_eq!((gateway.ask("GET /", &cookie(&first)).await.status, lost.count()), (200, 2));

        dataplane.set(lost.address, false);
        let back = wait::value("the return", async || {
            Some(gateway.ask("GET /", &cookie(&first)).await).filter(|_| lost.count() == 3)
        });
        assert_ne!(back.await.seen()["from"], first.seen()["from"], "the old connection may be stalled");
    }
}
