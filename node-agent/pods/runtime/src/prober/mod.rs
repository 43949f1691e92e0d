//! Executes probes and lifecycle hooks: commands in the container, HTTP, TCP and gRPC.

mod http;

use self::http::Url;
use crate::cri::Runtime;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, HTTPHeader};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use skep_pods_lifecycle::pod::observed::Outcome;
use skep_pods_lifecycle::pod::probe::Kind;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

/// How often a probe is tried while its handler cannot run.
const ATTEMPTS: usize = 3;
/// Maximum number of bytes of a command's output in messages.
const OUTPUT_MAX: usize = 10 << 10;
/// Name of the agent in requests of probes.
const USER_AGENT: &str = concat!("kube-probe/", skep_object::kubernetes_version!());

/// Handler of a probe or hook.
#[derive(Debug, Clone, Copy)]
pub enum Handler<'a> {
    /// Run a command in the container.
    Exec(&'a [String]),
    /// Send an HTTP request.
    Http(&'a HTTPGetAction),
    /// Open a TCP connection.
    Tcp(&'a IntOrString, Option<&'a str>),
    /// Call the gRPC health service.
    Grpc(i32, &'a str),
    /// Sleep for some seconds.
    Sleep(i64),
}

/// Result of a handler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerResult {
    /// Success or failure.
    pub outcome: Outcome,
    /// Output or error; a warning in case of success.
    pub text: String,
    /// The handler could not run, because the runtime does not respond or the handler is invalid. The result
    /// says nothing about the container.
    pub is_unknown: bool,
}

fn ok() -> HandlerResult {
    HandlerResult { outcome: Outcome::Success, text: String::new(), is_unknown: false }
}

fn bad(text: impl Into<String>) -> HandlerResult {
    HandlerResult { outcome: Outcome::Failure, text: text.into(), is_unknown: false }
}

fn unknown(text: impl Into<String>) -> HandlerResult {
    HandlerResult { is_unknown: true, ..bad(text) }
}

/// Resolves a port number or name.
pub fn port(p: &IntOrString, c: &Container) -> Option<u16> {
    match p {
        IntOrString::Int(n) => u16::try_from(*n).ok().filter(|n| *n > 0),
        IntOrString::String(s) => c
            .ports
            .iter()
            .flatten()
            .find(|x| x.name.as_deref() == Some(s))
            .and_then(|x| u16::try_from(x.container_port).ok())
            .or_else(|| s.parse().ok()),
    }
}

/// Runs the handler of a lifecycle hook. Any HTTP response is a success. `timeout` does not apply to commands: they run until they end,
/// or their container does.
pub async fn run(
    rt: &Runtime,
    c: &Container,
    container_id: &str,
    ip: &str,
    h: Handler<'_>,
    timeout: Duration,
) -> HandlerResult {
    let result = async {
        match h {
            Handler::Http(a) => match url(a, c, ip) {
                None => unknown("port not found"),
                Some(url) => http_hook(url, a.http_headers.as_deref().unwrap_or_default()).await,
            },
            _ => run_handler(rt, c, container_id, ip, h, Duration::ZERO).await,
        }
    };
    if matches!(h, Handler::Exec(_)) {
        return result.await;
    }
    tokio::time::timeout(timeout, result).await.unwrap_or_else(|_| bad(timeout_message(h, c, ip, timeout)))
}

/// Sends the request of a hook. Any response is a success. As in the kubelet, a server without TLS gets a request without it.
async fn http_hook(mut url: Url, headers: &[HTTPHeader]) -> HandlerResult {
    const AGENT: &str = concat!("kube-lifecycle/", skep_object::kubernetes_version!());
    let failed = |url: &Url, error: String| bad(format!("Get \"{url}\": {error}"));
    match http::get(&url, headers, AGENT).await {
        Ok(response) => {
            response.text().await;
            return ok();
        }
        Err(error) if error != http::NO_TLS => return failed(&url, error),
        Err(_) => url.https = false,
    }
    let is_open = |header: &&HTTPHeader| !header.name.eq_ignore_ascii_case("authorization");
    let headers: Vec<HTTPHeader> = headers.iter().filter(is_open).cloned().collect();
    match http::get(&url, &headers, AGENT).await {
        Ok(response) => {
            response.text().await;
            let text = format!("the server of the hook {url} has no TLS: use the scheme HTTP");
            HandlerResult { text, ..ok() }
        }
        Err(error) => failed(&url, error),
    }
}

/// Runs the handler of a probe; again if it could not run.
pub async fn probe(
    rt: &Runtime,
    c: &Container,
    container_id: &str,
    ip: &str,
    h: Handler<'_>,
    timeout: Duration,
) -> HandlerResult {
    let mut result = probe_once(rt, c, container_id, ip, h, timeout).await;
    for _ in 1..ATTEMPTS {
        if !result.is_unknown {
            break;
        }
        result = probe_once(rt, c, container_id, ip, h, timeout).await;
    }
    result
}

async fn probe_once(
    rt: &Runtime,
    c: &Container,
    container_id: &str,
    ip: &str,
    h: Handler<'_>,
    timeout: Duration,
) -> HandlerResult {
    let result = run_handler(rt, c, container_id, ip, h, timeout);
    if matches!(h, Handler::Exec(_) | Handler::Http(_)) {
        // They enforce the timeout themselves. If the runtime does not, it is late, not the command.
        return result.await;
    }
    tokio::time::timeout(timeout, result).await.unwrap_or_else(|_| bad(timeout_message(h, c, ip, timeout)))
}

/// Message for a timeout.
fn timeout_message(h: Handler<'_>, c: &Container, ip: &str, timeout: Duration) -> String {
    let url = if let Handler::Http(a) = h { url(a, c, ip) } else { None };
    match (h, url) {
        (_, Some(url)) => no_response(&url),
        (Handler::Exec(cmd), _) => {
            format!("command timed out: {:?} timed out after {}s", cmd.join(" "), timeout.as_secs())
        }
        _ => format!("timed out after {}s", timeout.as_secs()),
    }
}

fn no_response(url: &Url) -> String {
    format!("Get \"{url}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)")
}

async fn run_handler(
    rt: &Runtime,
    c: &Container,
    container_id: &str,
    ip: &str,
    h: Handler<'_>,
    timeout: Duration,
) -> HandlerResult {
    match h {
        Handler::Exec(cmd) => match rt.exec_sync(container_id, cmd.to_vec(), timeout).await {
            Ok((0, _)) => ok(),
            Ok((code, mut out)) => {
                out.truncate(OUTPUT_MAX);
                let text = String::from_utf8_lossy(&out).into_owned();
                bad(if text.is_empty() { format!("command exited with code {code}") } else { text })
            }
            // Not all runtimes have the code for that.
            Err(e) if e.code == tonic::Code::DeadlineExceeded || e.message.contains("timeout") => {
                bad(timeout_message(h, c, ip, timeout))
            }
            Err(e) => unknown(e.to_string()),
        },
        Handler::Http(a) => match url(a, c, ip) {
            None => unknown("port not found"),
            Some(url) => http_get(&url, a, timeout).await,
        },
        Handler::Tcp(p, host) => {
            let Some(p) = port(p, c) else { return unknown("port not found") };
            let host = host.filter(|h| !h.is_empty()).unwrap_or(ip);
            match TcpStream::connect((host, p)).await {
                Ok(s) => {
                    // Reset instead of TIME_WAIT: probes must not exhaust the port range.
                    let _ = s.set_zero_linger();
                    ok()
                }
                Err(e) => bad(format!("dial tcp {host}:{p}: {e}")),
            }
        }
        Handler::Grpc(p, service) => grpc(ip, p, service).await,
        Handler::Sleep(s) => {
            tokio::time::sleep(Duration::from_secs(u64::try_from(s).unwrap_or(0))).await;
            ok()
        }
    }
}

/// URL of an HTTP handler; `None` if the container has no port with that name.
fn url(a: &HTTPGetAction, c: &Container, ip: &str) -> Option<Url> {
    Some(Url {
        https: a.scheme.as_deref() == Some("HTTPS"),
        host: a.host.as_deref().filter(|h| !h.is_empty()).unwrap_or(ip).to_owned(),
        port: port(&a.port, c)?,
        path: http::path_and_query(a.path.as_deref().unwrap_or_default()),
    })
}

async fn http_get(url: &Url, a: &HTTPGetAction, timeout: Duration) -> HandlerResult {
    let (headers, end) = (a.http_headers.as_deref().unwrap_or_default(), Instant::now() + timeout);
    let response = match timeout_at(end, http::get(url, headers, USER_AGENT)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return bad(format!("Get \"{url}\": {error}")),
        Err(_) => return bad(no_response(url)),
    };
    match (response.status, timeout_at(end, response.text()).await) {
        // As in the kubelet, which restarts no container for that.
        (_, Err(_)) => {
            unknown("context deadline exceeded (Client.Timeout or context cancellation while reading body)")
        }
        (200..300, _) => ok(),
        // The redirect leads to another host, which says nothing about the container.
        (300..400, Ok(body)) => {
            HandlerResult { text: format!("Probe terminated redirects, Response body: {body}"), ..ok() }
        }
        (status, _) => bad(format!("HTTP probe failed with statuscode: {status}")),
    }
}

/// Labels of a probe in metrics.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// Namespace of the pod.
    pub namespace: String,
    /// Its name.
    pub pod: String,
    /// Its uid.
    pub uid: String,
    /// Name of the container.
    pub container: String,
    /// Id of the container.
    pub id: String,
    /// Kind of probe.
    pub kind: Kind,
}

/// Number of successful and failed runs of each probe.
#[derive(Debug, Default)]
pub struct ProbeCounters(parking_lot::Mutex<BTreeMap<Key, [u64; 2]>>);

impl ProbeCounters {
    /// Counts a result.
    pub fn count(&self, key: &Key, outcome: Outcome) {
        let at = match outcome {
            Outcome::Success => 0,
            Outcome::Failure => 1,
        };
        if let Some(count) = self.0.lock().entry(key.clone()).or_default().get_mut(at) {
            *count += 1;
        }
    }

    /// Removes a probe whose container is deleted.
    pub fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }

    /// Calls `show` for each probe, ordered by namespace and pod.
    pub fn each(&self, mut show: impl FnMut(&Key, &[u64; 2])) {
        self.0.lock().iter().for_each(|(key, counts)| show(key, counts));
    }
}

/// Messages of `grpc.health.v1.Health/Check`.
mod health {
    /// `HealthCheckRequest`.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Request {
        #[prost(string, tag = "1")]
        pub(super) service: String,
    }

    /// `HealthCheckResponse`.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(super) struct Response {
        #[prost(int32, tag = "1")]
        pub(super) status: i32,
    }
}

async fn grpc(ip: &str, port: i32, service: &str) -> HandlerResult {
    let at = if ip.contains(':') { format!("http://[{ip}]:{port}") } else { format!("http://{ip}:{port}") };
    let endpoint = tonic::transport::Endpoint::from_shared(at.clone());
    let endpoint = match endpoint.and_then(|endpoint| endpoint.user_agent(USER_AGENT)) {
        Ok(e) => e,
        Err(e) => return bad(e.to_string()),
    };
    let channel = match endpoint.connect().await {
        Ok(c) => c,
        Err(e) => return bad(format!("timeout: failed to connect service {at:?}: {e}")),
    };
    let mut client = tonic::client::Grpc::new(channel);
    if let Err(e) = client.ready().await {
        return bad(e.to_string());
    }
    let codec = tonic_prost::ProstCodec::<health::Request, health::Response>::default();
    let path = ::http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let request = tonic::Request::new(health::Request { service: service.to_owned() });
    match client.unary(request, path, codec).await {
        Ok(r) if r.get_ref().status == 1 => ok(),
        Ok(r) => {
            let word = match r.get_ref().status {
                2 => "NOT_SERVING",
                3 => "SERVICE_UNKNOWN",
                _ => "UNKNOWN",
            };
            bad(format!("service unhealthy (responded with {word:?})"))
        }
        Err(e) if e.code() == tonic::Code::Unimplemented => bad(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}",
            e.message()
        )),
        Err(e) => bad(format!("error: health rpc probe failed: {}", e.message())),
    }
}

#[cfg(test)]
mod tests {
    use super::http::tests::serve;
    use super::*;
    use serde_json::json;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn probe_http(port: u16, more: serde_json::Value) -> HandlerResult {
        let timeout = Duration::from_secs(120);
        let mut action = json!({"port": port, "path": "/"});
        action.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let action: HTTPGetAction = serde_json::from_value(action).unwrap();
        http_get(&url(&action, &Container::default(), "127.0.0.1").unwrap(), &action, timeout).await
    }

    fn redirect(to: &str) -> String {
        format!("HTTP/1.1 302 Found\r\nLocation: {to}\r\nContent-Length: 4\r\n\r\nmove")
    }

    fn status(code: u16) -> String {
        format!("HTTP/1.1 {code} X\r\nContent-Length: 0\r\n\r\n")
    }

    #[tokio::test]
    async fn unresponsive_runtime_gives_no_result() {
        let runtime = Runtime::new("unix:///nonexistent/containerd.sock").unwrap();
        let (container, command) = (Container::default(), ["true".to_owned()]);
        let second = Duration::from_secs(1);
        let answer = probe(&runtime, &container, "c", "127.0.0.1", Handler::Exec(&command), second).await;
        assert!(answer.is_unknown, "{answer:?}");
    }

    #[tokio::test]
    async fn hook_reaches_a_server_without_tls() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request[..length]).to_ascii_lowercase();
                // Without TLS, others could read the header.
                if !request.contains("authorization") {
                    let _ = stream.write_all(status(400).as_bytes()).await;
                }
            }
        });
        let headers = json!([{"name": "Authorization", "value": "secret"}]);
        let action = json!({"port": port, "scheme": "HTTPS", "httpHeaders": headers});
        let action: HTTPGetAction = serde_json::from_value(action).unwrap();
        let runtime = Runtime::new("unix:///nonexistent/containerd.sock").unwrap();
        let (container, limit) = (Container::default(), Duration::from_secs(10));
        let hook = Handler::Http(&action);
        let answer = run(&runtime, &container, "c", "127.0.0.1", hook, limit).await;
        assert_eq!(answer.outcome, Outcome::Success, "{answer:?}");
        assert!(answer.text.contains("has no TLS"), "{answer:?}");
    }

    #[tokio::test]
    async fn redirect_to_a_failing_page_is_a_failure() {
        let port = serve(
            |request| match request.split(' ').nth(1) {
                Some("/") => redirect("/error"),
                Some("/error") => status(500),
                Some("/fine") => redirect("fine/page?a=b"),
                Some("/fine/page?a=b") => status(204),
                Some("/round") => redirect("/round"),
                _ => status(404),
            },
            None,
        )
        .await;
        assert_eq!(probe_http(port, json!({})).await, bad("HTTP probe failed with statuscode: 500"));
        assert_eq!(probe_http(port, json!({"path": "fine"})).await, ok());
        let round = probe_http(port, json!({"path": "/round"})).await;
        assert!(round.outcome == Outcome::Failure && round.text.ends_with("stopped after 10 redirects"));
    }

    #[tokio::test]
    async fn redirect_to_another_host_is_a_success_with_a_warning() {
        // Nothing listens there, so the probe would fail if it followed the redirect.
        let other = tokio::net::TcpSocket::new_v4().unwrap();
        other.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let location = format!("http://{}/", other.local_addr().unwrap());
        let port = serve(move |_| redirect(&location), None).await;
        let warning = "Probe terminated redirects, Response body: move".to_owned();
        assert_eq!(probe_http(port, json!({})).await, HandlerResult { text: warning, ..ok() });
    }

    #[tokio::test]
    async fn empty_header_removes_the_default() {
        let answer = |request: &str| {
            let has_accept = request.to_ascii_lowercase().contains("accept:");
            status(if has_accept { 400 } else { 200 })
        };
        let port = serve(answer, None).await;
        let headers = json!({"httpHeaders": [{"name": "Accept", "value": ""}]});
        assert_eq!(probe_http(port, headers).await, ok());
        assert_eq!(probe_http(port, json!({})).await, bad("HTTP probe failed with statuscode: 400"));
    }

    #[tokio::test]
    async fn host_header_is_not_sent_to_another_host() {
        let port = serve(
            |request| {
                let host = request.lines().find(|l| l.to_ascii_lowercase().starts_with("host:")).unwrap();
                let host = host.split_once(": ").unwrap().1;
                match request.split(' ').nth(1) {
                    Some("/") if host == "app" => redirect("/relative"),
                    Some("/relative") if host == "app" => {
                        let own = request.lines().find_map(|l| l.strip_prefix("X-Port: ")).unwrap();
                        redirect(&format!("http://127.0.0.1:{own}/absolute"))
                    }
                    Some("/absolute") if host.starts_with("127.0.0.1:") => status(200),
                    _ => status(400),
                }
            },
            None,
        )
        .await;
        let headers = json!({"httpHeaders": [
            {"name": "Host", "value": "app"}, {"name": "X-Port", "value": port.to_string()}]});
        assert_eq!(probe_http(port, headers).await, ok());
    }

    /// A self-signed X.509 v1 certificate and its private key.
    const VERSION_1: (&str, &str) = (
        "MIIBFzCBvwIUeS5d/xSIhwmiUjq5EP5YGb+q6gAwCgYIKoZIzj0EAwIwDjEMMAoGA1UEAwwDb2xkMCAXDTI2MTIyMDAxNDY1NVoY\
         DzIxMjYxMTI2MDE0NjU1WjAOMQwwCgYDVQQDDANvbGQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAR3azcvjMCLVNbbzSFod8FO\
         jV0cj+9liMpAwp6PrqxBM4m52PqewAA0M58e7OpVGpmpq/nr9pJ5u7ucJ1RsMH/HMAoGCCqGSM49BAMCA0cAMEQCIEW5XLJB4Tjx\
         yo/eX9HxwEWiu/aPt2PFDoGnPP4iEDjgAiAPlTilO0TJlbqQpE5f0XQ0/tPFbehjs+aalSQemfPozQ==",
        "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgY2W3QGYDlpInUX4nzWXpfzVnfwsCRDTKSPu6XdQEVBqhRANCAAR3\
         azcvjMCLVNbbzSFod8FOjV0cj+9liMpAwp6PrqxBM4m52PqewAA0M58e7OpVGpmpq/nr9pJ5u7ucJ1RsMH/H",
    );

    fn tls_server(version: &'static rustls::SupportedProtocolVersion) -> rustls::ServerConfig {
        use base64::{Engine, engine::general_purpose::STANDARD};
        let [certificate, key] = [VERSION_1.0, VERSION_1.1].map(|text| STANDARD.decode(text).unwrap());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = provider.key_provider.load_private_key(key.try_into().unwrap()).unwrap();
        let pair = rustls::sign::CertifiedKey::new(vec![certificate.into()], key);
        rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(pair)))
    }

    #[tokio::test]
    async fn x509_version_1_certificate_is_accepted() {
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let port = serve(|_| status(200), Some(Arc::new(tls_server(version)).into())).await;
            assert_eq!(probe_http(port, json!({"scheme": "HTTPS"})).await, ok());
        }
    }

    #[tokio::test]
    async fn server_with_only_http2_is_probed() {
        use hyper_util::rt::{TokioExecutor, TokioIo};
        let mut config = tls_server(&rustls::version::TLS13);
        config.alpn_protocols = vec![b"h2".into()];
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));
            loop {
                let stream = tls.accept(listener.accept().await.unwrap().0).await.unwrap();
                let answer = hyper::service::service_fn(|request: ::http::Request<_>| async move {
                    let expected = request.headers()["x-url"].to_str().unwrap();
                    let code = if request.uri() == expected { 200 } else { 404 };
                    ::http::Response::builder().status(code).body(String::new())
                });
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), answer));
            }
        });
        for (host, authority) in [("app", "app".to_owned()), ("", format!("127.0.0.1:{port}"))] {
            let url = format!("https://{authority}/ready?a=b");
            let headers = json!([{"name": "Host", "value": host}, {"name": "X-Url", "value": url}]);
            let action = json!({"scheme": "HTTPS", "path": "/ready?a=b", "httpHeaders": headers});
            assert_eq!(probe_http(port, action).await, ok(), "{host}");
        }
    }

    /// The request of a probe, with `ADDRESS` for that of the server.
    async fn request_of(action: serde_json::Value) -> String {
        let (sender, requests) = std::sync::mpsc::channel();
        let port =
            serve(move |request| sender.send(request.to_owned()).map(|()| status(200)).unwrap(), None).await;
        assert_eq!(probe_http(port, action).await, ok());
        requests.recv().unwrap().replace(&format!("127.0.0.1:{port}"), "ADDRESS")
    }

    #[tokio::test]
    async fn headers_are_those_of_the_kubelet() {
        for (given, sent) in [
            (&[("Host", "")][..], &["Host: ADDRESS"][..]),
            (&[("host", "a"), ("Host", "b")], &["Host: a"]),
            (&[("User-Agent", "a"), ("User-Agent", "b")], &["User-Agent: a"]),
            (&[("User-Agent", "")], &[]),
            (&[("Accept", "a"), ("Accept", "b")], &["Accept: a", "Accept: b"]),
            (&[("Content-Length", "5")], &[]),
            (&[("Transfer-Encoding", "chunked")], &[]),
        ] {
            let headers: Vec<_> =
                given.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
            let request = request_of(json!({"httpHeaders": headers})).await;
            let name = given[0].0.to_ascii_lowercase();
            let lines = request.lines().filter(|line| line.to_ascii_lowercase().starts_with(&name));
            assert_eq!(lines.collect::<Vec<_>>(), sent, "{given:?}");
        }
    }

    #[tokio::test]
    async fn paths_are_read_as_by_the_kubelet() {
        for (path, target) in [
            ("", "/"),
            ("health?a=%zz", "/health?a=%zz"),
            ("/health check/ü", "/health%20check/%C3%BC"),
            ("/a%2Fb#part", "/a%2Fb"),
            ("/100%?a", "/100%25%3Fa"),
            ("http://localhost:1/health?a", "/health?a"),
            ("//health", "/"),
            ("///a//b", "///a//b"),
            ("/to/http://a/b", "/to/http://a/b"),
        ] {
            let request = request_of(json!({"path": path})).await;
            assert_eq!(request.split(' ').nth(1), Some(target), "{path}");
        }
    }

    #[tokio::test]
    async fn a_response_may_have_a_thousand_headers() {
        for (count, outcome) in [(1000, Outcome::Success), (1001, Outcome::Failure)] {
            let response = format!("HTTP/1.1 200 OK\r\n{}\r\n", "Set-Cookie: a=b\r\n".repeat(count));
            let answer = probe_http(serve(move |_| response.clone(), None).await, json!({})).await;
            assert_eq!(answer.outcome, outcome, "{answer:?}");
        }
    }

    #[tokio::test]
    async fn a_late_head_is_a_failure_and_a_late_body_is_no_result() {
        for (sent, is_unknown) in [("", false), ("HTTP/1.1 200 OK\r\n\r\n", true)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let server = async {
                let mut stream = listener.accept().await.unwrap().0;
                stream.read_u8().await.unwrap();
                stream.write_all(sent.as_bytes()).await.unwrap();
                // From now on, the time jumps whenever the probe waits.
                tokio::time::sleep(Duration::from_millis(10)).await;
                tokio::time::pause();
                stream
            };
            let (answer, _open) = tokio::join!(probe_http(port, json!({})), server);
            tokio::time::resume();
            assert!(answer.text.contains("context deadline exceeded"), "{answer:?}");
            assert_eq!((answer.outcome, answer.is_unknown), (Outcome::Failure, is_unknown));
        }
    }

    #[tokio::test]
    async fn simple_servers_get_capitals_and_may_send_what_go_reads() {
        let many = "Set-Cookie: a=b\r\n".repeat(120);
        for headers in ["", "X-List: a,\r\n b\r\n", "X-Name : a\r\n", "Server Name: a\r\n", &many] {
            let response = format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: 0\r\n\r\n");
            let answer = move |request: &str| {
                let has_capitals = request.contains("\nHost: ") && request.contains("\nUser-Agent: ");
                if has_capitals { response.clone() } else { status(400) }
            };
            assert_eq!(probe_http(serve(answer, None).await, json!({})).await, ok(), "{headers}");
        }
    }
}
