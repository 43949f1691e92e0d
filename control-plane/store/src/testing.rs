//! Helpers for the tests of several modules.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use skep_testing::Random;

use crate::{
    command::Command,
    config::{Config, Replication},
    replica::PeerService,
    store::Store,
    transport::{BoxFuture, ChunkStream, Transport, TransportError},
    types::{Compare, Op, Revision, Txn},
};

fn random_key(rng: &mut Random) -> Bytes {
    // Some keys are prefixes of others, and some end in bytes that look like a revision.
    let n = rng.below(12_u64);
    let mut key = format!("k{}", n % 6).into_bytes();
    if n >= 6 {
        key.extend_from_slice(&n.to_be_bytes());
    }
    key.into()
}

/// A random command on one of few keys, so that commands conflict.
pub(crate) fn random_command(rng: &mut Random, revision: Revision) -> Command {
    if rng.below(30) == 0 {
        return Command::Compact { before: rng.below(revision + 2) };
    }
    let mut txn = Txn::default();
    if rng.below(3) == 0 {
        let key = random_key(rng);
        txn.compare.push(match rng.below(3) {
            0 => Compare::Absent(key),
            1 => Compare::Exists(key),
            _ => Compare::ModRevision(key, revision.saturating_sub(rng.below(4))),
        });
    }
    for _ in 0..rng.below(4) {
        let key = random_key(rng);
        if txn.ops.iter().any(|op| *op.key() == key) {
            continue;
        }
        txn.ops.push(if rng.below(3) == 0 {
            Op::Delete { key }
        } else {
            let len = if rng.below(20) == 0 { 5000 } else { rng.below(20) };
            Op::Put { key, value: vec![rng.number() as u8; len].into() }
        });
    }
    Command::Txn(txn)
}

/// A directory that is removed on drop.
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    pub(crate) fn new(name: &str) -> TempDir {
        let path = std::env::temp_dir().join(format!("skep-store-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).unwrap();
        TempDir(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Connects the members of a cluster in this process by their addresses.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<HashMap<String, PeerService>>);

impl Links {
    /// Opens a member in `dir`, and lets the others reach it.
    pub(crate) async fn open(self: &Arc<Self>, dir: &Path, address: &str, join: bool) -> Store {
        let replication = Replication { address: address.into(), transport: self.clone(), join };
        let store = Store::open(Config { replication: Some(replication), ..Config::new(dir) }).await.unwrap();
        self.0.lock().insert(address.into(), store.peer_service());
        store
    }

    fn service(&self, address: &str) -> Result<PeerService, TransportError> {
        let refused = || TransportError { reason: "connection refused".into(), sent: false, refused: true };
        self.0.lock().get(address).cloned().ok_or_else(refused)
    }
}

async fn answer(
    timeout: Duration,
    answer: impl Future<Output = Result<Bytes, String>>,
) -> Result<Bytes, TransportError> {
    let answer = tokio::time::timeout(timeout, answer).await;
    let answer = answer.unwrap_or_else(|_| Err("no answer in time".into()));
    answer.map_err(|reason| TransportError { reason, sent: true, refused: false })
}

impl Transport for Links {
    fn call(
        &self,
        address: &str,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let service = self.service(address);
        Box::pin(async move { answer(timeout, service?.answer(message)).await })
    }

    fn stream(
        &self,
        address: &str,
        chunks: ChunkStream,
        _: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let service = self.service(address);
        Box::pin(async move { answer(Duration::MAX, service?.receive(chunks)).await })
    }
}

/// The number of test cases: `gate` by default, `long` with `cargo xtask test --long`.
pub(crate) fn sample(gate: u64, long: u64) -> u64 {
    if skep_testing::run::is_long() { long } else { gate }
}
