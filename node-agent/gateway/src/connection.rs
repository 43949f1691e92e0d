//! One connection of a client: its TLS handshake, then HTTP or a stream to a backend, under one watchdog.

use crate::batch::Batched;
use crate::client::Client;
use crate::request;
use crate::upstream::{CONNECT_TIMEOUT, Local, Peer, Stream};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::server::{Accepted, Acceptor};
use skep_routes::table::{Filter, Mode, Rule};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::server::{StartHandshake, TlsStream};

/// Maximum size of a request's head in bytes.
const MAX_HEAD: usize = 64 << 10;
/// Maximum size of a ClientHello with its records, in bytes.
const MAX_HELLO: usize = 32 << 10;
const MAX_STREAMS: u32 = 100;
/// For so long and so many bytes the input is read after the last response. A socket that is closed with unread input sends a reset,
/// which may destroy the response before the client has read it.
const LINGER: (Duration, u64) = (Duration::from_secs(2), 8 << 20);
/// The fatal alert `unrecognized_name`.
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Divisors of the client's time limit: for the handshake and the first request, and for all waits while connections are scarce;
const SHORT: u32 = 5;
/// for an idle connection of HTTP/1.1 that should leave, since a client that is about to send a request would lose that;
const LEAVING: u32 = 15;
/// and for the interval of the watchdog.
const TICK: u32 = 75;
/// So many more requests may be cancelled after each interval.
const CREDIT_PER_TICK: i32 = 25;

/// What follows the TLS handshake.
enum Opened {
    Http(Box<TlsStream<TcpStream>>),
    Terminated(Box<TlsStream<TcpStream>>, Arc<Rule>),
    /// With the bytes that were read.
    Passed(TcpStream, Vec<u8>, Arc<Rule>),
}

/// Serves a connection until it ends. Each protocol's state is boxed, so that a connection pays for its own only.
pub(crate) async fn serve(client: Client, socket: TcpStream) {
    let client = Rc::new(client);
    let patience = client.worker.shared.options.client_timeout / SHORT;
    if !client.port.is_tls {
        let mut start = [0; 3];
        return match timeout(patience, socket.peek(&mut start)).await {
            Ok(Ok(3)) if start == *b"PRI" => Box::pin(serve_http2(&client, socket)).await,
            Ok(Ok(1..)) => Box::pin(serve_http1(&client, socket)).await,
            Ok(_) => {}
            Err(_) => client.drop_for("timeout"),
        };
    }
    match timeout(patience, Box::pin(open(&client, socket))).await.unwrap_or(Err("timeout")) {
        Ok(Opened::Http(stream)) if stream.get_ref().1.alpn_protocol() == Some(b"h2") => {
            Box::pin(serve_http2(&client, stream)).await
        }
        Ok(Opened::Http(stream)) => Box::pin(serve_http1(&client, stream)).await,
        Ok(Opened::Terminated(stream, rule)) => Box::pin(relay(&client, stream, &[], &rule)).await,
        Ok(Opened::Passed(socket, hello, rule)) => Box::pin(relay(&client, socket, &hello, &rule)).await,
        Err(reason) => client.drop_for(reason),
    }
}

/// Reads the ClientHello with rustls, and keeps its bytes for a backend.
async fn read_hello(socket: &mut TcpStream) -> Option<(Accepted, Vec<u8>)> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::new());
    while bytes.len() < MAX_HELLO {
        let known = bytes.len();
        bytes.reserve(2048);
        socket.read_buf(&mut bytes).await.ok().filter(|read| *read > 0)?;
        let mut new = &bytes[known..];
        while !new.is_empty() {
            acceptor.read_tls(&mut new).ok().filter(|read| *read > 0)?;
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Some((accepted, bytes)),
            Ok(None) => {}
            Err((_, mut alert)) => {
                let mut answer = Vec::new();
                alert.write_all(&mut answer).ok()?;
                socket.write_all(&answer).await.ok()?;
                break;
            }
        }
    }
    None
}

/// # Errors
/// With the reason for the metric.
async fn open(client: &Client, mut socket: TcpStream) -> Result<Opened, &'static str> {
    let (accepted, hello) = read_hello(&mut socket).await.ok_or("handshake")?;
    let name =
        accepted.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
    let name = client.server_name.get_or_init(|| name);
    let port = client.port_in(&client.worker.routing().table).cloned().ok_or("no_route")?;
    let listener = port.listener(name);
    let mode = listener.map_or(Mode::Http, |listener| listener.mode);
    let entry =
        listener.filter(|_| mode != Mode::Http).and_then(|listener| listener.hosts_for(name).next()?.first());
    let rule = entry.map(|entry| entry.rule.clone());
    if listener.is_none() && port.gateway.is_some() || mode != Mode::Http && rule.is_none() {
        // Gateway API wants a connection that matches no TLSRoute to be closed without an answer.
        if port.listeners.values().all(|listener| listener.mode == Mode::Http) {
            let _ = socket.write_all(&UNRECOGNIZED_NAME).await;
        }
        return Err("no_route");
    }
    let refuses = |filter: &Filter| match filter {
        Filter::Sources(sources) => !request::admits(sources, client.address),
        _ => matches!(filter, Filter::Respond(_)),
    };
    match rule {
        Some(rule) if rule.filters.iter().any(refuses) => Err("refused"),
        Some(rule) if mode == Mode::Passthrough => Ok(Opened::Passed(socket, hello, rule)),
        rule => {
            let config = client.worker.shared.secrets.acceptor(&port, listener.map(|listener| &**listener));
            // A slow client must not keep an old table in memory.
            drop((port, hello));
            let handshake = StartHandshake::from_parts(accepted, socket)
                .into_stream(Arc::new(config.ok_or("handshake")?));
            let stream = Box::new(handshake.await.map_err(|_| "handshake")?);
            Ok(match rule {
                Some(rule) => Opened::Terminated(stream, rule),
                None => Opened::Http(stream),
            })
        }
    }
}

async fn serve_http1(client: &Rc<Client>, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut builder = http1::Builder::new();
    builder.header_read_timeout(None).max_header_size(MAX_HEAD).max_buf_size(2 * MAX_HEAD);
    let service = service_fn(|request| request::serve(client.clone(), request));
    let mut connection = builder.serve_connection(TokioIo::new(&mut stream), service);
    let patience = client.worker.shared.options.client_timeout / LEAVING;
    let leave = |connection: Pin<&mut http1::Connection<_, _>>, idle| {
        if idle >= patience {
            connection.graceful_shutdown();
        }
    };
    if !watch(client, Pin::new(&mut connection), leave).await {
        return;
    }
    let from_client = connection.into_parts().read_buf;
    match client.tunnel.take() {
        Some((backend, from_backend)) => {
            Box::pin(tunnel(client, (stream, &from_client), (backend, &from_backend))).await
        }
        None => Box::pin(linger(stream)).await,
    }
}

/// Closes a connection after its last response.
async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(LINGER.1), &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER.0, drain).await;
}

async fn serve_http2(client: &Rc<Client>, stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut builder = http2::Builder::new(Local);
    builder
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD as u32)
        .max_send_buf_size(16 << 10);
    builder.initial_stream_window_size(512 << 10).initial_connection_window_size(1 << 20);
    // A browser that leaves a page resets all its streams at once.
    builder.max_pending_accept_reset_streams(MAX_STREAMS as usize);
    let service = service_fn(|request| request::serve(client.clone(), request));
    let stream = Batched::new(stream);
    let connection = pin!(builder.serve_connection(TokioIo::new(&stream), service));
    let watched = pin!(watch(client, connection, |connection, _| connection.graceful_shutdown()));
    if stream.run(watched).await == Some(true) {
        Box::pin(linger(&stream)).await;
    }
}

/// Drives a connection of HTTP, and returns whether it has ended by itself. One timer for the connection limits all that a client can
/// delay: the head of a request, the next request, and the reading of responses. `leave` asks the client to go; it gets the time for
/// which it has been the client's turn.
async fn watch<C: Future>(
    client: &Client,
    mut connection: Pin<&mut C>,
    leave: impl Fn(Pin<&mut C>, Duration),
) -> bool {
    let (shared, began) = (&client.worker.shared, Instant::now());
    let (limit, tick) = (shared.options.client_timeout, shared.options.client_timeout / TICK);
    let mut timer = pin!(tokio::time::sleep(tick));
    let ended = poll_fn(|context| {
        while timer.as_mut().poll(context).is_ready() {
            timer.as_mut().reset(Instant::now() + tick);
            client.add_credit(CREDIT_PER_TICK);
            let progress = client.progress.get();
            let idle =
                if client.busy.get() > 0 { Duration::ZERO } else { progress.unwrap_or(began).elapsed() };
            let limit =
                if progress.is_none() || shared.admission.is_crowded() { limit / SHORT } else { limit };
            if idle > limit + 2 * tick {
                return Poll::Ready(Err("timeout"));
            } else if idle > limit || client.should_leave() {
                leave(connection.as_mut(), idle);
            }
        }
        if client.is_flooding() {
            return Poll::Ready(Err("resets"));
        }
        connection.as_mut().poll(context).map(|_| Ok(()))
    });
    ended.await.inspect_err(|reason| client.drop_for(reason)).is_ok()
}

/// Connects a stream to an endpoint of a rule; `first` is what was read of it.
async fn relay(client: &Client, stream: impl AsyncRead + AsyncWrite + Unpin, first: &[u8], rule: &Arc<Rule>) {
    let (worker, began) = (&client.worker, Instant::now());
    let mut tried = Vec::new();
    let connect = async {
        let upstream = request::choose_backend(worker, rule)?.upstream.as_ref()?;
        let own = client.port_in(&worker.routing().table)?.client_certificate.clone();
        // A stream that is passed through has the client's TLS.
        let tls =
            if first.is_empty() { request::connector(worker, upstream, own.as_ref()).ok()? } else { None };
        while tried.len() < 3 {
            let lease = worker.shared.endpoints.choose(upstream, &tried)?;
            tried.push(lease.0.address);
            let peer = Peer {
                endpoint: &lease.0,
                is_http2: false,
                tls: tls.as_ref(),
                connect_timeout: CONNECT_TIMEOUT,
                is_retry: false,
            };
            if let Ok(backend) = peer.connect().await {
                return Some(backend);
            }
        }
        None
    };
    let backend = connect.await;
    // A stream counts as a request that is upgraded.
    let status =
        if backend.is_some() { http::StatusCode::SWITCHING_PROTOCOLS } else { http::StatusCode::BAD_GATEWAY };
    worker.tally.count(Some(rule), tried.last().copied(), status, began.elapsed());
    worker.log(|line| {
        line.word("client", Some(client.address)).word("protocol", Some("TLS"));
        line.text("host", client.server_name.get().map_or(&[], String::as_bytes))
            .number("status", status.as_u16());
        line.word("route", Some(&rule.route)).word("endpoint", tried.last());
    });
    if let Some(backend) = backend {
        tunnel(client, (stream, first), (backend, &[])).await;
    }
}

/// Copies between two streams, each with what was read of it, until they end or the client's port is gone.
async fn tunnel(client: &Client, one: (impl AsyncRead + AsyncWrite + Unpin, &[u8]), other: (Stream, &[u8])) {
    fn rewound(stream: impl AsyncRead + AsyncWrite, read: &[u8]) -> impl AsyncRead + AsyncWrite {
        let (input, output) = tokio::io::split(stream);
        tokio::io::join(read.chain(input), output)
    }
    let mut copy = pin!(skep_streams::splice::splice(rewound(one.0, one.1), rewound(other.0, other.1)));
    let interval = client.worker.shared.options.client_timeout / LEAVING;
    while timeout(interval, &mut copy).await.is_err() && !client.is_stale() {}
}
