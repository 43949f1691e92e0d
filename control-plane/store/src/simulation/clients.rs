//! Clients of the cluster. Each uses one member for a while, and another one when it gets no answer.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use skep_testing::Random;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    history::{Change, WORK, number},
    machines::{Cluster, PATIENCE, Server},
    world::Ranges,
};
use crate::types::{Compare, KeyValue, Op, Txn, TxnOutcome, prefix_end};

/// Few keys, so that clients disturb each other.
const KEYS: [&str; 6] = ["a/0", "a/1", "a/2", "b/0", "b/1", "b/2"];

/// A client, or the part of a client that does one thing after the other.
struct Client {
    cluster: Arc<Cluster>,
    rng: Random,
}

fn put(key: &str, value: String) -> Op {
    Op::Put { key: Bytes::from(key.to_owned()), value: value.into() }
}

fn delete(key: &str) -> Op {
    Op::Delete { key: Bytes::from(key.to_owned()) }
}

/// Uses the store until it is told to stop.
pub(super) async fn run(cluster: Arc<Cluster>, number: u64, stop: watch::Receiver<bool>) {
    let rng = cluster.world.rng(&format!("client {number}"));
    let plan = cluster.plan.clone();
    let machines = plan.members;
    let mut client = Client { cluster, rng };
    let mut machine = number as usize % machines;
    while !*stop.borrow() {
        sleep(client.rng.millis(plan.pause)).await;
        if client.rng.percent(10) {
            machine = client.rng.below(machines);
        }
        let answered = match client.cluster.server(machine) {
            Some(server) => client.act(&server).await,
            None => false,
        };
        if !answered {
            machine = (machine + 1) % machines;
        }
    }
}

impl Client {
    fn key(&mut self) -> &'static str {
        KEYS[self.rng.below(KEYS.len())]
    }

    /// A value that nobody has written before.
    fn value(&mut self) -> (u64, String) {
        let number = self.cluster.history.next_number();
        let padding = self.rng.below(self.cluster.plan.value_bytes + 1) as usize;
        (number, format!("{number} {}", "x".repeat(padding)))
    }

    /// How long the client waits for an answer.
    fn limit(&mut self) -> Duration {
        self.rng.millis((1000, 12_000))
    }

    /// Does something; returns whether there was an answer.
    async fn act(&mut self, server: &Server) -> bool {
        let (deletions, compactions) = (self.cluster.plan.deletions, self.cluster.plan.compactions);
        let choice = self.rng.below(100);
        if choice < deletions {
            let key = self.key();
            return self.write(server, vec![(key, None)], None).await;
        }
        if choice < deletions + compactions {
            return self.compact(server).await;
        }
        match self.rng.below(8) {
            0 | 1 => {
                let (key, value) = (self.key(), self.value());
                self.write(server, vec![(key, Some(value))], None).await
            }
            2 => {
                // Two keys of different prefixes, in one transaction.
                let (a, b) = (KEYS[self.rng.below(3)], KEYS[3 + self.rng.below(3)]);
                let changes = vec![(a, Some(self.value())), (b, Some(self.value()))];
                self.write(server, changes, None).await
            }
            3 | 4 => {
                // As an API server does: on the version that this member has.
                let (key, value) = (self.key(), self.value());
                let known = server.store.get(key.as_bytes());
                self.write(server, vec![(key, Some(value))], Some(known)).await
            }
            5 => self.read_history(server),
            _ => self.read(server).await,
        }
    }

    /// Changes keys. With `expected`, only if the first of them has this version.
    async fn write(
        &mut self,
        server: &Server,
        values: Vec<(&'static str, Option<(u64, String)>)>,
        expected: Option<Option<KeyValue>>,
    ) -> bool {
        let first = values.first().map_or("", |(key, _)| *key);
        let (mut txn, mut changes) = (Txn::default(), Vec::new());
        for (key, value) in values {
            changes.push(Change { key: key.to_owned(), value: value.as_ref().map(|(number, _)| *number) });
            txn.ops.push(match value {
                Some((_, value)) => put(key, value),
                None => delete(key),
            });
        }
        txn.compare.extend(expected.as_ref().map(|known| match known {
            Some(kv) => Compare::ModRevision(kv.key.clone(), kv.mod_revision),
            None => Compare::Absent(Bytes::from(first.to_owned())),
        }));
        let expected = expected.map(|known| known.map(|kv| number(&kv.value)));
        let history = self.cluster.history.clone();
        let (begin, limit) = (history.begin_write(&changes, expected), self.limit());
        match server.call(limit, server.store.txn(txn)).await {
            Some(Ok(TxnOutcome::Committed { revision })) => {
                history.committed(begin, &changes, expected, revision);
                if server.store.revision() < revision {
                    let what =
                        format!("machine {} does not show the write that it acknowledged", server.machine);
                    self.cluster.world.violation(what);
                }
                true
            }
            Some(Ok(TxnOutcome::Conflict { current, .. })) => {
                history.conflicted(begin, first, expected.flatten(), current.as_ref());
                true
            }
            Some(Err(_)) | None => {
                history.unanswered(begin, &changes, expected);
                false
            }
        }
    }

    /// Reads keys as they are now.
    async fn read(&mut self, server: &Server) -> bool {
        let prefix = ["", "a/", "b/1"][self.rng.below(3)];
        let history = self.cluster.history.clone();
        let (begin, limit) = (history.begin(), self.limit());
        let Some(Ok(confirmed)) = server.call(limit, server.store.barrier()).await else { return false };
        let revision = self.record(server, prefix, None, Some(begin));
        if revision.is_none_or(|revision| revision < confirmed) {
            let what = format!("machine {} has {revision:?}, not {confirmed} as it said", server.machine);
            self.cluster.world.violation(what);
        }
        true
    }

    /// Reads keys as they were at an earlier revision, as the continuation of a list does.
    fn read_history(&mut self, server: &Server) -> bool {
        let (oldest, newest) = (server.store.oldest_revision(), server.store.revision());
        let at = self.rng.between((oldest, newest.max(oldest)));
        self.record(server, "", Some(at), None).is_some()
    }

    /// Reads keys and records them; returns the revision.
    fn record(&self, server: &Server, prefix: &str, at: Option<u64>, begin: Option<u64>) -> Option<u64> {
        let range = server.store.range(prefix.as_bytes(), &prefix_end(prefix.as_bytes()), 0, at).ok()?;
        let value = |key: &str| {
            let found = range.kvs.iter().find(|kv| kv.key == key);
            found.map(|kv| number(&kv.value))
        };
        let keys = KEYS.iter().filter(|key| key.starts_with(prefix));
        let keys: Vec<Change> = keys.map(|&key| Change { key: key.to_owned(), value: value(key) }).collect();
        self.cluster.history.read(begin, range.revision, &keys);
        Some(range.revision)
    }

    /// Compacts the history, but for the last revisions.
    async fn compact(&mut self, server: &Server) -> bool {
        let before = server.store.revision().saturating_sub(self.rng.below(10));
        let limit = self.limit();
        matches!(server.call(limit, server.store.compact(before)).await, Some(Ok(())))
    }
}

/// Writes as long as a machine leads, as a scheduler does.
pub(super) async fn lead(cluster: Arc<Cluster>, machine: usize, stop: watch::Receiver<bool>) {
    let mut rng = cluster.world.rng(&format!("leader {machine}"));
    while !*stop.borrow() {
        sleep(rng.millis((30, 120))).await;
        let Some(server) = cluster.server(machine) else { continue };
        let term = server.store.leadership().borrow().term;
        let Some(term) = term else { continue };
        let value = format!("{} {term}", cluster.history.next_number());
        let txn = Txn { compare: vec![Compare::Leader(term)], ops: vec![put(WORK, value)] };
        // Whatever the answer is, the next term decides.
        let _ = server.call(PATIENCE, server.store.txn(txn)).await;
    }
}

/// Fails unless each machine accepts a write and a read soon, now that nothing fails any more.
pub(super) async fn expect_progress(cluster: &Arc<Cluster>) {
    for machine in 0..cluster.plan.members {
        let rng = cluster.world.rng(&format!("progress {machine}"));
        let mut client = Client { cluster: cluster.clone(), rng };
        let served = async {
            loop {
                if let Some(server) = cluster.server(machine) {
                    let (key, value) = (client.key(), client.value());
                    let written = client.write(&server, vec![(key, Some(value))], None).await;
                    if written && client.read(&server).await {
                        return;
                    }
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        if timeout(PATIENCE, served).await.is_err() {
            cluster
                .world
                .violation(format!("machine {machine} does not serve clients, though nothing fails"));
            return;
        }
    }
}
