//! Finds the sockets of the connections that edges count as open. Does no I/O.
//!
//! The programs decide when a connection begins whether it is counted, by which of its sockets, and in which edge. They leave
//! no mark at the socket, but the edge has one more open connection. So a socket belongs to an edge if it is connected to the
//! edge's server, or to a client outside the node, and the edge has open connections whose sockets are not known yet.
//! Pure: no clock or I/O.

use std::collections::{BTreeSet, HashMap};

use skep_abi::{Addr, CtEntry, CtKey, CtKind, Edge, EdgeKey, proto};

use crate::error::Result;
use crate::sock_diag::Ends;

/// A network namespace of the node: the index of a pod's interface, or [`NODE`].
pub(crate) type Namespace = u32;

/// The node's own network namespace.
pub(crate) const NODE: Namespace = 0;

/// Open connections without a known socket.
pub(crate) struct MissingSockets {
    /// Their number by edge; never zero.
    edges: HashMap<EdgeKey, u64>,
    /// The addresses of the node and its pods.
    own: HashMap<Addr, Namespace>,
}

impl MissingSockets {
    /// Compares the table of edges with the edges of known sockets.
    pub(crate) fn new<'a>(
        table: &[(EdgeKey, Edge)],
        known: impl Iterator<Item = &'a EdgeKey>,
        own: HashMap<Addr, Namespace>,
    ) -> Self {
        let tcp = table.iter().filter(|(key, _)| key.proto == proto::TCP);
        let mut edges: HashMap<EdgeKey, u64> =
            tcp.map(|(key, edge)| (*key, edge.opened.saturating_sub(edge.closed))).collect();
        for key in known {
            if let Some(count) = edges.get_mut(key) {
                *count = count.saturating_sub(1);
            }
        }
        edges.retain(|_, count| *count > 0);
        Self { edges, own }
    }

    /// The namespaces of these sockets. That of the client, if it is on this node, otherwise that of the server.
    pub(crate) fn namespaces(&self) -> BTreeSet<Namespace> {
        let namespace = |key: &EdgeKey| self.own.get(&key.client).or_else(|| self.own.get(&key.server));
        self.edges.keys().filter_map(namespace).copied().collect()
    }

    /// The edge of a socket with one of these connections, and whether the socket is the client's. `service` is what the programs
    /// know of the socket ([`skep_abi::Stream::service`]), and `entry` looks up the connection table: with DNAT per packet, a
    /// client is connected to the Service, and a server does not know that there is one.
    pub(crate) fn edge_of(
        &self,
        ends: &Ends,
        service: u32,
        entry: impl Fn(&CtKey) -> Result<Option<CtEntry>>,
    ) -> Result<Option<(EdgeKey, bool)>> {
        let Ends { local, local_port, remote, remote_port } = *ends;
        let edge = |client, server, port, service| {
            let edge = EdgeKey { client, server, service, port, proto: proto::TCP, pad: 0 };
            self.edges.contains_key(&edge).then_some(edge)
        };
        let entry = |kind| entry(&CtKey::new(kind, local, remote, local_port, remote_port, proto::TCP));
        if let Some(opened) = edge(local, remote, remote_port, service) {
            return Ok(Some((opened, true)));
        }
        if let Some(to) = entry(CtKind::Service)?
            && let Some(opened) = edge(local, to.addr, to.port, to.service)
        {
            return Ok(Some((opened, true)));
        }
        // The edge of a client on this node has that client's socket.
        if self.own.contains_key(&remote) {
            return Ok(None);
        }
        let service = entry(CtKind::ServiceReply)?.map_or(0, |from| from.service);
        Ok(edge(remote, local, local_port, service).map(|accepted| (accepted, false)))
    }

    /// Takes a connection whose socket was found; false if the edge has no more.
    pub(crate) fn take(&mut self, edge: &EdgeKey) -> bool {
        let Some(count) = self.edges.get_mut(edge) else { return false };
        *count -= 1;
        if *count == 0 {
            self.edges.remove(edge);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: Addr = v4(5);
    const OTHER_POD: Addr = v4(6);
    const REMOTE_POD: Addr = v4(7);
    const OUTSIDE: Addr = v4(8);
    const HOST: Addr = v4(9);
    const VIP: Addr = v4(10);

    const fn v4(last: u8) -> Addr {
        Addr::v4(u32::from_ne_bytes([192, 0, 2, last]))
    }

    fn key(client: Addr, server: Addr, service: u32) -> EdgeKey {
        EdgeKey { client, server, service, port: 80, proto: proto::TCP, pad: 0 }
    }

    fn missing(open: &[EdgeKey], known: &[EdgeKey]) -> MissingSockets {
        let edge = Edge { opened: 3, closed: 2, ..Edge::default() };
        let table: Vec<(EdgeKey, Edge)> = open.iter().map(|key| (*key, edge)).collect();
        MissingSockets::new(&table, known.iter(), HashMap::from([(POD, 3), (OTHER_POD, 4), (HOST, NODE)]))
    }

    /// The edge of a socket for which the connection table has an entry of one kind, or none.
    fn edge_of(
        sockets: &MissingSockets,
        (local, local_port): (Addr, u16),
        (remote, remote_port): (Addr, u16),
        service: u32,
        entry: Option<(CtKind, CtEntry)>,
    ) -> Option<(EdgeKey, bool)> {
        let ends = Ends { local, local_port, remote, remote_port };
        let find = |key: &CtKey| {
            let (kind, found) = entry?;
            let is_found = *key == CtKey::new(kind, local, remote, local_port, remote_port, proto::TCP);
            is_found.then_some(found)
        };
        sockets.edge_of(&ends, service, |key| Ok(find(key))).unwrap()
    }

    #[test]
    fn client_socket_belongs_to_the_edge_of_its_service() {
        let (direct, by_service) = (key(POD, REMOTE_POD, 0), key(POD, REMOTE_POD, 7));
        let sockets = missing(&[direct, by_service], &[]);
        let find = |service| edge_of(&sockets, (POD, 40_000), (REMOTE_POD, 80), service, None);
        assert_eq!((find(0), find(7), find(8)), (Some((direct, true)), Some((by_service, true)), None));
        assert_eq!(edge_of(&sockets, (POD, 40_000), (REMOTE_POD, 81), 0, None), None, "another port");
        let translated = CtEntry { addr: REMOTE_POD, port: 80, service: 7, ..CtEntry::default() };
        let entry = Some((CtKind::Service, translated));
        assert_eq!(edge_of(&sockets, (POD, 40_000), (VIP, 8080), 0, entry), Some((by_service, true)));
    }

    #[test]
    fn server_socket_belongs_only_to_edges_of_clients_outside_the_node() {
        let (outside, inside) = (key(OUTSIDE, POD, 7), key(OTHER_POD, POD, 0));
        let sockets = missing(&[outside, inside], &[]);
        let entry = Some((CtKind::ServiceReply, CtEntry { service: 7, ..CtEntry::default() }));
        assert_eq!(edge_of(&sockets, (POD, 80), (OUTSIDE, 50_000), 0, entry), Some((outside, false)));
        assert_eq!(edge_of(&sockets, (POD, 80), (OUTSIDE, 50_000), 0, None), None, "without the Service");
        assert_eq!(edge_of(&sockets, (POD, 80), (OTHER_POD, 50_000), 0, None), None);
        assert_eq!(edge_of(&sockets, (OTHER_POD, 50_000), (POD, 80), 0, None), Some((inside, true)));
    }

    #[test]
    fn sockets_are_missing_where_an_edge_has_more_open_connections() {
        let edges = [key(POD, OTHER_POD, 0), key(OUTSIDE, OTHER_POD, 0), key(HOST, OUTSIDE, 0)];
        assert_eq!(missing(&edges, &[]).namespaces(), BTreeSet::from([3, 4, NODE]));
        assert_eq!(missing(&edges, &edges[1..]).namespaces(), BTreeSet::from([3]));
        let nobody = key(REMOTE_POD, OUTSIDE, 0);
        let udp = EdgeKey { proto: proto::UDP, ..edges[0] };
        assert!(missing(&[nobody, udp], &[]).namespaces().is_empty());
        let mut sockets = missing(&edges[..1], &[]);
        assert_eq!([sockets.take(&edges[0]), sockets.take(&edges[0])], [true, false]);
    }
}
