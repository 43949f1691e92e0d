//! Restores a snapshot into a temporary server, and reads every object.
//!
//! The server consists of keys, store and watch cache. It has no port, controllers, webhooks or uploads, so it cannot act on the cluster.

use super::findings::Findings;
use super::scratch::{self, Scratch};
use crate::signals::StopSignals;
use anyhow::{Result, bail};
use skep_apiserver::encryption::{self, Settings};
use skep_apiserver::snapshots::{self, SnapshotInfo};
use skep_auth::authn::jwt::Keys;
use skep_pki::Pki;
use skep_registry::cache::{Caches, REGISTRY};
use skep_store::KeyValue;
use std::path::{Path, PathBuf};
use tokio::signal::unix::{SignalKind, signal};

/// Rehearses the restore of a file.
pub(super) fn rehearse(file: &Path, configuration: Option<PathBuf>) -> Result<(SnapshotInfo, Findings)> {
    // The restore reports a file that cannot be read.
    let size = file.metadata().map_or(0, |file| file.len());
    let read = async |scratch: &Scratch| restore_and_read(file, scratch.data_dir(), configuration).await;
    in_scratch(size, read).map(|(snapshot, findings, _)| (snapshot, findings))
}

/// Works in a directory with room for a snapshot of `size` bytes. The directory is gone afterwards, also after an error or a signal.
pub(super) fn in_scratch<T>(size: u64, work: impl AsyncFnOnce(&Scratch) -> Result<T>) -> Result<T> {
    let runtime = crate::new_runtime()?;
    let (mut stop, mut hangup) = {
        let _within = runtime.enter();
        (StopSignals::new()?, signal(SignalKind::hangup())?)
    };
    let scratch = Scratch::create(&scratch::parent(), size)?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = work(&scratch) => outcome,
            () = stop.next() => bail!("interrupted"),
            _ = hangup.recv() => bail!("interrupted"),
        }
    });
    // Waits for the threads that still write.
    drop(runtime);
    scratch.remove()?;
    outcome
}

/// Returns the summary of a snapshot, what was found in its objects, and the objects.
pub(super) async fn restore_and_read(
    file: &Path,
    data_dir: PathBuf,
    configuration: Option<PathBuf>,
) -> Result<(SnapshotInfo, Findings, Vec<KeyValue>)> {
    let restored = snapshots::restore(file, &data_dir, configuration).await?;
    Keys::from_pkcs8(&Pki::open(&data_dir.join("pki"))?.service_account_key()?)?;
    let config = skep_store::Config::new(data_dir.join("store"));
    let settings = Settings { data_dir, configuration: restored.configuration, reload: false };
    let (store, _) = encryption::open(&settings, config).await?;
    let caches = Caches::start(store.clone(), skep_kinds::table()).await;
    let table = caches.map(|caches| caches.table());
    let stored = store.range(REGISTRY.as_bytes(), &skep_store::prefix_end(REGISTRY.as_bytes()), 0, None);
    let access = store.get(skep_apiserver::encryption::ACCESS_KEY);
    store.shutdown().await;
    let (table, mut stored) = (table?, stored?.kvs);
    let findings = Findings::of(&table, &stored, restored.snapshot.objects);
    stored.extend(access);
    Ok((restored.snapshot, findings, stored))
}
