use std::sync::atomic::{AtomicU64, Ordering};

use openraft::{
    CommittedLeaderId, StorageHelper,
    storage::{RaftLogStorage, RaftLogStorageExt},
    testing::{StoreBuilder, Suite},
};
use skep_testing::Random;

use super::*;
use crate::{
    codec::Values,
    command::Batch,
    testing::{TempDir, random_command},
};

static DIRS: AtomicU64 = AtomicU64::new(0);

/// A log and a state machine in a new directory.
fn build() -> (TempDir, Log, Applier) {
    let dir = TempDir::new(&format!("machine-{}", DIRS.fetch_add(1, Ordering::Relaxed)));
    for name in ["log", "checkpoint"] {
        std::fs::create_dir_all(dir.path().join(name)).unwrap();
    }
    let (log, applier) = open(&dir);
    (dir, log, applier)
}

fn open(dir: &TempDir) -> (Log, Applier) {
    let history_limit = 1 << 20;
    let current = Current::read(&dir.path().join("checkpoint")).unwrap();
    let checkpointed = current.and_then(|current| current.applied).map(|id| id.index);
    let (checkpoints, state) =
        Checkpoints::open(&dir.path().join("checkpoint"), 1 << 20, history_limit, &Values::plain()).unwrap();
    let log = Log::open(&dir.path().join("log"), 64 << 10, checkpointed, &Values::plain()).unwrap();
    let applier = Applier {
        shared: Shared::new(state),
        log: log.clone(),
        checkpoints: Arc::new(Mutex::new(checkpoints)),
        pending_snapshot: PendingSnapshot::default(),
        snapshots: Snapshots::open(dir.path().join("snapshot"), Values::plain()).unwrap(),
        history_limit,
    };
    (log, applier)
}

struct Stores;

impl StoreBuilder<TypeConfig, Log, Applier, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, Log, Applier), StorageError<u64>> {
        Ok(build())
    }
}

/// openraft's own test suite for stores, except `get_initial_state_membership_from_log_and_sm`: it appends
/// entry 1 after entry 2 without truncating, which the log rejects.
macro_rules! suite {
    ($($name:ident)*) => {
        mod openraft_suite {
            use super::{Applier, Log, Stores, Suite, TempDir, TypeConfig, build};
            type All = Suite<TypeConfig, Log, Applier, Stores, TempDir>;
            $(
                #[tokio::test]
                async fn $name() {
                    let (_dir, log, applier) = build();
                    All::$name(log, applier).await.unwrap();
                }
            )*
            #[tokio::test]
            async fn transfer_snapshot() {
                All::transfer_snapshot(&Stores).await.unwrap();
            }
        }
    };
}

suite! {
    last_membership_in_log_initial
    last_membership_in_log
    last_membership_in_log_multi_step
    get_membership_initial
    get_membership_from_log_and_empty_sm
    get_membership_from_empty_log_and_sm
    get_membership_from_log_le_sm_last_applied
    get_membership_from_log_gt_sm_last_applied_1
    get_membership_from_log_gt_sm_last_applied_2
    get_initial_state_without_init
    get_initial_state_with_state
    get_initial_state_last_log_gt_sm
    get_initial_state_last_log_lt_sm
    get_initial_state_log_ids
    get_initial_state_re_apply_committed
    save_vote
    get_log_entries
    limited_get_log_entries
    try_get_log_entry
    initial_logs
    get_log_state
    get_log_id
    last_id_in_log
    last_applied_state
    purge_logs_upto_0
    purge_logs_upto_5
    purge_logs_upto_20
    delete_logs_since_11
    delete_logs_since_0
    append_to_log
    snapshot_meta
    apply_single
    apply_multiple
}

/// Copies a directory as a crash would leave it.
fn crash(dir: &TempDir) -> TempDir {
    fn copy(from: &std::path::Path, to: &std::path::Path) {
        std::fs::create_dir_all(to).unwrap();
        for item in std::fs::read_dir(from).unwrap() {
            let item = item.unwrap();
            let target = to.join(item.file_name());
            if item.file_type().unwrap().is_dir() {
                copy(&item.path(), &target);
            } else {
                // The log's threads may rename or remove a file meanwhile.
                let _ = std::fs::copy(item.path(), target);
            }
        }
    }
    let copied = TempDir::new(&format!("machine-{}", DIRS.fetch_add(1, Ordering::Relaxed)));
    copy(dir.path(), copied.path());
    copied
}

fn entries(range: std::ops::Range<u64>) -> Vec<Entry> {
    let mut rng = Random::new(range.end);
    let entry = |index| {
        let batch = Batch(vec![random_command(&mut rng, index)].into());
        let log_id = LogId::new(CommittedLeaderId::new(1, 1), index);
        Entry { log_id, payload: EntryPayload::Normal(batch) }
    };
    range.map(entry).collect()
}

#[tokio::test]
async fn a_crash_while_a_snapshot_is_installed_leaves_a_usable_directory() {
    let (_leader_dir, leader_log, mut leader) = build();
    leader.apply(entries(0..50)).await.unwrap();
    let snapshot = leader.get_current_snapshot().await.unwrap().unwrap();
    let last = snapshot.meta.last_log_id;

    let (dir, mut log, mut member) = build();
    log.blocking_append(entries(0..5)).await.unwrap();
    member.apply(entries(0..5)).await.unwrap();
    // Raft purges the log before the snapshot is installed.
    log.purge(last.unwrap()).await.unwrap();
    let purged = crash(&dir);
    member.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    let installed = crash(&dir);
    log.blocking_append(entries(50..52)).await.unwrap();
    let continued = crash(&dir);

    for (dir, applied, next) in [(purged, None, 5), (installed, last, 50), (continued, last, 52)] {
        let (mut log, mut member) = open(&dir);
        assert!(log.first_index() <= applied.map_or(0, |id| id.index + 1), "no gap after the checkpoint");
        assert_eq!(member.applied_state().await.unwrap().0, applied);
        let state = StorageHelper::new(&mut log, &mut member).get_initial_state().await.unwrap();
        assert_eq!(log.last().map(|id| id.index + 1), Some(next));
        assert_eq!(state.committed, applied);
        log.blocking_append(entries(next..next + 1)).await.unwrap();
        log.close();
    }
    log.close();
    leader_log.close();
}

#[test]
fn a_request_of_an_old_term_is_refused_unless_it_was_applied_before() {
    let (_dir, log, applier) = build();
    let leader = |term| CommittedLeaderId::new(term, 7);
    let request = |sequence| {
        let txn = crate::types::Txn::default();
        let id = crate::command::RequestId { session: 1, sequence };
        Command::Request(Box::new(Request { id, settled: 0, term: Some(raft::term(&leader(3))), txn }))
    };
    let apply = |term, index, sequence| {
        let payload = EntryPayload::Normal(Batch(vec![request(sequence)].into()));
        let entry = Entry { log_id: LogId::new(leader(term), index), payload };
        apply_entry(&mut applier.shared.state.write(), &entry)
    };
    let committed = vec![Reply::Txn(TxnOutcome::Committed { revision: 0 })];
    assert_eq!(apply(3, 1, 1), committed);
    assert_eq!(apply(4, 2, 1), committed, "the repetition under the next leader");
    assert_eq!(apply(4, 3, 2), vec![Reply::TermOver]);
    // Two leaders in one of raft's terms, and the next one.
    let members = [crate::identity::FOUNDER, crate::identity::Identity::joining().id];
    let terms = [(3, members[0]), (3, members[1]), (4, members[0])]
        .map(|(term, member)| raft::term(&CommittedLeaderId::new(term, member)));
    assert!(terms.is_sorted() && terms[0] != terms[1] && terms[1] != terms[2], "{terms:?}");
    log.close();
}
