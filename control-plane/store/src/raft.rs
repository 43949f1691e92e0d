//! Type parameters of openraft.

use openraft::{BasicNode, LeaderId, TokioRuntime};

use crate::{
    command::{Batch, Reply},
    snapshot::SnapshotData,
    types::Term,
};

openraft::declare_raft_types!(
    /// Members are numbered; a member's node holds the address of its peers' endpoint.
    pub(crate) TypeConfig:
        D = Batch,
        R = Vec<Reply>,
        NodeId = u64,
        Node = BasicNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = SnapshotData,
        AsyncRuntime = TokioRuntime,
);

pub(crate) type Raft = openraft::Raft<TypeConfig>;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type StorageError = openraft::StorageError<u64>;
pub(crate) type StorageIoError = openraft::StorageIOError<u64>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, BasicNode>;
pub(crate) type ServerMetrics = openraft::metrics::RaftServerMetrics<u64, BasicNode>;

/// The term of a leader. Raft's own number is not enough, because openraft permits two leaders in one of its terms, one after the other
/// in the order of their numbers; the lower half tells them apart.
pub(crate) fn term(leader: &LeaderId<u64>) -> Term {
    (leader.term << 32) | (leader.node_id >> 32)
}
