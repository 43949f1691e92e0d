//! The connections that this node has seen, for `kubectl skep policy`: a ledger, and the file in which it outlasts the agent.

mod ledger;

use super::domains::{Domains, Origin};
use crate::workload::workload;
use anyhow::Context as _;
use ledger::{Change, Ledger, VERSION};
use skep_agent_common::pod_ports::named_ports;
use skep_agent_common::pod_view::PodView;
use skep_base::file::{self, Durability};
use skep_client::PodCidrs;
use skep_object::Object;
use skep_reports::{EdgeReport, FlowEvent, SeenConnection, SeenPod, SeenTraffic};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Name of the file in the agent's data directory.
pub const FILE: &str = "seen-connections.json";
/// An edge is recorded again for this long after its last use, because its name may arrive later.
const OVERLAP: Duration = Duration::from_secs(20);
/// Maximum number of labels and of named ports that are kept of a pod.
const MAX_OF_POD: usize = 64;
/// Maximum number of different reports between two readings.
const MAX_REPORTS: usize = 1024;

/// The time for which a change is not written; meanwhile the eBPF maps have the connections. A large file is written so rarely that the
/// disk gets about a kilobyte a second.
fn delay(change: Change, records: usize) -> Duration {
    let by_change = match change {
        Change::Connections => 0,
        Change::Details => 300,
        Change::Times => 3600,
    };
    Duration::from_secs(by_change.max(records.saturating_sub(50) as u64 / 3))
}

/// The records, and their file.
pub(super) struct SeenRecords {
    ledger: Ledger,
    ranges: PodCidrs,
    file: PathBuf,
    written: Instant,
    /// The connections for which the eBPF programs had no room, at the last reading.
    omitted: Option<u64>,
    /// What policies have reported since then, by addresses, port and protocol.
    reports: BTreeMap<(String, String, u16, String), SeenConnection>,
}

fn is_pod(ranges: &PodCidrs) -> impl Fn(&str) -> bool {
    |address| address.parse().is_ok_and(|address: IpAddr| ranges.any(|range| range.contains(&address)))
}

fn read(file: &Path) -> anyhow::Result<Option<SeenTraffic>> {
    let text = match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let seen: SeenTraffic = serde_json::from_slice(&text)?;
    anyhow::ensure!(seen.version == VERSION, "it has the format {}", seen.version);
    Ok(Some(seen))
}

impl SeenRecords {
    /// Reads the records of an earlier agent, and adds their names to `domains`. Without a valid file, they begin `now`.
    pub(super) fn open(data_dir: &Path, ranges: PodCidrs, domains: &mut Domains, now: i64) -> Self {
        let file = data_dir.join(FILE);
        let earlier = read(&file).unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), %error, "cannot read the connections that were seen; their records begin again");
            None
        });
        let ledger =
            earlier.map_or_else(|| Ledger::new(now), |earlier| Ledger::of(earlier, &is_pod(&ranges)));
        domains.add(Origin::Dns, ledger.domains());
        Self { ledger, ranges, file, written: Instant::now(), omitted: None, reports: BTreeMap::new() }
    }

    /// How long ago the edges were used that [`Self::record`] needs.
    pub(super) fn period(&self, now: i64) -> Duration {
        Duration::from_secs(now.saturating_sub(self.ledger.until).try_into().unwrap_or(0)) + OVERLAP
    }

    /// Records the edges that were in use. `omitted` is the number of all connections that are in no edge.
    pub(super) fn record(&mut self, edges: Vec<EdgeReport>, omitted: u64, domains: &mut Domains, now: i64) {
        // The server's node has an edge of its own for retransmissions, without the Service or the client's name.
        let has_only_retransmissions = |edge: &EdgeReport| {
            edge.retransmitted > 0 && [edge.opened, edge.failed, edge.closed, edge.sent_bytes] == [0; 4]
        };
        for edge in edges.into_iter().filter(|edge| !has_only_retransmissions(edge)) {
            let is_open = edge.protocol == "TCP" && edge.opened > edge.closed;
            let last = if is_open { now } else { now - edge.idle_seconds as i64 };
            let EdgeReport { client, server, service, port, protocol, .. } = edge;
            let seen =
                SeenConnection { client, server, service, port, protocol, last, ..SeenConnection::default() };
            self.add(&seen, domains);
        }
        for seen in std::mem::take(&mut self.reports).into_values() {
            if !self.ledger.has_service(&seen, &is_pod(&self.ranges)) {
                self.add(&seen, domains);
            }
        }
        if self.omitted.replace(omitted).is_some_and(|before| omitted > before) {
            self.ledger.omit(now);
        }
        self.ledger.advance(now);
    }

    /// Adds a connection under each DNS name of its server.
    fn add(&mut self, seen: &SeenConnection, domains: &mut Domains) {
        let mut names = domains.resolved(&seen.client, &seen.server);
        if names.is_empty() {
            names.push(String::new());
        }
        for name in names {
            let mut seen = seen.clone();
            seen.server.domain = name;
            self.ledger.add(seen, &is_pod(&self.ranges));
        }
    }

    /// Keeps the report of a pod's policy for the next reading, if it may have no edge.
    pub(super) fn reported(&mut self, event: &FlowEvent, now: i64) {
        let FlowEvent { client, server, server_port: port, protocol, .. } = event;
        if !matches!(protocol.as_str(), "UDP" | "SCTP") {
            return;
        }
        let key = (client.address.clone(), server.address.clone(), *port, protocol.clone());
        if self.reports.len() >= MAX_REPORTS && !self.reports.contains_key(&key) {
            return self.ledger.omit(now);
        }
        let (client, server, protocol) = (client.clone(), server.clone(), protocol.clone());
        let seen =
            SeenConnection { client, server, port: *port, protocol, last: now, ..SeenConnection::default() };
        self.reports.insert(key, seen);
    }

    /// Records a version of a pod of this node; `is_deleted` for its last one.
    pub(super) fn pod_changed(&mut self, pod: &Object, is_deleted: bool, now: i64) {
        let Ok(PodView { spec, status }) = pod.read::<PodView>() else { return };
        let (meta, addresses) = (pod.meta(), status.addresses().collect::<Vec<_>>());
        if spec.host_network != Some(true) && !addresses.is_empty() {
            self.ledger.set_pod(SeenPod {
                namespace: meta.namespace.to_string(),
                name: meta.name.to_string(),
                workload: workload(meta).to_owned(),
                labels: meta
                    .labels
                    .iter()
                    .take(MAX_OF_POD)
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .collect(),
                ports: named_ports(pod)
                    .iter()
                    .take(MAX_OF_POD)
                    .map(|port| (port.name.clone(), port.protocol, port.port))
                    .collect(),
                addresses,
                from: status.started().map_or(0, |started| started.as_second()),
                until: (is_deleted || status.has_ended()).then_some(now),
            });
        }
    }

    /// Ends the pods that were deleted while no agent ran.
    pub(super) fn end_pods(&mut self, exists: impl Fn(&str, &str) -> bool, now: i64) {
        self.ledger.end_pods(exists, now);
    }

    /// The records, without the API servers.
    pub(super) fn report(&self) -> SeenTraffic {
        SeenTraffic {
            pod_ranges: self.ranges.all().iter().map(ToString::to_string).collect(),
            ..self.ledger.report()
        }
    }

    /// Returns the work that writes the file, if that is due. After its failure, call [`Self::mark_unsaved`].
    pub(super) fn save(&mut self) -> Option<impl FnOnce() -> anyhow::Result<()> + use<>> {
        if self.written.elapsed() < delay(self.ledger.change, self.ledger.len()) {
            return None;
        }
        (self.written, self.ledger.change) = (Instant::now(), Change::Times);
        let (file, report) = (self.file.clone(), self.ledger.report());
        Some(move || {
            let written = file::replace(&file, &serde_json::to_vec(&report)?, 0o600, Durability::OldOrNew);
            written
                .with_context(|| format!("cannot save the connections that were seen in {}", file.display()))
        })
    }

    /// Lets the next reading write the file again.
    pub(super) fn mark_unsaved(&mut self) {
        self.ledger.change = Change::Connections;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{OutsideName, Peer};

    #[test]
    fn records_and_names_outlast_the_agent_and_begin_again_after_damage() {
        let (dir, mut domains) = (tempfile::tempdir().unwrap(), Domains::default());
        let open =
            |domains: &mut Domains, now| SeenRecords::open(dir.path(), Vec::new().into(), domains, now);
        let client = Peer { address: "10.0.0.1".into(), workload: "web".into(), ..Peer::default() };
        let server = Peer { address: "192.0.2.1".into(), ..Peer::default() };
        let edge = EdgeReport {
            client,
            server,
            port: 443,
            protocol: "TCP".into(),
            opened: 1,
            ..EdgeReport::default()
        };
        domains.add(
            Origin::Dns,
            [OutsideName {
                client: [10, 0, 0, 1].into(),
                address: [192, 0, 2, 1].into(),
                name: "example.com".into(),
            }],
        );
        let mut first = open(&mut domains, 100);
        first.record(vec![edge.clone()], 0, &mut domains, 115);
        first.save().unwrap()().unwrap();
        assert!(first.save().is_none(), "nothing is new");

        let mut domains = Domains::default();
        let mut second = open(&mut domains, 500);
        assert_eq!(second.period(500), Duration::from_secs(385) + OVERLAP);
        second.record(vec![edge], 0, &mut domains, 500);
        let SeenTraffic { since, connections, .. } = second.report();
        assert_eq!(
            (since, connections.len(), &*connections[0].server.domain, connections[0].last),
            (100, 1, "example.com", 500)
        );

        std::fs::write(dir.path().join(FILE), "{\"version\": 1, \"conn").unwrap();
        let third = open(&mut domains, 900).report();
        assert_eq!((third.since, third.connections.len()), (900, 0));
    }

    #[test]
    fn reported_datagrams_are_recorded_unless_a_service_has_led_to_their_server() {
        let (dir, mut domains) = (tempfile::tempdir().unwrap(), Domains::default());
        let mut records = SeenRecords::open(dir.path(), Vec::new().into(), &mut domains, 100);
        let client = Peer { address: "10.0.0.1".into(), workload: "web".into(), ..Peer::default() };
        let server = Peer { address: "192.0.2.1".into(), ..Peer::default() };
        for (server_port, protocol) in [(53, "UDP"), (123, "UDP"), (443, "TCP"), (0, "ICMP")] {
            let (client, server, protocol) = (client.clone(), server.clone(), protocol.into());
            records
                .reported(&FlowEvent { client, server, server_port, protocol, ..FlowEvent::default() }, 110);
        }
        let service = Some(skep_reports::ServiceName::default());
        let edge =
            EdgeReport { client, server, service, port: 53, protocol: "UDP".into(), ..EdgeReport::default() };
        records.record(vec![edge], 0, &mut domains, 115);
        let found =
            Vec::from_iter(records.report().connections.iter().map(|one| (one.port, one.service.is_some())));
        assert_eq!(found, [(53, true), (123, false)]);
    }

    #[test]
    fn the_file_of_0_3_0_opens_whole() {
        let released = include_str!("../../../../../tests/fixtures/released/seen-connections-1.json");
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("seen-connections.json"), released).unwrap();
        let records = SeenRecords::open(dir.path(), Vec::new().into(), &mut Domains::default(), 1000);
        assert_eq!(serde_json::json!(records.report()), released.parse::<serde_json::Value>().unwrap());
    }
}
