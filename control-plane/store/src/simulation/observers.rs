//! Tasks that watch the members: all changes, the states, failures; and clients that watch a part of the keys.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    history::{self, Journal},
    machines::{Cluster, Server},
    world::Ranges,
};
use crate::{
    types::{Event, Revision},
    watch::{WatchEnd, WatchItem},
};

/// Fails if a store stops working.
pub(super) async fn wait_for_failure(cluster: Arc<Cluster>, server: Server) {
    if let Some(error) = server.unless_stopped(server.store.failed()).await {
        cluster.world.violation(format!("machine {} stopped working: {error}", server.machine));
    }
}

/// Records all changes that a store applies, which must be complete.
pub(super) async fn follow(cluster: Arc<Cluster>, server: Server) {
    let machine = server.machine;
    loop {
        // A snapshot that replaces the state has no history.
        let mut position = server.store.oldest_revision();
        let Ok(mut watcher) = server.store.watch(b"", position) else { return };
        loop {
            match server.unless_stopped(watcher.next()).await {
                Some(Ok(WatchItem::Events { revision, events })) => {
                    if revision != position + 1 {
                        let what = format!("a watch of machine {machine} got {revision} after {position}");
                        cluster.world.violation(what);
                        return;
                    }
                    position = revision;
                    cluster.history.apply(machine, revision, &events);
                }
                Some(Ok(WatchItem::Progress(_))) => {}
                Some(Err(WatchEnd::Lagged(_))) => break,
                Some(Err(WatchEnd::Closed)) | None => return,
            }
        }
    }
}

/// Compares the states of the members after each log entry, and judges the history from time to time.
pub(super) async fn audit(cluster: Arc<Cluster>) {
    // The last revision of each start of a machine.
    let mut revisions: BTreeMap<(usize, u64), Revision> = BTreeMap::new();
    for round in 1_u64.. {
        sleep(Duration::from_millis(40)).await;
        for server in cluster.servers() {
            let revision = server.store.revision();
            let before = revisions.insert((server.machine, server.run()), revision).unwrap_or_default();
            if revision < before {
                let what =
                    format!("machine {} went back from revision {before} to {revision}", server.machine);
                cluster.world.violation(what);
            }
            if let (Some(entry), _) = server.store.progress() {
                cluster.history.compare_state(server.machine, entry, server.state());
            }
        }
        if round.is_multiple_of(50) {
            cluster.history.judge(None);
        }
    }
}

/// What a client has got from its watches.
struct WatchRecord {
    cluster: Arc<Cluster>,
    journal: Journal,
}

impl WatchRecord {
    fn violation(&self, server: &Server, what: &str, revision: Revision) {
        let Journal { prefix, to, .. } = self.journal;
        let what =
            format!("a watch of {prefix:?} on machine {} {what} {revision} after {to}", server.machine);
        self.cluster.world.violation(what);
    }

    fn events(&mut self, server: &Server, revision: Revision, events: &[Event]) {
        if revision <= self.journal.to {
            self.violation(server, "got revision", revision);
        }
        self.journal.to = revision;
        self.journal.delivered.insert(revision, history::changes(events));
    }

    fn progress(&mut self, server: &Server, revision: Revision) {
        if revision < self.journal.to {
            self.violation(server, "reported revision", revision);
        }
        self.journal.to = revision;
    }

    /// Begins again, as the history was compacted.
    fn restart(&mut self, from: Revision) {
        let journal = Journal::new(self.journal.prefix, from);
        self.cluster.history.keep(std::mem::replace(&mut self.journal, journal));
    }
}

/// Watches keys by way of all members, until it is told to stop. Some clients are slow.
pub(super) async fn watch(cluster: Arc<Cluster>, number: u64, stop: watch::Receiver<bool>) {
    let mut rng = cluster.world.rng(&format!("watch {number}"));
    let journal = Journal::new(["", "a/", "b/"][number as usize % 3], 0);
    let mut record = WatchRecord { cluster: cluster.clone(), journal };
    // From the first revision on, while it is there.
    while !*stop.borrow() {
        sleep(rng.millis((1, 200))).await;
        let machine = rng.below(cluster.plan.members);
        let Some(server) = cluster.server(machine) else { continue };
        let oldest = server.store.oldest_revision();
        if record.journal.to < oldest || rng.percent(30) {
            record.restart(oldest);
        }
        let Ok(mut watcher) = server.store.watch(record.journal.prefix.as_bytes(), record.journal.to) else {
            continue;
        };
        let delay = if number.is_multiple_of(2) { (0, 300) } else { (0, 10) };
        for _ in 0..rng.below(60) {
            sleep(rng.millis(delay)).await;
            if rng.percent(20) {
                watcher.progress_handle().request();
            }
            let patience = rng.millis((10, 1000));
            match server.unless_stopped(timeout(patience, watcher.next())).await {
                Some(Ok(Ok(WatchItem::Events { revision, events }))) => {
                    record.events(&server, revision, &events);
                }
                Some(Ok(Ok(WatchItem::Progress(revision)))) => record.progress(&server, revision),
                // Nothing happens on this member; the client tries another one.
                Some(Err(_)) | Some(Ok(Err(_))) | None => break,
            }
        }
    }
    record.restart(0);
}
