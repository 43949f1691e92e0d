//! The connections of each client to each server, as the eBPF programs count them, with names. Pure: no clock or I/O.

use super::events;
use super::names::{Names, Owner};
use super::sums::{WorkloadSums, pair};
use crate::connections::open_traffic::{EdgeCounts, OpenTraffic};
use skep_abi::{Edge, EdgeKey, limits, proto};
use skep_dataplane::OpenConnection;
use skep_reports::{EdgeReport, ServiceName};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// An edge without traffic for this long is removed from the map when that is half full. The fuller the map is, the shorter is the time.
const IDLE: Duration = Duration::from_secs(600);
/// The shortest time: several readings, so that no connection is lost.
const MIN_IDLE: Duration = Duration::from_secs(30);

/// An edge as it was last read.
struct NamedEdge {
    client: Owner,
    server: Owner,
    service: Option<Arc<ServiceName>>,
    /// As the map has them.
    counts: Edge,
    /// With the traffic of open connections.
    total: EdgeCounts,
    /// When an open connection was last seen in use.
    used: Duration,
}

/// All edges. Times are those of the programs' clock.
#[derive(Default)]
pub(super) struct EdgeTable {
    /// None before the first reading: what was counted until then, an earlier agent has reported.
    edges: Option<HashMap<EdgeKey, NamedEdge>>,
    open: OpenTraffic,
    /// Connections that did not fit into the map.
    omitted: Edge,
}

/// Whether an edge was removed from the map and added again since it was last read.
fn is_new(before: &Edge, now: &Edge) -> bool {
    now.opened < before.opened
        || now.failed < before.failed
        || now.closed < before.closed
        || now.retransmitted < before.retransmitted
}

fn minus(all: &Edge, part: &Edge) -> Edge {
    Edge {
        opened: all.opened.saturating_sub(part.opened),
        failed: all.failed.saturating_sub(part.failed),
        closed: all.closed.saturating_sub(part.closed),
        sent: all.sent.saturating_sub(part.sent),
        received: all.received.saturating_sub(part.received),
        retransmitted: all.retransmitted.saturating_sub(part.retransmitted),
        connect_micros: all.connect_micros.saturating_sub(part.connect_micros),
        rtt_micros: all.rtt_micros.saturating_sub(part.rtt_micros),
        last_seen: 0,
    }
}

/// What is new of an edge in the map since it was last read.
fn new_counts(before: Option<&NamedEdge>, now: &Edge) -> EdgeCounts {
    let edge = match before {
        Some(before) if !is_new(&before.counts, now) => minus(now, &before.counts),
        _ => *now,
    };
    EdgeCounts { edge, ..EdgeCounts::default() }
}

/// Moves the new bytes of UDP to the edge of the Service by which the client has chosen that server last, if there is one.
fn move_datagrams(new: &mut HashMap<EdgeKey, EdgeCounts>, entries: &[(EdgeKey, Edge)]) {
    let mut of_services =
        Vec::from_iter(entries.iter().filter(|(key, _)| key.proto == proto::UDP && key.service != 0));
    of_services.sort_by_key(|(_, edge)| Reverse(edge.last_seen));
    for (key, _) in of_services {
        let bytes = new.remove(&EdgeKey { service: 0, ..*key }).unwrap_or_default();
        new.entry(*key).or_default().add(&bytes);
    }
}

/// Updates who has an address of an edge. A pod that is gone keeps its edges until the next one with its address has traffic.
fn update_owner(known: &mut Owner, found: Owner, has_traffic: bool) {
    let is_gone = match (&*known, &found) {
        (Owner::Pod(before), Owner::Pod(now)) => {
            (&before.namespace, &before.name) != (&now.namespace, &now.name) && !has_traffic
        }
        (Owner::Pod(_), _) => true,
        _ => false,
    };
    if !is_gone {
        *known = found;
    }
}

impl EdgeTable {
    /// Takes over the entries of the map and the connections that were open afterwards, and adds what is new to the sums. `services` has
    /// the names of Services by number.
    pub(super) fn update(
        &mut self,
        entries: Vec<(EdgeKey, Edge)>,
        open: &[OpenConnection],
        names: &Names,
        services: &HashMap<u32, Arc<ServiceName>>,
        sums: &mut WorkloadSums,
        now: Duration,
    ) {
        let is_first = self.edges.is_none();
        let mut before = self.edges.take().unwrap_or_default();
        let new = entries.iter().map(|(key, counts)| (*key, new_counts(before.get(key), counts)));
        let mut new: HashMap<EdgeKey, EdgeCounts> = new.collect();
        self.open.complete(&mut new, open);
        move_datagrams(&mut new, &entries);
        let mut edges = HashMap::with_capacity(entries.len());
        for (key, counts) in entries {
            if key == EdgeKey::default() {
                if !is_first {
                    sums.add_other(&minus(&counts, &self.omitted), key.proto);
                }
                self.omitted = counts;
                continue;
            }
            let (client, server) = (names.owner(key.client.into()), names.owner(key.server.into()));
            let mut edge = before.remove(&key).unwrap_or_else(|| NamedEdge {
                client: client.clone(),
                server: server.clone(),
                service: None,
                counts: Edge::default(),
                total: EdgeCounts::default(),
                used: Duration::ZERO,
            });
            let new = new.get(&key).copied().unwrap_or_default();
            let has_traffic = new != EdgeCounts::default();
            update_owner(&mut edge.client, client, has_traffic);
            update_owner(&mut edge.server, server, has_traffic);
            if is_new(&edge.counts, &counts) {
                edge.total = EdgeCounts::default();
            }
            edge.total.add(&new);
            edge.counts = counts;
            if new.open_rtts > 0 || (has_traffic && key.proto != proto::TCP) {
                edge.used = now;
            }
            // A Service that was deleted keeps its name here.
            let service = services.get(&key.service).or_else(|| names.service(key.server.into()));
            if let Some(service) = service {
                edge.service = Some(service.clone());
            }
            if has_traffic && !is_first {
                let pair = pair(&edge.client, &edge.server, edge.service.as_deref());
                let sum = sums.add(pair, &new.edge, key.proto, now);
                sum.rtt_micros += new.open_rtt_micros;
                sum.rtts += new.open_rtts;
            }
            edges.insert(key, edge);
        }
        self.edges = Some(edges);
    }

    /// Edges to remove from their map, so that there is room for new ones.
    pub(super) fn idle(&self, now: Duration) -> Vec<EdgeKey> {
        let mut idle = Vec::new();
        for (are_datagrams, size) in [(false, limits::EDGES), (true, limits::DATAGRAMS)] {
            let edges = self.edges.iter().flatten().filter(|(key, _)| key.is_of_datagrams() == are_datagrams);
            let (room, half) = (size.saturating_sub(edges.clone().count() as u32), size / 2);
            if room < half {
                let limit = (IDLE * room / half).max(MIN_IDLE);
                idle.extend(edges.filter(|(_, edge)| edge.idle(now) >= limit).map(|(key, _)| *key));
            }
        }
        idle
    }

    /// Forgets edges that were removed from the map.
    pub(super) fn forget(&mut self, removed: &[EdgeKey]) {
        if let Some(edges) = &mut self.edges {
            removed.iter().for_each(|key| drop(edges.remove(key)));
        }
    }

    /// Number of connections that are counted in no edge.
    pub(super) fn omitted(&self) -> u64 {
        self.omitted.opened + self.omitted.failed
    }

    /// Bytes that are counted in no edge.
    pub(super) fn omitted_bytes(&self) -> u64 {
        self.omitted.sent + self.omitted.received
    }

    /// The edges with a connection that is open, or was within this period.
    pub(super) fn used(&self, period: Duration, now: Duration) -> Vec<EdgeReport> {
        let is_used = |(key, edge): &(&EdgeKey, &NamedEdge)| {
            let Edge { opened, closed, .. } = edge.counts;
            // The end of a UDP socket is not known.
            opened > 0 && (edge.idle(now) <= period || key.proto == proto::TCP && opened > closed)
        };
        self.edges.iter().flatten().filter(is_used).map(|(key, edge)| edge.report(key, now)).collect()
    }

    /// All edges, in no order. Those of datagrams without bytes are counted by another node, or for a Service.
    pub(super) fn reports(&self, now: Duration) -> Vec<EdgeReport> {
        let edges = self.edges.iter().flatten();
        edges
            .filter(|(key, edge)| !key.is_of_datagrams() || edge.total != EdgeCounts::default())
            .map(|(key, edge)| edge.report(key, now))
            .collect()
    }
}

impl NamedEdge {
    /// Time since a connection was last opened, refused, closed, or seen in use.
    fn idle(&self, now: Duration) -> Duration {
        now.saturating_sub(Duration::from_nanos(self.counts.last_seen).max(self.used))
    }

    fn report(&self, key: &EdgeKey, now: Duration) -> EdgeReport {
        let counts = &self.total.edge;
        EdgeReport {
            client: self.client.peer(IpAddr::from(key.client)),
            server: self.server.peer(IpAddr::from(key.server)),
            service: self.service.as_deref().cloned(),
            service_id: key.service,
            port: u16::from_be(key.port),
            protocol: events::protocol(key.proto),
            opened: counts.opened,
            failed: counts.failed,
            closed: counts.closed,
            sent_bytes: counts.sent,
            received_bytes: counts.received,
            retransmitted: counts.retransmitted,
            connect_seconds: counts.connect_micros as f64 / 1e6,
            rtt_seconds: counts.rtt_micros as f64 / 1e6,
            open_rtt_seconds: self.total.open_rtt_micros as f64 / 1e6,
            open_rtts: self.total.open_rtts,
            idle_seconds: self.idle(now).as_millis() as f64 / 1e3,
            segments: self.total.segments,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::names::tests::{cluster, replace_pod};
    use super::*;
    use crate::connections::metrics::{WorkloadPair, WorkloadTraffic};
    use skep_abi::Addr;

    const HALF: u32 = limits::EDGES / 2;

    /// An edge from a pod of this node, or another client, to the pod `shop/api-7d9f8c6b5d-x2k4z`.
    fn key(client: &str, service: u32) -> EdgeKey {
        EdgeKey {
            client: client.parse::<IpAddr>().unwrap().into(),
            server: IpAddr::from([10, 244, 1, 7]).into(),
            service,
            port: 80_u16.to_be(),
            proto: proto::TCP,
            pad: 0,
        }
    }

    fn opened(opened: u64) -> Edge {
        Edge { opened, sent: 10 * opened, ..Edge::default() }
    }

    /// The same, with the second of the last connection.
    fn opened_at(second: u64, opened: u64) -> Edge {
        Edge { last_seen: second * 1_000_000_000, ..self::opened(opened) }
    }

    struct Reader {
        table: EdgeTable,
        names: Names,
        sums: WorkloadSums,
    }

    impl Reader {
        /// With an empty map.
        fn new() -> Self {
            let (table, sums) = (EdgeTable::default(), WorkloadSums::default());
            let mut reader = Reader { table, names: cluster(), sums };
            reader.read(0, &[]);
            reader
        }

        fn read(&mut self, second: u64, entries: &[(EdgeKey, Edge)]) {
            self.read_with(second, entries, &[]);
        }

        /// The same with open connections.
        fn read_with(&mut self, second: u64, entries: &[(EdgeKey, Edge)], open: &[OpenConnection]) {
            let front = Arc::new(ServiceName { namespace: "shop".into(), name: "front".into() });
            let services = HashMap::from([(7, front)]);
            let now = Duration::from_secs(second);
            self.table.update(entries.to_vec(), open, &self.names, &services, &mut self.sums, now);
        }

        fn reports(&self) -> Vec<EdgeReport> {
            self.table.reports(Duration::from_secs(60))
        }

        /// Names of client pods and numbers of opened connections.
        fn reported(&self) -> Vec<(String, u64)> {
            let reports = self.reports().into_iter();
            let mut list: Vec<_> = reports.map(|edge| (edge.client.pod, edge.opened)).collect();
            list.sort();
            list
        }

        /// Clients, servers and numbers of opened connections.
        fn summed(&self) -> Vec<(String, String, u64)> {
            let row = |(pair, sums): (WorkloadPair, WorkloadTraffic)| (pair.client, pair.server, sums.opened);
            self.sums.list().into_iter().map(row).collect()
        }
    }

    #[test]
    fn edges_are_reported_with_names() {
        let mut reader = Reader::new();
        let counts = Edge { failed: 1, connect_micros: 500, retransmitted: 2, ..opened_at(50, 3) };
        reader.read(51, &[(key("10.244.0.5", 7), counts)]);
        let reports = reader.reports();
        assert_eq!(reports.len(), 1);
        let edge = &reports[0];
        assert_eq!((edge.client.pod.as_str(), edge.client.workload.as_str()), ("db-0", "db"));
        assert_eq!((edge.server.workload.as_str(), edge.server.address.as_str()), ("api", "10.244.1.7"));
        assert_eq!((edge.service.as_ref().unwrap().name.as_str(), edge.service_id), ("front", 7));
        assert_eq!((edge.port, edge.protocol.as_str()), (80, "TCP"));
        assert_eq!((edge.opened, edge.failed, edge.sent_bytes, edge.retransmitted), (3, 1, 30, 2));
        assert_eq!((edge.connect_seconds, edge.idle_seconds), (0.0005, 10.0));
        assert_eq!(reader.summed(), [("db".to_owned(), "front".to_owned(), 3)]);
    }

    #[test]
    fn sums_grow_by_what_is_new_even_if_an_edge_begins_again() {
        let mut reader = Reader::new();
        let client = key("10.244.0.5", 0);
        for (seconds, count) in [(1, 5), (2, 5), (3, 7), (4, 2)] {
            reader.read(seconds, &[(client, opened(count))]);
        }
        assert_eq!(reader.summed(), [("db".to_owned(), "api".to_owned(), 9)]);
        assert_eq!(reader.reported(), [("db-0".to_owned(), 2)]);
        reader.read(5, &[]);
        assert_eq!(reader.summed().len(), 1, "sums of removed edges stay");
        assert!(reader.reported().is_empty());
    }

    #[test]
    fn connections_before_the_start_are_reported_but_not_summed_again() {
        let mut reader = Reader::new();
        reader.table = EdgeTable::default();
        reader.read(1, &[(key("10.244.0.5", 0), opened(5))]);
        assert!(reader.summed().is_empty());
        reader.read(2, &[(key("10.244.0.5", 0), opened(6))]);
        assert_eq!(reader.summed(), [("db".to_owned(), "api".to_owned(), 1)]);
        assert_eq!(reader.reported(), [("db-0".to_owned(), 6)]);
    }

    #[test]
    fn open_connections_are_counted_with_their_edge() {
        let mut reader = Reader::new();
        let client = key("10.244.0.5", 0);
        let open =
            |sent| OpenConnection { cookie: 1, edge: client, sent, rtt_micros: 300, ..Default::default() };
        let bytes = |reader: &Reader| {
            let sums = reader.sums.list().pop().unwrap().1;
            (reader.reports()[0].sent_bytes, sums.sent_bytes, sums.rtts)
        };
        let edge = Edge { opened: 1, last_seen: 1, ..Edge::default() };
        reader.read_with(10, &[(client, edge)], &[open(100)]);
        assert_eq!(bytes(&reader), (100, 100, 1));
        reader.read_with(40, &[(client, edge)], &[open(150)]);
        assert_eq!(bytes(&reader), (150, 150, 2));
        let report = reader.reports().remove(0);
        assert_eq!((report.open_rtts, report.open_rtt_seconds, report.idle_seconds), (2, 0.0006, 20.0));
        let ended = Edge { closed: 1, sent: 170, rtt_micros: 300, ..edge };
        reader.read(50, &[(client, ended)]);
        assert_eq!(bytes(&reader), (170, 170, 3));
    }

    #[test]
    fn segments_are_those_of_open_sockets_and_an_estimate_for_ended_connections() {
        let (mut reader, client) = (Reader::new(), key("10.244.0.5", 0));
        let open =
            OpenConnection { cookie: 1, edge: client, sent: 50_000, segments: 700, ..Default::default() };
        let edge = Edge { opened: 1, ..Edge::default() };
        reader.read_with(10, &[(client, edge)], &[open]);
        assert_eq!(reader.reports()[0].segments, 700);
        reader.read(20, &[(client, Edge { opened: 2, closed: 2, sent: 53_000, ..edge })]);
        assert_eq!(reader.reports()[0].segments, 700 + 2 * 9 + 3);
    }

    #[test]
    fn retransmissions_of_a_server_are_reported_but_show_no_connection() {
        let (mut reader, client) = (Reader::new(), key("10.244.0.5", 0));
        for retransmitted in [5, 2] {
            reader.read(1, &[(client, Edge { retransmitted, last_seen: 1, ..Edge::default() })]);
            assert_eq!(reader.reports()[0].retransmitted, retransmitted);
        }
        assert_eq!(reader.sums.list()[0].1.retransmitted, 7, "the edge has begun again");
        assert_eq!(reader.table.used(IDLE, Duration::ZERO), []);
    }

    #[test]
    fn bytes_of_datagrams_belong_to_their_service_and_are_reported_once() {
        let mut reader = Reader::new();
        let udp = |client, service| EdgeKey { proto: proto::UDP, ..key(client, service) };
        let bytes = |sent| Edge { sent, last_seen: 1, ..Edge::default() };
        let socket = (udp("10.244.0.5", 7), Edge { opened: 1, ..Edge::default() });
        for sent in [5, 12] {
            let others = [(udp("10.244.0.6", 0), bytes(3)), (udp("10.244.1.9", 0), bytes(0))];
            reader.read(1, &[[socket, (udp("10.244.0.5", 0), bytes(sent))], others].concat());
        }
        let mut found = Vec::from_iter(
            reader.reports().iter().map(|edge| (edge.service_id, edge.opened, edge.sent_bytes)),
        );
        found.sort_unstable();
        assert_eq!(found, [(0, 0, 3), (7, 1, 12)]);
    }

    #[test]
    fn an_edge_gets_the_name_of_the_next_pod_with_its_traffic() {
        let mut reader = Reader::new();
        let client = key("10.244.0.5", 0);
        reader.read(1, &[(client, opened(5))]);
        replace_pod(&mut reader.names, "cache-0");
        reader.read(2, &[(client, opened(5))]);
        assert_eq!(reader.reported(), [("db-0".to_owned(), 5)], "the new one has not connected yet");
        reader.read(3, &[(client, opened(6))]);
        assert_eq!(reader.reported(), [("cache-0".to_owned(), 6)]);
        assert_eq!(
            reader.summed(),
            [("db".to_owned(), "api".to_owned(), 6)],
            "both belong to the same workload"
        );
    }

    #[test]
    fn connections_that_did_not_fit_are_counted_as_others() {
        let mut reader = Reader::new();
        reader.read(1, &[(EdgeKey::default(), Edge { failed: 1, ..opened(4) })]);
        assert_eq!(reader.table.omitted(), 5);
        assert!(reader.reported().is_empty());
        assert_eq!(reader.summed(), [("other".to_owned(), "other".to_owned(), 4)]);
    }

    #[test]
    fn connections_without_an_endpoint_lead_to_the_service() {
        let mut reader = Reader::new();
        let refused = Edge { failed: 4, ..Edge::default() };
        // The call was refused, or its packets were dropped.
        let by_number = EdgeKey { server: Addr::default(), ..key("10.244.0.5", 7) };
        let by_address = EdgeKey { server: IpAddr::from([10, 96, 0, 7]).into(), ..key("10.244.0.5", 0) };
        reader.read(1, &[(by_number, refused), (by_address, refused)]);
        let mut reports = reader.reports();
        reports.sort_by_key(|edge| edge.service_id);
        let names: Vec<&str> =
            reports.iter().filter_map(|edge| Some(edge.service.as_ref()?.name.as_str())).collect();
        assert_eq!(names, ["api", "front"]);
        let servers: Vec<&str> = reports.iter().map(|edge| edge.server.service.as_str()).collect();
        assert_eq!((servers, reports[1].server.address.as_str()), (vec!["api", ""], ""));
        let servers: Vec<String> = reader.summed().into_iter().map(|(_, server, _)| server).collect();
        assert_eq!(servers, ["api", "front"]);
    }

    #[test]
    fn idle_edges_are_removed_sooner_the_fuller_the_map_is() {
        let mut reader = Reader::new();
        let client = |number: u32| {
            let [_, _, high, low] = number.to_be_bytes();
            key(&format!("198.18.{high}.{low}"), 0)
        };
        let entries =
            |count| (0..count).map(|number| (client(number), opened_at(100, 1))).collect::<Vec<_>>();
        let mut half = entries(HALF);
        half[0].1 = opened_at(400, 2);
        reader.read(700, &half);
        let late = Duration::from_secs(700);
        assert!(reader.table.idle(late).is_empty(), "there is room");
        half.push((client(HALF), opened_at(699, 1)));
        reader.read(700, &half);
        let idle = reader.table.idle(late);
        assert_eq!(idle.len(), half.len() - 2);
        assert!(!idle.contains(&client(0)) && !idle.contains(&client(HALF)));
        reader.table.forget(&idle);
        assert_eq!(reader.reported().len(), 2);

        // All but the one entry for the others.
        reader.read(700, &entries(limits::EDGES - 1));
        let idle_at = |second| reader.table.idle(Duration::from_secs(second)).len();
        assert_eq!([idle_at(129), idle_at(130)], [0, limits::EDGES as usize - 1]);
    }
}
