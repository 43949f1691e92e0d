//! HTTP client for probes. Follows redirects on the same host.

use bytes::{Bytes, BytesMut};
use http::header::{ACCEPT, CONNECTION, CONTENT_LENGTH, HOST, LOCATION, TRANSFER_ENCODING, USER_AGENT};
use http::{HeaderName, HeaderValue, Request};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::HTTPHeader;
use skep_base::url_path;
use skep_streams::http1;
use std::fmt::{Display, Formatter};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Maximum number of requests, including redirects.
const REQUESTS: usize = 10;
/// Maximum number of bytes read of a body.
const BODY: usize = 10 << 10;

/// Error of a request with TLS to a server without.
pub(super) const NO_TLS: &str = "http: server gave HTTP response to HTTPS client";

/// URL of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) https: bool,
    /// Host name or IP, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    /// Path and query.
    pub(super) path: String,
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Path and query for the `path` of a handler. The kubelet reads that as a URL, whose scheme and host it replaces; if it is none, as a
/// path without escapes.
pub(super) fn path_and_query(given: &str) -> String {
    let url = given.split('#').next().unwrap_or_default();
    let (path, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
    let (path, query) = match path.split_once("//") {
        _ if !path.split('%').skip(1).all(is_escape) => (escaped(given, b"%?#"), ""),
        Some((scheme, rest))
            if (scheme.is_empty() && !rest.starts_with('/'))
                || (scheme.ends_with(':') && !scheme.contains('/')) =>
        {
            (rest[rest.find('/').unwrap_or(rest.len())..].to_owned(), query)
        }
        _ => (path.to_owned(), query),
    };
    format!("/{}{query}", path.strip_prefix('/').unwrap_or(&path))
}

/// A text with escapes for the bytes that no request line may have, and for some `more`.
fn escaped(text: &str, more: &[u8]) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) && !more.contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") })
        .collect()
}

impl Display for Url {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.https { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", host_and_port(&self.host, self.port), self.path)
    }
}

impl Url {
    /// Resolves a `Location` header; also returns whether it contains a host. `None` if it is not an HTTP URL.
    fn join(&self, location: &str) -> Option<(Self, bool)> {
        let location = location.split('#').next().unwrap_or_default();
        let scheme = location.split_once(':').map(|(scheme, _)| scheme).filter(|s| !s.contains(['/', '?']));
        let https = match scheme.map(str::to_ascii_lowercase).as_deref() {
            None => self.https,
            Some("http") => false,
            Some("https") => true,
            Some(_) => return None,
        };
        let after_scheme = scheme.map_or(location, |scheme| &location[scheme.len() + 1..]);
        let Some(rest) = after_scheme.strip_prefix("//") else {
            let path = if scheme.is_some() { return None } else { url_path::resolve(&self.path, location) };
            return Some((Self { path, ..self.clone() }, false));
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let authority: http::uri::Authority = authority.parse().ok()?;
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let port = authority.port_u16().unwrap_or(if https { 443 } else { 80 });
        Some((Self { https, host, port, path: url_path::resolve("/", path) }, true))
    }
}

/// Response of the last request.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    body: Incoming,
    /// Target of a redirect.
    location: Option<String>,
    /// The connection, which ends when this is dropped.
    _connection: JoinSet<hyper::Result<()>>,
}

impl Response {
    /// Reads the beginning of the body.
    pub(super) async fn text(mut self) -> String {
        let mut read = BytesMut::new();
        while read.len() < BODY
            && let Some(Ok(frame)) = self.body.frame().await
        {
            read.extend_from_slice(frame.data_ref().map_or(&[], |data| &data[..]));
        }
        read.truncate(BODY);
        String::from_utf8_lossy(&read).into_owned()
    }
}

/// Sends a GET request and follows redirects on the same host. Returns a redirect as the response if it leads
/// to another host or has no `Location` header.
pub(super) async fn get(url: &Url, headers: &[HTTPHeader], agent: &str) -> Result<Response, String> {
    let (mut at, mut with_host) = (url.clone(), true);
    for _ in 0..REQUESTS {
        let response = once(&at, headers, with_host, agent).await?;
        let Some(location) = &response.location else { return Ok(response) };
        let (next, names_host) =
            at.join(location).ok_or_else(|| format!("failed to parse Location header {location:?}"))?;
        if next.host != url.host {
            return Ok(response);
        }
        // A configured Host header only applies to the original host.
        with_host &= !names_host;
        at = next;
    }
    Err(format!("stopped after {REQUESTS} redirects"))
}

async fn once(url: &Url, headers: &[HTTPHeader], with_host: bool, agent: &str) -> Result<Response, String> {
    let stream = TcpStream::connect((url.host.as_str(), url.port))
        .await
        .map_err(|e| format!("dial tcp {}: {e}", host_and_port(&url.host, url.port)))?;
    // Reset instead of TIME_WAIT: probes must not exhaust the port range.
    let _ = (stream.set_zero_linger(), stream.set_nodelay(true));
    let request = request(url, headers, with_host, agent).map_err(|e| e.to_string())?;
    if !url.https {
        return by_http1(stream, request).await.map_err(|e| e.to_string());
    }
    let mut config = Arc::unwrap_or_clone(skep_tls::unverified().map_err(|e| e.to_string())?);
    config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
    let name = rustls_pki_types::ServerName::try_from(url.host.clone()).map_err(|e| e.to_string())?;
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    let stream = stream.map_err(|e| tls_error(&e))?;
    let response = if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
        by_http2(stream, with_authority(request).map_err(|e| e.to_string())?).await
    } else {
        by_http1(stream, request).await
    };
    response.map_err(|e| e.to_string())
}

fn tls_error(error: &std::io::Error) -> String {
    let of_tls = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    match of_tls {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => NO_TLS.to_owned(),
        _ => error.to_string(),
    }
}

fn request(
    url: &Url,
    headers: &[HTTPHeader],
    with_host: bool,
    agent: &str,
) -> http::Result<Request<Empty<Bytes>>> {
    let given = |name: &HeaderName| {
        let first = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name.as_str()));
        first.map(|header| header.value.as_str())
    };
    let address = host_and_port(&url.host, url.port);
    let host = given(&HOST).filter(|host| with_host && !host.is_empty()).unwrap_or(&address);
    let mut request = Request::builder().method("GET").uri(escaped(&url.path, b"")).header(HOST, host);
    // An empty value removes these headers.
    let agent = given(&USER_AGENT).unwrap_or(agent);
    if !agent.is_empty() {
        request = request.header(USER_AGENT, agent);
    }
    if given(&ACCEPT).is_none() {
        request = request.header(ACCEPT, "*/*");
    }
    let mut skipped = vec![HOST, USER_AGENT, CONTENT_LENGTH, TRANSFER_ENCODING];
    skipped.extend((given(&ACCEPT) == Some("")).then_some(ACCEPT));
    for HTTPHeader { name, value } in headers {
        if !skipped.iter().any(|skipped| name.eq_ignore_ascii_case(skipped.as_str())) {
            request = request.header(name, value);
        }
    }
    request.body(Empty::new())
}

/// Moves the host from its header into the URL, where HTTP/2 has it.
fn with_authority(mut request: Request<Empty<Bytes>>) -> http::Result<Request<Empty<Bytes>>> {
    let host = request.headers_mut().remove(HOST);
    let url =
        http::Uri::builder().scheme("https").authority(host.as_ref().map_or(&[][..], HeaderValue::as_bytes));
    *request.uri_mut() = url.path_and_query(request.uri().to_string()).build()?;
    Ok(request)
}

async fn by_http1(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    mut request: Request<Empty<Bytes>>,
) -> hyper::Result<Response> {
    let (mut sender, connection) = http1::client().handshake(TokioIo::new(stream)).await?;
    request.headers_mut().append(CONNECTION, HeaderValue::from_static("close"));
    exchange(connection, sender.send_request(request)).await
}

async fn by_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Empty<Bytes>>,
) -> hyper::Result<Response> {
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    exchange(connection, sender.send_request(request)).await
}

/// Runs a connection for as long as its response exists.
async fn exchange(
    connection: impl Future<Output = hyper::Result<()>> + Send + 'static,
    response: impl Future<Output = hyper::Result<http::Response<Incoming>>>,
) -> hyper::Result<Response> {
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let response = response.await?;
    let status = response.status().as_u16();
    let location = response.headers().get(LOCATION).filter(|_| matches!(status, 301 | 302 | 303 | 307 | 308));
    let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    Ok(Response { status, location, body: response.into_body(), _connection: tasks })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Serves HTTP on the loopback address; `answer` returns the response to a request.
    pub(in super::super) async fn serve(
        answer: impl Fn(&str) -> String + Send + Sync + 'static,
        tls: Option<tokio_rustls::TlsAcceptor>,
    ) -> u16 {
        async fn one(
            mut stream: impl AsyncRead + AsyncWrite + Unpin,
            answer: &(dyn Fn(&str) -> String + Sync),
        ) {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                match stream.read_u8().await {
                    Ok(byte) => request.push(byte),
                    Err(_) => return,
                }
            }
            let text = answer(&String::from_utf8(request).unwrap());
            let _ = stream.write_all(text.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::task::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                match &tls {
                    None => one(stream, &answer).await,
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            one(stream, &answer).await;
                        }
                    }
                }
            }
        });
        port
    }

    fn url(text: &str) -> Url {
        let base = Url { https: false, host: "h".into(), port: 8080, path: "/a/b?q".into() };
        base.join(text).unwrap_or_else(|| panic!("{text}")).0
    }

    #[test]
    fn resolves_redirects_like_a_browser() {
        for (location, leads_to) in [
            ("/login", "http://h:8080/login"),
            ("/login?next=http://x/", "http://h:8080/login?next=http://x/"),
            ("c#part", "http://h:8080/a/c"),
            ("../c/.", "http://h:8080/c/"),
            ("?p", "http://h:8080/a/b?p"),
            ("", "http://h:8080/a/b?q"),
            ("//other/x", "http://other:80/x"),
            ("HTTPS://h", "https://h:443/"),
            ("https://h:8443?p", "https://h:8443/?p"),
            ("http://[fd00::1]:81/x", "http://[fd00::1]:81/x"),
        ] {
            assert_eq!(url(location).to_string(), leads_to, "{location}");
        }
        let base = url("/");
        assert!(base.join("ftp://h/").is_none() && base.join("mailto:x").is_none());
    }
}
