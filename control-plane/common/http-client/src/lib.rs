//! Requests to HTTP servers that are no API servers, such as those of ACME, S3 and OTLP: `reqwest` with Skep's rules for TLS, proxies
//! and limits. No redirect is followed, and no error has the URL, which may grant access.

mod proxy;
#[cfg(test)]
mod tests;

pub use proxy::Proxy;
pub use reqwest::{ClientBuilder, dns};

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use rustls::{ClientConfig, RootCertStore};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A time limit has passed.
    #[error("no answer within {} s", .0.as_secs_f32())]
    Timeout(Duration),
    /// The handshake has failed, for example because of the server's certificate.
    #[error(transparent)]
    Tls(rustls::Error),
    /// The proxy is unusable, or has not reached the server.
    #[error("the proxy (see https-proxy and HTTPS_PROXY): {0}")]
    Proxy(String),
    /// There is no connection.
    #[error("{0}")]
    Connect(String),
    /// The request is invalid, or the server has not answered it in HTTP/1.
    #[error("{0}")]
    Exchange(String),
    /// The body is incomplete or too large. The response has only the head.
    #[error("{0}")]
    Body(String, Box<Response<Bytes>>),
}

/// What a request may cost.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The time until the head of the response has arrived.
    pub head: Duration,
    /// The time until all of it has arrived.
    pub whole: Duration,
    /// The size of its body in bytes.
    pub size: usize,
}

impl Limits {
    /// One time for the whole exchange.
    pub const fn new(time: Duration, size: usize) -> Self {
        Limits { head: time, whole: time, size }
    }
}

/// A client of HTTP/1.1. Clones share its connections.
#[derive(Clone, Debug)]
pub struct Client {
    client: reqwest::Client,
    has_proxy: bool,
}

impl Client {
    /// A client that trusts the servers that `tls` accepts; without that, only `http://` works. `adjust` adds further settings.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn new(
        tls: Option<ClientConfig>,
        proxy: Option<Proxy>,
        adjust: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Result<Self, Error> {
        let trusts_nobody = || {
            let builder = ClientConfig::builder_with_provider(skep_tls::provider());
            let builder = builder.with_safe_default_protocol_versions().map_err(Error::Tls)?;
            Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
        };
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls.map_or_else(trusts_nobody, Ok)?)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy();
        let has_proxy = proxy.is_some();
        let builder = proxy.into_iter().fold(builder, |builder, proxy| builder.proxy(proxy.0));
        let client = adjust(builder).build().map_err(|error| Error::Exchange(cause(error)))?;
        Ok(Client { client, has_proxy })
    }

    /// Sends a request once, and reads the whole response.
    ///
    /// # Errors
    /// If there is none within the limits. Its status is no error.
    pub async fn send(&self, request: Request<Bytes>, limits: Limits) -> Result<Response<Bytes>, Error> {
        let (start, request) = (Instant::now(), request.try_into().map_err(|error| self.classify(error))?);
        let response = timeout_at(start + limits.head, self.client.execute(request)).await;
        let response =
            response.map_err(|_| Error::Timeout(limits.head))?.map_err(|error| self.classify(error))?;
        let (head, body) = Response::from(response).into_parts();
        let body = timeout_at(start + limits.whole, Limited::new(body, limits.size).collect()).await;
        match body.map_err(|_| Error::Timeout(limits.whole))? {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) => Err(Error::Body(
                innermost(&*error).to_string(),
                Response::from_parts(head, Bytes::new()).into(),
            )),
        }
    }

    fn classify(&self, error: reqwest::Error) -> Error {
        match innermost(&error).downcast_ref::<rustls::Error>() {
            Some(tls) => Error::Tls(tls.clone()),
            None if !error.is_connect() => Error::Exchange(cause(error)),
            None if self.has_proxy => Error::Proxy(cause(error)),
            None => Error::Connect(cause(error)),
        }
    }
}

/// "Connection refused" rather than "error sending request".
fn cause(error: reqwest::Error) -> String {
    innermost(&error.without_url()).to_string()
}

/// The last of an error's causes. An I/O error wraps its cause without naming it as its source.
fn innermost<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(wrapped) => innermost(wrapped),
        None => error.source().map_or(error, innermost),
    }
}

/// Whether a status says that the server is busy or out of reach, so that the same request may succeed later.
pub fn is_temporary(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 502..=504)
}

/// The pause that a response asks for, in seconds or until a date.
pub fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let until = || {
        let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
        Some(date.duration_since(jiff::Timestamp::now()).try_into().unwrap_or_default())
    };
    text.parse().map(Duration::from_secs).ok().or_else(until)
}
