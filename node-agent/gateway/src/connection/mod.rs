//! One connection of a client: its TLS handshake, then HTTP or a stream to a backend, under one watchdog.

mod http1;
mod http2;

use crate::client::{Certificate, Client};
use crate::exclusion::RECENT;
use crate::origin::Preamble;
use crate::request;
use crate::secrets::ClientChain;
use crate::upstream::Peer;
use crate::wire::batch::Batched;
use crate::wire::link::Link;
use crate::wire::stream::Stream;
use bytes::Bytes;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::server::{Accepted, Acceptor};
use skep_routes::table::{Filter, Mode, Rule};
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::server::StartHandshake;

/// Maximum size of a ClientHello with its records, in bytes.
const MAX_HELLO: usize = 32 << 10;
/// Maximum size of a header of the PROXY protocol in bytes, and the time after which an incomplete one is looked at again.
const MAX_PREAMBLE: usize = 4 << 10;
const PREAMBLE_INTERVAL: Duration = Duration::from_millis(10);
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

/// What a connection turns out to be.
enum Opened {
    Http1(Stream),
    Http2(Stream),
    Terminated(Stream, Arc<Rule>),
    /// With the bytes that were read.
    Passed(Stream, Vec<u8>, Arc<Rule>),
    /// The client has left without a byte.
    Nothing,
}

/// Serves a connection until it ends. Each protocol's state is boxed, so that a connection pays for its own only.
pub(crate) async fn serve(mut client: Client, socket: TcpStream) {
    let patience = client.worker.shared.options.client_timeout / SHORT;
    let opened = timeout(patience, open(&mut client, socket)).await.unwrap_or(Err("timeout"));
    let client = Rc::new(client);
    match opened {
        Ok(Opened::Http1(stream)) => Box::pin(serve_http1(&client, stream)).await,
        Ok(Opened::Http2(stream)) => Box::pin(serve_http2(&client, stream)).await,
        Ok(Opened::Terminated(stream, rule)) => Box::pin(relay(&client, stream, &[], &rule)).await,
        Ok(Opened::Passed(socket, hello, rule)) => Box::pin(relay(&client, socket, &hello, &rule)).await,
        Ok(Opened::Nothing) => {}
        Err(reason) => client.drop_for(reason),
    }
}

/// # Errors
/// With the reason for the metric.
async fn open(client: &mut Client, mut socket: TcpStream) -> Result<Opened, &'static str> {
    if client
        .port
        .proxies
        .as_ref()
        .is_some_and(|proxies| proxies.has_protocol && proxies.include(client.address))
    {
        Box::pin(read_preamble(client, &mut socket)).await.ok_or("proxy_protocol")?;
    }
    if client.port.is_tls {
        return Box::pin(open_tls(client, socket)).await;
    }
    let mut start = [0; 3];
    Ok(match socket.peek(&mut start).await {
        Ok(3) if start == *b"PRI" => Opened::Http2(Stream::Plain(socket)),
        Ok(1..) => Opened::Http1(Stream::Plain(socket)),
        _ => Opened::Nothing,
    })
}

/// Takes a header of the PROXY protocol from the socket, if that begins with one.
async fn read_preamble(client: &mut Client, socket: &mut TcpStream) -> Option<()> {
    let mut bytes = [0; MAX_PREAMBLE];
    while let Ok(size @ 1..) = socket.peek(&mut bytes).await {
        match Preamble::of(&bytes[..size]) {
            Preamble::Incomplete if size < MAX_PREAMBLE => tokio::time::sleep(PREAMBLE_INTERVAL).await,
            Preamble::Header(length, address) => {
                address.into_iter().for_each(|address| client.set_address(address));
                return socket.read_exact(&mut bytes[..length]).await.ok().map(drop);
            }
            _ => return None,
        }
    }
    Some(())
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

async fn open_tls(client: &mut Client, mut socket: TcpStream) -> Result<Opened, &'static str> {
    let (accepted, hello) = read_hello(&mut socket).await.ok_or("handshake")?;
    let name =
        accepted.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
    let port = client.set_server_name(name.clone()).ok_or("no_route")?;
    let name = &name;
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
        Some(rule) if mode == Mode::Passthrough => Ok(Opened::Passed(Stream::Plain(socket), hello, rule)),
        rule => {
            let config = client.worker.shared.secrets.acceptor(&port, listener.map(|listener| &**listener));
            let asks = listener.is_some_and(|listener| !listener.client_authorities.is_empty());
            // A slow client must not keep an old table in memory.
            drop((port, hello));
            let handshake = StartHandshake::from_parts(accepted, socket)
                .into_stream(Arc::new(config.ok_or("handshake")?));
            let stream = handshake.await.map_err(|_| "handshake")?;
            if asks {
                client.certificate = Certificate::Asked(
                    stream.get_ref().1.peer_certificates().and_then(ClientChain::new).map(Box::new),
                );
            }
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            let stream = Stream::Tls(Box::new(stream.into()));
            Ok(match rule {
                Some(rule) => Opened::Terminated(stream, rule),
                None if is_http2 => Opened::Http2(stream),
                None => Opened::Http1(stream),
            })
        }
    }
}

async fn serve_http1(client: &Rc<Client>, stream: Stream) {
    let (must_leave, patience) = (Cell::new(false), client.worker.shared.options.client_timeout / LEAVING);
    let requests = pin!(http1::serve(client, Link::new(stream), &must_leave));
    let watched = watch(client, requests, |_, idle| must_leave.set(must_leave.get() || idle >= patience));
    let Some(Some(Link { stream, unread, .. })) = watched.await else { return };
    match client.tunnel.take() {
        Some((backend, from_backend)) => {
            Box::pin(tunnel(client, (stream, &unread), (backend, &from_backend))).await
        }
        None => Box::pin(linger(client, stream)).await,
    }
}

async fn serve_http2(client: &Rc<Client>, stream: Stream) {
    let (stream, service) = (Batched::new(stream), service_fn(|request| http2::serve(client, request)));
    let connection = pin!(http2::builder().serve_connection(TokioIo::new(&stream), service));
    let watched = pin!(watch(client, connection, |connection, _| connection.graceful_shutdown()));
    if stream.run(watched).await.flatten().is_some() {
        Box::pin(linger(client, &stream)).await;
    }
}

/// Closes a connection after its last response. A socket that is closed with unread input sends a reset, which may destroy the response
/// before the client has read it.
async fn linger(client: &Client, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    if let Ok(Ok(())) =
        timeout(client.worker.shared.options.client_timeout / LEAVING, stream.shutdown()).await
    {
        let read = |context: &mut std::task::Context<'_>| {
            let mut bytes = [std::mem::MaybeUninit::uninit(); 16 << 10];
            let mut into = ReadBuf::uninit(&mut bytes);
            let outcome = ready!(Pin::new(&mut stream).poll_read(context, &mut into));
            Poll::Ready(outcome.map(|()| (!into.filled().is_empty()).then(Bytes::new)))
        };
        client.discard(read).await;
    }
}

/// Drives a connection of HTTP, and returns its result if it has ended by itself. One timer for the connection limits all that a client can
/// delay: the head of a request, the next request, and the reading of responses. `leave` asks the client to go; it gets the time for
/// which it has been the client's turn.
async fn watch<C: Future>(
    client: &Client,
    mut connection: Pin<&mut C>,
    leave: impl Fn(Pin<&mut C>, Duration),
) -> Option<C::Output> {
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
        connection.as_mut().poll(context).map(Ok)
    });
    ended.await.inspect_err(|reason| client.drop_for(reason)).ok()
}

/// Connects a stream to an endpoint of a rule; `first` is what was read of it.
async fn relay(client: &Client, stream: Stream, first: &[u8], rule: &Arc<Rule>) {
    let (worker, began) = (&client.worker, Instant::now());
    let mut tried = Vec::new();
    let connect = async {
        let upstream = request::choose_backend(worker, rule)?.upstream.as_ref()?;
        let own = client.port_in(&worker.routing().table)?.client_certificate.clone();
        // A stream that is passed through has the client's TLS.
        let tls =
            if first.is_empty() { request::connector(worker, upstream, own.as_ref()).ok()? } else { None };
        while tried.len() < 3 {
            let lease = request::choose_endpoint(worker, upstream, &tried, RECENT).await?;
            tried.push(lease.0.address);
            let peer = Peer::new(&lease.0, tls.as_ref());
            let connect = pin!(peer.connect());
            if let Some(Ok(backend)) =
                request::unless_replaced(worker, upstream, &peer, || tried.len() < 3, connect).await
            {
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
async fn tunnel(client: &Client, one: (Stream, &[u8]), other: (Stream, &[u8])) {
    fn rewound(stream: Stream, read: &[u8]) -> impl AsyncRead + AsyncWrite {
        let (input, output) = tokio::io::split(stream);
        tokio::io::join(read.chain(input), output)
    }
    let mut copy = pin!(skep_streams::splice::splice(rewound(one.0, one.1), rewound(other.0, other.1)));
    let interval = client.worker.shared.options.client_timeout / LEAVING;
    while timeout(interval, &mut copy).await.is_err() && !client.is_stale() {}
}
