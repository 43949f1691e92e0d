//! Removal of the logs of deleted pods.

use std::fs;
use std::path::{Path, PathBuf};

/// Logs of pods whose uid is not known, in the directory with the logs of all pods.
pub fn orphaned(log_dir: &Path, is_known: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(log_dir).into_iter().flatten().flatten();
    let is_orphaned = |entry: &fs::DirEntry| {
        // NAMESPACE_NAME_UID; other directories are not the agent's.
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let mut parts = name.split('_').skip(2);
        matches!((parts.next(), parts.next()), (Some(uid), None) if !is_known(uid))
    };
    entries.filter(is_orphaned).map(|entry| entry.path()).collect()
}

/// Removes directories with logs in the background, since large ones take a while.
pub fn remove(dirs: Vec<PathBuf>) {
    let renamed: Vec<PathBuf> = dirs.into_iter().filter_map(rename).collect();
    if renamed.is_empty() {
        return;
    }
    tokio::task::spawn_blocking(move || {
        for dir in renamed {
            if let Err(error) = fs::remove_dir_all(&dir) {
                tracing::debug!(dir = %dir.display(), %error, "cannot remove the logs of a deleted pod yet");
            }
        }
    });
}

/// Frees the name of a directory: a static pod may come back with the same uid, and write new logs. The new name begins with a dot, and
/// is still that of an orphan if the agent ends before it is removed.
fn rename(dir: PathBuf) -> Option<PathBuf> {
    let name = dir.file_name()?.to_string_lossy().into_owned();
    if name.starts_with('.') {
        return Some(dir);
    }
    let renamed = dir.with_file_name(format!(".{name}"));
    fs::rename(&dir, &renamed).ok().map(|()| renamed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_logs_of_unknown_pods_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["d_web_known", "d_web_gone", ".d_job_gone", "journal"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let mut found = orphaned(dir.path(), |uid| uid == "known");
        found.sort();
        assert_eq!(found, [".d_job_gone", "d_web_gone"].map(|name| dir.path().join(name)));
    }

    #[tokio::test]
    async fn the_name_of_removed_logs_is_free_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("kube-system_etcd_u");
        fs::create_dir_all(logs.join("etcd")).unwrap();
        remove(vec![logs.clone()]);
        assert!(!logs.exists());
        fs::create_dir(&logs).unwrap();
        skep_testing::wait::until("the logs are removed", async || {
            fs::read_dir(dir.path()).unwrap().count() <= 1
        })
        .await;
        assert!(logs.exists(), "those of the next pod stay");
    }
}
