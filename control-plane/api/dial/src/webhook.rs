//! Webhook client: posts JSON over HTTPS.

use crate::redirect::{MAX_REDIRECTS, clean, is_same_server, location};
use crate::{Destination, DialError, Dialer, Endpoint, Services};
use base64::Engine;
use futures::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, USER_AGENT};
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use rustls_pki_types::ServerName;
use serde_json::Value;
use skep_object::Status;
use skep_pki::tls::{self, Configurations};
use skep_registry::hooks::{Body, full};
use skep_views::FromTree as _;
use skep_views::webhooks::{ClientConfig, ServiceReference};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Default timeout.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response, in bytes.
pub const MAX_RESPONSE: usize = 16 << 20;
/// Maximum length of an error response in a message, in bytes.
const MAX_ERROR_TEXT: usize = 2048;

tokio::task_local! {
    /// The request that the current task handles.
    static REQUEST: Progress;
}

/// The time of a request.
struct Progress {
    /// When it ends.
    end: Instant,
    waits: Waits,
}

/// How long a request has waited for others than this server, in nanoseconds; clones share it.
#[derive(Clone, Debug, Default)]
pub struct Waits(Arc<AtomicU64>);

impl Waits {
    /// The sum so far.
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// Handles a request that ends after `time`. Calls of webhooks for it have at most the time that remains.
pub async fn within<F: Future>(time: Duration, waits: &Waits, handling: F) -> F::Output {
    REQUEST.scope(Progress { end: Instant::now() + time, waits: waits.clone() }, handling).await
}

/// The time for a call whose configuration allows `timeout`.
fn available(timeout: Duration) -> Duration {
    let remaining = REQUEST.try_with(|request| request.end.saturating_duration_since(Instant::now()));
    remaining.map_or(timeout, |remaining| remaining.min(timeout))
}

/// Records that the request of the current task has waited for others since `began`.
pub fn waited_since(began: Instant) {
    let add = |request: &Progress| {
        let waited = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        request.waits.0.fetch_add(waited, Ordering::Relaxed);
    };
    // Fails if the task handles no request with a time limit.
    let _ = REQUEST.try_with(add);
}

/// Why a call failed. The messages are upstream's where it has one for the case.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Invalid configuration.
    #[error("{0}")]
    Config(String),
    /// The Service has no endpoint, or connecting or sending failed.
    #[error("Post {url:?}: {why}")]
    Connect {
        /// URL of the webhook.
        url: String,
        /// The error.
        why: String,
    },
    /// Timeout.
    #[error("Post {0:?}: context deadline exceeded")]
    Timeout(String),
    /// An error response.
    #[error("{message}")]
    ErrorResponse {
        /// HTTP status code.
        code: u16,
        /// The message of a `Status` in the body, or a description of the code.
        message: String,
    },
    /// Invalid JSON in the response.
    #[error("the response is not valid JSON: {0}")]
    Malformed(#[source] serde_json::Error),
}

impl CallError {
    /// The status code of an error response; 503 for other errors.
    pub fn code(&self) -> u16 {
        match self {
            CallError::ErrorResponse { code, .. } => *code,
            _ => 503,
        }
    }
}

/// The way to aggregated API servers.
pub trait Aggregated: Send + Sync {
    /// Sends a request of this server to the one that serves its path.
    fn send_own(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Incoming>, Status>>;
}

/// Address of a webhook (`clientConfig`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// CA bundle in PEM; empty for the system's.
    authorities: Vec<u8>,
    address: Address,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    Url(Uri),
    Service { namespace: String, name: String, port: u16, path: String },
}

impl Target {
    /// Parses a `clientConfig`.
    pub fn read(config: &Value) -> Result<Self, CallError> {
        let ClientConfig { bundle, service, url } = ClientConfig::from_tree(config);
        let malformed =
            |why: &dyn std::fmt::Display| CallError::Config(format!("invalid clientConfig: {why}"));
        let bundle = base64::engine::general_purpose::STANDARD.decode(bundle);
        let authorities = bundle.map_err(|e| malformed(&e))?.trim_ascii().to_vec();
        if let Some(ServiceReference { namespace, name, port, path }) = service {
            let port = u16::try_from(port.unwrap_or(443)).map_err(|e| malformed(&e))?;
            let address = Address::Service { namespace, name, port, path: clean(&path) };
            return Ok(Target { authorities, address });
        }
        let url: Uri = url.parse().map_err(|e: http::uri::InvalidUri| malformed(&e))?;
        if url.scheme_str() != Some("https") || url.host().is_none() {
            return Err(malformed(&"the URL must begin with https:// and name a host"));
        }
        Ok(Target { authorities, address: Address::Url(url) })
    }

    /// The message of a failure, with the remedy if the CA bundle is the cause.
    fn explain(&self, failure: &DialError) -> String {
        match failure {
            DialError::Tls { why } if crate::has_unknown_authority(why) => {
                let state = if self.authorities.is_empty() { "is empty" } else { "has other CAs" };
                format!(
                    "{failure}; the webhook's caBundle {state}: add its CA, or check the program that injects it"
                )
            }
            _ => failure.to_string(),
        }
    }

    /// Host and port, as in the URL.
    fn authority(&self) -> String {
        match &self.address {
            Address::Url(url) => url.authority().map(ToString::to_string).unwrap_or_default(),
            Address::Service { namespace, name, port, .. } => format!("{name}.{namespace}.svc:{port}"),
        }
    }

    /// Whether the webhook is offered HTTP/2. As upstream, only one on this machine is: elsewhere, a single connection would bring all
    /// calls to one of its replicas.
    fn is_offered_http2(&self) -> bool {
        let Address::Url(url) = &self.address else { return false };
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Whether this is the Service of this server, by which clients also reach aggregated API servers.
    fn is_own_service(&self) -> bool {
        matches!(&self.address, Address::Service { namespace, name, port: 443, .. }
            if namespace == "default" && name == "kubernetes")
    }

    /// Host name for certificate verification, port and path. Upstream normalizes the path, and envtest relies on that: it registers
    /// `https://HOST//PATH`.
    fn parts(&self) -> (String, u16, String) {
        match &self.address {
            Address::Url(url) => {
                let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
                let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
                (host.to_owned(), url.port_u16().unwrap_or(443), clean(url.path()) + &query)
            }
            Address::Service { namespace, name, port, path } => {
                (format!("{name}.{namespace}.svc"), *port, path.clone())
            }
        }
    }
}

/// Calls webhooks.
pub struct Webhooks {
    services: Services,
    dialer: Dialer,
    /// TLS configurations by CA bundle, and by whether they offer HTTP/2.
    configurations: Configurations<(Vec<u8>, bool)>,
    /// For webhooks of aggregated API servers.
    aggregator: Option<Arc<dyn Aggregated>>,
}

impl Webhooks {
    /// Resolves Services with `services` and connects to their pods with `dialer`.
    pub fn new(services: Services, dialer: Dialer) -> Self {
        Webhooks { services, dialer, configurations: Configurations::default(), aggregator: None }
    }

    /// Also calls webhooks of aggregated API servers, whose configuration names the Service of this server.
    #[must_use]
    pub fn with_aggregator(self, aggregator: Arc<dyn Aggregated>) -> Self {
        Webhooks { aggregator: Some(aggregator), ..self }
    }

    /// Posts a request and returns the response.
    pub async fn call(
        &self,
        target: &Target,
        request_body: &Value,
        timeout: Duration,
    ) -> Result<Value, CallError> {
        let timeout = available(timeout);
        // The parameter `timeout` tells the webhook how long the server waits, rounded up.
        let (_, _, path) = target.parts();
        let separator = if path.contains('?') { '&' } else { '?' };
        let seconds = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
        let path = format!("{path}{separator}timeout={seconds}s");
        let url = format!("https://{}{path}", target.authority());
        // Boxed, because all that admission does contains this future with its connection.
        let exchange: BoxFuture<'_, _> = Box::pin(self.follow(target, request_body, &url));
        match tokio::time::timeout(timeout, exchange).await {
            Ok(done) => done,
            Err(_) => Err(CallError::Timeout(url)),
        }
    }

    /// Posts the request again after a redirect that keeps the method, such as those of web frameworks to a path with a final slash. The
    /// request, which may contain a Secret, goes to no other server.
    async fn follow(&self, target: &Target, request_body: &Value, url: &str) -> Result<Value, CallError> {
        let failed = |why: String| CallError::Connect { url: url.into(), why };
        let mut at: Uri = url.parse().map_err(|why: http::uri::InvalidUri| failed(why.to_string()))?;
        for _ in 0..MAX_REDIRECTS {
            let path = at.path_and_query().map_or("/", |path| path.as_str());
            let response = self.exchange(target, request_body, url, path).await?;
            match location(&at, response.headers())
                .filter(|_| matches!(response.status().as_u16(), 307 | 308))
            {
                Some(next) if is_same_server(&at, &next) => at = next,
                Some(next) => {
                    return Err(failed(format!(
                        "redirected to another server: put {next} into the clientConfig"
                    )));
                }
                None => return read(response, url).await,
            }
        }
        Err(failed(format!("stopped after {MAX_REDIRECTS} redirects")))
    }

    async fn exchange(
        &self,
        target: &Target,
        request_body: &Value,
        url: &str,
        path: &str,
    ) -> Result<Response<Incoming>, CallError> {
        let connect_error =
            |why: &dyn std::fmt::Display| CallError::Connect { url: url.into(), why: why.to_string() };
        let request: Request<Body> = Request::post(path)
            .header(HOST, target.authority())
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, "kube-apiserver-admission")
            .body(full(request_body.to_string()))
            .map_err(|e| connect_error(&e))?;
        if let Some(aggregator) = self.aggregator.as_ref().filter(|_| target.is_own_service()) {
            let response = aggregator.clone().send_own(request).await;
            return response
                .map_err(|status| CallError::ErrorResponse { code: status.code, message: status.message });
        }
        let (host, port, _) = target.parts();
        let endpoint = match &target.address {
            Address::Url(_) => Endpoint::other(host.clone(), port),
            Address::Service { namespace, name, .. } => {
                self.services.endpoint(namespace, name, port).map_err(|e| connect_error(&e))?
            }
        };
        let key = (target.authorities.clone(), target.is_offered_http2());
        let (authorities, offers_http2) = key.clone();
        let build = move || {
            let mut config = tls::verifying_client(&authorities)?;
            if offers_http2 {
                Arc::make_mut(&mut config).alpn_protocols.insert(0, b"h2".to_vec());
            }
            Ok(config)
        };
        let tls = self.configurations.get(&key, build).await.map_err(|e| connect_error(&e))?;
        let name = ServerName::try_from(host).map_err(|e| connect_error(&e))?;
        let to = Destination { endpoint, name, tls };
        let open = async {
            let pod = self.services.target_of(&to.endpoint);
            self.dialer.open_verified(pod, to.tls.clone().into(), to.name.clone()).await
        };
        let response = self.dialer.pool.send(&to, request, open).await;
        response.map_err(|e| connect_error(&target.explain(&e)))
    }
}

/// Reads the JSON in a response.
async fn read(response: Response<Incoming>, url: &str) -> Result<Value, CallError> {
    let code = response.status().as_u16();
    let body = Limited::new(response.into_body(), MAX_RESPONSE).collect().await;
    let body = body.map_err(|why| CallError::Connect { url: url.into(), why: why.to_string() })?.to_bytes();
    if !(200..300).contains(&code) {
        return Err(CallError::ErrorResponse { code, message: error_message(code, &body) });
    }
    serde_json::from_slice(&body).map_err(CallError::Malformed)
}

/// The version of a review (`AdmissionReview`, `ConversionReview`) to send: the first in the webhook's list that this server supports.
pub fn review_version(supported: &[String]) -> Option<&str> {
    supported.iter().map(String::as_str).find(|version| matches!(*version, "v1" | "v1beta1"))
}

/// Describes an error response as upstream's client does: by the `Status` in its body, or else by its code.
fn error_message(code: u16, body: &[u8]) -> String {
    let status: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = |key: &str| status.get(key).and_then(Value::as_str).unwrap_or_default();
    if text("kind") == "Status" && text("status") != "Success" {
        return text("message").to_owned();
    }
    let text = String::from_utf8_lossy(body.get(..MAX_ERROR_TEXT).unwrap_or(body));
    let text = text.trim();
    match code {
        400 => "the server rejected our request for an unknown reason".into(),
        401 => "the server has asked for the client to provide credentials".into(),
        403 | 406 | 415 if !text.is_empty() => text.to_owned(),
        404 => "the server could not find the requested resource".into(),
        405 => "the server does not allow this method on the requested resource".into(),
        409 => "the server reported a conflict".into(),
        422 => "the server rejected our request due to an error in our request".into(),
        429 => "the server has received too many requests and has asked us to try again later".into(),
        503 => "the server is currently unable to handle the request".into(),
        504 => "the server was unable to return a response in the time allotted, but may still be processing the request"
            .into(),
        500.. => format!("an error on the server ({text:?}) has prevented the request from succeeding"),
        _ => format!("the server responded with the status code {code} but did not return more information"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn refused_certificates_have_the_words_of_go_and_a_remedy() {
        use rustls::CertificateError::{BadSignature, Expired, UnknownIssuer};
        for (bundle, refusal, expected) in [
            ("Cg==", UnknownIssuer, "signed by unknown authority; the webhook's caBundle is empty"),
            ("Q0E=", BadSignature, "signed by unknown authority; the webhook's caBundle has other CAs"),
            ("Q0E=", Expired, "has expired or is not yet valid"),
        ] {
            let target = Target::read(&json!({"url": "https://h", "caBundle": bundle})).unwrap();
            let why = std::io::Error::other(rustls::Error::from(refusal));
            let message = target.explain(&DialError::Tls { why });
            let expected = format!("tls: failed to verify certificate: x509: certificate {expected}");
            assert!(message.starts_with(&expected), "{message}");
        }
    }

    #[test]
    fn only_webhooks_on_this_machine_are_offered_http2() {
        let is_offered = |config: Value| Target::read(&config).unwrap().is_offered_http2();
        for (host, expected) in [
            ("LocalHost", true),
            ("127.0.0.2:8443", true),
            ("[::1]", true),
            ("192.0.2.1", false),
            ("h", false),
        ] {
            assert_eq!(is_offered(json!({"url": format!("https://{host}/")})), expected, "{host}");
        }
        assert!(!is_offered(json!({"service": {"namespace": "d", "name": "localhost"}})));
    }

    #[test]
    fn first_common_review_version_is_used() {
        let of = |list: &[&str]| {
            let list: Vec<String> = list.iter().map(|v| (*v).to_owned()).collect();
            review_version(&list).map(str::to_owned)
        };
        assert_eq!(of(&["v2", "v1beta1", "v1"]).as_deref(), Some("v1beta1"));
        assert_eq!(of(&["v2"]), None);
    }

    #[tokio::test]
    async fn calls_end_with_their_request() {
        let (short, long) = (Duration::from_secs(10), Duration::from_secs(3600));
        assert_eq!(available(long), long);
        let within_long =
            within(long, &Waits::default(), async { (available(short), available(2 * long)) }).await;
        assert!(within_long.0 == short && within_long.1 <= long, "{within_long:?}");
    }

    #[tokio::test]
    async fn waits_are_added_up_for_each_request() {
        let ago = |seconds| Instant::now().checked_sub(Duration::from_secs(seconds)).unwrap();
        let (first, second) = (Waits::default(), Waits::default());
        let waiting = async {
            waited_since(ago(1));
            tokio::task::yield_now().await;
            waited_since(ago(2));
        };
        tokio::join!(within(TIMEOUT, &first, waiting), within(TIMEOUT, &second, async {}));
        waited_since(ago(1));
        assert!(first.total() >= Duration::from_secs(3) && second.total().is_zero(), "{first:?} {second:?}");
    }

    #[test]
    fn error_responses_are_described_as_by_upstreams_client() {
        let status = json!({"kind": "Status", "status": "Failure", "message": "no idea"}).to_string();
        for (code, body, wanted) in [
            (500, "oops\n", "an error on the server (\"oops\") has prevented the request from succeeding"),
            (404, "page not found", "the server could not find the requested resource"),
            (403, "go away", "go away"),
            (302, "", "the server responded with the status code 302 but did not return more information"),
            (500, status.as_str(), "no idea"),
        ] {
            assert_eq!(error_message(code, body.as_bytes()), wanted);
        }
    }

    #[test]
    fn client_config_is_parsed() {
        let parts = |config: Value| Target::read(&config).map(|t| t.parts());
        assert_eq!(
            parts(json!({"service": {"namespace": "d", "name": "s", "path": "/crdconvert", "port": 9443}}))
                .unwrap(),
            ("s.d.svc".into(), 9443, "/crdconvert".into())
        );
        assert_eq!(
            parts(json!({"service": {"namespace": "d", "name": "s"}})).unwrap(),
            ("s.d.svc".into(), 443, "/".into())
        );
        assert_eq!(
            parts(json!({"url": "https://127.0.0.1:8443/a/b?c=d"})).unwrap(),
            ("127.0.0.1".into(), 8443, "/a/b?c=d".into())
        );
        for (path, called) in [("//a", "/a"), ("/a/", "/a"), ("/a/./b/../c", "/a/c")] {
            assert_eq!(parts(json!({"url": format!("https://h{path}")})).unwrap().2, called);
            assert_eq!(parts(json!({"service": {"path": path}})).unwrap().2, called);
        }
        let is_own = |service: Value| Target::read(&json!({"service": service})).unwrap().is_own_service();
        assert!(is_own(json!({"namespace": "default", "name": "kubernetes", "path": "/apis/g/v1/reviews"})));
        assert!(!is_own(json!({"namespace": "default", "name": "kubernetes", "port": 8443})));
        assert!(!is_own(json!({"namespace": "d", "name": "kubernetes"})));
        assert!(parts(json!({"url": "http://127.0.0.1/"})).is_err());
        assert!(parts(json!({})).is_err());
        assert!(parts(json!({"caBundle": "%", "url": "https://h/"})).is_err());
        let authority = |config: Value| Target::read(&config).unwrap().authority();
        assert_eq!(authority(json!({"url": "https://h/x"})), "h");
        assert_eq!(authority(json!({"service": {"namespace": "d", "name": "s"}})), "s.d.svc:443");
    }
}
