//! Several servers, of which some fail.

use crate::net::fake::{Answer, Authority, Server};
use crate::net::session::Timing;
use crate::{Client, Collection, HttpClient, Informer, WatchOptions};
use futures::StreamExt;
use http::Method;
use rustls::ServerConfig;
use serde_json::{Value, json};
use skep_object::Status;
use skep_testing::wait::until;
use socket2::{SockFilter, SockRef};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// So long that no server seems dead because the machine is slow.
const PATIENT: Timing = Timing {
    read_interval: Duration::from_secs(10),
    connect: Duration::from_secs(60),
    ping: Duration::from_secs(60),
    pong: Duration::from_secs(60),
    acknowledgement: Duration::from_secs(60),
    answer: Duration::from_secs(60),
};

/// A client of the first server that knows both.
fn client(authority: &Authority, servers: [SocketAddr; 2], timing: Timing) -> HttpClient {
    let client = HttpClient::with_timing(&authority.config(servers[0]), "test", timing).unwrap();
    client.set_servers("n1", &servers);
    client
}

/// Answers all requests with the name of the server.
fn named(name: &'static str) -> impl Fn(&str) -> Answer {
    move |_| Answer::Json(200, json!({"server": name}))
}

/// The name of the server that answers.
async fn ask(client: &HttpClient, method: Method) -> Result<Value, Status> {
    let body = (method == Method::POST).then(|| json!({"metadata": {"name": "a"}}));
    let answer = client.json(method, "/api/v1/xs", "application/json", body.as_ref()).await?;
    Ok(answer["server"].clone())
}

#[tokio::test]
async fn a_client_moves_to_another_server_and_stays_there() {
    let authority = Authority::new();
    let (a, b) = (Server::start(&authority, named("a")).await, Server::start(&authority, named("b")).await);
    let client = client(&authority, [a.address, b.address], PATIENT);
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "a");
    a.stop().await;
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "b");
    let again = Server::start_at(a.address, &authority, named("a")).await;
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "b");
    assert!(again.requests().is_empty());
}

#[tokio::test]
async fn a_creation_is_sent_again_only_if_no_server_has_received_it() {
    let authority = Authority::new();
    let a = Server::start(&authority, |_| Answer::Silence).await;
    let b = Server::start(&authority, named("b")).await;
    let first = client(&authority, [a.address, b.address], PATIENT);
    let stop = async {
        until("server a has a request", async || !a.requests().is_empty()).await;
        a.stop().await;
    };
    let (created, ()) = tokio::join!(ask(&first, Method::POST), stop);
    assert!(created.is_err());
    assert!(b.requests().is_empty(), "the answer was lost, not the request");
    let second = client(&authority, [a.address, b.address], PATIENT);
    assert_eq!(ask(&second, Method::POST).await.unwrap(), "b");
}

#[tokio::test]
async fn a_response_that_is_too_large_is_refused() {
    let authority = Authority::new();
    let a = Server::start(&authority, |_| Answer::Json(200, json!({"server": "a".repeat(1000)}))).await;
    let b = Server::start(&authority, named("b")).await;
    let client = client(&authority, [a.address, b.address], PATIENT).with_max_response(500);
    let error = ask(&client, Method::GET).await.unwrap_err();
    assert_eq!((error.code, error.message.as_str()), (500, "the response is larger than 500 bytes"));
    assert!(b.requests().is_empty(), "the first server works");
}

#[tokio::test]
async fn an_informer_continues_at_its_resource_version() {
    let authority = Authority::new();
    let event = |name: &str, version: &str| {
        let metadata = json!({"name": name, "resourceVersion": version});
        json!({"type": "ADDED", "object": {"apiVersion": "v1", "kind": "X", "metadata": metadata}})
    };
    let (seventh, ninth) = (event("a", "7"), event("b", "9"));
    let list = json!({"kind": "XList", "metadata": {"resourceVersion": "5"}, "items": []});
    let a = Server::start(&authority, move |request| match request.contains("watch=true") {
        true => Answer::Events(vec![seventh.clone()]),
        false => Answer::Json(200, list.clone()),
    })
    .await;
    let b = Server::start(&authority, move |_| Answer::Events(vec![ninth.clone()])).await;
    let client: Arc<dyn Client> = Arc::new(client(&authority, [a.address, b.address], PATIENT));
    let informer = Informer::all(client, Collection::core("xs"));
    until("the informer is at revision 7", async || informer.reached() == 7).await;
    a.stop().await;
    until("the informer is at revision 9", async || informer.reached() == 9).await;
    assert_eq!(informer.count(), 2);
    assert_eq!(
        b.requests(),
        ["GET /api/v1/xs?watch=true&resourceVersion=7&allowWatchBookmarks=true"],
        "nothing is listed again"
    );
}

#[tokio::test]
async fn a_server_without_quorum_loses_requests_and_watches() {
    let authority = Authority::new();
    let a = Server::start(&authority, |request| match request.contains("watch=true") {
        true => Answer::Events(Vec::new()),
        false => Answer::Json(503, Status::unavailable("no quorum").to_value()),
    })
    .await;
    let b = Server::start(&authority, named("b")).await;
    let client = client(&authority, [a.address, b.address], PATIENT);
    let mut watch = client.watch(&Collection::core("xs"), &WatchOptions::default()).await.unwrap();
    let error = ask(&client, Method::POST).await.unwrap_err();
    assert_eq!(error.message, "no quorum", "the object may exist nevertheless");
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "b");
    assert!(watch.next().await.is_none(), "its events may be missing");
}

#[tokio::test]
async fn an_informer_leaves_a_server_that_loses_the_others() {
    let authority = Authority::new();
    let list = json!({"kind": "XList", "metadata": {"resourceVersion": "5"}, "items": []});
    let lost = json!({"type": "ERROR", "object": Status::unavailable("no quorum").to_value()});
    let a = Server::start(&authority, move |request| match request.contains("watch=true") {
        true => Answer::Events(vec![lost.clone()]),
        false => Answer::Json(200, list.clone()),
    })
    .await;
    let b = Server::start(&authority, |_| Answer::Events(Vec::new())).await;
    let client: Arc<dyn Client> = Arc::new(client(&authority, [a.address, b.address], PATIENT));
    let _informer = Informer::all(client, Collection::core("xs"));
    until("server b has a request", async || !b.requests().is_empty()).await;
    let watch = "GET /api/v1/xs?watch=true&resourceVersion=5&allowWatchBookmarks=true";
    assert_eq!(a.requests().last(), Some(&format!("{watch} (quorum)")));
    // It is better than none, even without a quorum.
    assert_eq!(b.requests(), [watch]);
}

#[tokio::test]
async fn a_server_that_leaves_requests_waiting_is_left() {
    let authority = Authority::new();
    let a = Server::start(&authority, |_| Answer::Silence).await;
    let b = Server::start(&authority, named("b")).await;
    let client = client(&authority, [a.address, b.address], Timing { answer: Duration::ZERO, ..PATIENT });
    tokio::select! {
        _ = ask(&client, Method::POST) => panic!("there is no answer"),
        () = until("server a has a request", async || !a.requests().is_empty()) => {}
    }
    assert_eq!(ask(&client, Method::POST).await.unwrap(), "b");
}

#[tokio::test]
async fn a_client_finds_a_server_that_returns_after_all_have_failed() {
    let authority = Authority::new();
    let (a, b) = (Server::start(&authority, named("a")).await, Server::start(&authority, named("b")).await);
    let client = client(&authority, [a.address, b.address], PATIENT);
    a.stop().await;
    b.stop().await;
    let error = ask(&client, Method::GET).await.unwrap_err();
    for server in [&a, &b] {
        assert!(error.message.contains(&server.address.to_string()), "{error}");
    }
    let _b = Server::start_at(b.address, &authority, named("b")).await;
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "b");
}

/// A server that accepts connections, with or without TLS, and never answers.
async fn silent(tls: Option<TlsAcceptor>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connections = Vec::new();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let Some(tls) = tls.clone() else {
                connections.push(stream);
                continue;
            };
            tokio::spawn(async move {
                if let Ok(mut stream) = tls.accept(stream).await {
                    let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn servers_that_accept_connections_and_never_answer_are_left() {
    let authority = Authority::new();
    let b = Server::start(&authority, named("b")).await;
    let short = Duration::from_millis(500);
    let timing = Timing { connect: short, ping: short, pong: short, ..PATIENT };
    for tls in [None, Some(authority.acceptor())] {
        let client = client(&authority, [silent(tls).await, b.address], timing);
        // On a slow machine the other server may seem dead at first.
        while ask(&client, Method::GET).await.ok() != Some(json!("b")) {}
    }
}

/// A server that answers one request. Then its machine gets no packets any more.
async fn disconnected(authority: &Authority) -> SocketAddr {
    let mut config = ServerConfig::clone(authority.acceptor().config());
    // Requests and answers are plain text without HTTP/2.
    config.alpn_protocols.clear();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = acceptor.accept(stream).await.unwrap();
        let mut request: Vec<u8> = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0, "the client is gone");
        }
        // The instruction "return 0" lets the kernel drop each packet before it acknowledges it.
        SockRef::from(stream.get_ref().0).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).unwrap();
        let body = json!({"server": "a"}).to_string();
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        std::future::pending::<()>().await;
    });
    address
}

#[tokio::test]
async fn a_server_whose_machine_loses_its_network_is_left() {
    let authority = Authority::new();
    let b = Server::start(&authority, named("b")).await;
    let timing = Timing { acknowledgement: Duration::from_millis(100), ..PATIENT };
    let client = client(&authority, [disconnected(&authority).await, b.address], timing);
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "a");
    assert_eq!(ask(&client, Method::GET).await.unwrap(), "b");
}
