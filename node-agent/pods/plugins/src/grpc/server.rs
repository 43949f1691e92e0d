//! Services on Unix sockets.

use super::authority;
use crate::grpc::rpc::Call;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::fs::{self, DirBuilder};
use std::future::ready;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use tokio::net::{UnixListener, UnixStream};
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

/// A request before it is decoded; its path says which method it is for.
pub type HttpRequest = http::Request<Incoming>;
/// An encoded response.
pub type HttpResponse = http::Response<Body>;

/// How many bytes of a connection are buffered in each direction.
const BUFFER: usize = 64 << 10;

/// Listens on a socket, whose directory is created if it is missing. A socket that an ended process has left is replaced.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o750).create(dir)?;
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => UnixListener::bind(path),
    }
}

/// Serves requests on a socket.
pub async fn serve<S, F>(listener: UnixListener, service: S)
where
    S: Fn(HttpRequest) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = HttpResponse> + Send + 'static,
{
    loop {
        let (client, _) = skep_base::accept(|| listener.accept()).await;
        tokio::spawn(connection(client, service.clone()));
    }
}

async fn connection<S, F>(client: UnixStream, service: S)
where
    S: Fn(HttpRequest) -> F + Send + Sync + 'static,
    F: Future<Output = HttpResponse> + Send + 'static,
{
    let (near, far) = tokio::io::duplex(BUFFER);
    let responses = hyper::service::service_fn(move |request| {
        let response = service(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), responses);
    let (served, relayed) = tokio::join!(serving, authority::relay(client, near));
    if let Err(error) = served {
        tracing::debug!(%error, "connection of a plugin closed");
    }
    if let Err(error) = relayed {
        tracing::debug!(%error, "connection of a plugin closed");
    }
}

/// Answers a request of this type.
pub async fn unary<C: Call>(
    request: HttpRequest,
    answer: impl Fn(C) -> Result<C::Answer, Status> + Send,
) -> HttpResponse {
    unary_async(request, move |request: C| ready(answer(request))).await
}

/// Answers a request of this type, with an answer that has to wait for something.
pub async fn unary_async<C, F>(request: HttpRequest, answer: impl Fn(C) -> F + Send) -> HttpResponse
where
    C: Call,
    F: Future<Output = Result<C::Answer, Status>> + Send,
{
    let service = service_fn(move |request: Request<C>| {
        let answer = answer(request.into_inner());
        async move { answer.await.map(Response::new) }
    });
    Grpc::new(ProstCodec::<C::Answer, C>::default()).unary(service, request).await
}

/// The answer to a method that does not exist.
pub fn unknown(request: &HttpRequest) -> HttpResponse {
    Status::unimplemented(format!("unknown method {}", request.uri().path())).into_http()
}
