//! Exec, attach and port-forward: connects the client's upgraded connection to the runtime's streaming server.
//!
//! Protocols that the runtime supports (SPDY, and WebSocket up to `v4.channel.k8s.io`) are passed through.
//! Others are translated to SPDY: `v5.channel.k8s.io`, and SPDY tunnelled through WebSocket.

use super::translate::{self, StreamOptions};
use super::{Body, text};
use futures::{FutureExt, SinkExt, Stream, StreamExt};
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, SEC_WEBSOCKET_PROTOCOL, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use nix::errno::Errno;
use rustls_pki_types::ServerName;
use skep_streams::splice::splice;
use skep_streams::upgrade::{self, SPDY, STREAM_PROTOCOL};
use skep_streams::websocket::{self, Handshake, Message, Socket, io_error};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// WebSocket subprotocol that can close standard input.
const V5: &str = "v5.channel.k8s.io";
/// SPDY subprotocol for a command's streams.
const V4: &str = "v4.channel.k8s.io";
/// Maximum size of an error response of the runtime.
const ERROR_TEXT: usize = 64 << 10;
/// Maximum number of SPDY bytes per WebSocket message.
const TUNNEL: usize = 32 << 10;
/// Timeout for connections to pods.
const DIAL: Duration = Duration::from_secs(10);

/// Purpose of a stream.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Streams of a command or container.
    Command(StreamOptions),
    /// Port forwarding.
    Ports,
}

/// How a client's upgrade is connected to the runtime.
#[derive(Debug, PartialEq, Eq)]
enum UpgradeMode {
    /// Passed through unchanged.
    PassThrough,
    /// A command's streams, translated from WebSocket to SPDY.
    Translate,
    /// SPDY tunnelled through WebSocket.
    Tunnel {
        /// WebSocket subprotocol in the response.
        outer: String,
        /// SPDY subprotocol.
        inner: String,
    },
}

impl UpgradeMode {
    /// `None` if the request is not an upgrade.
    fn of(headers: &HeaderMap, ports: bool) -> Option<UpgradeMode> {
        if !upgrade::is_upgrade(headers) {
            return None;
        }
        if !upgrade::is_websocket(headers) {
            return Some(UpgradeMode::PassThrough);
        }
        let offered = upgrade::offered(headers);
        Some(match upgrade::tunnelled(&offered) {
            Some((outer, inner)) if ports => {
                UpgradeMode::Tunnel { outer: outer.to_owned(), inner: inner.to_owned() }
            }
            _ if !ports && offered.contains(&V5) => UpgradeMode::Translate,
            _ => UpgradeMode::PassThrough,
        })
    }
}

/// Connects a client's upgrade to the runtime's streaming `url`.
pub async fn serve(mut request: Request<Incoming>, url: &str, kind: Kind) -> Response<Body> {
    let ports = matches!(kind, Kind::Ports);
    let Some(mode) = UpgradeMode::of(request.headers(), ports) else {
        return text(StatusCode::BAD_REQUEST, "Upgrade request required\n");
    };
    let (method, headers) = match &mode {
        UpgradeMode::PassThrough => (request.method().clone(), request.headers().clone()),
        UpgradeMode::Translate => (Method::POST, spdy(V4)),
        UpgradeMode::Tunnel { inner, .. } => (Method::POST, spdy(inner)),
    };
    let mut answer = match request_upgrade(url, method, headers).await {
        Ok(answer) => answer,
        Err(why) => {
            let why = format!("cannot connect to the container runtime's streaming server: {why}\n");
            return text(StatusCode::INTERNAL_SERVER_ERROR, &why);
        }
    };
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return refusal(answer).await;
    }
    let upstream = hyper::upgrade::on(&mut answer);
    let protocol = match &mode {
        UpgradeMode::PassThrough => {
            join(&mut request, async { upstream.await.map(TokioIo::new).map_err(io::Error::other) });
            return switching(answer.headers());
        }
        UpgradeMode::Translate => V5,
        UpgradeMode::Tunnel { outer, .. } => outer,
    };
    let Some(handshake) = Handshake::new(&mut request, Some(protocol)) else {
        return text(StatusCode::BAD_REQUEST, "incomplete WebSocket handshake\n");
    };
    let response = switching(handshake.headers());
    tokio::spawn(async move {
        let connected =
            futures::future::try_join(handshake.socket(), async { upstream.await.map_err(io::Error::other) });
        match (connected.await, kind) {
            (Ok((socket, upstream)), Kind::Command(options)) => {
                translate::streams(socket, TokioIo::new(upstream), options).await
            }
            (Ok((socket, upstream)), Kind::Ports) => tunnel(socket, upstream).await,
            (Err(why), _) => tracing::debug!(%why, "upgrade failed"),
        }
    });
    response
}

/// Connects a client's upgrade to a pod, for API servers without a route to pods. If the connection fails, the
/// response has status 502 and the errno as body.
pub async fn dial(mut request: Request<Incoming>, to: SocketAddr) -> Response<Body> {
    if !upgrade::is_upgrade(request.headers()) {
        return text(StatusCode::BAD_REQUEST, "Upgrade request required\n");
    }
    let connected = tokio::time::timeout(DIAL, TcpStream::connect(to)).await;
    match connected.unwrap_or_else(|_| Err(Errno::ETIMEDOUT.into())) {
        Ok(stream) => {
            let _ = stream.set_nodelay(true);
            join(&mut request, async { Ok(stream) });
            switching(request.headers())
        }
        Err(why) => text(StatusCode::BAD_GATEWAY, &why.raw_os_error().unwrap_or_default().to_string()),
    }
}

/// Splices a client's upgraded connection with another one.
fn join<S>(client: &mut Request<Incoming>, upstream: impl Future<Output = io::Result<S>> + Send + 'static)
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let downstream = hyper::upgrade::on(client);
    tokio::spawn(async move {
        let spliced =
            match futures::future::try_join(async { downstream.await.map_err(io::Error::other) }, upstream)
                .await
            {
                Ok((downstream, upstream)) => splice(TokioIo::new(downstream), upstream).await,
                Err(why) => Err(why),
            };
        if let Err(why) = spliced {
            tracing::debug!(%why, "stream closed");
        }
    });
}

/// Headers of an upgrade to SPDY.
fn spdy(protocol: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static(SPDY));
    if let Ok(protocol) = HeaderValue::from_str(protocol) {
        headers.insert(STREAM_PROTOCOL, protocol);
    }
    headers
}

/// Sends an upgrade request to a streaming URL.
async fn request_upgrade(url: &str, method: Method, headers: HeaderMap) -> io::Result<Response<Incoming>> {
    let bad = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let uri: http::Uri = url.parse().map_err(|_| bad("not a URL"))?;
    let host = uri.host().ok_or_else(|| bad("a URL without a host"))?;
    let is_tls = uri.scheme() == Some(&http::uri::Scheme::HTTPS);
    let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let plain_host = host.trim_matches(['[', ']']);
    let stream = TcpStream::connect((plain_host, port)).await?;
    stream.set_nodelay(true)?;
    let path = uri.path_and_query().map_or("/", |p| p.as_str());
    let mut request =
        Request::builder().method(method).uri(path).body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    *request.headers_mut() = headers;
    for name in [CONTENT_LENGTH, TRANSFER_ENCODING] {
        request.headers_mut().remove(name);
    }
    let authority = uri.authority().map_or(host, |a| a.as_str());
    request.headers_mut().insert(HOST, HeaderValue::from_str(authority).map_err(io::Error::other)?);
    if !is_tls {
        return send(stream, request).await;
    }
    // The runtime uses a self-signed certificate; the URL comes from its own socket.
    let config = skep_tls::unverified().map_err(io::Error::other)?;
    let name = ServerName::try_from(plain_host.to_owned()).map_err(io::Error::other)?;
    send(TlsConnector::from(config).connect(name, stream).await?, request).await
}

async fn send<S>(stream: S, request: Request<Empty<Bytes>>) -> io::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(why) = connection.with_upgrades().await {
            tracing::debug!(%why, "connection to the container runtime closed");
        }
    });
    sender.send_request(request).await.map_err(io::Error::other)
}

/// Response of the runtime if it refuses the upgrade.
async fn refusal(answer: Response<Incoming>) -> Response<Body> {
    let code = answer.status();
    let code = if code.is_success() { StatusCode::BAD_GATEWAY } else { code };
    match Limited::new(answer.into_body(), ERROR_TEXT).collect().await {
        Ok(body) => text(code, &String::from_utf8_lossy(&body.to_bytes())),
        Err(why) => text(code, &why.to_string()),
    }
}

/// Response 101 with the upgrade headers of `from`.
fn switching(from: &HeaderMap) -> Response<Body> {
    let mut out = text(StatusCode::SWITCHING_PROTOCOLS, "");
    out.headers_mut().clear();
    let is_upgrade_header = |name: &HeaderName| {
        *name == CONNECTION
            || *name == UPGRADE
            || *name == STREAM_PROTOCOL
            || *name == SEC_WEBSOCKET_PROTOCOL
            || name.as_str().starts_with("sec-websocket-")
    };
    for (name, value) in from.iter().filter(|(name, _)| is_upgrade_header(name)) {
        out.headers_mut().append(name.clone(), value.clone());
    }
    out
}

/// Tunnels SPDY through binary WebSocket messages.
async fn tunnel(socket: Socket, upstream: Upgraded) {
    let (mut reader, writer) = tokio::io::split(TokioIo::new(upstream));
    let (mut sink, mut source) = socket.split();
    let to_upstream = unwrap_messages(&mut source, writer);
    let to_client = async {
        let mut buffer = vec![0; TUNNEL];
        loop {
            let read = reader.read(&mut buffer).await?;
            let Some(part) = buffer.get(..read).filter(|part| !part.is_empty()) else { return Ok(()) };
            sink.send(Message::Binary(Bytes::copy_from_slice(part))).await.map_err(io_error)?;
        }
    };
    let ended: io::Result<()> = tokio::select! {
        ended = to_upstream => ended,
        ended = to_client => ended,
    };
    if let Err(why) = ended {
        tracing::debug!(%why, "tunnel closed");
    }
    if let Ok(socket) = sink.reunite(source) {
        websocket::end(socket).await;
    }
}

/// Writes the content of binary messages. kubectl sends each field of a SPDY frame as a message, so those that have arrived together
/// are written together.
async fn unwrap_messages(
    mut source: impl Stream<Item = Result<Message, websocket::Error>> + Unpin,
    to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut to = BufWriter::new(to);
    let ended = loop {
        let message = match source.next().now_or_never() {
            Some(message) => message,
            None => {
                to.flush().await?;
                source.next().await
            }
        };
        match message {
            Some(Ok(Message::Binary(bytes))) => to.write_all(&bytes).await?,
            Some(Ok(Message::Text(_))) => {
                break Err(io::Error::new(io::ErrorKind::InvalidData, "text message in a SPDY tunnel"));
            }
            // After a close frame, the next read answers it and ends the loop.
            Some(Ok(_)) => {}
            Some(Err(error)) => break Err(io_error(error)),
            None => break Ok(()),
        }
    };
    to.shutdown().await.and(ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(k, v)| (HeaderName::from_static(k), HeaderValue::from_static(v))).collect()
    }

    #[test]
    fn upgrade_modes() {
        let of = |upgrade: &'static str, protocols: &'static str, ports: bool| {
            let pairs =
                [("connection", "Upgrade"), ("upgrade", upgrade), ("sec-websocket-protocol", protocols)];
            UpgradeMode::of(&headers(&pairs), ports)
        };
        assert_eq!(UpgradeMode::of(&headers(&[]), false), None);
        assert_eq!(of("SPDY/3.1", "", false), Some(UpgradeMode::PassThrough));
        assert_eq!(of("websocket", "channel.k8s.io", false), Some(UpgradeMode::PassThrough));
        assert_eq!(
            of("websocket", "v4.channel.k8s.io, v5.channel.k8s.io", false),
            Some(UpgradeMode::Translate)
        );
        assert_eq!(of("websocket", "v4.channel.k8s.io", true), Some(UpgradeMode::PassThrough));
        let tunnel = UpgradeMode::Tunnel {
            outer: "SPDY/3.1+portforward.k8s.io".into(),
            inner: "portforward.k8s.io".into(),
        };
        assert_eq!(of("websocket", "SPDY/3.1+portforward.k8s.io", true), Some(tunnel));
        assert_eq!(of("websocket", "SPDY/3.1+portforward.k8s.io", false), Some(UpgradeMode::PassThrough));
    }

    #[tokio::test]
    async fn connects_to_a_runtime_with_tls() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(["x".to_owned()]).unwrap().self_signed(&key).unwrap();
        let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key.serialize_der().try_into().unwrap())
            .unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/exec/token", listener.local_addr().unwrap());
        let server = tokio::spawn(async move {
            let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            let mut request = [0; 9];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            request
        });
        let answer = request_upgrade(&url, Method::POST, spdy(V4)).await.unwrap();
        assert_eq!((answer.status().as_u16(), &server.await.unwrap()), (404, b"POST /exe"));
    }

    #[tokio::test]
    async fn tunnelled_bytes_wait_for_no_further_message_and_precede_an_error() {
        let ((client, messages), (near, mut runtime)) =
            (futures::channel::mpsc::unbounded(), tokio::io::duplex(64));
        let tunnel = tokio::spawn(unwrap_messages(messages, near));
        let send = |text: &'static str| client.unbounded_send(Ok(Message::binary(text))).unwrap();
        ["one ", "frame"].into_iter().for_each(send);
        let mut frame = [0; 9];
        runtime.read_exact(&mut frame).await.unwrap();
        send("last");
        client.unbounded_send(Err(websocket::Error::ConnectionClosed)).unwrap();
        let mut rest = String::new();
        runtime.read_to_string(&mut rest).await.unwrap();
        assert_eq!((&frame, rest.as_str()), (b"one frame", "last"));
        assert!(tunnel.await.unwrap().is_err());
    }

    #[test]
    fn response_contains_only_upgrade_headers() {
        let from = headers(&[
            ("upgrade", "SPDY/3.1"),
            ("connection", "Upgrade"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
            ("sec-websocket-accept", "x"),
            ("date", "now"),
        ]);
        let answer = switching(&from);
        assert_eq!(answer.status(), 101);
        assert_eq!(answer.headers().len(), 4);
    }
}
