//! Aborts sockets that are connected through a Service to a removed endpoint, in all network namespaces of the node.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use skep_abi::{Frontend, SocketKey, TcpPeer, proto};

use crate::error::Result;
use crate::pins::{Pins, syscall};
use crate::sock_diag::SockDiag;
use crate::stale_peers::{Handled, LiveEndpoints, Peer, is_stale};
use crate::{batch, namespaces};

/// Result of [`crate::Dataplane::abort_stale_sockets`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketCleanup {
    /// Number of aborted sockets.
    pub aborted: usize,
    /// Whether the kernel supports aborting sockets (`CONFIG_INET_DIAG_DESTROY`, `tcp_diag` and `udp_diag`). Without
    /// it, UDP of pods is translated by packet; other sockets only notice a removed endpoint by a timeout, if at all.
    pub supported: bool,
    /// When to call it again: soon after a removal, since a socket may just have been connecting to the endpoint, and
    /// periodically while TCP connections to removed endpoints are alive.
    pub retry_after: Option<Duration>,
}

/// Delay between the runs after a removal.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval of checks for TCP connections whose peers may become unresponsive.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// State between runs.
#[derive(Debug, Default)]
pub(crate) struct StaleSockets {
    handled: Handled,
    /// Remaining runs after a removal.
    due: u8,
    /// Whether the last run kept TCP connections whose peers responded.
    kept_some: bool,
    /// Whether the kernel supports aborting sockets; `None` before the first run.
    supported: Option<bool>,
}

impl StaleSockets {
    /// Schedules two runs.
    pub(crate) fn endpoint_removed(&mut self) {
        self.due = 2;
    }

    /// Whether the kernel supports aborting sockets; `None` before the first run.
    pub(crate) const fn supported(&self) -> Option<bool> {
        self.supported
    }

    /// Aborts stale sockets, if a run is due.
    pub(crate) fn run(
        &mut self,
        pins: &Pins,
        cgroup: &Path,
        endpoints: &LiveEndpoints,
    ) -> Result<SocketCleanup> {
        let supported = match self.supported {
            Some(known) => known,
            None => {
                let result = SockDiag::open()
                    .and_then(|diag| Ok(diag.can_abort(proto::TCP)? && diag.can_abort(proto::UDP)?));
                let supported = result.map_err(syscall("SOCK_DESTROY", "a nonexistent socket"))?;
                *self.supported.insert(supported)
            }
        };
        if !supported || self.due == 0 && !self.kept_some {
            return Ok(SocketCleanup { aborted: 0, supported, retry_after: None });
        }
        let peers = self.handled.due(&stale_peers(pins, endpoints)?);
        let (aborted, kept) = if peers.is_empty() { (0, Vec::new()) } else { abort(cgroup, &peers)? };
        self.handled.repeat(&kept);
        self.kept_some = !kept.is_empty();
        self.due = self.due.saturating_sub(1);
        let retry_after =
            if self.due > 0 { Some(RETRY_DELAY) } else { self.kept_some.then_some(POLL_INTERVAL) };
        Ok(SocketCleanup { aborted, supported, retry_after })
    }
}

/// All stale peers among those that the socket hooks recorded.
fn stale_peers(pins: &Pins, endpoints: &LiveEndpoints) -> Result<Vec<Peer>> {
    let mut stale = Vec::new();
    let mut check = |protocol, key: &SocketKey, frontend: &Frontend| {
        let peer = Peer::of(protocol, key);
        if is_stale(&peer, frontend, endpoints) {
            stale.push(peer.as_listed(frontend));
        }
    };
    batch::for_each::<SocketKey, Frontend>(pins, "UDP_REVERSE", |key, frontend| {
        check(proto::UDP, key, frontend)
    })?;
    batch::for_each::<u32, TcpPeer>(pins, "TCP_PEERS", |_, entry| {
        if entry.peer.cookie != 0 {
            check(proto::TCP, &entry.peer, &entry.frontend);
        }
    })?;
    Ok(stale)
}

/// Aborts the sockets that are connected to these peers, except TCP sockets whose peer responds. Returns the number of
/// aborted sockets, and the peers of those that were kept.
fn abort(cgroup: &Path, peers: &[Peer]) -> Result<(usize, Vec<Peer>)> {
    let stale: HashSet<Peer> = peers.iter().copied().collect();
    let ports: HashSet<(u8, u16)> = peers.iter().map(|peer| (peer.protocol, peer.port)).collect();
    let (mut aborted, mut kept) = (0, Vec::new());
    namespaces::in_each(cgroup, || {
        let diag = SockDiag::open().map_err(syscall("socket", "sock_diag"))?;
        for (protocol, port) in &ports {
            let found = diag
                .connected_to(*protocol, *port)
                .map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))?;
            for socket in found.iter().filter(|socket| stale.contains(&socket.peer(*protocol))) {
                if *protocol == proto::TCP && !socket.unresponsive {
                    kept.push(socket.peer(*protocol));
                    continue;
                }
                let done = diag.abort(*protocol, socket).map_err(syscall("SOCK_DESTROY", "a socket"))?;
                aborted += usize::from(done);
            }
        }
        Ok(())
    })?;
    Ok((aborted, kept))
}
