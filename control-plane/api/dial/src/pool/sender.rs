//! The sending side of a connection, in either version of HTTP.

use crate::Connection;
use http::header::HOST;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use skep_registry::hooks::Body;

/// Sends requests on one connection.
pub(super) enum Sender {
    /// One at a time.
    Http1(http1::SendRequest<Body>),
    /// Many at once.
    Http2(http2::SendRequest<Body>),
}

impl Sender {
    /// Starts HTTP on a connection, which a task of the current runtime then drives.
    pub(super) async fn start(connection: Connection) -> hyper::Result<Self> {
        let stream = TokioIo::new(connection.stream);
        if connection.is_http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(drive(connection));
            Ok(Sender::Http2(sender))
        } else {
            let (sender, connection) = skep_streams::http1::client().handshake(stream).await?;
            tokio::spawn(drive(connection));
            Ok(Sender::Http1(sender))
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        match self {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        match self {
            Sender::Http1(sender) => sender.is_ready(),
            Sender::Http2(sender) => sender.is_ready(),
        }
    }

    /// Whether requests use the connection at the same time.
    pub(super) fn is_shared(&self) -> bool {
        matches!(self, Sender::Http2(_))
    }

    /// A further sender for such a connection.
    pub(super) fn share(&self) -> Option<Self> {
        match self {
            Sender::Http1(_) => None,
            Sender::Http2(sender) => Some(Sender::Http2(sender.clone())),
        }
    }

    /// Sends a request whose URI is a path, and which has the header `Host`. If it was not sent, the error returns it in that form.
    pub(super) async fn send(
        &mut self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, (hyper::Error, Option<Request<Body>>)> {
        let apart = |mut error: TrySendError<Request<Body>>| {
            let unsent = error.take_message();
            (error.into_error(), unsent)
        };
        match self {
            Sender::Http1(sender) => sender.try_send_request(request).await.map_err(apart),
            Sender::Http2(sender) => {
                let (error, unsent) = match sender.try_send_request(with_host_in_uri(request)).await {
                    Ok(response) => return Ok(response),
                    Err(error) => apart(error),
                };
                Err((error, unsent.map(with_host_in_header)))
            }
        }
    }
}

async fn drive(connection: impl Future<Output = hyper::Result<()>>) {
    if let Err(why) = connection.await {
        tracing::debug!(error = %why, "connection closed with an error");
    }
}

/// The form of a request in HTTP/2.
fn with_host_in_uri(mut request: Request<Body>) -> Request<Body> {
    let mut parts = request.uri().clone().into_parts();
    parts.scheme = Some(Scheme::HTTPS);
    parts.authority =
        request.headers_mut().remove(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    request
}

/// The form of a request in HTTP/1.
fn with_host_in_header(mut request: Request<Body>) -> Request<Body> {
    let parts = request.uri().clone().into_parts();
    if let Some(host) = parts.authority.and_then(|host| host.as_str().parse().ok()) {
        request.headers_mut().insert(HOST, host);
    }
    *request.uri_mut() = parts.path_and_query.map(Uri::from).unwrap_or_default();
    request
}
