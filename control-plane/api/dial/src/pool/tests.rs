//! Servers at the other end of streams in memory, which close at once.

use super::*;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_registry::hooks::full;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

fn pool() -> (Arc<Pool>, Destination) {
    let to = Destination {
        endpoint: Endpoint::other("10.9.0.1".into(), 443),
        name: ServerName::try_from("hook.d.svc").unwrap(),
        tls: skep_tls::unverified().unwrap(),
    };
    (Arc::default(), to)
}

fn request() -> Request<Body> {
    Request::post("/").header("host", "x").body(full("question")).unwrap()
}

/// A new connection for a request, and the server's end of it.
fn connection() -> (impl Future<Output = Result<Connection, DialError>> + Send, DuplexStream) {
    let (near, far) = duplex(1 << 12);
    (async { Ok(Connection { stream: Box::new(near), is_http2: false }) }, far)
}

/// For a request that must not need a new connection.
async fn no_connection() -> Result<Connection, DialError> {
    panic!("a new connection is opened")
}

async fn receive(server: &mut DuplexStream) {
    let mut received = Vec::new();
    while !received.ends_with(b"question") {
        assert_ne!(server.read_buf(&mut received).await.unwrap(), 0, "the connection is closed");
    }
}

/// Sends a request, which the server answers.
async fn exchange(
    pool: &Arc<Pool>,
    to: &Destination,
    connect: impl Future<Output = Result<Connection, DialError>> + Send,
    server: &mut DuplexStream,
) {
    let answer = async {
        receive(server).await;
        server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nanswer").await.unwrap();
    };
    let (response, ()) = tokio::join!(pool.send(to, request(), connect), answer);
    let body = response.unwrap().into_body().collect().await.unwrap().to_bytes();
    assert_eq!(&*body, b"answer");
}

#[tokio::test]
async fn only_requests_to_the_same_server_share_a_connection() {
    let (pool, to) = pool();
    let (connect, mut server) = connection();
    exchange(&pool, &to, connect, &mut server).await;
    exchange(&pool, &to, no_connection(), &mut server).await;
    for other in [
        Destination { endpoint: Endpoint::other("10.9.0.2".into(), 443), ..to.clone() },
        Destination { name: ServerName::try_from("other.d.svc").unwrap(), ..to.clone() },
        Destination { tls: skep_tls::unverified().unwrap(), ..to.clone() },
    ] {
        assert!(pool.take(&other).is_none(), "{:?} {:?}", other.endpoint, other.name);
    }
    assert!(pool.take(&to).is_some());
}

#[test]
fn connection_serves_only_the_runtime_that_drives_it() {
    let (pool, to) = pool();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (own, other) = (runtime(), runtime());
    let (connect, mut server) = connection();
    own.block_on(exchange(&pool, &to, connect, &mut server));
    other.block_on(async { assert!(pool.take(&to).is_none()) });
    own.block_on(async { assert!(pool.take(&to).is_some()) });
}

#[tokio::test]
async fn request_that_meets_a_closed_connection_is_sent_on_a_new_one() {
    let (pool, to) = pool();
    let (connect, mut server) = connection();
    exchange(&pool, &to, connect, &mut server).await;
    drop(server);
    assert!(pool.0.lock().idle[&to.endpoint][0].sender.is_ready(), "the pool has not noticed it yet");
    let (connect, mut server) = connection();
    exchange(&pool, &to, connect, &mut server).await;
}

#[tokio::test]
async fn request_that_the_server_may_have_received_is_not_repeated() {
    let (pool, to) = pool();
    let (connect, mut server) = connection();
    exchange(&pool, &to, connect, &mut server).await;
    let failure = async move {
        receive(&mut server).await;
        drop(server);
    };
    let (response, ()) = tokio::join!(pool.send(&to, request(), no_connection()), failure);
    assert!(matches!(response, Err(DialError::Http(_))));
}

#[tokio::test]
async fn request_without_an_answer_closes_all_connections_to_the_server() {
    let (pool, to) = pool();
    let ((first, mut one), (second, mut two)) = (connection(), connection());
    tokio::join!(exchange(&pool, &to, first, &mut one), exchange(&pool, &to, second, &mut two));
    assert_eq!(pool.0.lock().idle[&to.endpoint].len(), 2);
    tokio::select! {
        _ = pool.send(&to, request(), no_connection()) => panic!("there is no answer"),
        () = receive(&mut one) => {}
        () = receive(&mut two) => {}
    }
    assert!(pool.0.lock().idle.is_empty());
}

#[tokio::test]
async fn unused_connection_is_closed_after_a_while() {
    let (pool, to) = pool();
    let (connect, mut server) = connection();
    exchange(&pool, &to, connect, &mut server).await;
    // With a paused clock timers fire as soon as nothing else is left to do.
    tokio::time::pause();
    assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    assert!(pool.0.lock().idle.is_empty());
}

#[tokio::test]
async fn number_of_connections_is_limited() {
    let (pool, to) = pool();
    for _ in 0..MAX_CONNECTIONS + 3 {
        let sender = Sender::start(connection().0.await.unwrap()).await.unwrap();
        pool.put(&to, sender);
    }
    assert_eq!(pool.0.lock().idle[&to.endpoint].len(), MAX_CONNECTIONS);
}

#[tokio::test]
async fn the_connections_to_many_nodes_stay_open() {
    let (pool, to) = pool();
    let nodes = (0..2 * MAX_CONNECTIONS).map(|node| Endpoint::other(format!("node-{node}"), 10250));
    for endpoint in nodes {
        let sender = Sender::start(connection().0.await.unwrap()).await.unwrap();
        pool.put(&Destination { endpoint, ..to.clone() }, sender);
    }
    assert_eq!(pool.0.lock().idle.len(), 2 * MAX_CONNECTIONS);
}

#[tokio::test]
async fn simultaneous_requests_share_a_connection_of_http2() {
    let (pool, to) = pool();
    let (near, far) = duplex(1 << 12);
    let both = Arc::new(tokio::sync::Barrier::new(2));
    let answer = hyper::service::service_fn(move |request: Request<Incoming>| {
        let both = both.clone();
        async move {
            if request.uri() != "https://x/" {
                both.wait().await;
            }
            Ok::<_, std::convert::Infallible>(Response::new(full(request.uri().to_string())))
        }
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(server.serve_connection(TokioIo::new(far), answer));
    let connect = async { Ok(Connection { stream: Box::new(near), is_http2: true }) };
    pool.send(&to, request(), connect).await.unwrap();
    let ask = async |path: &str| {
        let request = Request::post(path).header("host", "x").body(full("")).unwrap();
        let response = pool.send(&to, request, no_connection()).await.unwrap();
        response.into_body().collect().await.unwrap().to_bytes()
    };
    let (first, second) = tokio::join!(ask("/a"), ask("/b?c"));
    assert_eq!([first, second], ["https://x/a", "https://x/b?c"]);
    assert_eq!(pool.0.lock().idle[&to.endpoint].len(), 1);
}
