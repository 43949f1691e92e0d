//! Regular snapshots in a directory, of which the newest are kept.
//!
//! The names of the files have the hash of the cluster's CA, the number of the server and the time, so that several clusters and servers
//! can share a directory: each removes only its own files.

use super::file::ca_cert_hash;
use super::save::PARTIAL;
use super::{SnapshotError, blocking, failed, of_server, write};
use crate::encryption::Settings;
use crate::server::ApiServer;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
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
use std::time::Duration;
use tokio::sync::watch;

const TIME: &str = "%Y-%m-%dT%H-%M-%SZ";
const SUFFIX: &str = ".snapshot";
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

/// The name of a file. `prefix` is that of all files of a server.
fn name(prefix: &str, time: Timestamp) -> String {
    format!("{prefix}{}{SUFFIX}", time.strftime(TIME))
}

/// The time in the name of a file with this prefix; none for other files.
fn time_of(prefix: &str, name: &str) -> Option<Timestamp> {
    let time = DateTime::strptime(TIME, name.strip_prefix(prefix)?.strip_suffix(SUFFIX)?).ok()?;
    Some(time.to_zoned(TimeZone::UTC).ok()?.timestamp())
}

/// The prefix and the time in the name of a file of whichever server; none for other files.
pub fn parts_of(name: &str) -> Option<(&str, Timestamp)> {
    let start = name.len().checked_sub("2000-01-01T00-00-00Z".len() + SUFFIX.len())?;
    let (prefix, rest) = name.split_at_checked(start)?;
    Some((prefix, time_of("", rest)?))
}

/// The files to remove, so that the newest `retention` stay. Files from after `now` are counted separately: the clock is wrong now or was
/// wrong then, so either group may have the newest data.
pub fn surplus(prefix: &str, mut names: Vec<String>, retention: usize, now: Timestamp) -> Vec<String> {
    names.retain(|name| time_of(prefix, name).is_some());
    // Times in this format sort as texts.
    names.sort_unstable_by(|one, other| other.cmp(one));
    let (later, earlier) = names.split_at(names.partition_point(|name| time_of(prefix, name) > Some(now)));
    let kept = if retention == 0 { usize::MAX } else { retention };
    later.iter().skip(kept).chain(earlier.iter().skip(kept)).cloned().collect()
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
pub fn newest(dir: &Path) -> Option<PathBuf> {
    let found = names(dir).into_iter().filter_map(|name| Some((parts_of(&name)?.1, name))).max()?;
    Some(dir.join(found.1))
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
        loop {
            let due = self.clone();
            let pause = blocking(move || due.pause()).await.unwrap_or_default();
            // The timer stands still while the machine sleeps, and does not follow a clock that is set forward.
            let (due, mut left) = (Timestamp::now().checked_add(pause).unwrap_or(Timestamp::MAX), pause);
            while !left.is_zero() && Timestamp::now() < due {
                tokio::time::sleep(left.min(RETRY)).await;
                left = left.saturating_sub(RETRY);
            }
            let made = self.make(Timestamp::now()).await;
            *self.error.lock() = made.as_ref().err().map(ToString::to_string);
            match made {
                Ok(path) => {
                    self.completed.fetch_add(1, Ordering::Relaxed);
                    tracing::info!(path = %path.display(), "made a snapshot");
                    self.latest.send_replace(Some(path));
                }
                Err(error) => {
                    self.failed.fetch_add(1, Ordering::Relaxed);
                    tracing::error!(%error, "cannot make a snapshot; trying again in a few minutes: check the directory in --snapshot-dir");
                    tokio::time::sleep(self.interval.min(RETRY)).await;
                }
            }
        }
    }

    /// The beginning of the names of this server's files.
    fn prefix(&self) -> Result<String, SnapshotError> {
        let hash = ca_cert_hash(&Pki::open(&self.settings.data_dir.join("pki"))?)?;
        let hash: String = hash.trim_start_matches("sha256:").chars().take(8).collect();
        Ok(format!("skep-{hash}-{:016x}-", self.store.member_id()))
    }

    /// The time until the next snapshot, from the files that are there.
    fn pause(&self) -> Result<Duration, SnapshotError> {
        let prefix = self.prefix()?;
        let newest = names(&self.dir).iter().filter_map(|name| time_of(&prefix, name)).max();
        self.newest.store(newest.map_or(0, Timestamp::as_second), Ordering::Relaxed);
        if newest.is_some() && self.latest.borrow().is_none() {
            self.latest.send_replace(newest.map(|time| self.dir.join(name(&prefix, time))));
        }
        Ok(pause(newest, Timestamp::now(), self.interval))
    }

    /// Makes a snapshot, and removes the oldest ones when it is complete.
    async fn make(self: &Arc<Self>, now: Timestamp) -> Result<PathBuf, SnapshotError> {
        let this = self.clone();
        let prefix = blocking(move || this.prepare()).await?;
        let path = self.dir.join(name(&prefix, now));
        write(&path, of_server(&self.store, &self.settings).await?).await?;
        self.newest.store(now.as_second(), Ordering::Relaxed);
        let this = self.clone();
        blocking(move || this.remove(surplus(&prefix, names(&this.dir), this.retention, now))).await?;
        Ok(path)
    }

    /// Creates the directory, and removes what a killed process left there. Returns the beginning of the names of this server's files.
    fn prepare(&self) -> Result<String, SnapshotError> {
        let prefix = self.prefix()?;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(failed("write", &self.dir))?;
        let is_left = |name: &String| name.starts_with(&prefix) && name.ends_with(PARTIAL);
        self.remove(names(&self.dir).into_iter().filter(is_left).collect())?;
        Ok(prefix)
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
    use super::super::check;
    use super::super::tests::Cluster;
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    #[test]
    fn only_the_oldest_files_of_the_same_server_are_removed() {
        let (own, other) = ("skep-0a1b2c3d-0000000000000001-", "skep-0a1b2c3d-0000000000000002-");
        let mut names: Vec<String> = (0..5).map(|day| name(own, at(day * 86_400))).collect();
        assert_eq!(names[0], "skep-0a1b2c3d-0000000000000001-2023-11-14T22-13-20Z.snapshot");
        assert_eq!(time_of(own, &names[3]), Some(at(3 * 86_400)));
        names.extend([name(other, at(0)), format!("{own}mine.snapshot"), format!("{}.7.partial", names[0])]);
        names.reverse();
        let removed = |retention| surplus(own, names.clone(), retention, at(4 * 86_400));
        assert_eq!(removed(3), [name(own, at(86_400)), name(own, at(0))]);
        assert_eq!((removed(5).len(), removed(9).len(), removed(0).len()), (0, 0, 0));
    }

    #[test]
    fn a_wrong_clock_removes_neither_the_new_snapshot_nor_later_ones() {
        let names = [0, 1, 2, 500, 501].map(|day| name("a-", at(day * 86_400)));
        assert_eq!(surplus("a-", names.to_vec(), 2, at(2 * 86_400)), names[..1]);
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
        let prefix = working.prefix().unwrap();
        let newest = [name(&prefix, at(2 * 86_400)), name(&prefix, at(3 * 86_400))];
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
        cluster.stop().await;
    }

    #[test]
    fn the_newest_file_is_found_for_whichever_server() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(newest(&dir.path().join("missing")), None);
        for (prefix, second) in [("a-", 5), ("b-", 9), ("c-", 7)] {
            fs::write(dir.path().join(name(prefix, at(second))), "").unwrap();
        }
        fs::write(dir.path().join("z"), "").unwrap();
        assert_eq!(newest(dir.path()), Some(dir.path().join(name("b-", at(9)))));
    }
}
