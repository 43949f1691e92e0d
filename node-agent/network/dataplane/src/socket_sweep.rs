//! One pass over the sockets in all network namespaces of the node, which aborts some and connects others again.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use skep_abi::config::flags;
use skep_abi::{Frontend, proto};

use crate::connected::PodNamespaces;
use crate::error::Result;
use crate::maps::{Maps, ScopeMaps};
use crate::pins::{Pins, syscall};
use crate::sock_diag::{Ends, SockDiag, SocketInfo};
use crate::stale_peers::{AddrPort, Peer};
use crate::{namespaces, reconnect, sys};

/// The sockets to look for.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    /// Peers at removed endpoints. UDP sockets get another backend or are aborted; TCP sockets are aborted unless the peer responds.
    pub(crate) stale: HashMap<Peer, Frontend>,
    /// UDP peers at excluded addresses. Their sockets get another backend or stay as they are.
    pub(crate) avoided: HashMap<Peer, Frontend>,
    /// Lost endpoints. All TCP sockets that are connected to them are aborted.
    pub(crate) lost: HashSet<AddrPort>,
    /// Connections that reach lost endpoints by per-packet DNAT. Their sockets are aborted.
    pub(crate) translated: HashSet<Ends>,
}

/// The result of a sweep.
#[derive(Debug, Default)]
pub(crate) struct Swept {
    pub(crate) aborted: usize,
    pub(crate) reconnected: usize,
    /// Stale TCP peers that respond.
    pub(crate) kept: Vec<Peer>,
}

/// Where the sockets of a node are.
#[derive(Clone, Copy)]
pub(crate) struct Places<'a> {
    pub(crate) pins: &'a Pins,
    pub(crate) cgroup: &'a Path,
    pub(crate) pods: &'a PodNamespaces,
}

fn list(diag: &SockDiag, protocol: u8, port: u16) -> Result<Vec<SocketInfo>> {
    diag.connected_to(protocol, port).map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))
}

impl Swept {
    fn abort(&mut self, diag: &SockDiag, protocol: u8, socket: &SocketInfo) -> Result<()> {
        self.aborted +=
            usize::from(diag.abort(protocol, socket).map_err(syscall("SOCK_DESTROY", "a socket"))?);
        Ok(())
    }
}

impl Sweep {
    /// The remote port to list for each protocol; zero, which lists all, if there are several. Each list searches all sockets.
    fn ports(&self) -> HashMap<u8, u16> {
        let peers = self.stale.keys().chain(self.avoided.keys()).map(|peer| (peer.protocol, peer.port));
        let lost =
            self.lost.iter().map(|(_, port)| *port).chain(self.translated.iter().map(|e| e.remote_port));
        let mut ports = HashMap::new();
        for (protocol, port) in peers.chain(lost.map(|port| (proto::TCP, port))) {
            let listed = ports.entry(protocol).or_insert(port);
            *listed = if *listed == port { port } else { 0 };
        }
        ports
    }

    fn is_lost(&self, ends: &Ends) -> bool {
        self.lost.contains(&(ends.remote, ends.remote_port)) || self.translated.contains(ends)
    }

    /// Continues after a failure in one namespace, and returns it at the end.
    pub(crate) fn run(&self, Places { pins, cgroup, pods }: Places<'_>) -> Result<Swept> {
        let (ports, mut swept) = (self.ports(), Swept::default());
        if ports.is_empty() {
            return Ok(swept);
        }
        let (config, scope) = (Maps::open(pins)?.config()?, ScopeMaps::open(pins)?);
        let mut known = scope.namespaces()?;
        known.insert(config.netns_cookie);
        let node = namespaces::of_node(cgroup, pods.values(), scope.cgroup()?)?;
        let (mut movable, mut with_stale_udp) = (reconnect::Sockets::new(), Vec::new());
        let listed = namespaces::in_all(node.namespaces, cgroup, |is_in_pods_cgroup| {
            let is_known = config.flags & flags::ONLY_PODS == 0
                || known.contains(&sys::netns_cookie().map_err(syscall("getsockopt", "SO_NETNS_COOKIE"))?);
            // Outside the socket scope, the same addresses may belong to another cluster.
            let is_in_scope = is_known || is_in_pods_cgroup;
            // For other namespaces, the hook decides by the cgroup of the process that connects.
            let can_reconnect = is_known || node.is_agent_in_pods_cgroup;
            let diag = SockDiag::open().map_err(syscall("socket", "sock_diag"))?;
            let mut stale_udp = HashMap::new();
            for (&protocol, &port) in &ports {
                for socket in list(&diag, protocol, port)? {
                    let peer = socket.peer(protocol);
                    let stale = self.stale.get(&peer);
                    if protocol == proto::UDP {
                        let frontend = stale.or_else(|| self.avoided.get(&peer)).filter(|_| can_reconnect);
                        movable.extend(frontend.map(|frontend| (socket.inode, (peer.cookie, *frontend))));
                        stale_udp.extend(stale.map(|frontend| (peer.cookie, (peer, *frontend))));
                    } else if is_in_scope && self.is_lost(&socket.ends())
                        || stale.is_some() && socket.unresponsive
                    {
                        swept.abort(&diag, protocol, &socket)?;
                    } else if stale.is_some() {
                        swept.kept.push(peer);
                    }
                }
            }
            if !stale_udp.is_empty() {
                with_stale_udp.push((diag, stale_udp));
            }
            Ok(())
        });
        let mut reconnected = reconnect::all(&node.processes, movable);
        for (diag, stale) in with_stale_udp {
            for socket in list(&diag, proto::UDP, 0)? {
                let peer = socket.peer(proto::UDP);
                let Some((old, frontend)) = stale.get(&peer.cookie) else { continue };
                // The hook leaves the address alone if it is no Service's any more, or if a `Local` policy has no backend.
                let is_untranslated = (peer.addr, peer.port) == (frontend.addr, frontend.port);
                let has_failed =
                    if reconnected.contains(&peer.cookie) { is_untranslated } else { peer == *old };
                if has_failed {
                    reconnected.remove(&peer.cookie);
                    swept.abort(&diag, proto::UDP, &socket)?;
                }
            }
        }
        listed.map(|()| Swept { reconnected: reconnected.len(), ..swept })
    }
}
