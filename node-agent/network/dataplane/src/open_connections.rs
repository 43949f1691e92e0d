//! Reads what open connections have transferred, from their sockets in all network namespaces of the node.
//!
//! To list the sockets of a namespace, the kernel searches the connections of the whole machine, which takes milliseconds. So
//! after the first reading, that is done only where an edge has an open connection without a known socket. Known sockets are
//! read one by one.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use aya::maps::{Map, MapData};
use skep_abi::{Addr, CtEntry, CtKey, Edge, EdgeKey, Stream};

use crate::connected::PodNamespaces;
use crate::error::Result;
use crate::maps::{Maps, Raw, map_error, open, optional};
use crate::missing_sockets::{MissingSockets, NODE, Namespace};
use crate::pins::{Pins, syscall};
use crate::sock_diag::{SockDiag, TcpSocket};
use crate::{batch, local_endpoints, namespaces};

/// Maximum number of namespaces that are listed in a reading, except in the first one.
const MAX_LISTED: usize = 4;

/// A TCP connection that has not ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenConnection {
    /// The cookie of the socket that was read, unique until reboot.
    pub cookie: u64,
    /// The edge in which the connection is counted.
    pub edge: EdgeKey,
    /// Bytes that the client has sent.
    pub sent: u64,
    /// Bytes that the server has sent.
    pub received: u64,
    /// Segments that the socket has sent again.
    pub retransmitted: u64,
    /// Segments of both sides. The number wraps around.
    pub segments: u32,
    /// Smoothed round-trip time, in microseconds.
    pub rtt_micros: u64,
}

/// A socket whose connection is counted in an edge.
#[derive(Debug)]
struct CountedSocket {
    socket: TcpSocket,
    edge: EdgeKey,
    /// Whether it has opened the connection.
    is_client: bool,
}

/// The known sockets.
#[derive(Debug, Default)]
pub(crate) struct CountedSockets {
    sockets: HashMap<Namespace, Vec<CountedSocket>>,
    /// Cookies of the sockets that the first reading found without an edge. The second one may still find edges for those that were
    /// new. The others are older than the programs, which do not count them, and must not be taken for later ones of an edge.
    uncounted: HashSet<u64>,
    /// Number of the reading in which a namespace was last listed.
    listed: HashMap<Namespace, u64>,
    /// Number of successful readings.
    readings: u64,
}

/// The addresses of the node and its pods, with their namespaces.
pub(crate) fn own_addresses(maps: &Maps) -> Result<HashMap<Addr, Namespace>> {
    let mut own: HashMap<Addr, Namespace> =
        maps.node_addrs()?.into_keys().map(|address| (address, NODE)).collect();
    for (ifindex, record) in maps.pods()? {
        own.extend(local_endpoints::addresses(&record).map(|address| (address, ifindex)));
    }
    Ok(own)
}

impl CountedSocket {
    fn connection(&self) -> OpenConnection {
        let (acknowledged, received) = self.socket.payload(self.is_client);
        // The server sends what the client receives.
        let (sent, received) =
            if self.is_client { (acknowledged, received) } else { (received, acknowledged) };
        OpenConnection {
            cookie: self.socket.cookie(),
            edge: self.edge,
            sent,
            received,
            retransmitted: self.socket.retransmitted.into(),
            segments: self.socket.segments,
            rtt_micros: self.socket.rtt_micros.into(),
        }
    }
}

impl CountedSockets {
    /// See [`crate::Dataplane::open_connections`]. `pods` has the files of the namespaces of pods.
    pub(crate) fn read(
        &mut self,
        pins: &Pins,
        own: HashMap<Addr, Namespace>,
        pods: &PodNamespaces,
        edges: &[(EdgeKey, Edge)],
    ) -> Result<Vec<OpenConnection>> {
        let known_edges = self.sockets.values().flatten().map(|known| &known.edge);
        let mut missing = MissingSockets::new(edges, known_edges, own);
        let listed = self.next_listed(&missing, pods);
        let mut known = std::mem::take(&mut self.sockets);
        let mut tasks = Vec::new();
        let files = pods.iter().map(|(ifindex, file)| (*ifindex, file.clone()));
        for (namespace, file) in files.chain([(NODE, PathBuf::from("/proc/thread-self/ns/net"))]) {
            let sockets = known.remove(&namespace).unwrap_or_default();
            let is_listed = listed.contains(&namespace);
            if is_listed || !sockets.is_empty() {
                tasks.push((file, (namespace, sockets, is_listed)));
            }
        }
        let mut found = Vec::new();
        namespaces::in_files(tasks, |(namespace, mut sockets, is_listed)| {
            let diag = SockDiag::open().map_err(syscall("socket", "sock_diag"))?;
            let mut each: Vec<&mut TcpSocket> = sockets.iter_mut().map(|known| &mut known.socket).collect();
            diag.update_tcp(&mut each).map_err(syscall("SOCK_DIAG_BY_FAMILY", "a socket"))?;
            sockets.retain(|known| known.socket.is_open());
            self.sockets.insert(namespace, sockets);
            if is_listed {
                diag.list_tcp(|socket| found.push((namespace, socket)))
                    .map_err(syscall("SOCK_DIAG_BY_FAMILY", "a list of sockets"))?;
            }
            Ok(())
        })?;
        if !found.is_empty() {
            self.add(pins, &mut missing, found)?;
        }
        self.readings += 1;
        Ok(self.sockets.values().flatten().map(CountedSocket::connection).collect())
    }

    /// The namespaces to list now: those with missing sockets that were not listed for the longest time. In the first reading
    /// all, since an earlier agent may have reported a part of their connections.
    fn next_listed(&mut self, missing: &MissingSockets, pods: &PodNamespaces) -> Vec<Namespace> {
        if self.readings == 0 {
            return pods.keys().copied().chain([NODE]).collect();
        }
        let exists = |namespace: &Namespace| *namespace == NODE || pods.contains_key(namespace);
        let mut due: Vec<Namespace> = missing.namespaces().into_iter().filter(exists).collect();
        due.sort_by_key(|namespace| self.listed.get(namespace).copied());
        due.truncate(MAX_LISTED);
        self.listed.retain(|namespace, _| exists(namespace));
        for namespace in &due {
            self.listed.insert(*namespace, self.readings);
        }
        due
    }

    /// Adds sockets of connections that edges count as open.
    fn add(
        &mut self,
        pins: &Pins,
        missing: &mut MissingSockets,
        mut found: Vec<(Namespace, TcpSocket)>,
    ) -> Result<()> {
        let known = self.sockets.values().flatten();
        let mut cookies: HashSet<u64> = known.map(|known| known.socket.cookie()).collect();
        if self.readings > 1 {
            cookies.extend(&self.uncounted);
        }
        found.retain(|(_, socket)| cookies.insert(socket.cookie()));
        // If there are more candidates than missing sockets, the surplus was opened after the table was read. Cookies are almost
        // sequential; after a wrong choice, the next reading finds the other one.
        found.sort_by_key(|(_, socket)| socket.cookie());
        let mut services = HashMap::new();
        batch::for_each::<u32, Stream>(pins, "STREAMS", |_, stream| {
            if stream.service != 0 {
                services.insert(stream.cookie, stream.service);
            }
        })?;
        let table: aya::maps::HashMap<MapData, Raw<CtKey>, Raw<CtEntry>> = open!(pins, "CONNTRACK", HashMap);
        let entry = |key: &CtKey| {
            optional("CONNTRACK", table.get(&Raw(*key), 0)).map(|found| found.map(|entry| entry.0))
        };
        for (namespace, socket) in found {
            let service = services.get(&socket.cookie()).copied().unwrap_or_default();
            if let Some((edge, is_client)) = missing.edge_of(&socket.ends(), service, entry)?
                && missing.take(&edge)
            {
                self.sockets.entry(namespace).or_default().push(CountedSocket { socket, edge, is_client });
            } else if self.readings == 0 {
                self.uncounted.insert(socket.cookie());
            }
        }
        Ok(())
    }
}
