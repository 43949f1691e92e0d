//! Snapshot files: everything that a new server needs to continue a cluster, in one file.
//!
//! | part of the file | content |
//! |---|---|
//! | `SKEPBKUP` | |
//! | version, 4 bytes | 1 |
//! | length of the header, 4 bytes | |
//! | header, JSON | release, time, CAs and keys of the cluster, keys that encrypt values, EncryptionConfiguration |
//! | state | what [`Store::snapshot`](skep_store::Store::snapshot) returns |
//! | checksum, 32 bytes | SHA-256 of all before |
//!
//! Numbers are little-endian. Values are encrypted in the file as they are on disk. Their keys are in the header, so the file alone is
//! enough, unless a key management service has encrypted these keys. The keys of the CAs are readable in any case: whoever has the file
//! controls the cluster.
//!
//! [`save()`] writes a file from a running server or from a stopped one, [`SnapshotHandler`] is the server's part of that, [`check`]
//! verifies a file, [`restore()`] makes a new server from it, [`recover`] makes a single server from the last of several, and a
//! [`SnapshotSchedule`] makes snapshots regularly. [`read`] returns objects of a file, also of the copies of [`deleted`] namespaces, which
//! have this format without the CAs.

pub mod deleted;
mod file;
mod handler;
mod name;
mod origin;
mod restore;
mod room;
mod save;
mod schedule;
#[cfg(test)]
mod tests;

pub use file::{SnapshotInfo, check, read};
pub use handler::{PATH, SnapshotHandler};
pub use name::{Choice, Name, choose, time_of_kept};
pub use origin::{Ledger, writer};
pub use restore::{RestoredServer, recover, restore};
pub use save::{of_server, save, write};
pub use schedule::{SnapshotSchedule, newest};

use crate::encryption::EncryptionError;
use skep_object::Status;
use skep_pki::PkiError;
use skep_store::StoreError;
use skep_streams::pin::PinError;
use std::io;
use std::path::{Path, PathBuf};

/// Why a snapshot cannot be made or used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A file cannot be read or written.
    #[error("cannot {action} {path}: {source}{}", remedy(source))]
    Io {
        /// `read`, `write` or `remove`.
        action: &'static str,
        /// Which file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Another kind of file.
    #[error("{0} is not a snapshot of skep-server")]
    Foreign(PathBuf),
    /// Written by a later release.
    #[error(
        "{path} has format version {found}, but this release reads versions up to {supported}: use the release that wrote it"
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// The newest version that can be read.
        supported: u32,
    },
    /// Incomplete or changed.
    #[error("{path} is damaged: {why}; use another snapshot")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The source of a new snapshot ended early.
    #[error("the snapshot is incomplete, and was not kept: {0}; try again")]
    Interrupted(String),
    /// The directory has no data.
    #[error("{0} holds no data: name the data directory of the server in --data-dir")]
    Empty(PathBuf),
    /// The directory is not empty.
    #[error(
        "{0} exists, and a restore does not replace the data of a server: move it away first, as well as `store` and `pki` beside it"
    )]
    Occupied(PathBuf),
    /// The running server does not send a snapshot.
    #[error(
        "the server that uses the data directory does not send a snapshot: {0}; stop it, and run the command again"
    )]
    Refused(Status),
    /// A new file would leave too little free space.
    #[error("{path} needs {} MiB more room: free space on its disk", missing.div_ceil(1 << 20))]
    NoRoom {
        /// The directory.
        path: PathBuf,
        /// Bytes.
        missing: u64,
    },
    /// What was asked for is impossible.
    #[error("{0}")]
    Impossible(String),
    /// The header cannot be written.
    #[error("cannot write the header of the snapshot: {0}")]
    Header(#[from] serde_json::Error),
    /// The CAs and keys of the cluster cannot be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The CA of the cluster is damaged.
    #[error(transparent)]
    Pin(#[from] PinError),
    /// The keys that encrypt the data cannot be used.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    /// The data cannot be used.
    #[error(transparent)]
    Store(StoreError),
}

impl From<StoreError> for SnapshotError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Invalid(why) => SnapshotError::Impossible(why),
            other => SnapshotError::Store(other),
        }
    }
}

/// What to do about an I/O error, where that is known.
fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "; free disk space, or use another disk",
        io::ErrorKind::PermissionDenied => "; use a path that this user, usually root, can write and read",
        io::ErrorKind::NotFound => "; check the path",
        _ => "",
    }
}

/// Describes a failed operation on a file.
fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> SnapshotError + use<> {
    let path = path.to_owned();
    move |source| SnapshotError::Io { action, path: path.clone(), source }
}

/// Names of the entries of a directory; none if it does not exist.
pub fn names(dir: &Path) -> Vec<String> {
    let items = std::fs::read_dir(dir).into_iter().flatten().flatten();
    items.filter_map(|item| item.file_name().into_string().ok()).collect()
}

/// Runs work that blocks on the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, SnapshotError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|why| Err(SnapshotError::Interrupted(why.to_string())))
}
