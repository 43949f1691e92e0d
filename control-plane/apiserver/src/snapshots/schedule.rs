//! Regular snapshots in a directory, of which the newest are kept.
//!
//! Several clusters and servers can share a directory: each removes only the files whose [`Name`] proves them to be its own.

use super::file::{ca_cert_hash, check};
use super::name::{Choice, Name, choose, name, sorted};
use super::origin::{line, writer};
use super::save::PARTIAL;
use super::{SnapshotError, blocking, failed, of_server, write};
use crate::encryption::Settings;
use crate::server::ApiServer;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use skep_metrics::{Exposition, Kind};
use skep_pki::Pki;
use skep_store::Store;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Maximum delay before a failed snapshot is tried again.
const RETRY: Duration = Duration::from_secs(300);

/// Makes snapshots of this server at regular intervals.
pub struct SnapshotSchedule {
    store: Store,
    settings: Settings,
    dir: PathBuf,
    interval: Duration,
    /// Number of files to keep; 0 for all.
    retention: usize,
    completed: AtomicU64,
    failed: AtomicU64,
    /// Time of the newest snapshot, in seconds since the epoch; 0 if there is none.
    newest: AtomicI64,
    /// The file that was made last; after a start, the newest one.
    latest: watch::Sender<Option<PathBuf>>,
    /// Why the last attempt has failed.
    error: Mutex<Option<String>>,
}

/// The time until the next snapshot is due.
fn pause(newest: Option<Timestamp>, now: Timestamp, interval: Duration) -> Duration {
    let age = newest.map_or(SignedDuration::MAX, |newest| now.duration_since(newest));
    // A clock that was set back must not delay it further.
    interval.saturating_sub(Duration::try_from(age).unwrap_or_default())
}

/// Whether a whole interval has been missed since the snapshot of this time.
fn is_overdue(newest: Timestamp, now: Timestamp, interval: Duration) -> bool {
    Duration::try_from(now.duration_since(newest))
        .is_ok_and(|age| age > interval.saturating_mul(2).saturating_add(RETRY))
}

/// Names of the entries of a directory; none if it does not exist.
fn names(dir: &Path) -> Vec<String> {
    let items = fs::read_dir(dir).map_or_else(|_| Vec::new(), |items| items.flatten().collect());
    items.into_iter().filter_map(|item| item.file_name().into_string().ok()).collect()
}

/// The newest snapshot in a directory, of whichever server.
///
/// # Errors
/// As [`choose`].
pub fn newest(dir: &Path, writer: Option<&str>) -> Result<Choice, String> {
    choose(&dir.display().to_string(), &sorted(&names(dir)), writer)
}

impl SnapshotSchedule {
    /// A schedule that does nothing before [`SnapshotSchedule::run`].
    pub fn new(
        store: Store,
        settings: Settings,
        dir: PathBuf,
        interval: Duration,
        retention: usize,
    ) -> Arc<Self> {
        Arc::new(SnapshotSchedule {
            store,
            settings,
            dir,
            interval,
            retention,
            completed: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            newest: AtomicI64::new(0),
            latest: watch::Sender::new(None),
            error: Mutex::default(),
        })
    }

    /// Follows the file that was made last.
    pub fn latest(&self) -> watch::Receiver<Option<PathBuf>> {
        self.latest.subscribe()
    }

    /// The time of the newest snapshot.
    pub fn newest(&self) -> Option<Timestamp> {
        Timestamp::from_second(self.newest.load(Ordering::Relaxed)).ok().filter(|time| time.as_second() > 0)
    }

    /// Why the last snapshot has failed, or that the next one is overdue.
    pub fn problem(&self, now: Timestamp) -> Option<String> {
        let failure =
            self.error.lock().as_ref().map(|error| format!("the last snapshot has failed: {error}"));
        failure.or_else(|| {
            let newest = self.newest().filter(|newest| is_overdue(*newest, now, self.interval))?;
            Some(format!("there is no snapshot since {newest}: see `journalctl -u skep-server`"))
        })
    }

    /// Includes the metrics in those of `server`.
    pub fn attach(self: &Arc<Self>, server: &ApiServer) {
        let this = self.clone();
        server.metrics.include(move |out| this.expose(out));
    }

    /// Makes snapshots until the future is dropped. A failure changes no earlier snapshot.
    pub async fn run(self: Arc<Self>) {
        if let Ok(series) = self.series().await {
            let this = self.clone();
            // Without an intact file, a snapshot is due at once.
            let _ = blocking(move || this.resume(&series)).await;
        }
        let mut pause = pause(self.newest(), Timestamp::now(), self.interval);
        loop {
            // The timer stands still while the machine sleeps, and does not follow a clock that is set forward.
            let (due, mut left) = (Timestamp::now().checked_add(pause).unwrap_or(Timestamp::MAX), pause);
            while !left.is_zero() && Timestamp::now() < due {
                tokio::time::sleep(left.min(RETRY)).await;
                left = left.saturating_sub(RETRY);
            }
            let start = Instant::now();
            let made = self.make(Timestamp::now()).await;
            *self.error.lock() = made.as_ref().err().map(ToString::to_string);
            match made {
                Ok(path) => {
                    self.completed.fetch_add(1, Ordering::Relaxed);
                    tracing::info!(path = %path.display(), "made a snapshot");
                    self.latest.send_replace(Some(path));
                    pause = self.interval.saturating_sub(start.elapsed());
                }
                Err(error) => {
                    self.failed.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(%error, "cannot make a snapshot; trying again in a few minutes: check the directory in --snapshot-dir");
                    pause = self.interval.min(RETRY);
                }
            }
        }
    }

    /// The beginning of the names of this server's files.
    async fn series(&self) -> Result<String, SnapshotError> {
        let dir = self.settings.data_dir.clone();
        let (hash, writer) =
            blocking(move || Ok((ca_cert_hash(&Pki::open(&dir.join("pki"))?)?, writer(&dir)?))).await?;
        // A server that has just started may not have applied its log yet.
        self.store.barrier().await?;
        let (hash, line) =
            (hash.trim_start_matches("sha256:"), line(&self.store, &self.settings.data_dir).await?);
        Ok(format!("skep-{hash:.8}-{:016x}-{line}-{writer}-", self.store.member_id()))
    }

    /// Continues from the newest file of an earlier run. A damaged file must not be uploaded, since it would replace intact ones.
    fn resume(&self, series: &str) -> Result<(), SnapshotError> {
        let (files, reached) = (names(&self.dir), Some(self.store.revision()));
        // A disk that was rolled back has not reached the revisions of some files.
        let newest =
            sorted(&files).into_iter().rfind(|file| file.series == series && file.revision <= reached);
        let Some(newest) = newest else { return Ok(()) };
        let path = self.dir.join(newest.text);
        check(&path)?;
        self.newest.store(newest.time.as_second(), Ordering::Relaxed);
        self.latest.send_replace(Some(path));
        Ok(())
    }

    /// Makes a snapshot, and removes the oldest ones when it is complete.
    async fn make(self: &Arc<Self>, now: Timestamp) -> Result<PathBuf, SnapshotError> {
        let (this, series) = (self.clone(), self.series().await?);
        let name = name(&series, self.store.revision(), now);
        blocking(move || this.prepare(&series)).await?;
        let path = self.dir.join(&name);
        write(&path, of_server(&self.store, &self.settings).await?).await?;
        self.newest.store(now.as_second(), Ordering::Relaxed);
        let this = self.clone();
        blocking(move || {
            let replaced = Name::parse(&name).map(|new| new.replaces(&names(&this.dir), this.retention));
            this.remove(replaced.unwrap_or_default())
        })
        .await?;
        Ok(path)
    }

    /// Creates the directory, and removes what a killed process of this server left there.
    fn prepare(&self, series: &str) -> Result<(), SnapshotError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(failed("write", &self.dir))?;
        let is_left = |name: &String| name.starts_with(series) && name.ends_with(PARTIAL);
        self.remove(names(&self.dir).into_iter().filter(is_left).collect())
    }

    fn remove(&self, names: Vec<String>) -> Result<(), SnapshotError> {
        names.iter().try_for_each(|name| {
            let path = self.dir.join(name);
            fs::remove_file(&path).map_err(failed("remove", &path))
        })
    }

    fn expose(&self, out: &mut Exposition) {
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        out.family("skep_server_snapshots_total", Kind::Counter, "Number of scheduled snapshots.")
            .sample(&[("result", "success")], count(&self.completed))
            .sample(&[("result", "error")], count(&self.failed));
        let help = "Time of the newest scheduled snapshot, in seconds since the epoch; 0 if there is none.";
        out.family("skep_server_last_snapshot_timestamp_seconds", Kind::Gauge, help)
            .sample(&[], self.newest.load(Ordering::Relaxed));
        out.family(
            "skep_server_snapshot_interval_seconds",
            Kind::Gauge,
            "Time between two scheduled snapshots.",
        )
        .sample(&[], self.interval.as_secs());
    }
}

#[cfg(test)]
mod tests {
    use super::super::restore;
    use super::super::tests::{Cluster, open};
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn restored_and_copied_servers_remove_only_their_own_snapshots() {
        let (cluster, target) = (Cluster::start(None).await, tempfile::tempdir().unwrap());
        cluster.store.clone().shutdown().await;
        let dir = target.path().join("snapshots");
        let snapshot = async |data_dir: &Path, second| {
            let settings = Settings { data_dir: data_dir.to_owned(), ..cluster.settings.clone() };
            let schedule = SnapshotSchedule::new(open(&settings).await, settings, dir.clone(), RETRY, 1);
            let path = schedule.make(at(second)).await.unwrap();
            let line = line(&schedule.store, data_dir).await.unwrap();
            schedule.store.clone().shutdown().await;
            (path, line)
        };
        let original = &cluster.settings.data_dir;
        let mut made = vec![snapshot(original, 0).await];
        for (copy, source) in [("trial", 0), ("rebuilt", 0), ("rebuilt again", 2)] {
            let data_dir = target.path().join(copy);
            restore(&made[source].0, &data_dir, None).await.unwrap();
            let new = snapshot(&data_dir, 1).await;
            assert!(made.iter().all(|(_, line)| *line != new.1), "{copy}");
            assert_eq!(newest(&dir, None).is_ok(), copy == "trial", "only a single successor is taken");
            made.push(new);
        }
        let chain = [0, 2, 3].map(|at| made[at].0.file_name().unwrap().to_str().unwrap().to_owned());
        assert_eq!(choose("", &sorted(&chain), None).unwrap().name, chain[2]);
        // At the same path, as on another machine.
        let away = original.with_extension("away");
        fs::rename(original, &away).unwrap();
        assert!(
            std::process::Command::new("cp").arg("-a").args([&away, original]).status().unwrap().success()
        );
        snapshot(original, 2).await;
        snapshot(&target.path().join("trial"), 3).await;
        assert_eq!(made.iter().map(|(path, _)| path.exists()).collect::<Vec<_>>(), [true, false, true, true]);
    }

    #[test]
    fn the_next_snapshot_is_due_one_interval_after_the_newest() {
        let hour = Duration::from_secs(3600);
        assert_eq!(pause(None, at(0), hour), Duration::ZERO);
        assert_eq!(pause(Some(at(0)), at(600), hour), Duration::from_secs(3000));
        assert_eq!(pause(Some(at(0)), at(9000), hour), Duration::ZERO);
        assert_eq!(pause(Some(at(9000)), at(0), hour), hour, "the clock was set back");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_snapshot_leaves_the_earlier_ones() {
        let (cluster, target) = (Cluster::start(None).await, tempfile::tempdir().unwrap());
        let dir = target.path().join("snapshots");
        let schedule = |dir: &Path| {
            let (store, settings) = (cluster.store.clone(), cluster.settings.clone());
            SnapshotSchedule::new(store, settings, dir.to_owned(), Duration::from_secs(3600), 2)
        };
        let working = schedule(&dir);
        for day in 0..4 {
            let path = working.make(at(day * 86_400)).await.unwrap();
            assert_eq!(check(&path).unwrap().objects, cluster.objects());
        }
        let series = working.series().await.unwrap();
        let newest = [2, 3].map(|day| name(&series, cluster.store.revision(), at(day * 86_400)));
        let found = || {
            let mut found = names(&dir);
            found.sort_unstable();
            found
        };
        assert_eq!(found(), newest);

        // A file in place of a directory, as if that could not be written.
        let blocked = target.path().join("blocked");
        fs::write(&blocked, "").unwrap();
        let failing = schedule(&blocked);
        let task = tokio::spawn(failing.clone().run());
        while failing.failed.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        task.abort();
        assert!(failing.problem(at(0)).is_some_and(|problem| problem.contains("blocked")));
        assert_eq!(working.problem(at(3 * 86_400 + 7200)), None);
        assert!(
            working
                .problem(at(3 * 86_400 + 7600))
                .is_some_and(|problem| problem.contains("no snapshot since"))
        );
        let mut out = Exposition::default();
        failing.expose(&mut out);
        assert!(out.into_text().contains("skep_server_snapshots_total{result=\"error\"} 1"));

        // The key file is gone for a moment.
        let keys = cluster.settings.data_dir.join("pki/ca.key");
        fs::rename(&keys, keys.with_extension("away")).unwrap();
        assert!(working.make(at(4 * 86_400)).await.is_err());
        assert_eq!(found(), newest);
        fs::rename(keys.with_extension("away"), &keys).unwrap();

        let resumed = || {
            let restarted = schedule(&dir);
            let _ = restarted.resume(&series);
            restarted.latest.borrow().clone()
        };
        assert_eq!(resumed(), Some(dir.join(&newest[1])));
        fs::write(dir.join(&newest[1]), "damaged").unwrap();
        assert_eq!(resumed(), None);
        cluster.stop().await;
    }

    #[test]
    fn the_newest_file_is_found_for_whichever_server() {
        let dir = tempfile::tempdir().unwrap();
        assert!(newest(&dir.path().join("missing"), None).is_err());
        let file = |member, second| name(&format!("skep-ca-{member}-line-{member}-"), 1, at(second));
        for (member, second) in [("a", 5), ("b", 9), ("c", 7)] {
            fs::write(dir.path().join(file(member, second)), "").unwrap();
        }
        fs::write(dir.path().join("z"), "").unwrap();
        assert_eq!(newest(dir.path(), None).unwrap().name, file("b", 9));
    }
}
