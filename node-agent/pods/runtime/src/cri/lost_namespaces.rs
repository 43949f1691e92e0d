//! Removes the network namespaces that containerd has lost. It mounts one for a new sandbox before it records the path, and a
//! containerd that is killed in between never comes back to it.
//!
//! Other programs may have namespaces in the same folder. A lost one has containerd's kind of name, is older than the running
//! containerd, and has never been set up: not even its loopback interface is up.

use super::{Configuration, Runtime};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::net::if_::InterfaceFlags;
use nix::sched::{CloneFlags, setns};
use skep_pods_lifecycle::pod::runtime_kind::RuntimeKind;
use skep_views::FromTree as _;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Interval between checks whether containerd has started again.
const PERIOD: Duration = Duration::from_secs(10);

impl Runtime {
    /// Removes lost namespaces now, and after each start of containerd.
    pub async fn remove_lost_namespaces(self) {
        let mut handled = None;
        while self.kind() != RuntimeKind::CriO {
            // containerd creates its socket before its first sandbox.
            if let Ok(started) = fs::metadata(&*self.socket).and_then(|socket| socket.modified())
                && handled != Some(started)
                && let Ok(configuration) = self.configuration().await
            {
                handled = Some(started);
                let folder = folder(Configuration::from_tree(&configuration.unwrap_or_default()));
                // The thread ends in another namespace, so it cannot be one of a pool.
                std::thread::spawn(move || remove_lost(&folder, started));
            }
            tokio::time::sleep(PERIOD).await;
        }
    }
}

fn folder(configuration: Configuration) -> PathBuf {
    let state = configuration.state.filter(|_| configuration.has_private_namespaces);
    Path::new(state.as_deref().unwrap_or("/var/run")).join("netns")
}

/// Moves the calling thread through the namespaces of a folder.
fn remove_lost(folder: &Path, started: SystemTime) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    for path in entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"cni-")) {
        let path = path.path();
        match is_lost(&path, started).and_then(|is_lost| is_lost.then(|| remove(&path)).transpose()) {
            Ok(Some(())) => {
                tracing::info!(path = %path.display(), "removed a network namespace without a pod")
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "cannot remove a network namespace without a pod");
            }
            _ => {}
        }
    }
}

fn is_lost(path: &Path, started: SystemTime) -> io::Result<bool> {
    let namespace = File::open(path)?;
    if namespace.metadata()?.modified()? >= started {
        return Ok(false);
    }
    match setns(&namespace, CloneFlags::CLONE_NEWNET) {
        // The file was created, and nothing was mounted on it.
        Err(Errno::EINVAL) => return Ok(true),
        entered => entered?,
    }
    Ok(!nix::ifaddrs::getifaddrs()?.any(|interface| interface.flags.contains(InterfaceFlags::IFF_UP)))
}

fn remove(path: &Path) -> io::Result<()> {
    match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) | Err(Errno::EINVAL) => fs::remove_file(path),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::process::Command;

    #[test]
    fn the_folder_follows_the_configuration() {
        for (is_private, expected) in [(true, "/state/netns"), (false, "/var/run/netns")] {
            let tree = json!({"stateDir": "/state", "netnsMountsUnderStateDir": is_private});
            assert_eq!(folder(Configuration::from_tree(&tree)), Path::new(expected));
        }
    }

    #[test]
    fn only_old_namespaces_of_containerd_that_were_never_set_up_are_removed() {
        if skep_testing::skip::unless_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let create = |name: &str, command: &str| {
            let path = dir.path().join(name);
            File::create(&path).unwrap();
            let mut unshare = Command::new("unshare");
            unshare.arg(format!("--net={}", path.display())).args(command.split(' '));
            assert!(unshare.status().unwrap().success());
            fs::metadata(path).unwrap().modified().unwrap()
        };
        File::create(dir.path().join("cni-not-mounted")).unwrap();
        create("cni-lost", "true");
        create("cni-used", "ip link set lo up");
        create("other", "true");
        // The times of files advance in steps.
        std::thread::sleep(Duration::from_millis(20));
        let started = create("cni-new", "true");
        std::thread::scope(|scope| _ = scope.spawn(|| remove_lost(dir.path(), started)));
        let mut left = Vec::from_iter(fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()));
        left.sort();
        left.iter().for_each(|path| remove(path).unwrap());
        assert_eq!(left, ["cni-new", "cni-used", "other"].map(|name| dir.path().join(name)));
    }
}
