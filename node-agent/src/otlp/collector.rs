//! Requests to an OTLP receiver. The connection is kept, so that it does not cause flows itself.

use crate::otlp_flags::Url;
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HOST, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use skep_tls::Authorities;
use std::io::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Time limit of a request, with its connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response.
const MAX_RESPONSE: usize = 64 << 10;

/// Returns the ClusterIP of a Service by namespace and name. The node's own resolver does not know the cluster's names.
pub(super) type Services = Arc<dyn Fn(&str, &str) -> Option<IpAddr> + Send + Sync>;

/// Why a request has failed.
#[derive(Debug)]
pub(super) struct Failure {
    /// The cause, without headers or the URL's query.
    pub(super) message: String,
    /// Whether the same request would fail again.
    pub(super) is_final: bool,
}

/// A connection, with the task that runs it and ends when it is dropped.
type Connection = (SendRequest<Full<Bytes>>, JoinSet<hyper::Result<()>>);

/// A receiver.
pub(super) struct Collector {
    url: Url,
    headers: Option<PathBuf>,
    services: Services,
    connection: Option<Connection>,
}

/// Compresses the body of a request.
pub(super) fn compressed(body: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    // A vector accepts all bytes.
    encoder.write_all(body).and_then(|()| encoder.finish()).unwrap_or_default().into()
}

fn read_headers(file: &Path) -> Result<HeaderMap> {
    let text = skep_client::text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let lines = text.lines().map(str::trim).zip(1..);
    let header = |(line, number): (&str, u32)| {
        let parse = |(name, value): (&str, &str)| {
            Some((HeaderName::from_str(name.trim()).ok()?, HeaderValue::from_str(value.trim()).ok()?))
        };
        line.split_once(':')
            .and_then(parse)
            .with_context(|| format!("line {number} of {} is not \"Name: value\"", file.display()))
    };
    lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(header).collect()
}

impl Collector {
    pub(super) fn new(url: Url, headers: Option<PathBuf>, services: Services) -> Self {
        Self { url, headers, services, connection: None }
    }

    /// Sends a body of [`compressed`]. Returns the number of items that the receiver rejects although it accepts the request.
    pub(super) async fn send(&mut self, body: Bytes) -> Result<u64, Failure> {
        let sent = tokio::time::timeout(TIMEOUT, self.exchange(body)).await;
        let (why, is_final) =
            match sent.ok().with_context(|| format!("no answer within {} s", TIMEOUT.as_secs())).flatten() {
                Ok((status, body)) if status.is_success() => return Ok(super::messages::rejected(&body)),
                Ok((status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _)) => {
                    (format!("{status}; check --otlp-headers-file"), true)
                }
                Ok((status @ StatusCode::NOT_FOUND, _)) => {
                    (format!("{status}; check the path, and that the receiver accepts OTLP"), true)
                }
                Ok((status, _)) => (status.to_string(), !matches!(status.as_u16(), 429 | 502..=504)),
                Err(error) => {
                    self.connection = None;
                    (format!("{error:#}"), false)
                }
            };
        let Url { host, port, uri, .. } = &self.url;
        Err(Failure { message: format!("cannot send to {host}:{port}{}: {why}", uri.path()), is_final })
    }

    async fn exchange(&mut self, body: Bytes) -> Result<(StatusCode, Bytes)> {
        let uri = &self.url.uri;
        let mut request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, uri.authority().map_or("", |authority| authority.as_str()))
            .header(USER_AGENT, "skep-agent")
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(CONTENT_ENCODING, "gzip")
            .body(Full::new(body))?;
        request
            .headers_mut()
            .extend(self.headers.as_deref().map(read_headers).transpose()?.unwrap_or_default());
        let connection = match self.connection.take().filter(|(sender, _)| !sender.is_closed()) {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let (sender, _) = self.connection.insert(connection);
        sender.ready().await?;
        let response = sender
            .send_request(request)
            .await
            .context("no valid response; the port must be that of OTLP over HTTP, not gRPC")?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
        if body.is_err() {
            self.connection = None;
        }
        Ok((status, body.map(|all| all.to_bytes()).unwrap_or_default()))
    }

    async fn connect(&self) -> Result<Connection> {
        async fn begin(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Connection> {
            let ((sender, connection), mut task) = (handshake(TokioIo::new(stream)).await?, JoinSet::new());
            task.spawn(connection);
            Ok((sender, task))
        }
        let Url { host, port, has_tls, .. } = &self.url;
        let stream = match host.split('.').collect::<Vec<_>>()[..] {
            [name, namespace, "svc", ..] => match (self.services)(namespace, name) {
                Some(address) => TcpStream::connect((address, *port)).await?,
                None => bail!("there is no Service {namespace}/{name} with a ClusterIP"),
            },
            _ => TcpStream::connect((host.as_str(), *port)).await?,
        };
        if !has_tls {
            return begin(stream).await;
        }
        let config = skep_tls::client(Authorities::system()?)?.with_no_client_auth();
        begin(
            tokio_rustls::TlsConnector::from(Arc::new(config))
                .connect(host.clone().try_into()?, stream)
                .await?,
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plain_http;
    use tokio::net::TcpListener;

    #[test]
    fn errors_of_the_headers_name_the_line_but_not_its_text() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}# keys\r\n\r\nAuthorization: Basic a:b \r\n").unwrap();
        assert_eq!(read_headers(file.path()).unwrap()["authorization"], "Basic a:b");
        std::fs::write(&file, "A: b\nkey=hunter2").unwrap();
        let error = format!("{:#}", read_headers(file.path()).unwrap_err());
        assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
    }

    #[tokio::test]
    async fn receiver_that_hangs_is_given_up_and_tried_again() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let url = format!(
            "http://a.b.svc.cluster.local:{}/v1/logs?key=hunter2",
            listener.local_addr().unwrap().port()
        );
        let services: Services =
            Arc::new(|namespace, name| ((namespace, name) == ("b", "a")).then(|| [127, 0, 0, 1].into()));
        let mut collector = Collector::new(url.parse().unwrap(), None, services);
        tokio::time::pause();
        let failure = collector.send(Bytes::new()).await.unwrap_err();
        assert!(
            !failure.is_final && failure.message.ends_with("/v1/logs: no answer within 10 s"),
            "{failure:?}"
        );
        tokio::time::resume();
        tokio::spawn(plain_http::serve(listener, |_| async { plain_http::text(StatusCode::OK, "") }));
        collector.send(Bytes::new()).await.unwrap();
    }
}
