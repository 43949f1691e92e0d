//! Rotates the logs of running containers, and begins new ones where someone has deleted them. Source: kubelet
//! `logs/container_log_manager.go`.

use crate::workers::Pods;
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::Offset};
use skep_object::Quantity;
use skep_pods_lifecycle::pod::observed::State;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

/// Interval between checks.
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

async fn run(pods: Pods, size: LogSize, files: usize) {
    let Some(size) = size.0 else { return };
    loop {
        tokio::time::sleep(PERIOD).await;
        rotate_all(&pods, size, files).await;
    }
}

/// What has to happen with a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// It has reached its size.
    Rotate,
    /// It was deleted: the runtime still writes to a file that nobody can read.
    Recreate,
}

impl Action {
    /// For the log of a running container; `None` if it can stay as it is.
    fn needed(log: &Path, size: u64) -> Option<Self> {
        match std::fs::metadata(log) {
            Ok(meta) => (meta.len() >= size).then_some(Self::Rotate),
            Err(error) => (error.kind() == std::io::ErrorKind::NotFound).then_some(Self::Recreate),
        }
    }
}

async fn rotate_all(pods: &Pods, size: u64, files: usize) {
    let cx = pods.context();
    for pod in pods.list() {
        let PodId { namespace, name, uid } = id(&pod.pod);
        let dir = cx.node.pod_logs(namespace, name, uid);
        for container in pod.observed.containers.iter().filter(|c| c.state == State::Running) {
            let log = dir.join(&container.name).join(format!("{}.log", container.attempt));
            let Some(action) = Action::needed(&log, size) else { continue };
            let rotated = match action {
                Action::Recreate => None,
                Action::Rotate => {
                    let path = log.clone();
                    // To delete a large log takes seconds.
                    let rotated = tokio::task::spawn_blocking(move || rotate(&path, files)).await;
                    match rotated.map_err(std::io::Error::other).flatten() {
                        Ok(rotated) => Some(rotated),
                        Err(error) => {
                            tracing::warn!(log = %log.display(), %error, "cannot rotate log");
                            continue;
                        }
                    }
                }
            };
            if let Err(error) = cx.rt.reopen_log(&container.id).await {
                tracing::warn!(container = %container.id, ?action, %error, "cannot reopen log");
                // The runtime still writes to the renamed file.
                if let Some(rotated) = rotated {
                    let _ = std::fs::rename(rotated, &log);
                }
            }
        }
    }
}

/// Deletes the oldest rotated logs and renames a log, with the time as suffix. Returns the new path.
fn rotate(log: &Path, files: usize) -> std::io::Result<PathBuf> {
    const FORMAT: &str = "%Y%m%d-%H%M%S";
    let (dir, name) = (log.parent().unwrap_or(Path::new("/")), log.file_name().unwrap_or_default());
    let prefix = format!("{}.", name.to_string_lossy());
    let mut old: Vec<PathBuf> = std::fs::read_dir(dir)?
        .flatten()
        .map(|e| e.path())
        .filter(|p| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with(&prefix)))
        .collect();
    old.sort();
    // The names give the order of the files, also after the clock was set back.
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
    let rotated = dir.join(format!("{prefix}{stamp}"));
    std::fs::rename(log, &rotated)?;
    Ok(rotated)
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn deleted_logs_begin_again() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        assert_eq!(Action::needed(&log, 5), Some(Action::Recreate));
        std::fs::write(&log, "1234").unwrap();
        assert_eq!(Action::needed(&log, 5), None);
        assert_eq!(Action::needed(&log, 4), Some(Action::Rotate));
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
