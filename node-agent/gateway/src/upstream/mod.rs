//! Connections to backends. Each worker has pools of its own, so they need no lock.

mod http1;
mod http2;

pub(crate) use http2::Local;

use crate::endpoints::Endpoint;
use crate::refusal::Refusal;
use crate::secrets::Connector;
use crate::upload::Upload;
use crate::wire::link::Link;
use crate::wire::spelling::Spelling;
use crate::wire::stream::Stream;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http1::Exchange;
use http2::Multiplexed;
use hyper::body::{Body as _, Frame, Incoming};
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;

/// Time limit of a connection with its TLS handshake, unless the route has one.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Finds peers that have vanished, on connections without other time limits.
pub(crate) const KEEPALIVE: socket2::TcpKeepalive =
    socket2::TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(10));
/// Maximum number of idle connections of a worker to one endpoint.
const MAX_IDLE: usize = 512;
/// An idle connection is closed after so many calls of [`Pools::sweep`].
const IDLE_SWEEPS: u32 = 30;

/// The head of a request to a backend.
#[derive(Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    pub(crate) method: &'a Method,
    pub(crate) authority: &'a HeaderValue,
    pub(crate) path: &'a str,
    pub(crate) query: Option<&'a str>,
    /// Both as the client sent them, if they have bytes that only HTTP/1 can pass on without escapes.
    pub(crate) sent_target: Option<&'a [u8]>,
    /// The value of [`crate::headers::HOPS`], one digit.
    pub(crate) hops: u8,
    /// Without `Host` and those for framing.
    pub(crate) headers: &'a HeaderMap,
    pub(crate) spelling: &'a Spelling,
    /// Whether an empty body gets `Content-Length`.
    pub(crate) has_length: bool,
}

impl Outgoing<'_> {
    /// Path and query.
    pub(crate) fn target(&self) -> String {
        self.query.map_or_else(|| self.path.to_owned(), |query| format!("{}?{query}", self.path))
    }
}

/// An endpoint, and how to connect to it.
pub(crate) struct Peer<'a> {
    pub(crate) endpoint: &'a Arc<Endpoint>,
    pub(crate) is_http2: bool,
    pub(crate) tls: Option<&'a Arc<Connector>>,
    pub(crate) connect_timeout: Duration,
    /// Whether idle connections of HTTP/1.1 are passed over: after one was closed, the others probably are, too.
    pub(crate) is_retry: bool,
    /// How far the request has come, if it is given up now.
    pub(crate) reach: Cell<Reach>,
}

impl<'a> Peer<'a> {
    /// For a first attempt with HTTP/1.1.
    pub(crate) fn new(endpoint: &'a Arc<Endpoint>, tls: Option<&'a Arc<Connector>>) -> Self {
        let reach = Cell::new(Reach::Unread);
        Peer { endpoint, is_http2: false, tls, connect_timeout: CONNECT_TIMEOUT, is_retry: false, reach }
    }

    /// The key of its pool.
    fn key(&self) -> (SocketAddr, usize) {
        (self.endpoint.address, self.tls.map_or(0, |tls| Arc::as_ptr(tls).addr()))
    }

    pub(crate) async fn connect(&self) -> Result<Stream, Refusal> {
        let address = self.endpoint.address;
        let failed = |cause, error: std::io::Error| {
            tracing::debug!(%address, %error, "{cause}");
            Refusal::bad_gateway(cause)
        };
        let connect = async {
            let socket = TcpStream::connect(address)
                .await
                .map_err(|error| failed("cannot connect to the backend", error))?;
            let _ = (socket.set_nodelay(true), socket2::SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE));
            let Some(tls) = self.tls else { return Ok(Stream::Plain(socket)) };
            let handshake =
                tokio_rustls::TlsConnector::from(tls.config.clone()).connect(tls.name.clone(), socket);
            let stream = Box::pin(handshake)
                .await
                .map_err(|error| failed("the TLS handshake with the backend failed", error))?;
            Ok(Stream::Tls(Box::new(stream.into())))
        };
        let late =
            Refusal::new(StatusCode::GATEWAY_TIMEOUT, "the backend does not accept the connection in time");
        let outcome = tokio::time::timeout(self.connect_timeout, connect).await.unwrap_or(Err(late));
        self.endpoint.connected(outcome.is_ok());
        outcome
    }
}

/// Why a request has no response.
pub(crate) struct Failure {
    pub(crate) refusal: Refusal,
    pub(crate) reach: Reach,
}

/// How far a failed request has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The backend has certainly not read it.
    Unread,
    /// The connection ended without a byte of a response.
    Unanswered,
    /// The backend has or may have worked on it.
    Answered,
}

/// The body of a backend's response.
pub(crate) enum Download {
    Http1(Exchange, Spelling),
    Http2 { body: Incoming, _connection: Rc<Multiplexed> },
}

impl Download {
    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, Refusal>> {
        match self {
            Download::Http1(exchange, _) => exchange.poll_frame(context),
            Download::Http2 { body, .. } => {
                Pin::new(body).poll_frame(context).map(|frame| frame.transpose().map_err(|_| http2::FAILED))
            }
        }
    }

    /// The size of the rest, if that is known.
    pub(crate) fn remaining(&self) -> Option<u64> {
        match self {
            Download::Http1(exchange, _) => exchange.remaining(),
            // Trailers may follow the declared length.
            Download::Http2 { body, .. } => body.is_end_stream().then_some(0),
        }
    }

    /// Reads what has arrived of a body that nobody needs, so that the connection can be used again if that is all.
    pub(crate) fn discard(mut self) {
        let context = &mut Context::from_waker(std::task::Waker::noop());
        (0..8).all(|_| matches!(self.poll_frame(context), Poll::Ready(Ok(Some(_)))));
    }
}

/// The connections of a worker to one endpoint.
struct Pool {
    endpoint: Arc<Endpoint>,
    /// Keeps the address in the pool's key in use.
    _tls: Option<Arc<Connector>>,
    /// The most recently used one last, each with the value of `sweeps` at that time.
    idle: RefCell<VecDeque<(Box<Link>, u32)>>,
    multiplexed: RefCell<Vec<Rc<Multiplexed>>>,
    sweeps: Cell<u32>,
    /// The value of `sweeps` at the last request.
    used: Cell<u32>,
}

impl Pool {
    fn put(&self, link: Box<Link>) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < MAX_IDLE {
            idle.push_back((link, self.sweeps.get()));
        }
    }

    fn take(&self) -> Option<Box<Link>> {
        let mut idle = self.idle.borrow_mut();
        std::iter::from_fn(|| idle.pop_back()).find_map(|(mut link, _)| link.is_quiet().then_some(link))
    }

    fn share(&self) -> Rc<Multiplexed> {
        let mut all = self.multiplexed.borrow_mut();
        all.retain(|connection| connection.is_usable());
        all.iter().find(|connection| connection.has_room()).cloned().unwrap_or_else(|| {
            let new = Rc::<Multiplexed>::default();
            all.push(new.clone());
            new
        })
    }

    /// Closes what is not needed any more, and returns whether the pool is.
    fn sweep(&self) -> bool {
        self.sweeps.set(self.sweeps.get().wrapping_add(1));
        let is_recent = |used: u32| self.sweeps.get().wrapping_sub(used) < IDLE_SWEEPS;
        self.idle.borrow_mut().retain_mut(|(link, used)| is_recent(*used) && link.is_quiet());
        is_recent(self.used.get()) && !self.endpoint.is_removed()
    }
}

/// The pools of a worker, by the endpoint and the address of the TLS configuration.
#[derive(Default)]
pub(crate) struct Pools(RefCell<HashMap<(SocketAddr, usize), Rc<Pool>>>);

impl Pools {
    fn of(&self, peer: &Peer<'_>) -> Rc<Pool> {
        let new = || {
            let (idle, multiplexed, sweeps, used) = Default::default();
            Rc::new(Pool {
                endpoint: peer.endpoint.clone(),
                _tls: peer.tls.cloned(),
                idle,
                multiplexed,
                sweeps,
                used,
            })
        };
        let pool = self.0.borrow_mut().entry(peer.key()).or_insert_with(new).clone();
        pool.used.set(pool.sweeps.get());
        pool
    }

    /// Sends a request, and waits for the head of its response.
    pub(crate) async fn send(
        &self,
        peer: &Peer<'_>,
        request: &Outgoing<'_>,
        upload: Upload,
    ) -> Result<Response<Download>, Failure> {
        let pool = self.of(peer);
        // The rarer paths are boxed, since the size of this future is paid for each request.
        if peer.is_http2 {
            let connection = pool.share();
            let response = Box::pin(connection.send(peer, request, upload)).await?;
            return Ok(response.map(|body| Download::Http2 { body, _connection: connection }));
        }
        let link = match (!peer.is_retry).then(|| pool.take()).flatten() {
            Some(link) => link,
            None => {
                let stream = Box::pin(peer.connect()).await;
                Box::new(Link::new(stream.map_err(|refusal| Failure { refusal, reach: Reach::Unread })?))
            }
        };
        peer.reach.set(Reach::Unanswered);
        let (head, exchange) = http1::send(link, pool, request, upload).await?;
        let mut response = Response::new(Download::Http1(exchange, head.spelling));
        (*response.status_mut(), *response.headers_mut()) = (head.status, head.headers);
        Ok(response)
    }

    /// Gives no further request to the present connections of an excluded endpoint. After its return, one with unacknowledged data would
    /// stall until its next retransmission.
    pub(crate) fn forget(&self, peer: &Peer<'_>) {
        self.0.borrow_mut().remove(&peer.key());
    }

    /// Closes connections that were idle for long, and those to removed and excluded endpoints. To be called each second.
    pub(crate) fn sweep(&self, is_excluded: impl Fn(&Endpoint) -> bool) {
        self.0.borrow_mut().retain(|_, pool| pool.sweep() && !is_excluded(&pool.endpoint));
    }
}
