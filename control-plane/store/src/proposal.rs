//! A command on its way into the log, and the error that its caller gets if raft stops.

use openraft::error::Fatal;
use tokio::sync::oneshot;

use crate::{
    command::{Command, Reply},
    error::StoreError,
    types::Term,
    wal::Log,
};

/// A command and the channel for its reply.
pub(crate) struct Proposal {
    pub(crate) command: Command,
    /// The term in which the command must be applied.
    pub(crate) term: Option<Term>,
    /// Whether another member has forwarded the command.
    pub(crate) forwarded: bool,
    pub(crate) reply: oneshot::Sender<Result<Reply, StoreError>>,
}

/// The error for callers after raft has stopped. A failure of the log is the more precise cause.
pub(crate) fn fatal(log: &Log, error: &Fatal<u64>) -> StoreError {
    match (log.failure(), error) {
        (Some(failure), _) => StoreError::Failed(failure.to_string()),
        (None, Fatal::Stopped) => StoreError::Closed,
        (None, error) => StoreError::Failed(error.to_string()),
    }
}
