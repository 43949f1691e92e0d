//! File permissions of the data directory. It holds all Secrets of the cluster and the keys that encrypt them, so only its owner may read it.

use nix::sys::stat::{Mode, umask};
use skep_apiserver::servers::join;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The server's own files and directories in the data directory. Other programs' files, such as a container runtime's, keep their
/// modes.
const SERVER_FILES: [&str; 4] = ["pki", "store", "admin.kubeconfig", join::FILE];

const STICKY_BIT: u32 = 0o1000;

/// Removes the permissions of group and others from the data directory, from the server's files in it, and from all files that this
/// process creates from now on.
pub(crate) fn restrict_data_dir(data_dir: &Path) {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let result = restrict(data_dir)
        .and_then(|()| SERVER_FILES.iter().try_for_each(|name| restrict_all(&data_dir.join(name))));
    if let Err(error) = result {
        let path = data_dir.display();
        tracing::warn!(%path, %error, "cannot restrict the data directory's permissions, so other local users may read Secrets: run `chmod 700` on it and `chmod -R go-rwx` on its pki and store");
    }
}

fn restrict(path: &Path) -> io::Result<()> {
    let mode = match fs::metadata(path) {
        Ok(metadata) => metadata.permissions().mode() & 0o7777,
        // It will be created with the umask.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    // A directory with the sticky bit, such as /tmp, is shared by all users; the server's files in it are restricted one by one.
    if mode & 0o077 == 0 || mode & STICKY_BIT != 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & 0o700)) {
        // The database removes files while it is open.
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn restrict_all(path: &Path) -> io::Result<()> {
    restrict(path)?;
    if !path.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // The target of a link may be another program's file.
        if !entry.file_type()?.is_symlink() {
            restrict_all(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn only_the_owner_can_read_the_servers_files() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("skep");
        // The usual default umask, 022.
        umask(Mode::S_IWGRP | Mode::S_IWOTH);
        for name in ["store/log", "pki", "containerd/rootfs"] {
            fs::create_dir_all(data.join(name)).unwrap();
        }
        let others = dir.path().join("others");
        for path in [
            &data.join("store/log/1.log"),
            &data.join("pki/ca.key"),
            &data.join("admin.kubeconfig"),
            &data.join("containerd/rootfs/program"),
            &others,
        ] {
            fs::write(path, "x").unwrap();
            assert_eq!(mode(path), 0o644);
        }
        std::os::unix::fs::symlink(&others, data.join("pki/link")).unwrap();

        restrict_data_dir(&data);
        for (name, expected) in [
            ("", 0o700),
            ("store", 0o700),
            ("store/log", 0o700),
            ("store/log/1.log", 0o600),
            ("pki/ca.key", 0o600),
            ("admin.kubeconfig", 0o600),
            ("containerd/rootfs", 0o755),
            ("containerd/rootfs/program", 0o644),
        ] {
            assert_eq!(mode(&data.join(name)), expected, "{name:?}");
        }
        assert_eq!(mode(&others), 0o644);
        fs::write(data.join("store/new"), "x").unwrap();
        assert_eq!(mode(&data.join("store/new")), 0o600);
    }

    #[test]
    fn a_shared_directory_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o1777)).unwrap();
        fs::create_dir(dir.path().join("store")).unwrap();
        fs::set_permissions(dir.path().join("store"), Permissions::from_mode(0o755)).unwrap();
        restrict_data_dir(dir.path());
        assert_eq!((mode(dir.path()), mode(&dir.path().join("store"))), (0o777, 0o700));
    }

    #[test]
    fn a_missing_directory_is_no_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(restrict(&dir.path().join("none")).is_ok());
        assert!(restrict_all(&dir.path().join("none")).is_ok());
    }
}
