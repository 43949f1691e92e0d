//! Runs as another user than root, once the ports are open.

use anyhow::{Context, Result, anyhow};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

/// Interval between checks whether the kubeconfig can still be read.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A user other than root, with its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct User(Uid, Gid);

impl FromStr for User {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The largest number would leave an ID as it is.
        let id = |text: &str| text.parse().ok().filter(|id| (1..u32::MAX).contains(id));
        match text.split_once(':').map(|(user, group)| (id(user), id(group))) {
            Some((Some(user), Some(group))) => Ok(User(Uid::from_raw(user), Gid::from_raw(group))),
            _ => Err("use the numbers of a user and a group other than root, such as 65532:65532".to_owned()),
        }
    }
}

/// The server's files, under paths that its user can follow.
pub(crate) struct Files {
    pub(crate) kubeconfig: PathBuf,
    pub(crate) data_dir: PathBuf,
    /// The open directories to which these paths lead: the ones above them may be closed to all but root.
    _directories: Vec<File>,
}

impl Files {
    /// Changes all threads to a user, if there is one. That ends their capabilities.
    pub(crate) fn of(user: Option<User>, kubeconfig: &Path, data_dir: &Path) -> Result<Self> {
        let Some(User(user, group)) = user else {
            return Ok(Files {
                kubeconfig: kubeconfig.into(),
                data_dir: data_dir.into(),
                _directories: Vec::new(),
            });
        };
        let open = |dir: &Path| File::open(dir).with_context(|| format!("cannot open {}", dir.display()));
        let path = |dir: &File| PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
        let kubeconfig = std::path::absolute(kubeconfig)?;
        let (dir, name) = kubeconfig.parent().zip(kubeconfig.file_name()).context("invalid --kubeconfig")?;
        let (credentials, data) = (open(dir)?, open(data_dir)?);
        setgroups(&[])
            .and_then(|()| setresgid(group, group, group))
            .and_then(|()| setresuid(user, user, user))
            .context("cannot change to --user: start as root, with the capabilities SETUID and SETGID")?;
        let reachable = path(&credentials).join(name);
        File::open(&reachable).with_context(|| {
            format!(
                "--user cannot read {}: let its group read the file and enter its directory",
                kubeconfig.display()
            )
        })?;
        Ok(Files { kubeconfig: reachable, data_dir: path(&data), _directories: vec![credentials, data] })
    }

    /// Returns when the kubeconfig was replaced by one that this user may not read. The server then has to end before its certificate
    /// expires, so that what has started it can give it the new one.
    pub(crate) async fn lost(&self) -> anyhow::Error {
        while !File::open(&self.kubeconfig).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        anyhow!(
            "--kubeconfig is no longer readable: start the server again, with a file that its user can read"
        )
    }
}
