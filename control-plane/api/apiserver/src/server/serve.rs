//! Accepts connections.
//!
//! Generic: it names no kind.

use super::coalesce::coalesce;
use crate::flowcontrol::FlowControl;
use crate::http::Peer;
use crate::server::ApiServer;
use futures::future::BoxFuture;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use skep_base::admission::{Admission, Slot};
use skep_registry::hooks::{Body, BodyError, CertificateIdentity};
use socket2::SockRef;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// Timeout of TLS handshakes.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// Time for connections to close when the server stops and no request is in flight; streams of logs, for example, have no end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for requests in flight when the server stops.
const IN_FLIGHT_CHECK: Duration = Duration::from_millis(20);
/// Maximum number of concurrent streams on an HTTP/2 connection with a client certificate: agents have all their watches on one.
const STREAMS: u32 = 1000;
/// The same on other connections, as upstream.
const STREAMS_WITHOUT_CERTIFICATE: u32 = 100;
/// How long a connection accepts requests while its client has shown no valid credentials.
const UNKNOWN_CLIENT: Duration = Duration::from_secs(32);
/// The same if its certificate was refused. It is verified only once, and may be valid when a wrong clock has been corrected.
const REFUSED_CLIENT: Duration = Duration::from_secs(5);
/// Maximum number of connections whose clients have shown no valid credentials yet. Each takes up to 28 KiB.
const UNKNOWN_CONNECTIONS: u32 = 4096;
/// Minimum time between two warnings about that limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Interval and timeout of HTTP/2 keepalive pings.
const PING: Duration = Duration::from_secs(30);
/// How long the machine of an HTTP/2 client may take to acknowledge data. The kernel doubles the interval between retransmissions, so after
/// a longer outage a node would wait for responses on its old connection, although it could open a new one at once.
const UNACKNOWLEDGED: Duration = Duration::from_secs(20);
/// Maximum size of the headers of an HTTP/2 request, as upstream: a proxy that impersonates a user sends one for each group.
const HEADERS_SIZE: u32 = 1 << 20;
/// Maximum number of headers of an HTTP/1 request. Users of directory services have up to about 1,000 groups.
const HEADERS: usize = 1200;

/// The settings of HTTP connections.
fn builder(streams: u32) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_secs(300))
        .max_headers(HEADERS);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams)
        .max_header_list_size(HEADERS_SIZE)
        .keep_alive_interval(PING)
        .keep_alive_timeout(PING);
    builder
}

impl ApiServer {
    /// Serves HTTPS on `listener` until `stop` completes; then watches end, and requests in flight are completed. `tls` verifies
    /// client certificates and should offer `h2` and `http/1.1`.
    pub async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        tls: Arc<rustls::ServerConfig>,
        stop: impl Future<Output = ()> + Send,
    ) {
        let acceptor = TlsAcceptor::from(tls);
        let mut connections = JoinSet::new();
        let (unknown, mut warned) = (Admission::new(UNKNOWN_CONNECTIONS), None::<Instant>);
        tokio::pin!(stop);
        loop {
            tokio::select! {
                () = &mut stop => break,
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
                (stream, from) = skep_base::accept(|| listener.accept()) => {
                    if let Some(slot) = unknown.admit(from.ip()) {
                        connections.spawn(self.clone().connection(acceptor.clone(), stream, slot));
                    } else if warned.is_none_or(|time| time.elapsed() > WARNING_INTERVAL) {
                        warned = Some(Instant::now());
                        tracing::warn!(client = %from.ip(), "closing new connections of a client that has too many without credentials");
                    }
                }
            }
        }
        drop(listener);
        self.stopping.send_replace(true);
        let _ = tokio::time::timeout(self.limits.timeout, until_idle(&self.flow_control)).await;
        let all = async { while connections.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, all).await;
    }

    async fn connection(self: Arc<Self>, acceptor: TlsAcceptor, stream: TcpStream, slot: Slot) {
        let _ = stream.set_nodelay(true);
        let address = stream.peer_addr().ok().map(|address| address.ip());
        let stream = match tokio::time::timeout(HANDSHAKE, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(why)) => return tracing::debug!(error = %why, "TLS handshake failed"),
            Err(_) => return tracing::debug!("TLS handshake timed out"),
        };
        let (socket, session) = stream.get_ref();
        // The limit also applies to a client that does not read, as a pager behind `kubectl exec` over HTTP/1 may do for any time.
        if session.alpn_protocol() == Some(b"h2") {
            let _ = SockRef::from(socket).set_tcp_user_timeout(Some(UNACKNOWLEDGED));
        }
        let certificates = session.peer_certificates().unwrap_or_default();
        let certificate = self.authenticator.certificate_identity(certificates);
        self.serve_http(stream, Peer { address, certificate, slot: Some(slot).into(), ..Peer::default() })
            .await;
    }

    /// Serves the requests of a connection. One whose client stays unknown is closed, and dropped if its requests do not end in time.
    async fn serve_http(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: Peer,
    ) {
        let has_certificate =
            !matches!(peer.certificate, CertificateIdentity::Absent | CertificateIdentity::Invalid);
        if has_certificate {
            peer.set_known();
        }
        let peer = Arc::new(peer);
        let watching = peer.clone();
        let is_unknown = || !watching.is_known.load(Ordering::Relaxed);
        let is_refused = matches!(peer.certificate, CertificateIdentity::Invalid);
        let close = tokio::time::sleep(if is_refused { REFUSED_CLIENT } else { UNKNOWN_CLIENT });
        let abort = tokio::time::sleep(UNKNOWN_CLIENT + self.limits.timeout);
        let mut stopping = self.stopping.subscribe();
        let service = service_fn(move |request: Request<Incoming>| {
            let (server, peer) = (self.clone(), peer.clone());
            let mut request = request.map(|body| body.map_err(BodyError::from).boxed_unsync());
            request.extensions_mut().insert(peer.clone());
            let is_head = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
            let answer: BoxFuture<'static, _> = Box::pin(server.respond(request, peer));
            async move {
                let response = answer.await;
                Ok::<_, Infallible>(if is_head { without_body(response) } else { response })
            }
        });
        let (stream, mut flusher) = coalesce(stream);
        let builder = builder(if has_certificate { STREAMS } else { STREAMS_WITHOUT_CERTIFICATE });
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        tokio::pin!(connection, close, abort);
        let (mut shutting_down, mut is_trusted) = (false, has_certificate);
        loop {
            tokio::select! {
                done = poll_fn(|cx| {
                    let several = watching.watches.load(Ordering::Relaxed) > 1;
                    flusher.poll(cx, several, connection.as_mut())
                }) => {
                    if let Err(why) = done {
                        tracing::debug!(error = %why, "connection closed with an error");
                    }
                    return;
                }
                _ = stopping.wait_for(|stop| *stop), if !shutting_down => {
                    shutting_down = true;
                    connection.as_mut().graceful_shutdown();
                }
                () = watching.close.notified(), if !shutting_down => {
                    shutting_down = true;
                    connection.as_mut().graceful_shutdown();
                }
                () = &mut close, if !is_trusted && !shutting_down => match is_unknown() {
                    true => {
                        shutting_down = true;
                        connection.as_mut().graceful_shutdown();
                    }
                    false => is_trusted = true,
                },
                () = &mut abort, if !is_trusted => {
                    if is_unknown() && !watching.has_streamed.load(Ordering::Relaxed) {
                        return tracing::debug!("dropping the connection of a client without credentials");
                    }
                    is_trusted = true;
                }
            }
        }
    }
}

/// The response to a HEAD request. hyper omits the body only in HTTP/1.
fn without_body(mut response: Response<Body>) -> Response<Body> {
    if let Some(length @ 1..) = std::mem::take(response.body_mut()).size_hint().exact() {
        response.headers_mut().insert(CONTENT_LENGTH, length.into());
    }
    response
}

/// Waits until no request is in flight, except long-running ones.
async fn until_idle(flow_control: &FlowControl) {
    while flow_control.executing(true) + flow_control.executing(false) > 0 {
        tokio::time::sleep(IN_FLIGHT_CHECK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gate::{AuthorizedRequest, Handler, Handlers};
    use crate::server::Limits;
    use crate::tests::test_server_with;
    use bytes::Bytes;
    use futures::FutureExt;
    use http_body_util::Full;
    use hyper::client::conn::{http1, http2};
    use skep_macros::dyn_async;
    use skep_object::Status;
    use skep_registry::hooks::full;
    use tokio::io::AsyncWriteExt;
    use tokio::sync::Notify;

    /// Answers when it is notified.
    struct Waits(Arc<Notify>);

    #[dyn_async]
    impl Handler for Waits {
        async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
            self.0.notified().await;
            Ok(Response::new(full("")))
        }
    }

    #[tokio::test]
    async fn a_stopping_server_completes_requests_in_flight() {
        let (answer, mut handlers) = (Arc::new(Notify::new()), Handlers::default());
        handlers.path("/waits", Arc::new(Waits(answer.clone())));
        let site = test_server_with(Limits::default(), handlers).await;
        let flow_control = site.server.flow_control.clone();
        let stops = async {
            while flow_control.executing(true) == 0 {
                tokio::task::yield_now().await;
            }
            let mut idle = Box::pin(until_idle(&flow_control));
            assert!(idle.as_mut().now_or_never().is_none());
            answer.notify_one();
            idle.await;
        };
        let (response, ()) = tokio::join!(site.get("/waits"), stops);
        assert_eq!(response.code, 200);
    }

    #[tokio::test]
    async fn only_clients_with_credentials_keep_their_connections() {
        let site = test_server_with(Limits::default(), Handlers::default()).await;
        let connect = || {
            let (near, far) = tokio::io::duplex(1 << 16);
            (near, tokio::spawn(site.server.clone().serve_http(far, Peer::default())))
        };
        let client = async || {
            let (near, served) = connect();
            let (sender, connection) =
                http2::handshake(TokioExecutor::new(), TokioIo::new(near)).await.unwrap();
            tokio::spawn(connection);
            (sender, served)
        };
        let request = |user: &str| {
            Request::get("http://localhost/metrics")
                .header("user", user)
                .body(Full::<Bytes>::default())
                .unwrap()
        };
        let (mut slow, slow_served) = connect();
        slow.write_all(b"GET /metrics HTTP/1.1\r\nhost: h\r\n").await.unwrap();
        let (_silent, silent_served) = connect();
        let ((mut stranger, stranger_served), (mut known, _)) = (client().await, client().await);
        assert_eq!(stranger.send_request(request("stranger")).await.unwrap().status(), 401);
        assert_eq!(known.send_request(request("admin")).await.unwrap().status(), 200);

        tokio::time::pause();
        tokio::time::advance(UNKNOWN_CLIENT + Limits::default().timeout).await;
        tokio::time::resume();
        for served in [slow_served, silent_served, stranger_served] {
            served.await.unwrap();
        }
        assert_eq!(known.send_request(request("admin")).await.unwrap().status(), 200);
    }

    #[tokio::test]
    async fn a_connection_uses_the_share_of_its_client_until_it_has_shown_credentials() {
        let site = test_server_with(Limits::default(), Handlers::default()).await;
        let ((near, far), unknown) = (tokio::io::duplex(1 << 16), Admission::new(2));
        let slot = unknown.admit([192, 0, 2, 1].into()).into();
        tokio::spawn(site.server.clone().serve_http(far, Peer { slot, ..Peer::default() }));
        let (mut client, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(near)).await.unwrap();
        tokio::spawn(connection);
        for (user, counted) in [("stranger", 1), ("admin", 0)] {
            let request = Request::get("http://localhost/metrics").header("user", user);
            client.send_request(request.body(Full::<Bytes>::default()).unwrap()).await.unwrap();
            assert_eq!(unknown.open(), counted, "{user}");
        }
    }

    #[tokio::test]
    async fn a_connection_that_is_told_to_close_takes_no_further_request() {
        let site = test_server_with(Limits::default(), Handlers::default()).await;
        let ((near, far), peer) = (tokio::io::duplex(1 << 16), Peer::default());
        peer.close.notify_one();
        let served = site.server.clone().serve_http(far, peer);
        tokio::time::pause();
        tokio::time::timeout(UNKNOWN_CLIENT / 2, served).await.unwrap();
        drop(near);
    }

    #[tokio::test]
    async fn responses_to_head_have_no_body_in_http2() {
        let site = test_server_with(Limits::default(), Handlers::default()).await;
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(site.server.clone().serve_http(far, Peer::default()));
        let (mut client, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(near)).await.unwrap();
        tokio::spawn(connection);
        for (user, code) in [("admin", 200), ("stranger", 401)] {
            let request = Request::head("http://localhost/metrics").header("user", user);
            let response =
                client.send_request(request.body(Full::<Bytes>::default()).unwrap()).await.unwrap();
            assert_eq!(response.status(), code);
            assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "");
        }
    }

    /// A connection to a server that responds with the number of groups in the request.
    fn connect() -> TokioIo<tokio::io::DuplexStream> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let service = service_fn(|request: Request<Incoming>| {
            let groups = request.headers().get_all("impersonate-group").iter().count();
            async move { Ok::<_, Infallible>(Response::new(full(groups.to_string()))) }
        });
        tokio::spawn(async move {
            let builder = builder(STREAMS);
            let _ = builder.serve_connection_with_upgrades(TokioIo::new(far), service).await;
        });
        TokioIo::new(near)
    }

    #[tokio::test]
    async fn an_impersonated_user_may_have_many_groups() {
        const GROUPS: usize = 1000;
        let request = || {
            let mut request = Request::get("http://localhost/").header("host", "localhost");
            for n in 0..GROUPS {
                request =
                    request.header("impersonate-group", format!("CN=team-{n},OU=Teams,DC=example,DC=com"));
            }
            request.body(Full::<Bytes>::default()).unwrap()
        };
        let (mut old, connection) = http1::handshake(connect()).await.unwrap();
        tokio::spawn(connection);
        let (mut new, connection) = http2::handshake(TokioExecutor::new(), connect()).await.unwrap();
        tokio::spawn(connection);
        for response in [old.send_request(request()).await, new.send_request(request()).await] {
            let body = response.unwrap().into_body().collect().await.unwrap().to_bytes();
            assert_eq!(body, GROUPS.to_string());
        }
    }
}
