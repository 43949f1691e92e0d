//! API servers for tests, on 127.0.0.1 with real TLS and HTTP/2.

use super::{Config, Credentials, NEEDS_QUORUM};
use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use rcgen::{CertificateParams, Issuer, KeyPair};
use serde_json::Value;
use skep_testing::wait::until;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

/// The CA of a cluster.
pub(crate) struct Authority {
    pub(crate) pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Authority { pem: params.self_signed(&key).unwrap().pem(), issuer: Issuer::new(params, key) }
    }

    pub(crate) fn certify(&self, names: &[&str]) -> (rcgen::Certificate, KeyPair) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let key = KeyPair::generate().unwrap();
        (CertificateParams::new(names).unwrap().signed_by(&key, &self.issuer).unwrap(), key)
    }

    /// The TLS side of an API server.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let (certificate, key) = self.certify(&["127.0.0.1", "kubernetes"]);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key.into())
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }

    /// The configuration of a client that knows one server.
    pub(crate) fn config(&self, server: SocketAddr) -> Config {
        Config::new(format!("https://{server}"), self.pem.clone(), Credentials::Anonymous)
    }
}

/// The answer to a request.
pub(crate) enum Answer {
    /// A complete response with this code.
    Json(u16, Value),
    /// The first events of a watch that does not end.
    Events(Vec<Value>),
    /// No response at all.
    Silence,
}

/// A running API server.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Server {
    /// Starts a server on a free port. `answer` gets the method and the path of each request: `GET /api/v1/pods?limit=1`, with
    /// ` (quorum)` after those that need one.
    pub(crate) async fn start(
        authority: &Authority,
        answer: impl Fn(&str) -> Answer + Send + Sync + 'static,
    ) -> Self {
        Server::start_at(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), authority, answer).await
    }

    pub(crate) async fn start_at(
        address: SocketAddr,
        authority: &Authority,
        answer: impl Fn(&str) -> Answer + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (acceptor, requests) = (authority.acceptor(), Arc::<Mutex<Vec<String>>>::default());
        let (log, answer) = (requests.clone(), Arc::new(answer));
        let task = tokio::spawn(async move {
            // They end with this task.
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (acceptor, log, answer) = (acceptor.clone(), log.clone(), answer.clone());
                connections.spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = service_fn(move |request: Request<Incoming>| {
                        let path = request.uri().path_and_query().unwrap();
                        let needs_quorum = request.headers().contains_key(NEEDS_QUORUM);
                        let quorum = if needs_quorum { " (quorum)" } else { "" };
                        let line = format!("{} {path}{quorum}", request.method());
                        let response = answer(&line);
                        log.lock().push(line);
                        respond(request, response)
                    });
                    let builder = Builder::new(TokioExecutor::new());
                    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        Server { address, requests, task }
    }

    /// The requests until now.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }

    /// Closes all connections, as the end of a process does.
    pub(crate) async fn stop(&self) {
        self.task.abort();
        until("the server has stopped", async || self.task.is_finished()).await;
    }
}

async fn respond(
    request: Request<Incoming>,
    answer: Answer,
) -> Result<Response<UnsyncBoxBody<Bytes, Infallible>>, Infallible> {
    let _ = request.into_body().collect().await;
    let (code, body) = match answer {
        Answer::Json(code, value) => (code, Full::<Bytes>::from(value.to_string()).boxed_unsync()),
        Answer::Events(events) => {
            let lines: String = events.iter().map(|event| format!("{event}\n")).collect();
            let first = futures::stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from(lines)))]);
            (200, StreamBody::new(first.chain(futures::stream::pending())).boxed_unsync())
        }
        Answer::Silence => std::future::pending().await,
    };
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::from_u16(code).unwrap();
    Ok(response)
}
