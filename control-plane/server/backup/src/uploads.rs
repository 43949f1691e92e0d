//! Copies each regular snapshot of a server to a bucket, and removes the server's oldest ones there.
//!
//! Each snapshot has a name of its own, and none is removed before the bucket lists the new one with its full size. So an upload that is
//! cut off harms no earlier one.

use crate::access::{Access, Location};
use crate::blocking;
use crate::s3::{Bucket, PART};
use crate::sealed::{self, Sealer};
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_apiserver::snapshots::{Ledger, Name};
use skep_base::Backoff;
use skep_metrics::{Exposition, Kind};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

/// The uploads of a server.
pub struct Uploads {
    folder: Location,
    access: Access,
    /// Number of snapshots to keep; 0 for all.
    retention: usize,
    ledger: Arc<Ledger>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    completed: u64,
    failed: u64,
    /// When the snapshot was made that has arrived last.
    newest: Option<Timestamp>,
    /// Why the last attempt has failed.
    error: Option<String>,
}

impl Uploads {
    /// Does nothing before [`Uploads::run`].
    pub fn new(folder: Location, access: Access, retention: usize, ledger: Arc<Ledger>) -> Arc<Self> {
        Arc::new(Uploads { folder, access, retention, ledger, state: Mutex::default() })
    }

    /// The folder in the bucket.
    pub fn folder(&self) -> &Location {
        &self.folder
    }

    /// When the snapshot was made that has arrived last.
    pub fn newest(&self) -> Option<Timestamp> {
        self.state.lock().newest
    }

    /// Why the last attempt has failed.
    pub fn error(&self) -> Option<String> {
        self.state.lock().error.clone()
    }

    /// Uploads each file that `latest` names, until the future is dropped. After a failure it tries again, with the newest file.
    pub async fn run(self: Arc<Self>, mut latest: watch::Receiver<Option<PathBuf>>) {
        let mut delays = RETRY.delays();
        loop {
            let file = latest.borrow_and_update().clone();
            let has_failed = match file {
                Some(file) => !self.attempt(&file).await,
                None => false,
            };
            if !has_failed {
                delays.reset();
            }
            tokio::select! {
                changed = latest.changed() => if changed.is_err() { return },
                () = async { tokio::time::sleep(delays.failed()).await }, if has_failed => {}
            }
        }
    }

    /// Uploads a file and records the outcome. Returns whether that has succeeded.
    pub(crate) async fn attempt(&self, file: &Path) -> bool {
        let error = self.upload(file).await.err().map(|error| format!("{error:#}"));
        let mut state = self.state.lock();
        match &error {
            Some(error) => {
                state.failed += 1;
                tracing::error!("{error}");
            }
            None => state.completed += 1,
        }
        state.error = error;
        state.error.is_none()
    }

    async fn upload(&self, path: &Path) -> Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let new = Name::parse(&name).with_context(|| format!("{name} is no regular snapshot"))?;
        let failure = || format!("cannot upload the snapshot to {}", self.folder);
        let (opened, folder, access) = (path.to_owned(), self.folder.clone(), self.access.clone());
        let open = move || {
            let file = File::open(&opened).with_context(|| format!("cannot read {}", opened.display()))?;
            let size = sealed::size(file.metadata()?.len());
            Ok((
                Bucket::open(&folder, &access)?,
                size,
                Arc::new(Mutex::new(Sealer::new(file, &access.key()?)?)),
            ))
        };
        let (bucket, size, sealer) = blocking(open).await.with_context(failure)?;
        let is_there = |listed: &[rusty_s3::actions::list_objects_v2::ListObjectsContent]| {
            listed.iter().any(|file| file.key == name && file.size == Some(size))
        };
        let mut listed = bucket.list(&self.folder, new.series).await.with_context(failure)?;
        let (ledger, own) = (self.ledger.clone(), name.to_string());
        let files: Vec<String> = listed.iter().map(|file| file.key.clone()).collect();
        let is_alone = move || Ok(Name::parse(&own).map_or(Ok(false), |own| ledger.is_alone(&own, &files))?);
        if !blocking(is_alone).await.with_context(failure)? {
            // The first snapshot of a new series follows at once.
            return Ok(());
        }
        if !is_there(&listed) {
            let next = || {
                let sealer = sealer.clone();
                blocking(move || sealer.lock().take(PART))
            };
            bucket.put(&self.folder.join(&name), next).await.with_context(failure)?;
            listed = bucket.list(&self.folder, new.series).await.with_context(failure)?;
            ensure!(is_there(&listed), "{}: the bucket does not list it with its {size} bytes", failure());
            tracing::info!(url = %self.folder.join(&name), "uploaded a snapshot");
        }
        self.state.lock().newest = Some(new.time);
        let listed: Vec<String> = listed.into_iter().map(|file| file.key).collect();
        for old in new.replaces(&listed, self.retention) {
            let old = self.folder.join(&old);
            bucket.delete(&old).await.with_context(|| format!("cannot remove the old snapshot {old}"))?;
        }
        Ok(())
    }

    /// Appends the metrics.
    pub fn expose(&self, out: &mut Exposition) {
        let state = self.state.lock();
        out.family(
            "skep_server_snapshot_uploads_total",
            Kind::Counter,
            "Number of attempts to copy a snapshot to S3.",
        )
        .sample(&[("result", "success")], state.completed)
        .sample(&[("result", "error")], state.failed);
        let help = "Time of the snapshot that was copied to S3 last, in seconds since the epoch; 0 if none is known.";
        out.family("skep_server_last_uploaded_snapshot_timestamp_seconds", Kind::Gauge, help)
            .sample(&[], state.newest.map_or(0, Timestamp::as_second));
    }
}
