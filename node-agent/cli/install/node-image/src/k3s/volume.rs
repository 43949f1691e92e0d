//! Keeps the node's data in a volume that is mounted where k3s has its own.

use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use skep_configuration::{Paths, files};
use skep_local_node::terminal;
use std::fs::{self, File};

const OF_K3S: &str = "/var/lib/rancher/k3s";

/// Whether a writable file system is mounted at a path.
pub(super) fn is_mounted(path: &str) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let is_it = |line: &str| matches!(line.split(' ').collect::<Vec<_>>()[..], [_, at, _, options, ..] if at == path && options.starts_with("rw"));
    mounts.lines().any(is_it)
}

/// The folder for the data. Servers and agents have different ones, because Compose files may give them one volume.
fn folder(is_agent: bool, is_mounted: impl Fn(&str) -> bool) -> Option<String> {
    let server = format!("{OF_K3S}/server");
    if is_mounted("/var/lib/skep") {
        None
    } else if is_mounted(OF_K3S) || is_mounted("/var/lib/rancher") {
        Some(format!("{OF_K3S}/{}", if is_agent { "skep-agent" } else { "skep" }))
    } else {
        (!is_agent && is_mounted(&server)).then(|| format!("{server}/skep"))
    }
}

/// Mounts a folder of such a volume as the data directory. It stays locked as long as the result exists.
pub(crate) fn adopt(paths: &Paths, is_agent: bool) -> Result<Option<File>> {
    let Some(folder) = folder(is_agent, is_mounted) else { return Ok(None) };
    let dir = paths.at(&folder);
    if !dir.join("node.json").exists() {
        if paths.record().exists() {
            let text = format!(
                "the node's data is in the volume at /var, and not in {folder}: keep that volume, or move the content of /var/lib/skep \
                 to that folder while no container runs"
            );
            terminal::report("warning", &text);
            return Ok(None);
        }
        ensure!(
            is_agent || !paths.at(OF_K3S).join("server/db").exists(),
            "the volume at {OF_K3S} has a cluster of k3s, whose files Skep cannot read: use an empty volume, or move the cluster with `skep import`"
        );
    }
    files::private_dir(&dir)?;
    let lock = File::open(&dir)?;
    if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
        bail!("another container uses {folder}: give each node a volume of its own");
    }
    files::private_dir(&paths.data())?;
    match mount(Some(&dir), &paths.data(), None::<&str>, MsFlags::MS_BIND, None::<&str>) {
        // A server without a node may lack the privilege to mount. A link is enough for its data.
        Err(Errno::EPERM | Errno::EACCES) => {
            let _ = fs::remove_dir(paths.data());
            files::link(&paths.data(), &dir)?;
        }
        outcome => outcome.with_context(|| format!("cannot mount {folder} at {}", paths.data().display()))?,
    }
    Ok(Some(lock))
}

#[cfg(test)]
mod tests {
    #[test]
    fn data_goes_into_the_volume_that_k3s_would_use() {
        for (mounts, of_server, of_agent) in [
            ("/var /var/lib/rancher/k3s/server/manifests", None, None),
            ("/var/lib/rancher/k3s", Some("skep"), Some("skep-agent")),
            ("/var/lib/rancher", Some("skep"), Some("skep-agent")),
            ("/var/lib/rancher/k3s/server", Some("server/skep"), None),
            ("/var/lib/rancher/k3s /var/lib/skep", None, None),
        ] {
            let found = [false, true]
                .map(|is_agent| super::folder(is_agent, |path| mounts.split(' ').any(|at| at == path)));
            assert_eq!(
                found,
                [of_server, of_agent].map(|name| name.map(|name| format!("{}/{name}", super::OF_K3S))),
                "{mounts}"
            );
        }
    }
}
