//! Serves the messages of peers.

mod exchange;

use crate::exchange::HEAD;
use crate::protocol::{CALL, EXCHANGE, MAX_CHUNK, MAX_MESSAGE, MAX_SHORT, RawCodec, STREAM, reason};
use crate::socket::{PING, PONG, configure};
use crate::tls::{self, CurrentConfig};
use crate::{BoxFuture, Identity, PeerError};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ServerConfig;
use skep_store::{ChunkStream, PeerService};
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tonic::body::Body;
use tonic::server::{ClientStreamingService, Grpc, StreamingService, UnaryService};
use tonic::{Request, Response, Status, Streaming};

/// Timeout of TLS handshakes.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long a connection lasts after its CA was replaced, so that requests under way get their answers.
const LINGER: Duration = Duration::from_secs(1);
/// How many bytes of one request a peer may send before they are processed.
const REQUEST_WINDOW: u32 = 1 << 20;
/// The window for all requests of a connection: streams that are processed slowly must not stop other requests.
const CONNECTION_WINDOW: u32 = 16 * REQUEST_WINDOW;
/// Maximum size of a frame. Most messages fit into one, and rustls writes up to 64 KiB with one system call.
const FRAME: u32 = 63 << 10;
/// Maximum length of an error message, in characters; it is sent in a header.
const MAX_REASON: usize = 1000;

/// What answers messages.
pub(crate) trait Service: Clone + Send + Sync + 'static {
    fn answer(self, message: Bytes) -> BoxFuture<Result<Bytes, String>>;
    fn receive(self, chunks: ChunkStream) -> BoxFuture<Result<Bytes, String>>;
    /// A clone of the service for one connection.
    fn connection(&self) -> Self;
    /// Reports that the connection was closed.
    fn disconnected(&self);
}

impl Service for PeerService {
    fn answer(self, message: Bytes) -> BoxFuture<Result<Bytes, String>> {
        Box::pin(async move { PeerService::answer(&self, message).await })
    }

    fn receive(self, chunks: ChunkStream) -> BoxFuture<Result<Bytes, String>> {
        Box::pin(async move { PeerService::receive(&self, chunks).await })
    }

    fn connection(&self) -> PeerService {
        PeerService::connection(self)
    }

    fn disconnected(&self) {
        PeerService::disconnected(self);
    }
}

/// Serves the messages of peers on `listener` until `stop` completes; then all connections end at once. New connections use the
/// current identity; existing ones continue when it is renewed, unless their CA is not trusted any more.
///
/// When a peer stops waiting for an answer, the future that makes the answer is dropped.
///
/// # Errors
/// If the identity is invalid at the start.
pub async fn serve(
    listener: TcpListener,
    identity: watch::Receiver<Arc<Identity>>,
    service: PeerService,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), PeerError> {
    run(listener, identity, service, stop).await
}

pub(crate) async fn run(
    listener: TcpListener,
    identity: watch::Receiver<Arc<Identity>>,
    service: impl Service,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), PeerError> {
    let mut tls = CurrentConfig::new(identity.clone(), tls::server)?;
    let mut connections = JoinSet::new();
    tokio::pin!(stop);
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            (stream, _) = skep_base::accept(|| listener.accept()) => {
                connections.spawn(connection(stream, tls.get(), identity.clone(), service.clone()));
            }
        }
    }
    drop(listener);
    connections.shutdown().await;
    Ok(())
}

async fn connection(
    stream: TcpStream,
    tls: Arc<ServerConfig>,
    identity: watch::Receiver<Arc<Identity>>,
    service: impl Service,
) {
    if let Err(error) = configure(&stream) {
        return tracing::debug!(%error, "connection of a peer ended");
    }
    let stream = match tokio::time::timeout(HANDSHAKE, TlsAcceptor::from(tls).accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake with a peer failed"),
        Err(_) => return tracing::debug!("TLS handshake with a peer timed out"),
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let distrusted = async {
        tls::distrusted(identity, chain).await;
        tokio::time::sleep(LINGER).await;
    };
    let service = service.connection();
    let answering = service.clone();
    let answers = service_fn(move |request| {
        let response = respond(answering.clone(), request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING)
        .keep_alive_timeout(PONG)
        .initial_stream_window_size(REQUEST_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME);
    tokio::select! {
        served = builder.serve_connection(TokioIo::new(stream), answers) => {
            if let Err(error) = served {
                tracing::debug!(%error, "connection of a peer ended");
            }
        }
        () = distrusted => tracing::info!("closed the connection of a peer whose CA has been replaced"),
    }
    service.disconnected();
}

pub(crate) async fn respond(service: impl Service, request: http::Request<Incoming>) -> http::Response<Body> {
    let grpc = Grpc::new(RawCodec);
    match request.uri().path() {
        CALL => grpc.max_decoding_message_size(MAX_MESSAGE).unary(Call(service), request).await,
        EXCHANGE => {
            grpc.max_decoding_message_size(HEAD + MAX_SHORT).streaming(Exchange(service), request).await
        }
        STREAM => {
            grpc.max_decoding_message_size(MAX_CHUNK).client_streaming(Transfer(service), request).await
        }
        path => Status::unimplemented(format!("this release does not know {path}")).into_http(),
    }
}

/// The method for single messages.
struct Call<S>(S);

impl<S: Service> UnaryService<Bytes> for Call<S> {
    type Response = Bytes;
    type Future = BoxFuture<Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let answer = self.0.clone().answer(request.into_inner());
        Box::pin(async move { response(answer.await) })
    }
}

/// The method for short messages.
struct Exchange<S>(S);

impl<S: Service> StreamingService<Bytes> for Exchange<S> {
    type Response = Bytes;
    type ResponseStream = BoxStream<'static, Result<Bytes, Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        ready(Ok(Response::new(exchange::answer(self.0.clone(), request.into_inner()))))
    }
}

/// The method for messages in chunks.
struct Transfer<S>(S);

impl<S: Service> ClientStreamingService<Bytes> for Transfer<S> {
    type Response = Bytes;
    type Future = BoxFuture<Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let answer = self.0.clone().receive(chunks(request.into_inner()));
        Box::pin(async move { response(answer.await) })
    }
}

fn response(answer: Result<Bytes, String>) -> Result<Response<Bytes>, Status> {
    match answer {
        Ok(answer) => Ok(Response::new(answer)),
        Err(reason) => {
            let reason: String = reason.chars().take(MAX_REASON).collect();
            Err(Status::failed_precondition(reason))
        }
    }
}

/// The chunks before the mark of the end. Without that mark, the last item is an error.
fn chunks(messages: Streaming<Bytes>) -> ChunkStream {
    let chunks = stream::unfold(Some(messages), |messages| async move {
        let mut messages = messages?;
        match messages.message().await {
            Ok(Some(chunk)) if chunk.is_empty() => None,
            Ok(Some(chunk)) => Some((Ok(chunk), Some(messages))),
            Ok(None) => Some((Err("the sender broke off the transfer".to_owned()), None)),
            Err(status) => Some((Err(format!("the transfer failed: {}", reason(&status))), None)),
        }
    });
    Box::pin(chunks.fuse())
}
