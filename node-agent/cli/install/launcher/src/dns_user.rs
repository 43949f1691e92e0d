//! The user of the DNS server, which parses the packets of pods and so must not read the keys beside its own files.

use anyhow::{Context, Result};
use nix::unistd::User;
use skep_local_node::entries;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown};
use std::path::Path;

/// Its name, as in `packaging/sysusers.conf`.
const NAME: &str = "skep-dns";
/// User and group `nobody`.
const NOBODY: (u32, u32) = (65_534, 65_534);

/// The numbers of the user and its group. An upgrade without a package has not created them.
pub(super) fn find() -> (u32, u32) {
    let found = User::from_name(NAME).ok().flatten();
    found.map(|user| (user.uid.as_raw(), user.gid.as_raw())).unwrap_or_else(|| {
        eprintln!(
            "there is no user {NAME}, so the DNS server runs as nobody: run `useradd --system --user-group {NAME}`, then `systemctl restart \
             skep-dns`"
        );
        NOBODY
    })
}

/// Gives the user its data directory, and lets it read its kubeconfig. It must not write that, because the agent reads it as root. The
/// directory above both stays closed: the server opens them before it changes its user.
pub(super) fn give_files((user, group): (u32, u32), data: &Path, kubeconfig: &Path) -> Result<()> {
    let failure = |path: &Path| format!("cannot change the owner of {} to {NAME}", path.display());
    // An earlier version has written them as root. A link may have been made by the user, to a file of somebody else.
    let is_plain = |file: &Path| fs::symlink_metadata(file).is_ok_and(|it| it.is_file() && it.nlink() == 1);
    for file in entries::paths(data).filter(|file| is_plain(file)) {
        lchown(&file, Some(user), Some(group)).with_context(|| failure(&file))?;
    }
    chown(data, Some(user), Some(group)).with_context(|| failure(data))?;
    let directory = kubeconfig.parent().map(|dir| (dir, 0o710));
    for (path, mode) in directory.into_iter().chain([(kubeconfig, 0o640)]) {
        chown(path, None, Some(group))
            .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
            .with_context(|| failure(path))?;
    }
    Ok(())
}
