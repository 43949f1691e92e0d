//! Regular snapshots in a directory, of which the newest are kept.
//!
//! Several clusters and servers can share a directory: each removes only the files whose [`Name`] proves them to be its own.

use super::file::{ca_cert_hash, check};
use super::name::{Choice, Name, choose, name, sorted};
use super::origin::{Ledger, line};
use super::room::{self, Disk};
use super::save::PARTIAL;
use super::{SnapshotError, blocking, failed, names, of_server, write};
use crate::encryption::Settings;
use crate::server::ApiServer;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use skep_metrics::{Exposition, Kind};
use skep_pki::Pki;
use skep_store::Store;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Maximum delay before a failed snapshot is tried again.
const RETRY: Duration = Duration::from_secs(300);
/// Snapshots in the data directory take at most the disk's size divided by this, except for the newest one.
const SHARE: u64 = 10;

/// Makes snapshots of this server at regular intervals.
pub struct SnapshotSchedule {
    store: Store,
    settings: Settings,
    dir: PathBuf,
    ledger: Arc<Ledger>,
    /// Measures the disk of a directory.
    disk: fn(&Path) -> Result<Disk, SnapshotError>,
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
            ledger: Arc::new(Ledger::new(settings.data_dir.clone())),
            disk: Disk::of,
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

    /// The record of the snapshots that this server has written.
    pub fn ledger(&self) -> Arc<Ledger> {
        self.ledger.clone()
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

    /// Makes snapshots until the future is dropped. A failure changes no earlier snapshot. `destination` is where they are copied to, or
    /// empty.
    pub async fn run(self: Arc<Self>, destination: String) {
        if let Ok(series) = self.series().await {
            let this = self.clone();
            // Without an intact file, a snapshot is due at once.
            let _ = blocking(move || this.resume(&series, destination)).await;
        }
        let mut pause = pause(self.newest(), Timestamp::now(), self.interval);
        loop {
            // The timer stands still while the machine sleeps, and does not follow a clock that is set forward.
            let (due, mut left) = (Timestamp::now().checked_add(pause).unwrap_or(Timestamp::MAX), pause);
            while !left.is_zero() && Timestamp::now() < due {
                if tokio::time::timeout(left.min(RETRY), self.ledger.left.notified()).await.is_ok() {
                    break;
                }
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
        let (dir, ledger) = (self.settings.data_dir.clone(), self.ledger());
        let (hash, writer) =
            blocking(move || Ok((ca_cert_hash(&Pki::open(&dir.join("pki"))?)?, ledger.writer()?))).await?;
        // A server that has just started may not have applied its log yet.
        self.store.barrier().await?;
        let (hash, line) = (hash.trim_start_matches("sha256:"), line(&self.store).await?);
        Ok(format!("skep-{hash:.8}-{:016x}-{line}-{writer}-", self.store.member_id()))
    }

    /// Continues from the newest file of an earlier run. A damaged file must not be uploaded, since it would replace intact ones.
    /// A new destination gets the present data first.
    fn resume(&self, series: &str, destination: String) -> Result<(), SnapshotError> {
        if self.ledger.set_destination(destination)? {
            return Ok(());
        }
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
        let name = loop {
            let (this, name) = (self.clone(), name(&self.series().await?, self.store.revision(), now));
            // A second turn has a new series.
            if let Some(name) = blocking(move || Ok(this.prepare(&name)?.then_some(name))).await? {
                break name;
            }
        };
        let path = self.dir.join(&name);
        write(&path, of_server(&self.store, &self.settings).await?).await?;
        self.newest.store(now.as_second(), Ordering::Relaxed);
        let this = self.clone();
        blocking(move || this.prune(&name)).await?;
        Ok(path)
    }

    /// Creates the directory, removes what a killed process of this server left there, makes room, and records the name. Returns false
    /// if the server has to begin another series.
    fn prepare(&self, name: &str) -> Result<bool, SnapshotError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(failed("write", &self.dir))?;
        let mut files = names(&self.dir);
        let invalid =
            || SnapshotError::Impossible(format!("{name} is no name of a snapshot: check the clock"));
        let new = Name::parse(name).ok_or_else(invalid)?;
        if !self.ledger.is_alone(&new, &files)? {
            return Ok(false);
        }
        // The newest one stays until the next one is complete.
        let mut spare = new.replaces(&files, if self.retention == 0 { 0 } else { 2 });
        spare.reverse();
        files.retain(|file| file.starts_with(new.series) && file.ends_with(PARTIAL));
        room::remove(&self.dir, &files)?;
        // The store first writes its state into a file of its own.
        let (size, data_dir) = (self.store.size().1, &self.settings.data_dir);
        let needed = if self.dir.starts_with(data_dir) { 2 * size } else { size };
        let disk = (self.disk)(&self.dir)?;
        match room::enough(&room::sizes(&self.dir, &spare), disk.missing(needed)) {
            Some(count) => room::remove(&self.dir, &spare[..count])?,
            None => disk.check(&self.dir, needed)?,
        }
        if !self.dir.starts_with(data_dir) {
            (self.disk)(data_dir)?.check(data_dir, size)?;
        }
        self.ledger.record(name.to_owned()).map(|()| true)
    }

    /// Removes the snapshots that a complete one replaces.
    fn prune(&self, name: &str) -> Result<(), SnapshotError> {
        let (files, Some(new)) = (names(&self.dir), Name::parse(name)) else { return Ok(()) };
        if self.retention == 0 || !self.ledger.is_alone(&new, &files)? {
            return Ok(());
        }
        let mut earlier = new.replaces(&files, 1);
        earlier.reverse();
        let mut count = new.replaces(&files, self.retention).len();
        if self.dir.starts_with(&self.settings.data_dir) {
            let (kept, budget) =
                (room::sizes(&self.dir, &[name.to_owned()])[0], (self.disk)(&self.dir)?.total / SHARE);
            count = count.max(room::above(&room::sizes(&self.dir, &earlier), kept, budget));
        }
        room::remove(&self.dir, &earlier[..count])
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
    use std::fs;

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
            let line = line(&schedule.store).await.unwrap();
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
            assert!(newest(&dir, None).is_err(), "{copy} passes for the cluster");
            made.push(new);
        }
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

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_removes_nothing_of_a_series_that_a_clone_writes() {
        let (cluster, target) = (Cluster::start(None).await, tempfile::tempdir().unwrap());
        let (store, settings) = (cluster.store.clone(), cluster.settings.clone());
        let schedule = SnapshotSchedule::new(store, settings, target.path().to_owned(), RETRY, 1);
        let common = schedule.make(at(0)).await.unwrap();
        let series = schedule.series().await.unwrap();
        let of_clone = target.path().join(name(&series, cluster.store.revision(), at(1)));
        fs::copy(&common, &of_clone).unwrap();
        let made = [schedule.make(at(2)).await.unwrap(), schedule.make(at(3)).await.unwrap()];
        assert_eq!(
            [&common, &of_clone, &made[0], &made[1]].map(|file| file.exists()),
            [true, true, false, true]
        );
        assert!(newest(target.path(), None).is_err());
        let own = super::super::writer(&cluster.settings.data_dir).unwrap();
        assert_eq!(target.path().join(newest(target.path(), Some(&own)).unwrap().name), made[1]);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn snapshots_take_only_their_share_of_the_disk_and_leave_room() {
        static DISK: Mutex<Disk> = Mutex::new(Disk { total: 1 << 40, free: 1 << 40 });
        let cluster = Cluster::start(None).await;
        let (store, settings) = (cluster.store.clone(), cluster.settings.clone());
        let dir = settings.data_dir.join("snapshots");
        let mut schedule = SnapshotSchedule::new(store, settings, dir.clone(), RETRY, 7);
        Arc::get_mut(&mut schedule).unwrap().disk = |_| Ok(*DISK.lock());
        let mut made = Vec::new();
        for second in 0..5 {
            made.push(schedule.make(at(second)).await.unwrap());
        }
        let kept = dir.join("before-upgrade-2020-01-01T00-00-00Z.snapshot");
        let size = fs::copy(&made[0], &kept).unwrap();
        let existing = || made.iter().map(|file| file.exists()).collect::<Vec<_>>();
        let just_enough = (1 << 30) + 2 * cluster.store.size().1;

        DISK.lock().free = just_enough - size * 9 / 2;
        let refusal = schedule.make(at(5)).await.unwrap_err();
        assert!(matches!(refusal, SnapshotError::NoRoom { .. }) && existing() == [true; 5], "{refusal}");
        DISK.lock().free = just_enough - size * 3 / 2;
        schedule.make(at(6)).await.unwrap();
        assert_eq!(existing(), [false, false, true, true, true]);
        *DISK.lock() = Disk { total: size * 35, free: size * 30 };
        schedule.make(at(7)).await.unwrap();
        assert_eq!(existing(), [false, false, false, false, true]);
        *DISK.lock() = Disk { total: size * 5, free: size * 4 };
        let last = schedule.make(at(8)).await.unwrap();
        assert!(names(&dir).len() == 2 && last.exists() && kept.exists());
        cluster.stop().await;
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
        let task = tokio::spawn(failing.clone().run(String::new()));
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

        let resumed = |destination: &str| {
            let restarted = schedule(&dir);
            let _ = restarted.resume(&series, destination.to_owned());
            restarted.latest.borrow().clone()
        };
        let last = Some(dir.join(&newest[1]));
        assert_eq!(["", "s3://new", "s3://new"].map(resumed), [last.clone(), None, last]);
        fs::write(dir.join(&newest[1]), "damaged").unwrap();
        assert_eq!(resumed("s3://new"), None);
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
