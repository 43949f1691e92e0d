//! Regular snapshots, and their flags.

use crate::data_dir::has_had_others;
use crate::health::Health;
use anyhow::anyhow;
use clap::Args;
use jiff::Timestamp;
use skep_apiserver::ApiServer;
use skep_apiserver::encryption::{EncryptionError, Settings};
use skep_apiserver::snapshots::{self, SnapshotSchedule};
use skep_backup::{Access, Location, Uploads};
use skep_object::duration::parse as parse_duration;
use skep_store::{Store, StoreError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Number of snapshots that stay in the data directory if they are meant for S3 alone.
const KEPT_FOR_UPLOADS: usize = 2;
/// Interval at which the first snapshot looks whether the server is ready.
const READY_CHECK: Duration = Duration::from_millis(100);

/// Flags for regular snapshots.
#[derive(Args, Debug, Clone)]
pub(crate) struct SnapshotFlags {
    #[arg(long)]
    snapshot_dir: Option<PathBuf>,
    #[arg(long, value_parser = interval)]
    snapshot_interval: Duration,
    #[arg(long)]
    snapshot_retention: usize,
    #[arg(long, requires = "snapshot_key_file")]
    snapshot_url: Option<Location>,
    #[command(flatten)]
    access: AccessFlags,
}

/// Flags for snapshots in S3, which the server writes and the command `snapshot` reads.
#[derive(Args, Debug, Clone)]
pub(crate) struct AccessFlags {
    #[arg(long)]
    snapshot_key_file: Option<PathBuf>,
    #[arg(long)]
    snapshot_s3_credentials_file: Option<PathBuf>,
    #[arg(long)]
    snapshot_s3_endpoint: Option<String>,
    #[arg(long)]
    snapshot_s3_region: String,
    #[arg(long, value_parser = ["auto", "dns", "path"])]
    snapshot_s3_bucket_lookup: String,
    #[arg(long)]
    snapshot_s3_ca_file: Option<PathBuf>,
}

impl From<AccessFlags> for Access {
    fn from(flags: AccessFlags) -> Access {
        let lookup = flags.snapshot_s3_bucket_lookup;
        Access {
            key_file: flags.snapshot_key_file,
            credentials_file: flags.snapshot_s3_credentials_file,
            endpoint: flags.snapshot_s3_endpoint,
            region: flags.snapshot_s3_region,
            is_bucket_in_host: (lookup != "auto").then_some(lookup == "dns"),
            ca_file: flags.snapshot_s3_ca_file,
        }
    }
}

/// The regular snapshots of this server, their copies in S3, and the copies of deleted namespaces.
#[derive(Clone)]
pub(crate) struct Snapshots {
    store: Store,
    settings: Settings,
    /// The directory that the user has chosen, which may be on another machine.
    chosen_dir: Option<PathBuf>,
    schedule: Arc<SnapshotSchedule>,
    uploads: Option<Arc<Uploads>>,
}

impl Snapshots {
    /// Starts to make them once the cluster has its initial objects, and includes their metrics in those of `server`.
    pub(crate) fn start(self, server: &ApiServer, health: Health) -> Vec<JoinHandle<()>> {
        self.schedule.attach(server);
        let mut tasks = vec![tokio::spawn(snapshots::deleted::run(self.store, self.settings))];
        let destination =
            self.uploads.as_ref().map(|uploads| uploads.folder().to_string()).unwrap_or_default();
        if let Some(uploads) = self.uploads {
            tasks.push(tokio::spawn(uploads.clone().run(self.schedule.latest())));
            server.metrics().include(move |out| uploads.expose(out));
        }
        tasks.push(tokio::spawn(async move {
            while !health.is_bootstrapped() {
                tokio::time::sleep(READY_CHECK).await;
            }
            self.schedule.run(destination).await;
        }));
        tasks
    }

    pub(crate) fn summary(&self) -> String {
        let shown = |time: Option<Timestamp>| {
            time.map_or("none yet".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
        };
        match (&self.uploads, &self.chosen_dir) {
            (Some(uploads), _) => format!("{}, in {}", shown(uploads.newest()), uploads.folder()),
            (None, Some(dir)) => format!("{}, only in {}", shown(self.schedule.newest()), dir.display()),
            (None, None) => format!("{}; no copy leaves this machine", shown(self.schedule.newest())),
        }
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let upload = self.uploads.as_ref().and_then(|uploads| uploads.error());
        self.schedule.problem(Timestamp::now()).into_iter().chain(upload).collect()
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    let is_valid = interval.is_zero() || interval >= Duration::from_secs(60);
    if is_valid { Ok(interval) } else { Err("expected at least 1m, or 0 for no snapshots".to_owned()) }
}

/// The directory of the regular snapshots, given the flag.
pub(crate) fn directory(chosen: Option<&Path>, data_dir: &Path) -> PathBuf {
    chosen.map_or_else(|| data_dir.join("snapshots"), Path::to_owned)
}

impl SnapshotFlags {
    fn dir(&self, data_dir: &Path) -> PathBuf {
        directory(self.snapshot_dir.as_deref(), data_dir)
    }

    /// The regular snapshots, unless the flags turn them off.
    pub(crate) fn snapshots(&self, store: &Store, settings: Settings) -> Option<Snapshots> {
        if self.snapshot_interval.is_zero() {
            return None;
        }
        let (dir, chosen_dir) = (self.dir(&settings.data_dir), self.snapshot_dir.clone());
        let is_for_uploads = chosen_dir.is_none() && self.snapshot_url.is_some();
        let kept = if is_for_uploads { KEPT_FOR_UPLOADS } else { self.snapshot_retention };
        let schedule =
            SnapshotSchedule::new(store.clone(), settings.clone(), dir, self.snapshot_interval, kept);
        let uploads =
            |url| Uploads::new(url, self.access.clone().into(), self.snapshot_retention, schedule.ledger());
        let uploads = self.snapshot_url.clone().map(uploads);
        Some(Snapshots { store: store.clone(), settings, chosen_dir, schedule, uploads })
    }

    /// Names in the error of damaged data what is better than an old copy of it: the other servers, and the newest snapshot.
    pub(crate) fn advise(&self, error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
        let Some(EncryptionError::Store(StoreError::Corrupt { path, offset, what })) =
            error.downcast_ref::<EncryptionError>()
        else {
            return error;
        };
        let rejoin = if has_had_others(data_dir) {
            "if the cluster has other servers that work, run `skep reset`, then let this one join again; otherwise "
        } else {
            ""
        };
        anyhow!(
            "{} is corrupt at byte {offset}: {what}; {rejoin}{}",
            path.display(),
            self.restore_advice(data_dir)
        )
    }

    /// How to restore the newest snapshot in place of the server's data.
    pub(crate) fn restore_advice(&self, data_dir: &Path) -> String {
        let dir = data_dir.display();
        let (folder, writer) = (self.dir(data_dir), snapshots::writer(data_dir).ok());
        match snapshots::newest(&folder, writer.as_deref()) {
            Ok(newest) => format!(
                "move {dir}/store and {dir}/pki away, and run `skep-server snapshot restore {} --data-dir {dir}`",
                folder.join(newest.name).display()
            ),
            Err(_) => "restore the data directory from a backup".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser, Debug)]
    #[command(mut_args = skep_settings::describe(skep_settings::Daemon::Server))]
    struct Line {
        #[command(flatten)]
        snapshots: SnapshotFlags,
    }

    fn parse(flags: &[&str]) -> Result<SnapshotFlags, String> {
        let line = Line::try_parse_from(std::iter::once("skep-server").chain(flags.iter().copied()));
        line.map(|line| line.snapshots).map_err(|error| error.to_string())
    }

    #[test]
    fn regular_snapshots_need_no_flag() {
        let flags = parse(&[]).unwrap();
        assert_eq!((flags.snapshot_interval, flags.snapshot_retention), (Duration::from_secs(12 * 3600), 7));
        assert_eq!(flags.dir(Path::new("/data")), Path::new("/data/snapshots"));
        assert!(parse(&["--snapshot-interval=0"]).unwrap().snapshot_interval.is_zero());
        let unencrypted = parse(&["--snapshot-url=s3://a/b", "--snapshot-interval=1h"]).unwrap_err();
        assert!(unencrypted.contains("--snapshot-key-file"), "{unencrypted}");
        assert!(
            parse(&["--snapshot-url=s3://a/b", "--snapshot-interval=1h", "--snapshot-key-file=/k"]).is_ok()
        );
        let short = parse(&["--snapshot-dir=/backup", "--snapshot-interval=1s"]).unwrap_err();
        assert!(short.contains("at least 1m"), "{short}");
    }

    #[test]
    fn the_error_of_damaged_data_names_the_newest_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let flags = parse(&[&format!("--snapshot-dir={}", dir.path().display()), "--snapshot-interval=1h"]);
        let advise = |error: StoreError| {
            let error = anyhow::Error::new(EncryptionError::Store(error));
            format!("{:#}", flags.as_ref().unwrap().advise(error, Path::new("/data")))
        };
        let damage = || StoreError::Corrupt { path: "/data/store".into(), offset: 0, what: "torn".into() };
        assert!(!advise(damage()).contains("snapshot restore"), "there is none");
        for day in ["19", "20"] {
            std::fs::write(dir.path().join(format!("skep-a-2026-12-{day}T01-02-03Z.snapshot")), "").unwrap();
        }
        let text = advise(damage());
        assert!(
            text.contains("2026-12-20T01-02-03Z.snapshot --data-dir /data") && text.contains("torn"),
            "{text}"
        );
        assert!(!advise(StoreError::Closed).contains("snapshot restore"));
    }

    #[test]
    fn a_damaged_server_of_several_is_to_join_again() {
        let (dir, flags) = (tempfile::tempdir().unwrap(), parse(&[]).unwrap());
        std::fs::create_dir(dir.path().join("store")).unwrap();
        let advise = |format: &str| {
            std::fs::write(dir.path().join("store/format"), format).unwrap();
            let damage = StoreError::Corrupt { path: "/data/store".into(), offset: 0, what: "torn".into() };
            format!("{:#}", flags.advise(EncryptionError::Store(damage).into(), dir.path()))
        };
        let single = advise("skep-store 2\n");
        assert!(single.contains("torn; restore the data directory"), "{single}");
        let several = advise("skep-store 3\n");
        assert!(several.contains("torn; if the cluster has other servers that work"), "{several}");
    }
}
