//! An HTTPS server for tests of webhooks.

use base64::Engine;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_registry::hooks::full;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// A running server.
pub(crate) struct HttpsServer {
    /// Its port on the loopback address.
    pub(crate) port: u16,
    /// Its certificate as a `caBundle`.
    pub(crate) authority: String,
    accepting: tokio::task::JoinHandle<()>,
    accepted: Arc<AtomicUsize>,
    credentials: Arc<Mutex<Vec<String>>>,
}

impl HttpsServer {
    /// The `clientConfig` of a webhook at this path.
    pub(crate) fn client_config(&self, path: &str) -> Value {
        json!({"url": format!("https://localhost:{}{path}", self.port), "caBundle": self.authority})
    }

    /// The text of a kubeconfig whose cluster is this path.
    pub(crate) fn kubeconfig(&self, path: &str) -> String {
        let server = format!("https://localhost:{}{path}", self.port);
        let cluster = json!({"server": server, "certificate-authority-data": self.authority});
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
            "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "c", "user": {}}],
        })
        .to_string()
    }

    /// The number of its connections until now.
    pub(crate) fn connections(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }

    /// The headers `Authorization` of all requests until now.
    pub(crate) fn credentials(&self) -> Vec<String> {
        self.credentials.lock().clone()
    }

    /// Accepts no more connections.
    pub(crate) async fn stop(self) {
        self.accepting.abort();
        let _ = self.accepting.await;
    }

    /// Its certificate in PEM.
    pub(crate) fn certificate(&self) -> String {
        String::from_utf8(base64::engine::general_purpose::STANDARD.decode(&self.authority).unwrap()).unwrap()
    }
}

/// Starts a server that answers each request according to its path and body: with JSON, or with a text, and `{"redirect": LOCATION}` with 307. Its certificate is for
/// `localhost` and for the Service `hook` in namespace `d`.
pub(crate) async fn https_server<A>(
    answer: impl Fn(String, Value) -> A + Clone + Send + Sync + 'static,
) -> HttpsServer
where
    A: Future<Output = Value> + Send + 'static,
{
    let names = vec!["localhost".to_owned(), "hook.d.svc".to_owned()];
    let own = rcgen::generate_simple_self_signed(names).unwrap();
    let key = rustls_pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let config =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into())
            .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let accepted = Arc::new(AtomicUsize::new(0));
    let credentials: Arc<Mutex<Vec<String>>> = Arc::default();
    let (counted, log) = (accepted.clone(), credentials.clone());
    let accepting = tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            counted.fetch_add(1, Ordering::Relaxed);
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let (answer, log) = (answer.clone(), log.clone());
            let service = service_fn(move |request: Request<Incoming>| {
                let answer = answer.clone();
                let sent = request.headers().get_all("authorization").iter();
                log.lock().extend(sent.map(|value| value.to_str().unwrap().to_owned()));
                async move {
                    let path = request.uri().path().to_owned();
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    let answer = answer(path, serde_json::from_slice(&body).unwrap_or_default()).await;
                    if let Some(to) = answer["redirect"].as_str() {
                        return Ok(Response::builder()
                            .status(307)
                            .header("location", to)
                            .body(full(""))
                            .unwrap());
                    }
                    let text = answer.as_str().map_or_else(|| answer.to_string(), str::to_owned);
                    Ok::<_, Infallible>(Response::new(full(text)))
                }
            });
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
        }
    });
    let authority = base64::engine::general_purpose::STANDARD.encode(own.cert.pem());
    HttpsServer { port, authority, accepting, accepted, credentials }
}
