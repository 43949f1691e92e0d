//! Finds clients that have vanished without closing their connection, such as machines without power. A stream to one would last for ever
//! while there is nothing to send.

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpStream;

/// Seconds without a packet after which the kernel asks whether the client still exists.
const IDLE: u32 = 30;
/// Seconds between its further questions. After the ninth without an answer, it closes the connection.
const INTERVAL: u32 = 10;

/// Lets the kernel close the connection when its client has vanished.
pub fn keep_alive(stream: &TcpStream) {
    // Without these options, the connection is only closed later.
    let _ = setsockopt(stream, sockopt::TcpKeepIdle, &IDLE);
    let _ = setsockopt(stream, sockopt::TcpKeepInterval, &INTERVAL);
    let _ = setsockopt(stream, sockopt::KeepAlive, &true);
}
