//! Settings of the store.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::{cipher::Cipher, transport::Transport};

/// How a member takes part in a cluster of several stores.
#[derive(Clone, Debug)]
pub struct Replication {
    /// `HOST:PORT` at which other members reach this one.
    pub address: String,
    /// Carries messages to the other members.
    pub transport: Arc<dyn Transport>,
    /// An empty directory waits until another member adds this one, instead of starting a cluster of its own.
    pub join: bool,
}

/// Intervals and timeouts of replication.
#[derive(Clone, Debug)]
pub struct Timing {
    /// How long raft waits for the answer to an append. The leader sends heartbeats at one and a half times this interval.
    pub heartbeat: Duration,
    /// A member starts an election after the leader has been silent for the sum of both durations, plus a delay of up to their difference
    /// that varies by member. If the leader is known to have exited, members do not wait. The second duration is also the timeout of votes.
    pub election: (Duration, Duration),
    /// How long the leader may take to answer a forwarded request before it is sent again.
    pub answer: Duration,
    /// After this time without a leader, waiting writes fail, and new writes fail at once.
    pub outage: Duration,
    /// Writes also fail after this time without answers from a quorum: this member may be cut off while the other members continue.
    pub isolation: Duration,
    /// Timeout of a write, including retries.
    pub write: Duration,
    /// Timeout of a linearizable read, including retries.
    pub read: Duration,
    /// Limit for each part of a snapshot, and for the first answer of a new member.
    pub transfer: Duration,
}

impl Default for Timing {
    /// A disk whose sync takes 100 ms causes no election.
    fn default() -> Timing {
        Timing::of_election_timeout(ELECTION_TIMEOUT)
    }
}

/// Default time after which members elect another leader.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(650);

impl Timing {
    /// Derives all durations from the election timeout: the time without a message from the leader after which an election begins. All
    /// members need the same value.
    pub fn of_election_timeout(timeout: Duration) -> Timing {
        let part = timeout / 13;
        let seconds = Duration::from_secs;
        Timing {
            heartbeat: part * 4,
            election: (part * 5, part * 8),
            answer: seconds(3).max(timeout * 2),
            outage: seconds(3).max(timeout * 3),
            isolation: seconds(1).max(timeout * 3 / 2),
            write: seconds(20).max(timeout * 6),
            read: seconds(5).max(timeout * 4),
            transfer: seconds(10).max(timeout * 4),
        }
    }
}

/// Settings of a store. [`Config::new`] has the defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory; created if missing. Only one process may have it open.
    pub dir: PathBuf,
    /// A checkpoint is written when the log has grown by this many bytes since the last one. Default 16 MiB.
    pub checkpoint_bytes: u64,
    /// A checkpoint is written at least this often if there are changes. Default six hours: in an idle cluster, a checkpoint writes
    /// much more than the log that it replaces.
    pub checkpoint_interval: Duration,
    /// Size of a log segment, in bytes. Default 4 MiB.
    pub segment_bytes: u64,
    /// Size of a file that becomes a segment when the disk has no space for one, in bytes. Default none.
    pub reserve_bytes: u64,
    /// Maximum memory of old versions and events, in bytes; beyond it the oldest history is compacted. Default 256 MiB, which holds the
    /// heartbeats of 5,000 nodes for ten minutes.
    pub history_bytes: usize,
    /// How much of the history survives a restart: checkpoints are written this much later, so that the log has the changes since. It is
    /// less if the log grows meanwhile by more than the size of the data, or than half of `history_bytes`. Default zero.
    pub lasting_history: Duration,
    /// Cache size of the checkpoint database, in bytes. Default 8 MiB.
    pub checkpoint_cache_bytes: u64,
    /// Encrypts values on disk. A directory in which values are not encrypted stays so until [`crate::Store::rewrite`]. Default none.
    pub cipher: Option<Arc<dyn Cipher>>,
    /// Settings as a member of a cluster of several stores. Default none: the store is alone.
    pub replication: Option<Replication>,
    /// How long members wait for each other.
    pub timing: Timing,
}

impl Config {
    /// Defaults for a store in `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Config {
        Config {
            dir: dir.into(),
            checkpoint_bytes: 16 << 20,
            checkpoint_interval: Duration::from_secs(6 * 3600),
            segment_bytes: 4 << 20,
            reserve_bytes: 0,
            history_bytes: 256 << 20,
            lasting_history: Duration::ZERO,
            checkpoint_cache_bytes: 8 << 20,
            cipher: None,
            replication: None,
            timing: Timing::default(),
        }
    }
}
