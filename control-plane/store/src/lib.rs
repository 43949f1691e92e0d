//! A replicated multi-version key-value store: raft over a write-ahead log, state in memory, checkpoints on disk.
//!
//! Keys and values are opaque bytes. Every committed transaction that changes something increments the store's [`Revision`]; all its
//! changes carry that revision and reach a watcher together.
//!
//! A transaction is acknowledged once it is on stable storage on a quorum of members and applied. Values are shared
//! [`bytes::Bytes`]: [`Store::get`], [`Store::range`] and a [`Watcher`] return the store's own buffer, not a copy.
//!
//! # The path of a write
//!
//! Commands are batched before raft (`proposer`): one task puts those that arrive during the sync of a log entry into the next one.
//! Raft appends an entry to the log (`wal`), where it is synced, and applies it to the state machine (`mvcc`), which is pure.
//! Watchers are positions in the history that the state machine keeps (`watch`), so they need no queue and miss no event.
//!
//! # Several members
//!
//! With [`Replication`], a store is a member of a cluster, and each member takes writes and linearizable reads. A member that does not
//! lead sends them to the leader (`replica`), and again if the leader changes. So that no transaction is applied twice, each has a number,
//! and the state machine remembers what became of it (`requests`). Raft and these requests use the messages in `peer`, over a
//! [`Transport`] of the program. [`Leadership`] tells who leads; work that only one member may do is bound to its term by
//! [`Compare::Leader`].
//!
//! # On disk
//!
//! All numbers are little-endian unless noted otherwise; checksums are CRC-32 (IEEE). Values are encoded with one codec, whose number
//! is in each header. 0: unchanged bytes; 1: `0 u8` and unchanged bytes, or `1 u8` and what a [`Cipher`] made of them.
//!
//! ```text
//! DIR/
//!   format                "skep-store 1\n": the version of this layout; 2 if files can have the codec 1; 3 for members of a cluster
//!                         that has had several
//!   cipher                if files can have the codec 1: a known value, which tells whether the cipher can read the others; cipher.copy too
//!   member                with replication: "skep-member 1\n", the numbers of this member and of its cluster, 16 hexadecimal digits and
//!                         a line end each, and "removed\n" if it was removed; a new member has the cluster 0 until it is added
//!   lock                  locked (flock) while a store has the directory open
//!   log/
//!     <sequence>.log      segments of the write-ahead log, sequence in 16 hexadecimal digits, without gaps
//!     spare               the preallocated next segment; spare.partial while it is written. A segment begins without waiting for syncs, so
//!                         after a loss of power this file can be the last segment
//!     reserve             zeros, which become a segment when the disk has no space for one
//!     end                 sequence u64 | number of the next frame u64 | crc u32: the log reaches at least this far
//!   checkpoint/
//!     current             names the valid checkpoint; current.new while it is replaced (write, sync, rename, sync)
//!     db-<generation>/    a sled database
//!     earlier             an earlier state, as a snapshot (`image`), in case the database is damaged; earlier.partial while it is written
//!   snapshot/             states that are being sent to other members or to a backup; removed at the start
//!   damaged/              the files of a member that has joined its cluster again, since they were damaged; never read
//!   restore               while a restore is not complete; only then `format` is written, without which no release opens the directory
//! ```
//!
//! A **segment** is a header of 64 bytes and frames, each beginning at a multiple of 8:
//!
//! ```text
//! header  "SKEPLOG\0" | version u32 = 1 | codec u32 | sequence u64 | number of the first frame u64
//!         | last entry before it: term u64, member u64, index u64 (all ones: none) | 1 u32 | crc u32 of all before
//! frame   0x4d52464b u32 | length of body u32 | number u64 | crc u32 | crc u32 of all before | body | zeros to a multiple of 8
//!         the first crc covers sequence (of the header), number, length, body
//! body    records: length u32 | crc u32 | kind u8 | payload        length and crc cover kind and payload
//! kinds   1 entry: term u64, member u64, index u64, 0 blank | 1 batch | 2 membership, content
//!         2 vote: term u64, member u64, committed u8      3 committed: term, member, index
//!         4 truncate: first discarded index u64           5 purge: term, member, index of the last purged entry
//! batch   count u32 | commands: 1 transaction | 2 compact, before u64 | 3 request (layout 3 only): session u64, number u64,
//!         settled u64, 0 u8 or 1 u8 and term u64, transaction
//! transaction  count u32 | conditions: 1 absent | 2 exists | 3 revision, key, revision u64 for the last
//!              count u32 | operations: 1 put, key, value | 2 delete, key             key and value: length u32 before them
//! ```
//!
//! A frame is one synced write. Nothing is acknowledged before its frame is synced, and no frame is written before its predecessor
//! is synced. Frame numbers increase by one across all segments. Segments are filled with zeros when created. So an invalid frame at
//! the end of the log is an incomplete write if one of its sectors still holds zeros: the log ends there. Any other invalid frame is
//! corruption, and an error. Earlier releases reused segments and wrote 0 in place of the 1 in the header; in such a segment every
//! invalid frame at the end counts as incomplete. A new segment repeats the vote.
//!
//! A **checkpoint** holds the live keys at one revision. `current` is
//!
//! ```text
//! "SKEPCKPT" | version u32 = 1 | codec u32 | generation u64 | revision u64 | compacted u64 | live keys u64 | digest u64
//! | last entry applied: 0 u8, or 1 u8 and term, member, index u64 | membership | requests, with version 2 | changes | crc u32 of all before
//! requests  count u32 | session u64, last entry with it u64, settled u64, count u32, decisions: number u64, 0 u8 and revision u64 of
//!           a commit, or 1 u8 and index u64 of the condition that failed
//! changes   revision u64 after which only these directories have changed | count u32 | length u32, directory, last change u64
//!           absent in the files of earlier releases, which ignore it
//! ```
//!
//! and the database maps `key, revision of the version (u64, big-endian)` to `1 u8, create revision u64, value`, or to `0 u8` where
//! the key was deleted. Versions beyond `current`'s revision were left by an interrupted checkpoint; of the others, a key's latest is
//! valid. Versions are added and synced, then `current` is replaced, then superseded versions are removed, so a checkpoint never
//! overwrites data of the previous one; the digest verifies that the database matches `current`. The log is purged only up to a
//! durable checkpoint. History from before the last checkpoint does not survive a restart: reads and watches of it fail with
//! [`StoreError::Compacted`]. [`Config::lasting_history`] therefore delays checkpoints.
//!
//! # Failure
//!
//! After a failed write or sync of the log, every write and barrier fails with [`StoreError::Failed`] until the process is
//! restarted; reads still work. The next start writes the last frame again, because the system may have it in memory only. If the
//! disk has no space for the next segment, the log continues in its reserve ([`DiskSpace`]); after that, new writes fail with the same error
//! until there is space. The earlier state is removed on a full disk, unless the last checkpoint has failed. A failed checkpoint is logged
//! and retried later; meanwhile the log grows.
//!
//! A log that ends before the position in `end` is corrupt. A follower that has lost entries without such a trace, because its whole disk was
//! rolled back, gets them from the leader again.
//!
//! If the checkpoint is damaged, the store starts from the earlier state and the log since then, and loses nothing. That state is
//! replaced when the log since then has become longer than the data.
//!
//! Generic: it names no kind.

/// Whether the simulation has planted this bug. There are none in the released program: each use is compiled for tests only.
#[cfg(test)]
macro_rules! planted {
    ($bug:ident) => {
        $crate::simulation::is_planted($crate::simulation::Bug::$bug)
    };
}

mod blocking;
mod checkpoint;
mod checkpointer;
mod cipher;
mod codec;
mod command;
mod config;
mod datadir;
mod error;
mod files;
mod head;
mod identity;
mod image;
mod machine;
mod mvcc;
mod peer;
mod proposal;
mod proposer;
mod raft;
mod replica;
mod requests;
mod shared;
#[cfg(test)]
mod simulation;
mod snapshot;
mod store;
#[cfg(test)]
mod testing;
mod transport;
mod types;
mod wal;
mod watch;

pub use cipher::{Cipher, CipherError};
pub use config::{Config, Replication, Timing};
pub use datadir::{DataDir, DataFormat, RestoreDir};
pub use error::{Compacted, DiskSpace, StoreError};
pub use image::{SnapshotSummary, inspect_snapshot, read_snapshot};
pub use replica::PeerService;
pub use store::Store;
pub use transport::{BoxFuture, ChunkStream, Transport, TransportError};
pub use types::{
    Compare, Event, EventKind, KeyValue, Leadership, MAX_TXN_BYTES, Member, MemberId, Op, RangeResult,
    Revision, Term, Txn, TxnOutcome, prefix_end,
};
pub use watch::{ProgressHandle, WatchEnd, WatchItem, Watcher};
