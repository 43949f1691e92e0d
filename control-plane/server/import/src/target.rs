//! The new cluster: keys and a store in a temporary directory, from which the snapshot is written.

use crate::Record;
use anyhow::{Context, Result};
use bytes::Bytes;
use serde_json::Value;
use skep_apiserver::encryption::{self, Settings};
use skep_apiserver::snapshots;
use skep_object::Object;
use skep_object::json::text;
use skep_pki::Pki;
use skep_store::{Config, Op, Store, Txn};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Size of a transaction in bytes. Each is synced to disk.
const BATCH: usize = 1 << 20;

pub(crate) struct Target {
    file: PathBuf,
    store: Store,
    settings: Settings,
    waiting: Vec<Op>,
    bytes: usize,
    /// Removed on drop.
    _dir: TempDir,
}

impl Target {
    /// A cluster without objects. Its data is beside the file that it will be written to.
    pub(crate) async fn create(file: &Path) -> Result<Target> {
        let beside = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let dir = tempfile::Builder::new()
            .prefix("skep-import-")
            .permissions(PermissionsExt::from_mode(0o700))
            .tempdir_in(beside);
        let dir =
            dir.with_context(|| format!("cannot write in {}: choose another --output", beside.display()))?;
        Pki::open_or_create(&dir.path().join("pki"), jiff::Timestamp::now())?;
        let settings = Settings { data_dir: dir.path().to_owned(), configuration: None, reload: false };
        let (store, _) = encryption::open(&settings, Config::new(dir.path().join("store"))).await?;
        Ok(Target { file: file.to_owned(), store, settings, waiting: Vec::new(), bytes: 0, _dir: dir })
    }

    pub(crate) async fn put(&mut self, records: Vec<Record>) -> Result<()> {
        for (key, value) in records {
            self.bytes += value.len();
            self.waiting.push(Op::Put { key, value });
        }
        if self.bytes >= BATCH { self.flush().await } else { Ok(()) }
    }

    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.bytes = 0;
        if !self.waiting.is_empty() {
            let ops = std::mem::take(&mut self.waiting);
            self.store
                .txn(Txn { compare: Vec::new(), ops })
                .await
                .context("cannot keep the objects beside --output")?;
        }
        Ok(())
    }

    /// Removes the owners with these UIDs from objects.
    pub(crate) async fn remove_owners(&mut self, orphans: Vec<(Bytes, Vec<String>)>) -> Result<()> {
        self.flush().await?;
        for (key, uids) in orphans {
            let mut object: Value =
                serde_json::from_slice(&self.store.get(&key).context("an object is gone")?.value)?;
            if let Some(metadata) = object["metadata"].as_object_mut()
                && let Some(Value::Array(mut owners)) = metadata.remove("ownerReferences")
            {
                owners.retain(|owner| !uids.iter().any(|uid| uid == text(owner, "uid")));
                metadata.extend((!owners.is_empty()).then(|| ("ownerReferences".to_owned(), owners.into())));
            }
            self.put(vec![(key, Object::canonical(object)?)]).await?;
        }
        Ok(())
    }

    /// Removes the data, and writes no snapshot.
    pub(crate) async fn discard(self) {
        self.store.shutdown().await;
    }

    /// Writes the snapshot.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.flush().await?;
        snapshots::write(&self.file, snapshots::of_server(&self.store, &self.settings).await?).await?;
        self.store.shutdown().await;
        Ok(())
    }
}
