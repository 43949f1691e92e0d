//! Reports exhausted resources as Events of the node: shares of its tables, SNAT ports, Service maps and neighbour tables; and full volumes.

use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use parking_lot::Mutex;
use skep_client::{Client, Recorder, Reference};
use skep_dataplane::{Excess, Lack, OwnerName, Shared, neighbors};
use skep_pods::pressure::NodePressure;
use skep_pods_volumes::local::Ledger;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval between checks. Repeated Events are counted on one object.
const PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of owners that one check names for each lack.
const MAX_NAMED: usize = 10;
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

    /// Reports an excess for the node, and for its pod. Returns the message.
    fn excess(&self, excess: &Excess) -> String {
        let (reason, message) = describe(excess);
        tracing::warn!(reason, "{message}");
        self.warn(reason, message.clone());
        if let OwnerName::Pod { namespace, name, uid } = excess.owner.clone() {
            let pod = Reference {
                api_version: "v1".into(),
                kind: "Pod".into(),
                namespace,
                name,
                uid,
                ..Reference::default()
            };
            self.recorder.warning(&pod, reason, message.clone());
        }
        message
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

/// The reason and the message of the Event for an excess. Messages contain no numbers, so that repeated Events are aggregated.
fn describe(Excess { lack, owner, largest, .. }: &Excess) -> (&'static str, String) {
    let of_service = matches!(owner, OwnerName::Service(_))
        .then_some("Spread its clients over more nodes, or give it more endpoints");
    let (Lack::Room(table) | Lack::Evicted(table)) = lack else {
        let remedy =
            of_service.unwrap_or("Let it reuse connections, or spread them over more destination addresses");
        let message = format!(
            "no SNAT port is left for {owner} to a destination; its new connections there fail until others close. {remedy}"
        );
        return ("MasqueradePortsExhausted", message);
    };
    let (reason, name, effect) = match table {
        Shared::Connections => {
            ("ConntrackFull", "conntrack table", "its new connections fail until others end")
        }
        Shared::Flows => (
            "ShareExceeded",
            "table of connections with network policies",
            "answers to its new connections may be dropped",
        ),
        Shared::Affinities => {
            ("ShareExceeded", "table of session affinities", "its new clients move when its endpoints change")
        }
        Shared::Sockets => (
            "ShareExceeded",
            "table of sockets",
            "its new sockets see the addresses of endpoints, not of Services",
        ),
    };
    let effect = if *lack == Lack::Room(*table) {
        effect
    } else {
        "its idlest entries were removed, because others need the room"
    };
    let largest =
        largest.as_ref().map(|largest| format!("; {largest} has the most entries")).unwrap_or_default();
    let remedy = of_service.map_or(
        "Let it use fewer connections, or spread them over more nodes",
        |_| "Spread its clients over more nodes",
    );
    (reason, format!("{owner} has used up its share of the {name}: {effect}{largest}. {remedy}"))
}

/// The excesses that have happened again since `before`. They are sorted by their lack.
fn repeated<'a>(now: &'a [Excess], before: &[Excess]) -> Vec<&'a Excess> {
    let key = |it: &Excess| (it.lack, it.owner.clone(), it.times);
    let before: BTreeSet<_> = before.iter().map(key).collect();
    let again: Vec<_> = now.iter().filter(|it| !before.contains(&key(it))).collect();
    again.chunk_by(|a, b| a.lack == b.lack).flat_map(|same| same.iter().take(MAX_NAMED)).copied().collect()
}

/// Runs until the agent exits.
pub(crate) async fn watch(dataplane: DataplaneHandle, status: AgentStatus, events: NodeEvents) {
    // Earlier ones were reported by the previous agent process.
    let mut before: Option<Vec<Excess>> = None;
    loop {
        let p = dataplane.clone();
        let found = tokio::task::spawn_blocking(move || p.0.excesses()).await;
        match found.map_err(|e| e.to_string()).and_then(|r| r.map_err(|e| e.to_string())) {
            Ok(now) => {
                let new = repeated(&now, before.as_ref().unwrap_or(&now));
                status.set_problems(Subject::Capacity, new.iter().map(|it| events.excess(it)).collect());
                before = Some(now);
            }
            Err(error) => status
                .set_problems(Subject::Capacity, vec![format!("cannot read the shares of pods: {error}")]),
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

/// Shows volumes above their size, and a shortage that evictions cannot end. Runs until the agent exits.
pub(crate) async fn watch_storage(status: AgentStatus, volumes: Ledger, pressure: NodePressure) {
    let mut remarkable = volumes.remarkable();
    loop {
        let all = remarkable.borrow_and_update().clone();
        let above = all.iter().filter(|volume| volume.excess() > 0).take(MAX_NAMED).map(ToString::to_string);
        status.set_problems(Subject::Resources, above.chain(pressure.problem()).collect());
        let _ = tokio::time::timeout(PERIOD, remarkable.changed()).await;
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

    fn excess(lack: Lack, name: &str, times: u32) -> Excess {
        let owner = OwnerName::Pod { namespace: "shop".into(), name: name.into(), uid: "1".into() };
        Excess { lack, owner, times, largest: None }
    }

    #[test]
    fn only_excesses_that_happen_again_are_reported() {
        let room = Lack::Room(Shared::Connections);
        let before = [excess(room, "a", 7), excess(room, "b", 1), excess(Lack::Port, "gone", 3)];
        let now = [excess(room, "a", 7), excess(room, "b", 2), excess(Lack::Port, "a", 7)];
        assert_eq!(repeated(&now, &before), [&now[1], &now[2]]);
        assert!(repeated(&now, &now).is_empty());
        let many: Vec<_> = (0..50).map(|n| excess(room, &n.to_string(), 1)).chain([now[2].clone()]).collect();
        assert_eq!(repeated(&many, &[])[MAX_NAMED..], [&now[2]], "many owners hide no other lack");
    }

    #[test]
    fn messages_name_the_owner_and_the_largest_one() {
        let largest = Some(OwnerName::Service("news/web".into()));
        let (reason, message) =
            describe(&Excess { largest, ..excess(Lack::Room(Shared::Connections), "a", 1) });
        assert_eq!(reason, "ConntrackFull");
        assert!(
            message.starts_with("pod shop/a has used up")
                && message.contains("Service news/web has the most"),
            "{message}"
        );
        let (reason, message) = describe(&excess(Lack::Port, "a", 1));
        assert!(reason == "MasqueradePortsExhausted" && message.contains("pod shop/a"), "{message}");
    }
}
