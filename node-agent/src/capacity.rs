//! Reports exhausted resources as Events of the node: conntrack entries, SNAT ports, Service maps and neighbour tables.
//! Established connections are not affected; new ones fail.

use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use parking_lot::Mutex;
use skep_client::{Client, Recorder, Reference};
use skep_dataplane::{Counters, DropReason, neighbors};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval between checks. Repeated Events are counted on one object.
const PERIOD: Duration = Duration::from_secs(10);
/// Interval between checks of the neighbour tables, which read all routes.
const NEIGHBOR_PERIOD: Duration = Duration::from_secs(60);
/// Open files that a node with many pods and probes may need. The number does not depend on the size of the cluster.
const OPEN_FILES: u64 = 4096;

/// Records Events about this node.
#[derive(Clone)]
pub(crate) struct NodeEvents {
    recorder: Recorder,
    node: Reference,
    /// When full Service maps were last reported; syncing is retried every second.
    services: Arc<Mutex<Option<Instant>>>,
}

impl NodeEvents {
    pub(crate) fn new(client: Arc<dyn Client>, node: &str) -> Self {
        let node_reference = Reference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: node.into(),
            // Like the kubelet: the name stands for the uid, which is unknown before the Node object has been
            // read.
            uid: node.into(),
            ..Reference::default()
        };
        NodeEvents {
            recorder: Recorder::start(client, "skep-agent", node),
            node: node_reference,
            services: Arc::default(),
        }
    }

    /// Records a warning about the node.
    pub(crate) fn warn(&self, reason: &'static str, message: String) {
        self.recorder.warning(&self.node, reason, message);
    }

    /// Records a normal event of the node.
    pub(crate) fn note(&self, reason: &'static str, message: String) {
        self.recorder.normal(&self.node, reason, message);
    }

    /// Reports that Service maps are full, and what that means.
    pub(crate) fn services_full(&self, message: String) {
        let mut last = self.services.lock();
        if last.is_some_and(|at| at.elapsed() < PERIOD) {
            return;
        }
        *last = Some(Instant::now());
        tracing::warn!("{message}");
        self.recorder.warning(&self.node, "ServiceTableFull", message);
    }
}

/// Packets dropped since the agent started, by exhausted resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DropCounts {
    table: u64,
    ports: u64,
}

impl DropCounts {
    /// Sum over the node and its pods. The counters of a pod disappear with the pod.
    fn of(counters: &Counters) -> Self {
        let pods = counters.pods.iter().flat_map(|pod| &pod.drops);
        let all = pods.chain(counters.node_drops.iter().map(|(_, drops)| drops));
        all.fold(Self::default(), |mut sum, drops| {
            match drops.reason {
                DropReason::TableFull => sum.table += drops.packets,
                DropReason::NoPort => sum.ports += drops.packets,
                _ => {}
            }
            sum
        })
    }

    /// Events (reason and message) for counters that have grown since `before`. Messages contain no numbers, so
    /// that repeated Events are aggregated.
    fn warnings_since(self, before: Self) -> Vec<(&'static str, &'static str)> {
        let table =
            ("ConntrackFull", "the conntrack table is full; new connections fail until existing ones expire");
        let ports = (
            "MasqueradePortsExhausted",
            "no SNAT port is left for a destination; new connections to it fail until existing connections close",
        );
        let grown = [(self.table > before.table, table), (self.ports > before.ports, ports)];
        grown.into_iter().filter_map(|(has_grown, warning)| has_grown.then_some(warning)).collect()
    }
}

/// Runs until the agent exits.
pub(crate) async fn watch(dataplane: DataplaneHandle, status: AgentStatus, events: NodeEvents) {
    // Earlier drops were reported by the previous agent process.
    let mut before = None;
    loop {
        let p = dataplane.clone();
        let counted = tokio::task::spawn_blocking(move || p.0.counters()).await;
        match counted.map_err(|e| e.to_string()).and_then(|r| r.map_err(|e| e.to_string())) {
            Ok(counters) => {
                let now = DropCounts::of(&counters);
                let warnings = before.map_or_else(Vec::new, |before| now.warnings_since(before));
                before = Some(now);
                for (reason, message) in &warnings {
                    tracing::warn!(reason, "{message}");
                    events.recorder.warning(&events.node, reason, *message);
                }
                let notes = warnings.iter().map(|(_, message)| (*message).to_owned());
                status.set_problems(Subject::Capacity, notes.collect());
            }
            Err(error) => tracing::debug!(error, "cannot read drop counters"),
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Reports neighbour tables that are too small for the nodes on this node's networks. Runs until the agent exits.
pub(crate) async fn watch_neighbors(status: AgentStatus, events: NodeEvents) {
    let mut reported = 0;
    loop {
        let warnings =
            tokio::task::spawn_blocking(|| neighbors::warnings(Path::new("/proc"))).await.unwrap_or_default();
        // Not for every node that joins, although the messages have their number.
        if std::mem::replace(&mut reported, warnings.len()) < warnings.len() {
            for warning in &warnings {
                tracing::warn!("{warning}");
                events.warn("NeighborTableTooSmall", warning.clone());
            }
        }
        status.set_problems(Subject::Neighbors, warnings);
        tokio::time::sleep(NEIGHBOR_PERIOD).await;
    }
}

/// Raises the soft limit of open files to the hard limit, and warns if that is low.
pub(crate) fn raise_open_files() {
    match skep_base::raise_open_files() {
        Ok(OPEN_FILES..) => {}
        Ok(limit) => tracing::warn!(
            "the agent may open only {limit} files: raise the hard limit to at least {OPEN_FILES}, with LimitNOFILE= in its systemd unit \
             or with `ulimit -Hn`"
        ),
        Err(error) => tracing::warn!(%error, "cannot raise the limit of open files"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_dataplane::Drops;

    #[test]
    fn warnings_only_for_growing_counters() {
        let drops = |reason, packets| Drops { reason, inbound: false, packets, bytes: 0 };
        let node_drops = vec![
            (0, drops(DropReason::TableFull, 2)),
            (3, drops(DropReason::TableFull, 5)),
            (3, drops(DropReason::NoPort, 1)),
            (3, drops(DropReason::NoBackend, 9)),
        ];
        let now = DropCounts::of(&Counters { node_drops, ..Counters::default() });
        assert_eq!(now, DropCounts { table: 7, ports: 1 });
        let reasons =
            |before| now.warnings_since(before).into_iter().map(|(reason, _)| reason).collect::<Vec<_>>();
        assert_eq!(reasons(now), Vec::<&str>::new());
        assert_eq!(reasons(DropCounts { table: 6, ports: 1 }), ["ConntrackFull"]);
        assert_eq!(reasons(DropCounts::default()), ["ConntrackFull", "MasqueradePortsExhausted"]);
        // A pod went, and its count with it.
        assert_eq!(reasons(DropCounts { table: 9, ports: 2 }), Vec::<&str>::new());
    }
}
