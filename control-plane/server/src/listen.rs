//! The port of the API.

use anyhow::Context;
use nix::sys::socket::{self, Backlog, setsockopt, sockopt};
use std::net::SocketAddr;
use tokio::net::TcpListener;

/// Seconds without a packet after which the kernel asks whether a client still exists, as for kube-apiserver.
const IDLE: u32 = 180;
/// Seconds between its further questions. After the ninth without an answer, it closes the connection.
const INTERVAL: u32 = 15;

/// Listens on an address. The kernel closes connections whose client has vanished, such as a machine without power: the shell of an idle
/// `kubectl exec` would otherwise run for ever.
pub(crate) async fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    // After a restart, all nodes connect at once. The kernel limits the backlog to `net.core.somaxconn`.
    let _ = socket::listen(&listener, Backlog::MAXALLOWABLE);
    // Accepted connections inherit these options. Without them, the connections are only closed later.
    let _ = setsockopt(&listener, sockopt::TcpKeepIdle, &IDLE);
    let _ = setsockopt(&listener, sockopt::TcpKeepInterval, &INTERVAL);
    let _ = setsockopt(&listener, sockopt::KeepAlive, &true);
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::socket::getsockopt;
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn connections_of_vanished_clients_are_closed() {
        let listener = listen("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (connection, _) = accepted.unwrap();
        assert!(getsockopt(&connection, sockopt::KeepAlive).unwrap());
        assert_eq!(getsockopt(&connection, sockopt::TcpKeepIdle).unwrap(), IDLE);
        assert_eq!(getsockopt(&connection, sockopt::TcpKeepInterval).unwrap(), INTERVAL);
    }
}
