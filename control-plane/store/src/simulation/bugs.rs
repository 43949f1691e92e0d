//! Bugs that tests plant, to prove that the simulation finds them. Among them is each kind that etcd's robustness tests have on record and
//! that this store can have.

use crate::{
    image::Received,
    shared::{Shared, State},
};

macro_rules! bugs {
    ($($group:ident { $($(#[$about:meta])+ $name:ident: $seed:literal,)+ })+) => {
        /// A planted bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Bug {
            $($($(#[$about])+ $name,)+)+
        }

        impl Bug {
            $(pub(super) const $group: &'static [Bug] = &[$(Bug::$name),+];)+

            /// The seed that is tried first. It saves the search for as long as it shows the bug.
            pub(super) fn known_seed(self) -> u64 {
                match self {
                    $($(Bug::$name => $seed,)+)+
                }
            }
        }
    };
}

// The number is the bug's known seed. With `--no-capture`, the tests print the seed that has found each bug.
bugs! {
    DISKS {
        /// The log acknowledges a write before it is synced.
        AcknowledgedBeforeSync: 1,
        /// The same with a single member.
        LoneWriteLost: 1,
        /// A vote is only kept in memory.
        VoteNotSynced: 7,
        /// The log's segments are removed before the checkpoint that replaces them is written.
        LogPurgedBeforeCheckpoint: 1,
        /// Entries that were discarded are in the log again after a restart.
        TruncationNotRecorded: 2,
        /// A checkpoint keeps keys that were deleted.
        DeletionMissingInCheckpoint: 1,
        /// A checkpoint names an entry as applied that is not.
        AppliedIndexAhead: 1,
        /// A checkpoint names too few entries as applied.
        EntriesAppliedTwice: 1,
        /// After a restart, the revisions of deletions are used again.
        RevisionDecreases: 1,
    }

    CLUSTERS {
        /// A follower answers a read from its own state.
        StaleFollowerRead: 1,
        /// A leader answers a read without asking others whether it still leads.
        ReadWithoutQuorum: 1,
        /// A new leader answers a read before it knows what the last one has committed.
        ReadBeforeFirstCommit: 16,
        /// A leader that goes on after a restart answers a read before it has applied all that it has acknowledged.
        ReadBeforeRecovery: 1,
        /// A condition that does not hold is reported as success.
        ConflictAnsweredAsSuccess: 1,
        /// The leader answers a forwarded write before it is committed.
        ForwardedWriteAnsweredEarly: 1,
        /// Writes of a leader that was deposed are accepted.
        OldTermAccepted: 4,
        /// Remembered requests are forgotten before their authors have an answer.
        RequestsForgottenEarly: 1,
        /// A snapshot lacks the remembered requests.
        RequestsMissingInSnapshot: 1,
        /// A snapshot lacks the members.
        MembershipMissingInSnapshot: 1,
        /// An old snapshot replaces a newer state.
        SnapshotOverNewerState: 1,
        /// What a compaction does depends on the history that a member happens to have.
        CompactionDependsOnMember: 1,
        /// A machine with an empty disk is taken for the member that it was before.
        MemberIdReused: 7,
        /// A member answers the messages of another cluster.
        OtherClusterAccepted: 1,
        /// A closed connection of the leader is taken for its end, without asking whether it is still there.
        ClosedConnectionTakenForEnd: 1,
    }

    WATCHES {
        /// A watch that has several revisions to deliver skips some.
        WatchEventDropped: 1,
        /// A watch delivers a change of a transaction twice.
        WatchEventDoubled: 1,
        /// A progress report overtakes changes.
        WatchProgressEarly: 1,
        /// A watch of a member that lags delivers changes from before its start.
        WatchGoesBack: 1,
        /// A slow watch goes on after the history that it has missed.
        SlowWatchSkips: 1,
        /// A watch that begins at the revision of a compaction misses the deletion after it.
        DeletionMissedAfterCompaction: 1,
    }
}

impl Bug {
    /// Seeds in which each bug must show itself at least once.
    pub(super) const SEEDS: u64 = 20;

    /// The bug with this name.
    pub(super) fn named(name: &str) -> Option<Bug> {
        let mut all = [Bug::DISKS, Bug::CLUSTERS, Bug::WATCHES].concat().into_iter();
        all.find(|bug| format!("{bug:?}") == name)
    }
}

/// Replaces a state without the check that raft makes: [`Bug::SnapshotOverNewerState`].
pub(crate) fn install_older(shared: &Shared, received: Received) {
    let Received { machine, requests, applied, membership } = received;
    *shared.state.write() = State { machine, requests, applied, membership };
    shared.wake_all();
    shared.publish_revision();
    shared.publish_membership();
}
