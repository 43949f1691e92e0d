//! UDP and TCP sockets. Clients take turns, and share a limited number of connections.

use crate::core::cost::MAX_QUERY;
use crate::core::queues::Queues;
use crate::handler::{Action, Handler};
use crate::protocol::Transport;
use crate::shares::{Share, Shares};
use nix::sys::socket::sockopt::{RcvBuf, RcvBufForce};
use nix::sys::socket::{getsockopt, setsockopt};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

/// Open connections, as [`Shares`].
const CONNECTIONS: usize = 512;
/// Timeout for receiving a query or sending a response.
const IDLE: Duration = Duration::from_secs(10);
/// Size of the buffer for received datagrams: thousands of queries come at once when many pods start. The kernel's default
/// has room for less than 300, and clients repeat a lost query after five seconds.
const RECEIVE_BUFFER: usize = 1 << 20;
/// Delay after a failed call.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of datagrams that are read between two responses.
const BATCH: usize = 1024;
/// How long the loop for datagrams keeps its thread from other tasks.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Enlarges the buffer for received datagrams: with `CAP_NET_ADMIN` beyond the system's limit (`net.core.rmem_max`).
pub(crate) fn enlarge_buffer(socket: &UdpSocket) {
    if getsockopt(socket, RcvBuf).is_ok_and(|size| size >= RECEIVE_BUFFER) {
        return;
    }
    let enlarged = setsockopt(socket, RcvBufForce, &RECEIVE_BUFFER);
    if let Err(error) = enlarged.or_else(|_| setsockopt(socket, RcvBuf, &RECEIVE_BUFFER)) {
        tracing::debug!(%error, "cannot enlarge the buffer for queries");
    }
}

/// Serves UDP forever. Queries for the zone are answered immediately; the forwarder limits the number of
/// others.
///
/// # Errors
/// At the start, if the process may open no more files.
pub async fn serve_udp(socket: UdpSocket, handler: Arc<Handler>) -> io::Result<()> {
    // Asks the kernel each time. The runtime learns of new datagrams only while it is idle.
    let direct = std::net::UdpSocket::from(socket.as_fd().try_clone_to_owned()?);
    let socket = Arc::new(socket);
    // Longer queries are cut, and still too long.
    let mut buffer = vec![0; MAX_QUERY + 1];
    let (mut queues, mut busy_since) = (Queues::default(), Instant::now());
    let add = |queues: &mut Queues, peer: SocketAddr, query: &[u8]| {
        if !queues.push(handler.client(peer), peer, query) {
            handler.metrics.count(&handler.metrics.dropped);
        }
    };
    loop {
        if busy_since.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            busy_since = Instant::now();
        }
        // The kernel's buffer is emptied first, because it drops the datagrams of all clients when it is full.
        for _ in 0..BATCH {
            let Ok((length, peer)) = direct.recv_from(&mut buffer) else { break };
            add(&mut queues, peer, &buffer[..length]);
        }
        let next = queues.serve(|(peer, query)| {
            let began = Instant::now();
            let action = handler.decide(&query, peer, Transport::Udp);
            (began.elapsed(), (action, peer))
        });
        let Some((action, peer)) = next else {
            match socket.recv_from(&mut buffer).await {
                Ok((length, peer)) => add(&mut queues, peer, &buffer[..length]),
                Err(error) => {
                    // The network may report an error about an earlier response here.
                    tracing::debug!(%error, "cannot receive datagram");
                    tokio::time::sleep(PAUSE).await;
                }
            }
            busy_since = Instant::now();
            continue;
        };
        match action {
            Action::Drop => {}
            Action::Respond(answer) => send(&socket, &answer, peer).await,
            Action::Hold(response) => {
                let (socket, handler) = (socket.clone(), handler.clone());
                tokio::spawn(async move { send(&socket, &handler.release(response).await, peer).await });
            }
            Action::Forward(pending) => {
                let (socket, handler) = (socket.clone(), handler.clone());
                tokio::spawn(async move { send(&socket, &handler.finish(*pending).await, peer).await });
            }
        }
    }
}

async fn send(socket: &UdpSocket, answer: &[u8], peer: SocketAddr) {
    if let Err(error) = socket.send_to(answer, peer).await {
        tracing::debug!(%peer, %error, "cannot send response");
    }
}

/// Serves TCP forever.
pub async fn serve_tcp(listener: TcpListener, handler: Arc<Handler>) {
    let connections = Shares::new(CONNECTIONS);
    loop {
        let (stream, peer) = skep_base::accept(|| listener.accept()).await;
        let Some(share) = handler.client(peer).and_then(|client| connections.take(client)) else {
            handler.metrics.count(&handler.metrics.dropped);
            continue;
        };
        let handler = handler.clone();
        tokio::spawn(async move {
            if let Err(error) = serve_connection(stream, peer, &share, &handler).await {
                tracing::debug!(%peer, %error, "connection closed");
            }
        });
    }
}

/// Answers the queries of a connection one by one.
async fn serve_connection(
    mut stream: TcpStream,
    peer: SocketAddr,
    share: &Share,
    handler: &Handler,
) -> io::Result<()> {
    let mut question = Vec::new();
    loop {
        let length = match timeout(IDLE, stream.read_u16()).await {
            Ok(Ok(length)) => usize::from(length),
            // The client has closed the connection, or sends nothing.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(_) => return Ok(()),
            Ok(Err(error)) => return Err(error),
        };
        if length > MAX_QUERY {
            return Err(io::Error::other(format!("a query is longer than {MAX_QUERY} bytes")));
        }
        question.resize(length, 0);
        timeout(IDLE, stream.read_exact(&mut question)).await??;
        let answer = match share.in_turn(|| handler.decide(&question, peer, Transport::Tcp)).await {
            Action::Drop => return Ok(()),
            Action::Respond(answer) => answer,
            Action::Hold(response) => handler.release(response).await,
            Action::Forward(pending) => handler.finish(*pending).await,
        };
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let mut framed = length.to_be_bytes().to_vec();
        framed.extend_from_slice(&answer);
        timeout(IDLE, stream.write_all(&framed)).await??;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn buffer_has_room_for_more_queries_than_by_default() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let size = || getsockopt(&socket, RcvBuf).unwrap();
        let default = size();
        enlarge_buffer(&socket);
        assert!(size() > default || default >= RECEIVE_BUFFER, "{default} bytes, then {}", size());
    }
}
