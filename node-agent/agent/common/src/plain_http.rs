//! HTTP without TLS, for health checks and metrics.

use crate::status::{AgentStatus, Subject};
use crate::tasks;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use skep_pods_host::keep_alive;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;

/// Body of a response.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Response to a request.
pub type Answer = Response<Body>;

/// Responds to requests.
type Responder = Arc<dyn Fn(&Request<Incoming>) -> BoxFuture<'static, Answer> + Send + Sync>;

/// Delay before the next attempt to open a port. kube-proxy has the same health port until it is removed.
const RETRY: Duration = Duration::from_secs(1);
/// Maximum time of a connection without a stream.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The paths that take query parameters.
const TRACE: &str = "/skep/trace";
const FLOWS: &str = "/skep/flows";

/// The path of a request, with its query parameters if it takes any.
pub fn path_of(uri: &Uri) -> String {
    match (uri.path(), uri.query()) {
        (path @ (TRACE | FLOWS), Some(query)) => format!("{path}?{query}"),
        (path, _) => path.to_owned(),
    }
}

/// The query parameters in a path for traces; `None` for other paths.
pub fn trace_query(path: &str) -> Option<&str> {
    path.strip_prefix(TRACE)?.strip_prefix('?')
}

/// A response with this content type.
pub fn answer(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Answer {
    let body: Bytes = body.into();
    with_body(status, kind, Full::new(body).boxed_unsync())
}

/// A successful response that lasts until the client leaves, or the stream ends.
pub fn stream(kind: &'static str, parts: impl Stream<Item = Bytes> + Send + 'static) -> Answer {
    let frames = parts.map(|part| Ok::<_, Infallible>(Frame::data(part)));
    with_body(StatusCode::OK, kind, StreamBody::new(frames).boxed_unsync())
}

fn with_body(status: StatusCode, kind: &'static str, body: Body) -> Answer {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A response in plain text.
pub fn text(status: StatusCode, body: &str) -> Answer {
    answer(status, "text/plain; charset=utf-8", body.to_owned())
}

/// The response for unknown paths.
pub fn not_found() -> Answer {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// The response to the question whether the agent runs.
pub async fn liveness(path: String) -> Answer {
    match path.as_str() {
        "/healthz" | "/livez" | "/readyz" => text(StatusCode::OK, "ok"),
        _ => not_found(),
    }
}

/// Opens the first of these addresses that the machine supports, with retries. A port in use is a problem of `subject` that names
/// `flag`.
pub async fn listen(
    addresses: &[SocketAddr],
    flag: &str,
    subject: Subject,
    status: &AgentStatus,
) -> TcpListener {
    let mut reported = None;
    loop {
        match TcpListener::bind(addresses).await {
            Ok(listener) => {
                status.set_problems(subject, vec![]);
                return listener;
            }
            Err(error) => {
                let port = addresses.first().map(SocketAddr::port).unwrap_or_default();
                let why = format!("cannot open port {port}: {error}; choose another one with {flag}");
                if reported.as_ref() != Some(&why) {
                    tracing::warn!("{why}");
                    status.set_problems(subject, vec![why.clone()]);
                }
                reported = Some(why);
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Serves until the future is dropped; open connections go on then. `respond` gets the path of each request, see [`path_of`].
pub fn serve<R>(
    listener: TcpListener,
    respond: impl Fn(String) -> R + Send + Sync + 'static,
) -> BoxFuture<'static, ()>
where
    R: Future<Output = Answer> + Send + 'static,
{
    serve_guarded(listener, |_| None, respond)
}

/// As [`serve`], for the requests for which `refusal` has no response.
pub fn serve_guarded<R>(
    listener: TcpListener,
    refusal: impl Fn(&Request<Incoming>) -> Option<Answer> + Send + Sync + 'static,
    respond: impl Fn(String) -> R + Send + Sync + 'static,
) -> BoxFuture<'static, ()>
where
    R: Future<Output = Answer> + Send + 'static,
{
    let respond = move |request: &Request<Incoming>| -> BoxFuture<'static, Answer> {
        match refusal(request) {
            Some(refusal) => Box::pin(std::future::ready(refusal)),
            None => Box::pin(respond(path_of(request.uri()))),
        }
    };
    Box::pin(accept(listener, Arc::new(respond)))
}

async fn accept(listener: TcpListener, respond: Responder) {
    loop {
        let (stream, _) = skep_base::accept(|| listener.accept()).await;
        let respond = respond.clone();
        keep_alive(&stream);
        tasks::spawn(async move {
            let has_stream = &AtomicBool::new(false);
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let response = respond(&request);
                async move {
                    let response = response.await;
                    // Only a stream has no known length.
                    if response.body().size_hint().exact().is_none() {
                        has_stream.store(true, Ordering::Relaxed);
                    }
                    Ok::<_, Infallible>(response)
                }
            });
            let connection =
                hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            let mut connection = pin!(connection);
            let ended = tokio::time::timeout(TIMEOUT, connection.as_mut()).await;
            if ended.is_err() && has_stream.load(Ordering::Relaxed) {
                let _ = connection.await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn a_stream_ends_when_the_client_leaves() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let at = listener.local_addr().unwrap();
        let in_use = Arc::new(());
        let shared = in_use.clone();
        let respond = move |_: String| {
            // One part, and then nothing for ever.
            let shared = shared.clone();
            let parts =
                futures::stream::iter([Bytes::from_static(b"{}\n")]).chain(futures::stream::pending());
            let parts = parts.inspect(move |_| drop(shared.clone()));
            async move { stream("application/x-ndjson", parts) }
        };
        tokio::spawn(serve(listener, respond));
        let mut client = TcpStream::connect(at).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut text = Vec::new();
        while !text.ends_with(b"{}\n\r\n") {
            assert!(client.read_buf(&mut text).await.unwrap() > 0, "the stream has ended");
        }
        let owners = || Arc::strong_count(&in_use);
        let during = owners();
        drop(client);
        skep_testing::wait::until("the stream is dropped", async || owners() != during).await;
    }
}
