//! What a run is like: the cluster, its clients, its network and disks, and what fails.

use std::time::Duration;

use skep_testing::Random;

use super::{Bug, faults::Fault, world::Ranges};
use crate::config::Timing;

/// What the network does to messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conditions {
    /// Milliseconds that a message takes.
    pub(super) delay: (u64, u64),
    /// Of a hundred messages, how many get lost.
    pub(super) lost: u64,
    /// Of a hundred messages, how many arrive again later.
    pub(super) repeated: u64,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) members: usize,
    /// A single member can be opened without a way to others.
    pub(super) is_replicated: bool,
    /// Uses the times of the released program, which are longer.
    pub(super) is_patient: bool,
    /// Seconds in which things fail.
    pub(super) seconds: u64,
    pub(super) clients: u64,
    /// Milliseconds between the operations of a client.
    pub(super) pause: (u64, u64),
    /// Bytes of a value, at most.
    pub(super) value_bytes: u64,
    /// Of a hundred operations, how many delete a key, and how many compact the history.
    pub(super) deletions: u64,
    pub(super) compactions: u64,
    pub(super) checkpoint_bytes: u64,
    pub(super) history_bytes: usize,
    pub(super) network: Conditions,
    /// Milliseconds that a write to the log takes.
    pub(super) disk: (u64, u64),
    /// Milliseconds between faults.
    pub(super) gap: (u64, u64),
    pub(super) faults: Vec<Fault>,
}

impl Plan {
    /// A cluster of three in which nothing fails.
    fn calm() -> Plan {
        Plan {
            members: 3,
            is_replicated: true,
            is_patient: false,
            seconds: 15,
            clients: 4,
            pause: (5, 80),
            value_bytes: 200,
            deletions: 10,
            compactions: 4,
            checkpoint_bytes: 16 << 10,
            history_bytes: 1 << 20,
            network: Conditions { delay: (1, 5), lost: 0, repeated: 0 },
            disk: (0, 3),
            gap: (200, 1200),
            faults: Vec::new(),
        }
    }

    /// Anything that can happen.
    fn random(rng: &mut Random) -> Plan {
        let members = [3, 3, 3, 5, 1][rng.below(5)];
        let alone = [Fault::Outage, Fault::Crash, Fault::Restart, Fault::SlowDisk, Fault::StalledDisk];
        Plan {
            members,
            is_replicated: members > 1 || rng.percent(50),
            is_patient: rng.percent(50),
            seconds: rng.between((10, 20)),
            clients: rng.between((2, 5)),
            pause: (5, rng.between((40, 150))),
            value_bytes: [30, 300, 2000][rng.below(3)],
            deletions: rng.between((5, 25)),
            checkpoint_bytes: rng.between((8, 128)) << 10,
            history_bytes: [64 << 10, 1 << 20][rng.below(2)],
            network: Conditions {
                delay: (1, rng.between((2, 15))),
                lost: rng.below(3),
                repeated: rng.below(5),
            },
            disk: (0, rng.between((1, 8))),
            gap: (100, rng.between((500, 2500))),
            faults: if members == 1 { alone.to_vec() } else { Fault::ALL.to_vec() },
            ..Plan::calm()
        }
    }

    /// The run of a seed. With a planted bug, it is one in which the bug can show itself.
    pub(super) fn new(rng: &mut Random, bug: Option<Bug>) -> Plan {
        let calm = Plan::calm();
        // Where nothing else happens, nothing else can depose a leader.
        let connections = Plan { faults: vec![Fault::ClosedConnections], ..calm.clone() };
        let Some(bug) = bug else {
            let plan = Plan::random(rng);
            return if rng.percent(20) { connections } else { plan };
        };
        // Members that return after a while need a snapshot.
        let snapshots = Plan {
            pause: (5, 40),
            value_bytes: 2000,
            checkpoint_bytes: 8 << 10,
            faults: vec![Fault::LongIsolation],
            ..calm.clone()
        };
        let alone = Plan { members: 1, faults: vec![Fault::Outage], ..calm.clone() };
        let with = |faults: &[Fault]| Plan { faults: faults.to_vec(), ..Plan::calm() };
        match bug {
            Bug::AcknowledgedBeforeSync => Plan { disk: (5, 15), ..with(&[Fault::Outage]) },
            Bug::LoneWriteLost => Plan { disk: (5, 15), ..alone },
            Bug::VoteNotSynced => with(&[Fault::LeaderCrash, Fault::Crash]),
            Bug::StaleFollowerRead | Bug::ConflictAnsweredAsSuccess | Bug::ForwardedWriteAnsweredEarly => {
                calm
            }
            Bug::ReadWithoutQuorum | Bug::OldTermAccepted => with(&[Fault::LeaderIsolation]),
            // A new leader does not know yet what the last one has committed.
            Bug::ReadBeforeFirstCommit => Plan {
                is_patient: true,
                seconds: 25,
                clients: 6,
                network: Conditions { delay: (15, 45), lost: 0, repeated: 0 },
                disk: (5, 15),
                gap: (1500, 3000),
                ..with(&[Fault::LeaderCrash, Fault::LeaderIsolation])
            },
            // All lose power, so the leader is back before anybody misses it, and waits for the first of the others.
            Bug::ReadBeforeRecovery => {
                Plan { seconds: 20, clients: 6, gap: (1500, 3000), ..with(&[Fault::Outage]) }
            }
            Bug::WatchEventDropped => Plan { clients: 6, pause: (1, 20), ..with(&[Fault::Isolation]) },
            Bug::WatchEventDoubled | Bug::WatchProgressEarly => calm,
            Bug::WatchGoesBack => with(&[Fault::Isolation]),
            Bug::SlowWatchSkips => Plan { compactions: 10, ..calm },
            Bug::DeletionMissedAfterCompaction => Plan { compactions: 15, deletions: 40, ..calm },
            Bug::RequestsMissingInSnapshot | Bug::MembershipMissingInSnapshot => snapshots,
            Bug::SnapshotOverNewerState => {
                Plan { network: Conditions { repeated: 100, ..calm.network }, ..snapshots }
            }
            Bug::RequestsForgottenEarly => Plan { network: Conditions { lost: 6, ..calm.network }, ..calm },
            Bug::MemberIdReused => with(&[Fault::Replacement]),
            Bug::OtherClusterAccepted => with(&[Fault::SecondFounder]),
            Bug::ClosedConnectionTakenForEnd => connections,
            Bug::LogPurgedBeforeCheckpoint => {
                Plan { value_bytes: 2000, checkpoint_bytes: 24 << 10, ..with(&[Fault::OutageDuringWork]) }
            }
            Bug::TruncationNotRecorded => with(&[Fault::DeposedLeaderCrash]),
            Bug::CompactionDependsOnMember => Plan { compactions: 10, ..with(&[Fault::Crash]) },
            Bug::DeletionMissingInCheckpoint | Bug::AppliedIndexAhead => {
                Plan { checkpoint_bytes: 8 << 10, ..with(&[Fault::Crash, Fault::Outage]) }
            }
            Bug::RevisionDecreases => {
                Plan { checkpoint_bytes: 8 << 10, deletions: 40, ..with(&[Fault::Crash, Fault::Outage]) }
            }
            Bug::EntriesAppliedTwice => Plan { checkpoint_bytes: 8 << 10, ..alone },
        }
    }

    /// The times of the members.
    pub(super) fn timing(&self) -> Timing {
        let ms = Duration::from_millis;
        let quick = Timing {
            heartbeat: ms(100),
            election: (ms(150), ms(300)),
            answer: ms(1000),
            outage: ms(2000),
            isolation: ms(1000),
            write: ms(10_000),
            read: ms(3000),
            transfer: ms(5000),
        };
        if self.is_patient { Timing::default() } else { quick }
    }
}
