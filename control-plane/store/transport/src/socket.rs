//! TCP connections that notice quickly when a peer or the network is gone, and when it is back.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout_at};

/// Interval of HTTP/2 pings while nothing arrives, so that there is always something for the other side to acknowledge.
pub(crate) const PING: Duration = Duration::from_millis(300);
/// Timeout of the answers to pings. They come from the process, which may be slow, and not from the kernel.
pub(crate) const PONG: Duration = Duration::from_secs(5);
/// How long data may stay without an acknowledgement by the other side's kernel. Together with [`PING`], a peer without power is
/// noticed within a second.
const UNACKNOWLEDGED: Duration = Duration::from_millis(600);
/// Maximum number of bytes that the kernel and each stream hold back: short messages do not wait for long ones, or for withdrawn ones.
pub(crate) const UNSENT: u32 = 128 << 10;
/// Interval between attempts to connect. The kernel alone repeats a lost packet only after a second.
const ATTEMPTS: Duration = Duration::from_millis(100);

/// Sets the options of a connection.
pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED))?;
    socket.set_tcp_notsent_lowat(UNSENT)
}

/// Connects to `HOST:PORT`. Returns an error when no address of the host accepts, and tries for ever while one does not respond.
pub(crate) async fn dial(address: &str) -> io::Result<TcpStream> {
    let addresses: Vec<SocketAddr> = lookup_host(address).await?.collect();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    loop {
        attempts.extend(addresses.iter().map(|address| TcpStream::connect(*address)));
        let next = Instant::now() + ATTEMPTS;
        while let Ok(Some(attempt)) = timeout_at(next, attempts.next()).await {
            match attempt {
                Ok(stream) => return Ok(stream),
                Err(error) => failure = error,
            }
        }
        if attempts.is_empty() {
            return Err(failure);
        }
    }
}
