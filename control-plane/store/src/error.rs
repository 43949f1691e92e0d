//! Errors of the store.

use std::path::PathBuf;

use crate::types::Revision;

/// The requested revision was compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("revision {requested} has been compacted; the oldest readable revision is {oldest}")]
pub struct Compacted {
    /// The requested revision.
    pub requested: Revision,
    /// The oldest revision that can still be read, and at which a watch can start.
    pub oldest: Revision,
}

/// Failure of a store operation. [`StoreError::is_temporary`] tells whether a retry can help.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The operating system refused an operation on a file.
    #[error("cannot {action} {path}: {reason}")]
    Io {
        /// The operation, as a verb ("write", "open").
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error message.
        reason: String,
    },
    /// The directory was written by a newer version of this program.
    #[error(
        "{path} has format version {found}, but this release reads versions up to {supported}: use the newer release that wrote it"
    )]
    NewerFormat {
        /// The file with the version.
        path: PathBuf,
        /// The version in the file.
        found: u32,
        /// The newest supported version.
        supported: u32,
    },
    /// Data on disk is corrupt, and not because of a crash during a write.
    #[error("{path} is corrupt at byte {offset}: {what}; restore the data directory from a backup")]
    Corrupt {
        /// The damaged file.
        path: PathBuf,
        /// Byte offset of the damage.
        offset: u64,
        /// Description of the damage.
        what: String,
    },
    /// The encryption key is missing or does not fit the data, or a value cannot be encrypted. Nothing was changed.
    #[error("{path} cannot be used with the encryption keys given: {reason}")]
    Cipher {
        /// The file that could not be read or written.
        path: PathBuf,
        /// The reason and the remedy.
        reason: String,
    },
    /// Another process has the directory open.
    #[error("{path} is locked by another process: stop that process first")]
    Locked {
        /// The data directory's lock file.
        path: PathBuf,
    },
    /// A restore into the directory was interrupted.
    #[error("{path} was not restored completely: run the restore again")]
    Incomplete {
        /// The data directory.
        path: PathBuf,
    },
    /// The request is invalid.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The requested history was compacted.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The requested revision is in the future.
    #[error("revision {requested} is in the future; the store is at {current}")]
    FutureRevision {
        /// The requested revision.
        requested: Revision,
        /// The current revision of this member.
        current: Revision,
    },
    /// This member cannot accept writes, because it is not the leader.
    #[error("this member is not the leader (current leader: {leader:?})")]
    NotLeader {
        /// The leader's member id, if known.
        leader: Option<u64>,
    },
    /// The store rejects writes: while the disk is full, while there is no quorum of members, or after another failure. Fix the cause and,
    /// after another failure, restart the process. The transaction that failed was not acknowledged and may or may not exist.
    #[error("the store refuses writes: {0}")]
    Failed(String),
    /// The store has been shut down.
    #[error("the store is shut down")]
    Closed,
}

/// Whether the disk has space for the log. The errors say which file cannot be written.
#[derive(Clone, Debug, Default)]
pub enum DiskSpace {
    /// It has.
    #[default]
    Enough,
    /// The disk is full, and the log uses the space that it has preallocated. Callers should write only what is necessary.
    Short(StoreError),
    /// That space is used up, and writes fail until there is space again.
    Exhausted(StoreError),
}

impl StoreError {
    /// Whether the same request can succeed later, on this member or another one: once a leader is elected, disk space is freed, or the
    /// member has caught up or restarted. Other errors persist until the request, the files or the keys are changed.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::FutureRevision { .. } | Self::NotLeader { .. } | Self::Failed(_) | Self::Closed => true,
            Self::Io { .. }
            | Self::NewerFormat { .. }
            | Self::Corrupt { .. }
            | Self::Cipher { .. }
            | Self::Locked { .. }
            | Self::Incomplete { .. }
            | Self::Invalid(_)
            | Self::Compacted(_) => false,
        }
    }
}
