//! Outgoing connections to node agents, pods and Service endpoints. Node addresses are routable from the server, pod addresses may
//! not be, and another machine may even have the same address. Connections to pods are therefore relayed by the agent of the
//! pod's node. The server connects to a pod directly if that agent is another kubelet, which cannot relay, and to a webhook also
//! while the agent is down.
//!
//! Webhooks and aggregated API servers get many short requests, which share connections. Every other connection serves one request
//! and its upgrade.

mod pool;
pub mod redirect;
mod service;
mod target;
pub mod webhook;

pub use pool::Destination;
pub(crate) use service::Endpoint;
pub use service::Services;
use target::authority;
pub use target::{
    ProxyName, Security, Target, agent, backend_failure, may_be_dialled, node, pod, unreachable,
};

use bytes::Bytes;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use pool::Pool;
use rustls::CertificateError;
use rustls_pki_types::ServerName;
use skep_object::Status;
use skep_pki::certificate_user;
use skep_registry::hooks::{Body, BodyError, full};
use skep_streams::http1::{self, MayEndAbruptly};
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Timeout for connecting and for TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a connection through an agent. Connecting to the agent, its TLS handshake and its connection to the pod may each
/// take [`CONNECT_TIMEOUT`].
const RELAY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a direct connection in place of a failed relay. It is short, since the pod may not be routable.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Finds machines that have vanished without closing their connections, as upstream: an idle `kubectl logs -f` would otherwise last for
/// ever. The kernel asks after 30 seconds without a packet, then every 15 seconds, and gives up after the ninth time.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(15));
/// Start of the 404 body of a Skep agent that has no such pod; other kubelets do not know the path and send another body.
const NO_POD: &[u8] = b"no pod of this node";
/// Maximum size of the response of an agent that does not relay a connection, in bytes.
const MAX_REFUSAL: usize = 1 << 20;

/// Why a request failed. The messages are those of Go's HTTP client, as upstream's.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Connecting failed.
    #[error("dial tcp {authority}: {}", go_message(why))]
    Connect {
        /// The address.
        authority: String,
        /// The error.
        why: io::Error,
    },
    /// Connecting to the agent that relays failed.
    #[error(
        "{0} (the agent of the pod's node, which relays this connection: see `skep status` on that node)"
    )]
    Relay(Box<DialError>),
    /// The address is one to which a node must not send the server.
    #[error("address not allowed")]
    Address,
    /// The TLS handshake failed.
    #[error("tls: {}", tls_message(why))]
    Tls {
        /// The error.
        why: io::Error,
    },
    /// The connection failed before the response.
    #[error("{0}")]
    Http(#[from] hyper::Error),
}

impl DialError {
    /// The answer to a client: 400 for an address that is not allowed, otherwise that of `failure`.
    pub fn status(self, failure: impl FnOnce(Self) -> Status) -> Status {
        match self {
            DialError::Address => Status::bad_request(self.to_string()),
            other => failure(other),
        }
    }
}

fn go_message(why: &io::Error) -> String {
    match why.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::TimedOut => "i/o timeout".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        _ => why.to_string(),
    }
}

/// Why a handshake has refused the server's certificate.
fn refusal(why: &io::Error) -> Option<&CertificateError> {
    match why.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(refusal) => Some(refusal),
        _ => None,
    }
}

/// A CA that was created again has the name of the former one, so its certificates fail by their signature.
fn has_unknown_authority(why: &io::Error) -> bool {
    matches!(refusal(why), Some(CertificateError::UnknownIssuer | CertificateError::BadSignature))
}

/// Manuals and programs, such as cert-manager's, recognize failures by Go's words.
fn tls_message(why: &io::Error) -> String {
    let cause = match refusal(why) {
        None => return why.to_string(),
        Some(_) if has_unknown_authority(why) => "certificate signed by unknown authority".to_owned(),
        Some(
            time @ (CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. }),
        ) => {
            format!("certificate has expired or is not yet valid: {time}")
        }
        Some(other) => other.to_string(),
    };
    format!("failed to verify certificate: x509: {cause}")
}

/// A byte stream, plain or TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// An open connection, on which no request was sent yet.
pub struct Connection {
    stream: Box<dyn Stream>,
    /// Whether the TLS handshake has chosen HTTP/2.
    is_http2: bool,
}

impl<S: Stream + 'static> From<TlsStream<S>> for Connection {
    fn from(stream: TlsStream<S>) -> Self {
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        Connection { is_http2, stream: Box::new(MayEndAbruptly(stream)) }
    }
}

/// Connects to targets.
#[derive(Clone)]
pub struct Dialer {
    agents: Arc<RwLock<TlsConnector>>,
    unverified: TlsConnector,
    pool: Arc<Pool>,
}

impl Dialer {
    /// `agents` is the TLS configuration for node agents.
    ///
    /// # Errors
    /// When TLS cannot be configured at all.
    pub fn new(agents: Arc<rustls::ClientConfig>) -> Result<Self, rustls::Error> {
        let unverified = skep_tls::unverified()?.into();
        Ok(Dialer { agents: Arc::new(RwLock::new(agents.into())), unverified, pool: Arc::default() })
    }

    /// Replaces the TLS configuration for new connections to node agents, in all clones.
    pub fn set_agents(&self, agents: Arc<rustls::ClientConfig>) {
        *self.agents.write() = agents.into();
    }

    /// Sends a request and returns the response; there is no time limit for its body or upgrade. The request's URI is a path, and
    /// the caller sets the `Host` header.
    pub async fn send(
        &self,
        target: &Target,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, DialError> {
        exchange(self.connect(target).await?, request).await
    }

    /// Sends a request that may take any time or ask for an upgrade, on a connection of its own. `services` knows the endpoint.
    pub async fn send_alone(
        &self,
        services: &Services,
        to: &Destination,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, DialError> {
        exchange(self.open(services, to).await?.stream, request).await
    }

    /// Sends a short request, on a connection that may have served others. `services` knows the endpoint.
    pub async fn send_shared(
        &self,
        services: &Services,
        to: &Destination,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, DialError> {
        self.pool.send(to, request, self.open(services, to)).await
    }

    async fn open(&self, services: &Services, to: &Destination) -> Result<Connection, DialError> {
        let stream = self.connect(&services.target_of(&to.endpoint)).await?;
        Ok(tls_handshake(&to.tls.clone().into(), to.name.clone(), stream).await?.into())
    }

    /// Opens a connection whose `tls` verifies the server, so that no other machine with its address gets a request. The connection may
    /// therefore go directly while the relaying agent is down, or has just started and does not know the pod yet.
    pub async fn open_verified(
        &self,
        target: Target,
        tls: TlsConnector,
        name: ServerName<'static>,
    ) -> Result<Connection, DialError> {
        let failure = match self.connect(&target).await {
            Ok(stream) => return Ok(tls_handshake(&tls, name, stream).await?.into()),
            Err(failure) if target.relay.is_none() => return Err(failure),
            Err(failure) => failure,
        };
        // The agent has reached the pod.
        if matches!(&failure, DialError::Connect { why, .. } if why.kind() == io::ErrorKind::ConnectionRefused)
        {
            return Err(failure);
        }
        let direct = async { tls_handshake(&tls, name, permitted_tcp(&target).await?).await };
        match tokio::time::timeout(DIRECT_TIMEOUT, direct).await {
            Ok(Ok(stream)) => Ok(stream.into()),
            _ => Err(failure),
        }
    }

    /// Opens a connection to a target.
    async fn connect(&self, target: &Target) -> Result<Box<dyn Stream>, DialError> {
        let relayed = match &target.relay {
            Some(agent) => {
                let relayed = tokio::time::timeout(RELAY_TIMEOUT, self.relayed(agent, target));
                let late = |_| DialError::Connect {
                    authority: target.authority(),
                    why: io::ErrorKind::TimedOut.into(),
                };
                relayed.await.map_err(late)??
            }
            None => None,
        };
        let stream = match relayed {
            Some(stream) => stream,
            None => Box::new(permitted_tcp(target).await?),
        };
        self.secure(target, stream).await
    }

    /// Opens a connection to a pod through the agent of its node; none if that agent cannot relay.
    async fn relayed(&self, agent: &Target, pod: &Target) -> Result<Option<Box<dyn Stream>>, DialError> {
        let failed = |why| DialError::Connect { authority: pod.authority(), why };
        let request = Request::builder()
            .uri(format!("/skep/dial/{}/{}", pod.host, pod.port))
            .header(HOST, agent.authority())
            .header(CONNECTION, "Upgrade")
            .header(UPGRADE, "tcp")
            .body(full(Bytes::new()))
            .map_err(|why| failed(io::Error::other(why)))?;
        let stream = permitted_tcp(agent).await.map_err(|failure| match failure {
            DialError::Connect { .. } => DialError::Relay(failure.into()),
            other => other,
        })?;
        let stream = self.secure(agent, Box::new(stream)).await?;
        let mut answer = exchange(stream, request).await?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Some(Box::new(TokioIo::new(hyper::upgrade::on(&mut answer).await?))));
        }
        let code = answer.status();
        let body = Limited::new(answer.into_body(), MAX_REFUSAL).collect().await;
        let body = body.map_err(|why| failed(io::Error::other(why)))?.to_bytes();
        if code == StatusCode::NOT_FOUND {
            return if body.starts_with(NO_POD) {
                Err(failed(io::ErrorKind::HostUnreachable.into()))
            } else {
                Ok(None)
            };
        }
        let number = str::from_utf8(&body).ok().and_then(|text| text.parse().ok());
        Err(failed(match number.filter(|_| code == StatusCode::BAD_GATEWAY) {
            Some(number) => io::Error::from_raw_os_error(number),
            None => io::Error::other(format!("the agent of the pod's node returned {code}")),
        }))
    }

    async fn secure(&self, target: &Target, stream: Box<dyn Stream>) -> Result<Box<dyn Stream>, DialError> {
        let tls = match target.security {
            Security::Plain | Security::Node { secure: false } => return Ok(stream),
            Security::Unverified | Security::Node { secure: true } => self.unverified.clone(),
            Security::Agent(_) | Security::Server => self.agents.read().clone(),
        };
        let name = ServerName::try_from(target.host.clone())
            .map_err(|why| DialError::Tls { why: io::Error::other(why) })?;
        let stream = tls_handshake(&tls, name, stream).await?;
        if let Security::Agent(node) = &target.security {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let found = chain.first().and_then(certificate_user).map(|user| user.name).unwrap_or_default();
            if found.strip_prefix("system:node:") != Some(node.as_str()) {
                let why = format!(
                    "the certificate at {} is that of {found:?}, not of system:node:{node}: check the address and port in the status of \
                     the Node",
                    target.authority()
                );
                return Err(DialError::Tls { why: io::Error::other(why) });
            }
        }
        Ok(Connection::from(stream).stream)
    }
}

/// Connects to a target if all addresses of its host are permitted. A name is resolved once, so the checked addresses are those used.
async fn permitted_tcp(target: &Target) -> Result<TcpStream, DialError> {
    let refused = |why: io::Error| DialError::Connect { authority: target.authority(), why };
    let found = with_timeout(tokio::net::lookup_host((target.host.as_str(), target.port))).await;
    let addresses: Vec<SocketAddr> = found.map_err(refused)?.collect();
    if !addresses.iter().all(|address| target.security.permits(address.ip())) {
        return Err(DialError::Address);
    }
    open_tcp(addresses.as_slice()).await.map_err(refused)
}

/// Opens a TCP connection.
pub async fn tcp(host: &str, port: u16) -> Result<TcpStream, DialError> {
    open_tcp((host, port)).await.map_err(|why| DialError::Connect { authority: authority(host, port), why })
}

async fn open_tcp(to: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let stream = with_timeout(TcpStream::connect(to)).await?;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
    Ok(stream)
}

/// Sends one request over TLS on a new connection. `name` must be in the server's certificate if the configuration verifies it.
pub async fn exchange_tls<S: Stream + 'static>(
    tls: &TlsConnector,
    name: ServerName<'static>,
    stream: S,
    request: Request<Body>,
) -> Result<Response<Incoming>, DialError> {
    exchange(Connection::from(tls_handshake(tls, name, stream).await?).stream, request).await
}

async fn tls_handshake<S: Stream>(
    tls: &TlsConnector,
    name: ServerName<'static>,
    stream: S,
) -> Result<TlsStream<S>, DialError> {
    with_timeout(tls.connect(name, stream)).await.map_err(|why| DialError::Tls { why })
}

async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(CONNECT_TIMEOUT, work).await.map_err(late).and_then(|done| done)
}

/// Sends one request on a new connection.
async fn exchange(stream: Box<dyn Stream>, request: Request<Body>) -> Result<Response<Incoming>, DialError> {
    let (mut sender, connection) = http1::client().handshake(TokioIo::new(stream)).await?;
    tokio::spawn(async move {
        if let Err(why) = connection.with_upgrades().await {
            tracing::debug!(error = %why, "connection closed with an error");
        }
    });
    Ok(sender.send_request(request).await?)
}

/// Converts a received response into one to send.
pub fn incoming(response: Response<Incoming>) -> Response<Body> {
    response.map(|body| body.map_err(BodyError::from).boxed_unsync())
}
