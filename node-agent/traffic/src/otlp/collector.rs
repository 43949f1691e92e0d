//! Requests to an OTLP receiver. The connection is kept, so that it does not cause flows itself.

use super::flags::Url;
use super::messages;
use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Request, Response, StatusCode};
use skep_base::Backoff;
use skep_http_client::{Client, Error, Limits, Proxy, dns, is_temporary, retry_after};
use skep_object::budget::cut;
use skep_tls::Authorities;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const LIMITS: Limits = Limits::new(Duration::from_secs(10), 64 << 10);
/// Pauses after failures, unless the receiver asks for a longer one.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(30));
/// The longest pause that a receiver can ask for.
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Returns the ClusterIP of a Service by namespace and name. The node's own resolver does not know the cluster's names.
pub(super) type Services = Arc<dyn Fn(&str, &str) -> Option<IpAddr> + Send + Sync>;

/// Why a request has failed.
#[derive(Debug)]
pub(super) struct Failure {
    /// The cause, without headers or the URL's query.
    pub(super) message: String,
    /// Whether the same request would fail again.
    pub(super) is_final: bool,
    /// The number of rejected items, if the receiver has accepted the request.
    pub(super) rejected: Option<u64>,
}

/// Namespace and name of the Service that a host name stands for.
fn service_of(host: &str) -> Option<(&str, &str)> {
    let [name, namespace, "svc", ..] = host.split('.').collect::<Vec<_>>()[..] else { return None };
    Some((namespace, name))
}

/// Resolves the names of Services.
struct ClusterIps(Services);

impl dns::Resolve for ClusterIps {
    fn resolve(&self, host: dns::Name) -> dns::Resolving {
        let (namespace, name) = service_of(host.as_str()).unwrap_or_default();
        let found = match (self.0)(namespace, name) {
            Some(ip) => Ok(Box::new(std::iter::once(SocketAddr::new(ip, 0))) as dns::Addrs),
            None => Err(format!("there is no Service {namespace}/{name} with a ClusterIP").into()),
        };
        Box::pin(std::future::ready(found))
    }
}

/// A receiver.
pub(super) struct Collector {
    url: Url,
    headers: Option<PathBuf>,
    services: Services,
    /// Made again after a failure, with the CAs that the machine trusts then.
    client: Option<Client>,
    /// Number of requests in a row that were not accepted.
    failures: u32,
    /// The end of the pause after the last of them.
    next: Instant,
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

/// A receiver's message as the end of a line.
fn quoted(message: &str) -> String {
    if message.trim().is_empty() { String::new() } else { format!(": {:?}", cut(message.trim(), 200)) }
}

/// Why a response is no success. A refusal of credentials may repeat them, so its message is left out.
fn refusal(response: &Response<Bytes>) -> String {
    let (status, body) = (response.status(), response.body());
    let is_text =
        response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"));
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => format!("{status}; check --otlp-headers-file"),
        StatusCode::NOT_FOUND => format!("{status}; check the path, and that the receiver accepts OTLP"),
        _ if is_text => format!("{status}{}", quoted(&String::from_utf8_lossy(body))),
        _ => format!("{status}{}", quoted(&messages::reason(body))),
    }
}

impl Collector {
    pub(super) fn new(url: Url, headers: Option<PathBuf>, services: Services) -> Self {
        Self { url, headers, services, client: None, failures: 0, next: Instant::now() }
    }

    /// The time from which the next request may be sent.
    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// Sends a body of [`compressed`].
    pub(super) async fn send(&mut self, body: Bytes) -> Result<(), Failure> {
        let (why, is_final, rejected) = match self.exchange(body).await {
            Ok(response) if response.status().is_success() => {
                self.failures = 0;
                let (count @ 1.., message) = messages::rejected(response.body()) else { return Ok(()) };
                (
                    format!("the receiver has rejected {count} of the items{}", quoted(&message)),
                    true,
                    Some(count),
                )
            }
            Ok(response) => {
                self.pause(retry_after(response.headers()).unwrap_or_default());
                (refusal(&response), !is_temporary(response.status()), None)
            }
            Err(error) => {
                self.client = None;
                self.pause(Duration::ZERO);
                (format!("{error:#}"), false, None)
            }
        };
        let Url { host, port, uri, .. } = &self.url;
        Err(Failure {
            message: format!("cannot send to {host}:{port}{}: {why}", uri.path()),
            is_final,
            rejected,
        })
    }

    fn pause(&mut self, asked: Duration) {
        self.next = Instant::now() + asked.clamp(RETRY.delay(self.failures), MAX_PAUSE);
        self.failures = self.failures.saturating_add(1);
    }

    async fn exchange(&mut self, body: Bytes) -> Result<Response<Bytes>> {
        let mut request = Request::post(&self.url.uri)
            .header(USER_AGENT, "skep-agent")
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(CONTENT_ENCODING, "gzip")
            .body(body)?;
        request
            .headers_mut()
            .extend(self.headers.as_deref().map(read_headers).transpose()?.unwrap_or_default());
        let client = self.client.take().map_or_else(|| self.new_client(Proxy::of_environment), Ok)?;
        match self.client.insert(client).send(request, LIMITS).await {
            Ok(response) => Ok(response),
            // The status decides.
            Err(Error::Body(_, head)) => Ok(*head),
            Err(Error::Exchange(why)) => {
                Err(anyhow!("no valid response; the port must be that of OTLP over HTTP, not gRPC: {why}"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// A client, with the proxy that `proxy_for` chooses for a receiver with TLS outside the cluster.
    fn new_client(&self, proxy_for: impl Fn(&str) -> Result<Option<Proxy>, Error>) -> Result<Client> {
        let Url { host, has_tls, .. } = &self.url;
        let is_service = service_of(host).is_some();
        let tls =
            has_tls.then(|| anyhow::Ok(skep_tls::client(Authorities::system()?)?.with_no_client_auth()));
        let proxy = if *has_tls && !is_service { proxy_for(host)? } else { None };
        Ok(Client::new(tls.transpose()?, proxy, |builder| {
            let builder = builder.pool_idle_timeout(None).tcp_keepalive(None);
            if is_service { builder.dns_resolver(ClusterIps(self.services.clone())) } else { builder }
        })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_agent_common::plain_http;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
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

    #[tokio::test]
    async fn a_refusal_has_the_message_of_the_receiver_and_the_pause_that_it_asks_for() {
        const PROTOBUF: &str = "application/x-protobuf";
        for (status, kind, body, asked, ending, pause) in [
            (200_u16, PROTOBUF, "\x0a\x07\x08\x02\x12\x03old", "", "2 of the items: \"old\"", 0),
            (429, PROTOBUF, "\x08\x08\x12\x04slow", "90", "Requests: \"slow\"", 90),
            (503, "text/html", "<html>", "18446744073709551615", "Unavailable", 600),
            (400, "text/plain", "a\nb\n", "soon", r#"Request: "a\nb""#, 5),
            (401, "text/plain", "hunter2", "0", "check --otlp-headers-file", 5),
        ] {
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
            let url = format!("http://{}/v1/metrics", listener.local_addr().unwrap());
            tokio::spawn(plain_http::serve(listener, move |_| async move {
                let mut answer = plain_http::answer(status.try_into().unwrap(), kind, body);
                answer.headers_mut().insert("retry-after", HeaderValue::from_static(asked));
                answer
            }));
            let before = Instant::now();
            let mut collector = Collector::new(url.parse().unwrap(), None, Arc::new(|_, _| None));
            let failure = collector.send(Bytes::new()).await.unwrap_err();
            assert!(failure.message.ends_with(ending), "{failure:?}");
            let pause = Duration::from_secs(pause);
            assert!((before + pause..=Instant::now() + pause).contains(&collector.next()), "{status}");
        }
    }

    #[tokio::test]
    async fn a_receiver_with_tls_is_reached_through_the_proxy() {
        let proxy = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let receiver = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = receiver.local_addr().unwrap();
        let mut collector = Collector::new(
            format!("https://{address}/v1/logs").parse().unwrap(),
            None,
            Arc::new(|_, _| None),
        );
        let url = format!("http://{}", proxy.local_addr().unwrap());
        collector.client = Some(collector.new_client(|_| Proxy::at(&url).map(Some)).unwrap());
        let asked = tokio::spawn(async move {
            let (mut stream, mut line) = (BufReader::new(proxy.accept().await.unwrap().0), String::new());
            stream.read_line(&mut line).await.unwrap();
            stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await.unwrap();
            line
        });
        let failure = collector.send(Bytes::new()).await.unwrap_err();
        assert!(failure.message.contains("the proxy"), "{failure:?}");
        assert_eq!(asked.await.unwrap(), format!("CONNECT {address} HTTP/1.1\r\n"));
    }
}
