//! Types of the public interface: keys, revisions, transactions, events. Pure: no clock or I/O.

use bytes::Bytes;

/// The store's logical clock: 0 for an empty store, incremented by every committed transaction that changes something.
pub type Revision = u64;

/// The number of a member of a cluster of several stores.
pub type MemberId = u64;

/// A period in which one member leads; later ones have greater numbers.
pub type Term = u64;

/// Identifies an entry of the log.
pub(crate) type LogId = openraft::LogId<MemberId>;

/// The members of a cluster, and the entry that last changed them.
pub(crate) type StoredMembership = openraft::StoredMembership<MemberId, openraft::BasicNode>;

/// Maximum size of a transaction: bytes of its keys and values.
pub const MAX_TXN_BYTES: usize = 64 << 20;

/// A member of a cluster of several stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's ID.
    pub id: MemberId,
    /// `HOST:PORT` at which the other members reach this member; empty for a store that has always been the only member.
    pub address: String,
    /// Whether its answer counts for a quorum. A new member does not vote until it has caught up.
    pub voter: bool,
}

/// Who leads, as this member knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// The term in which this member leads, once it has applied all writes of earlier terms.
    pub term: Option<Term>,
}

/// One version of one key. Cloning it shares the buffers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value, exactly the bytes that were put.
    pub value: Bytes,
    /// Revision at which the key was created, or created again after a deletion.
    pub create_revision: Revision,
    /// Revision of this version.
    pub mod_revision: Revision,
}

/// A condition of a transaction on the latest state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The key must not exist.
    Absent(Bytes),
    /// The key must exist.
    Exists(Bytes),
    /// The key must exist and its latest version must be of this revision.
    ModRevision(Bytes, Revision),
    /// The transaction must be applied in this term, so that its author is still the leader. This is judged before all other conditions;
    /// a transaction can have it once.
    Leader(Term),
}

/// The key of conditions that concern no key.
static NO_KEY: Bytes = Bytes::new();

impl Compare {
    /// The key the condition is about; empty for [`Compare::Leader`].
    pub fn key(&self) -> &Bytes {
        match self {
            Compare::Absent(key) | Compare::Exists(key) | Compare::ModRevision(key, _) => key,
            Compare::Leader(_) => &NO_KEY,
        }
    }
}

/// One change of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Create or replace a key.
    Put {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Remove a key. Removing an absent key succeeds without an event.
    Delete {
        /// The key.
        key: Bytes,
    },
}

impl Op {
    /// The key that is changed.
    pub fn key(&self) -> &Bytes {
        match self {
            Op::Put { key, .. } | Op::Delete { key } => key,
        }
    }
}

/// Conditions, and changes that are applied atomically if all conditions hold. A key may be changed only once in a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// All must hold.
    pub compare: Vec<Compare>,
    /// The changes.
    pub ops: Vec<Op>,
}

/// Outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// The conditions held and the changes are durable.
    Committed {
        /// Revision of the changes, or the store's revision if nothing changed.
        revision: Revision,
    },
    /// A condition did not hold; nothing was changed.
    Conflict {
        /// Index in [`Txn::compare`] of the first condition that failed.
        index: usize,
        /// The current version of that condition's key, if it exists.
        current: Option<KeyValue>,
    },
}

/// Kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created (`prev` is none) or replaced.
    Put,
    /// The key was removed.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The key.
    pub key: Bytes,
    /// The new value; of a deletion, the value that was removed.
    pub value: Bytes,
    /// Put or delete.
    pub kind: EventKind,
    /// Revision of this change.
    pub revision: Revision,
    /// The version that this change replaced or removed.
    pub prev: Option<KeyValue>,
}

/// Result of [`crate::Store::range`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeResult {
    /// Keys in byte order, up to the requested limit.
    pub kvs: Vec<KeyValue>,
    /// Whether the range holds further keys after the last one returned.
    pub more: bool,
    /// Number of keys in the whole range at that revision.
    pub count: usize,
    /// The revision that was read: the requested or the latest one.
    pub revision: Revision,
}

/// The exclusive end of the range of all keys that begin with `prefix`; empty, which means "to the last key", if no key follows them.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    end
}
