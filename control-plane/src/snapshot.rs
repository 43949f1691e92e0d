//! Flags for regular snapshots.

use crate::data_dir::has_had_others;
use anyhow::anyhow;
use clap::Args;
use skep_apiserver::ApiServer;
use skep_apiserver::encryption::{EncryptionError, Settings};
use skep_apiserver::snapshots::{self, SnapshotSchedule};
use skep_object::duration::parse as parse_duration;
use skep_store::StoreError;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Flags for regular snapshots.
#[derive(Args, Debug, Clone)]
pub(crate) struct SnapshotFlags {
    #[arg(long, requires = "snapshot_interval")]
    snapshot_dir: Option<PathBuf>,
    #[arg(long, requires = "snapshot_dir", value_parser = interval)]
    snapshot_interval: Option<Duration>,
    #[arg(long)]
    snapshot_retention: usize,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    if interval < Duration::from_secs(60) { Err("expected at least 1m".to_owned()) } else { Ok(interval) }
}

impl SnapshotFlags {
    /// Starts to make snapshots, if the flags say so.
    pub(crate) fn start(&self, server: &ApiServer, settings: Settings) -> Option<JoinHandle<()>> {
        let (dir, interval) = (self.snapshot_dir.clone()?, self.snapshot_interval?);
        let store = server.registry().caches().store().clone();
        let schedule = SnapshotSchedule::new(store, settings, dir, interval, self.snapshot_retention);
        schedule.attach(server);
        Some(tokio::spawn(schedule.run()))
    }

    /// Names in the error of damaged data what is better than an old copy of it: the other servers, and the newest snapshot.
    pub(crate) fn advise(&self, error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
        let Some(EncryptionError::Store(StoreError::Corrupt { path, offset, what })) =
            error.downcast_ref::<EncryptionError>()
        else {
            return error;
        };
        let dir = data_dir.display();
        let rejoin = if has_had_others(data_dir) {
            "if the cluster has other servers that work, run `skep reset`, then let this one join again; otherwise "
        } else {
            ""
        };
        let restore = match self.snapshot_dir.as_deref().and_then(snapshots::newest) {
            Some(newest) => format!(
                "move {dir}/store and {dir}/pki away, and run `skep-server snapshot restore {} --data-dir {dir}`",
                newest.display()
            ),
            None => "restore the data directory from a backup".to_owned(),
        };
        anyhow!("{} is corrupt at byte {offset}: {what}; {rejoin}{restore}", path.display())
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
    fn regular_snapshots_need_a_directory_and_an_interval() {
        let flags = parse(&["--snapshot-dir=/backup", "--snapshot-interval=1h30m"]).unwrap();
        assert_eq!((flags.snapshot_interval, flags.snapshot_retention), (Some(Duration::from_secs(5400)), 7));
        assert!(parse(&[]).unwrap().snapshot_dir.is_none());
        assert!(parse(&["--snapshot-dir=/backup"]).unwrap_err().contains("--snapshot-interval"));
        assert!(parse(&["--snapshot-interval=1h"]).unwrap_err().contains("--snapshot-dir"));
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
            std::fs::write(dir.path().join(format!("a-2026-12-{day}T01-02-03Z.snapshot")), "").unwrap();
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
