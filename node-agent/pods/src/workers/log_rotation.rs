//! Rotates the logs of running containers, and begins new ones where someone has deleted them. Source: kubelet
//! `logs/container_log_manager.go`.
//!
//! The kubelet checks all sizes every ten seconds, in which a container can write a gigabyte. Here, a log is checked after a write, and
//! the more often the faster it grows. A silent one costs no time.

use crate::workers::Pods;
use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::Offset};
use skep_object::Quantity;
use skep_pods_lifecycle::pod::observed::State;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_pods_runtime::cri;
use skep_pods_runtime::logs::{self, Writes};
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// Shortest time between two checks of a log.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// Longest time from a write to its check. A sudden flood passes the limit by what the runtime writes in this time.
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// Time until the next check after a failure, and the longest one if the kernel reports no writes.
const PERIOD: Duration = Duration::from_secs(10);

/// Size in bytes at which a new log file begins; `None`: never.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSize(Option<u64>);

impl FromStr for LogSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let size = Quantity::parse(text).map_err(|_| format!("{text:?} is no size such as 10Mi"))?.value();
        match u64::try_from(size) {
            Ok(0) => Err("a log needs room; use a size such as 10Mi, or -1 for no limit".into()),
            size => Ok(Self(size.ok())),
        }
    }
}

/// Spawns the task that rotates logs until the agent ends. `files`: number of files of a container, with the current one.
pub fn spawn(pods: Pods, size: LogSize, files: usize) {
    tokio::spawn(run(pods, size, files));
}

/// Keeps a task for the log of each running container.
async fn run(pods: Pods, size: LogSize, files: usize) {
    let Some(size) = size.0 else { return };
    let cx = pods.context();
    let runtime = Arc::new(cx.rt.clone());
    // By container. A task ends when its sender is dropped, but never within a rotation.
    let mut tasks = HashMap::new();
    loop {
        let changed = cx.running_changed.notified();
        let mut former = std::mem::take(&mut tasks);
        for pod in pods.list() {
            let PodId { namespace, name, uid } = id(&pod.pod);
            for container in pod.observed.containers.iter().filter(|c| c.state == State::Running) {
                let (id, task) = former.remove_entry(&container.id).unwrap_or_else(|| {
                    let dir = cx.node.pod_logs(namespace, name, uid).join(&container.name);
                    let (runtime, id) = (runtime.clone(), container.id.clone());
                    let reopen = Box::new(move || -> Reopened {
                        let (runtime, id) = (runtime.clone(), id.clone());
                        Box::pin(async move { runtime.reopen_log(&id).await })
                    });
                    let log =
                        Log { path: dir.join(format!("{}.log", container.attempt)), size, files, reopen };
                    let (task, ended) = oneshot::channel();
                    tokio::spawn(log.keep(cx.log_writes.clone(), ended));
                    (container.id.clone(), task)
                });
                tasks.insert(id, task);
            }
        }
        drop(former);
        changed.await;
    }
}

type Reopened = BoxFuture<'static, cri::Result<()>>;

/// Why a container has no new log file.
#[derive(Debug, thiserror::Error)]
enum RotationError {
    #[error("cannot rotate log: {0}")]
    Files(#[from] io::Error),
    #[error("cannot reopen log: {0}")]
    Runtime(#[from] cri::CriError),
}

/// The log of a running container.
struct Log {
    path: PathBuf,
    size: u64,
    files: usize,
    /// Makes the runtime write to a new file at the path.
    reopen: Box<dyn Fn() -> Reopened + Send + Sync>,
}

impl Log {
    async fn keep(self, writes: Writes, mut ended: oneshot::Receiver<()>) {
        let (mut former, mut checked) = (0, Instant::now());
        loop {
            // Before the check, so that no write is missed.
            let written = writes.next(&self.path).ok();
            let (length, now) = (self.path.metadata().map(|file| file.len()), Instant::now());
            let grown = length.as_ref().map_or(0, |length| length.saturating_sub(former));
            let renewed = match length {
                Ok(length) if length < self.size => Ok(length),
                Ok(_) => Box::pin(self.rotate()).await.map(|()| 0),
                // The runtime still writes to a file that nobody can read.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    (self.reopen)().await.map(|()| 0).map_err(RotationError::from)
                }
                Err(error) => Err(error.into()),
            };
            let longest = if written.is_some() { MAX_PAUSE } else { PERIOD };
            let (written, pause) = match renewed {
                Ok(length) => {
                    former = length;
                    (written, pause(self.size - length, grown, now - checked).clamp(MIN_PAUSE, longest))
                }
                Err(error) => {
                    tracing::warn!(log = %self.path.display(), "{error}");
                    (None, PERIOD)
                }
            };
            checked = now;
            let due = async {
                futures::future::OptionFuture::from(written).await;
                sleep_until(now + pause).await;
            };
            tokio::select! {
                () = due => {}
                _ = &mut ended => return,
            }
        }
    }

    async fn rotate(&self) -> Result<(), RotationError> {
        let (path, files) = (self.path.clone(), self.files);
        // To delete a large log takes seconds.
        let rotated =
            tokio::task::spawn_blocking(move || rotate(&path, files)).await.map_err(io::Error::from)??;
        let reopened = (self.reopen)().await;
        // The runtime still writes to the renamed file, unless only its answer was lost.
        if reopened.is_err() && !self.path.exists() {
            std::fs::rename(rotated, &self.path)?;
        }
        Ok(reopened?)
    }
}

/// Half of the time in which a log fills its `room`, if it goes on as in the last `time`.
fn pause(room: u64, grown: u64, time: Duration) -> Duration {
    Duration::try_from_secs_f64(time.as_secs_f64() * room as f64 / grown as f64 / 2.0)
        .unwrap_or(Duration::MAX)
}

/// Deletes the oldest rotated logs and renames a log, with the time as suffix. Returns the new path.
fn rotate(log: &Path, files: usize) -> io::Result<PathBuf> {
    const FORMAT: &str = "%Y%m%d-%H%M%S";
    let old = logs::rotated(log)?;
    // The names give the order of the files, also after the clock was set back, and with several in a second.
    let after = |path: &PathBuf| {
        let time = DateTime::strptime(FORMAT, path.extension()?.to_str()?).ok()?;
        time.checked_add(SignedDuration::from_secs(1)).ok()
    };
    let now = Offset::UTC.to_datetime(Timestamp::now());
    let stamp = old.iter().filter_map(after).fold(now, DateTime::max).strftime(FORMAT).to_string();
    // The current log is renamed, and a new one is created.
    let surplus = (old.len() + 2).saturating_sub(files);
    for path in old.into_iter().take(surplus) {
        std::fs::remove_file(path)?;
    }
    let rotated = log.with_added_extension(stamp);
    std::fs::rename(log, &rotated)?;
    Ok(rotated)
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::fs::File;
    use std::io::Write;
    use tokio::sync::mpsc;

    #[test]
    fn rotation_keeps_the_latest_logs() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        for old in ["20200101-000000", "20200102-000000", "20200103-000000", "20200104-000000"] {
            std::fs::write(dir.path().join(format!("0.log.{old}")), old).unwrap();
        }
        std::fs::write(dir.path().join("1.log.20200101-000000"), "another instance").unwrap();
        std::fs::write(&log, "current").unwrap();
        let rotated = rotate(&log, 5).unwrap();
        assert_eq!(std::fs::read_to_string(&rotated).unwrap(), "current");
        let names = || {
            let entries = std::fs::read_dir(dir.path()).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let mut names: Vec<String> = names.filter(|name| name.starts_with("0.log")).collect();
            names.sort();
            names
        };
        assert_eq!(names().len(), 4, "with the new log: {:?}", names());
        assert!(names()[0].ends_with("20200102-000000") && !log.exists(), "{:?}", names());
        std::fs::rename(rotated, &log).unwrap();
        rotate(&log, 2).unwrap();
        assert_eq!(names().len(), 1, "{:?}", names());
    }

    /// A container whose log has a limit of ten bytes in three files.
    struct Container {
        dir: tempfile::TempDir,
        file: Arc<Mutex<File>>,
        /// One message for each request to reopen the log.
        reopened: mpsc::UnboundedReceiver<()>,
        _runs: oneshot::Sender<()>,
    }

    impl Container {
        /// With `creates`, the runtime begins a new file when it is asked to. With `answers`, it reports a success.
        fn start(creates: bool, answers: bool) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("0.log");
            let file = Arc::new(Mutex::new(File::create(&path).unwrap()));
            let ((requests, reopened), (_runs, ended)) = (mpsc::unbounded_channel(), oneshot::channel());
            let (current, at) = (file.clone(), path.clone());
            let reopen = Box::new(move || -> Reopened {
                if creates {
                    *current.lock() = File::create(&at).unwrap();
                }
                requests.send(()).unwrap();
                let failure =
                    cri::CriError { call: "", message: String::new(), code: tonic::Code::Unavailable };
                let answer = if answers { Ok(()) } else { Err(failure) };
                Box::pin(std::future::ready(answer))
            });
            tokio::spawn(Log { path, size: 10, files: 3, reopen }.keep(Writes::default(), ended));
            Container { dir, file, reopened, _runs }
        }

        fn write(&self, text: &str) {
            self.file.lock().write_all(text.as_bytes()).unwrap();
        }

        /// The contents of the files, oldest first.
        fn files(&self) -> Vec<String> {
            let log = self.dir.path().join("0.log");
            let all = logs::rotated(&log).unwrap().into_iter().chain([log]);
            all.map(|path| std::fs::read_to_string(path).unwrap()).collect()
        }
    }

    /// The clock of this test jumps whenever all tasks wait for it.
    #[tokio::test(start_paused = true)]
    async fn a_flood_is_rotated_as_it_is_written() {
        let mut container = Container::start(true, true);
        tokio::time::sleep(PERIOD / 7).await;
        let begun = Instant::now();
        for file in 10..30 {
            container.write(&format!("{file} is full"));
            container.reopened.recv().await.unwrap();
        }
        assert!(begun.elapsed() <= 20 * MAX_PAUSE, "{:?}", begun.elapsed());
        container.write("9 bytes..");
        tokio::time::sleep(2 * PERIOD).await;
        assert_eq!(container.files(), ["28 is full", "29 is full", "9 bytes.."]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_log_is_not_checked() {
        let container = Container::start(true, true);
        container.write("a line");
        tokio::time::sleep(PERIOD).await;
        // With any other timer, the clock would jump there, and the runtime would park once more.
        let parks = || tokio::runtime::Handle::current().metrics().worker_park_count(0);
        let before = parks();
        tokio::time::sleep(100 * PERIOD).await;
        assert!(parks() - before < 10, "{}", parks() - before);
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_logs_begin_again() {
        let mut container = Container::start(true, true);
        tokio::time::sleep(PERIOD).await;
        std::fs::remove_file(container.dir.path().join("0.log")).unwrap();
        container.reopened.recv().await.unwrap();
        container.write("ten bytes.");
        container.reopened.recv().await.unwrap();
        assert_eq!(container.files(), ["ten bytes.", ""]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_of_the_runtime_loses_no_line() {
        for (creates, files) in [(false, &["ten bytes.more"][..]), (true, &["ten bytes.", "more"])] {
            let mut container = Container::start(creates, false);
            container.write("ten bytes.");
            container.reopened.recv().await.unwrap();
            container.write("more");
            tokio::time::sleep(PERIOD / 2).await;
            assert_eq!(container.files(), files);
            assert!(container.reopened.is_empty(), "the runtime was asked again at once");
        }
    }

    #[test]
    fn a_log_is_checked_before_it_is_full() {
        let second = Duration::from_secs(1);
        assert_eq!(pause(10 << 20, 100 << 20, second), Duration::from_millis(50));
        assert_eq!([pause(1, 0, second), pause(1, 0, Duration::ZERO)], [Duration::MAX; 2]);
    }

    #[test]
    fn sizes_are_those_of_the_kubelet() {
        assert_eq!("10Mi".parse(), Ok(LogSize(Some(10 << 20))));
        assert_eq!("-1".parse(), Ok(LogSize(None)));
        assert!("0".parse::<LogSize>().is_err() && "much".parse::<LogSize>().is_err());
    }

    #[test]
    fn a_rotated_log_is_the_latest_also_after_the_clock_was_set_back() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        std::fs::write(dir.path().join("0.log.29991231-235959"), "earlier").unwrap();
        std::fs::write(&log, "current").unwrap();
        assert_eq!(rotate(&log, 5).unwrap(), dir.path().join("0.log.30000101-000000"));
    }
}
