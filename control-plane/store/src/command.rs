//! Commands in the replicated log, and their replies. Pure: no clock or I/O.

use std::sync::Arc;

use crate::types::{Compare, Op, Revision, Term, Txn, TxnOutcome};

/// One command to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Txn(Txn),
    /// Compact history before this revision.
    Compact {
        before: Revision,
    },
    /// A transaction in a cluster of several stores.
    Request(Box<Request>),
}

/// Identifies a transaction. A session is one run of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) session: u64,
    pub(crate) sequence: u64,
}

/// A transaction that is applied once, however often it is in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) id: RequestId,
    /// All requests of the session with smaller numbers have been answered.
    pub(crate) settled: u64,
    /// The term in which it must be applied.
    pub(crate) term: Option<Term>,
    pub(crate) txn: Txn,
}

/// Approximate size of a transaction in the log, in bytes.
pub(crate) fn txn_size(txn: &Txn) -> usize {
    let compare = |c: &Compare| c.key().len() + 16;
    let op = |op: &Op| match op {
        Op::Put { key, value } => key.len() + value.len() + 16,
        Op::Delete { key } => key.len() + 16,
    };
    16 + txn.compare.iter().map(compare).sum::<usize>() + txn.ops.iter().map(op).sum::<usize>()
}

impl Command {
    /// Approximate size in the log, in bytes.
    pub(crate) fn size(&self) -> usize {
        match self {
            Command::Compact { .. } => 9,
            Command::Txn(txn) => txn_size(txn),
            Command::Request(request) => 34 + txn_size(&request.txn),
        }
    }
}

/// The commands of one log entry, applied in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Batch(pub(crate) Arc<[Command]>);

/// Reply to one [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Txn(TxnOutcome),
    Compacted,
    /// The transaction was bound to a term that has ended.
    TermOver,
    /// A late repetition of a request that was answered long ago; nobody waits for this reply.
    Outdated,
}
