//! HTTP/2 connections to peers.

mod exchange;

use self::exchange::Unsent;
use crate::protocol::{CALL, MAX_MESSAGE, MAX_SHORT, RawCodec, reason};
use crate::socket::{PING, PONG, UNSENT, configure, dial};
use crate::{BoxFuture, SERVER_NAME};
use bytes::Bytes;
use futures::{Stream, stream};
use http::Uri;
use http::uri::PathAndQuery;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::AsyncBufReadExt;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};

/// Timeout of connecting, with the TLS handshake.
const CONNECT: Duration = Duration::from_secs(5);

/// Why there is no connection, or no answer.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// The peer's machine refuses connections.
    pub(crate) refused: bool,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Failure { reason, refused: false }
    }
}

/// An open connection. Clones share it; it is closed when the last one is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    channel: Channel,
    /// For short messages.
    exchange: Arc<exchange::Client>,
}

impl Connection {
    /// Whether it can take requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.channel.0.is_closed() && self.exchange.is_open()
    }

    /// Sends a single message, which is taken when it can be sent, and returns its answer.
    pub(crate) async fn call(self, message: Arc<Unsent>) -> Result<Bytes, String> {
        let is_short = message.lock().as_ref().is_some_and(|message| message.len() <= MAX_SHORT);
        if is_short {
            return self.exchange.call(&message).await;
        }
        let message = std::iter::from_fn(move || message.lock().take());
        self.request(CALL, stream::iter(message)).await
    }

    /// Sends messages to a method, and returns its answer.
    pub(crate) async fn request(
        self,
        path: &'static str,
        messages: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<Bytes, String> {
        let request = tonic::Request::new(messages);
        let path = PathAndQuery::from_static(path);
        match self.channel.grpc().client_streaming(request, path, RawCodec).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(reason(&status)),
        }
    }
}

/// The transport of gRPC calls.
#[derive(Clone, Debug)]
pub(crate) struct Channel(SendRequest<Body>);

impl Channel {
    fn grpc(self) -> Grpc<Channel> {
        Grpc::with_origin(self, Uri::from_static("https://skep-peer")).max_decoding_message_size(MAX_MESSAGE)
    }
}

impl GrpcService<Body> for Channel {
    type ResponseBody = Incoming;
    type Error = hyper::Error;
    type Future = BoxFuture<Result<http::Response<Incoming>, hyper::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// Connects to a peer.
pub(crate) async fn connect(address: String, tls: Arc<ClientConfig>) -> Result<Connection, Failure> {
    match tokio::time::timeout(CONNECT, open(&address, tls)).await {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(error)) => {
            // TLS reports its own errors this way.
            let advice = match error.kind() {
                ErrorKind::InvalidData => {
                    "; all servers need certificates of the same peer CA and correct clocks"
                }
                _ => "",
            };
            let reason = format!("cannot connect: {error}{advice}");
            Err(Failure { reason, refused: error.kind() == ErrorKind::ConnectionRefused })
        }
        Err(_) => Err(format!("cannot connect: no response within {CONNECT:?}").into()),
    }
}

async fn open(address: &str, tls: Arc<ClientConfig>) -> io::Result<Connection> {
    let stream = dial(address).await?;
    configure(&stream)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let mut stream = TlsConnector::from(tls).connect(name, stream).await?;
    // The handshake ends before the peer has verified this side's certificate. Its first data follows afterwards.
    if stream.fill_buf().await?.is_empty() {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING)
        .keep_alive_timeout(PONG)
        .keep_alive_while_idle(true)
        .max_send_buf_size(UNSENT as usize);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "connection to a peer ended");
        }
    });
    let channel = Channel(sender);
    let exchange = exchange::Client::open(channel.clone().grpc()).await.map_err(io::Error::other)?;
    Ok(Connection { channel, exchange })
}
