use skep_testing::Random;

use super::*;
use crate::{
    command::{Batch, Command, Request, RequestId},
    machine::apply_entry,
    raft::Entry,
    testing::{TempDir, random_command},
    types::{LogId, Op, Txn},
};

fn open(dir: &Path) -> (Checkpoints, Arc<Shared>) {
    let (checkpoints, state) = Checkpoints::open(dir, 1 << 20, 1 << 20, &Values::plain()).unwrap();
    (checkpoints, Shared::new(state))
}

fn entry(index: u64, command: Command) -> Entry {
    let id = LogId::new(openraft::CommittedLeaderId::new(1, 1), index);
    Entry { log_id: id, payload: openraft::EntryPayload::Normal(Batch(vec![command].into())) }
}

fn fingerprint(shared: &Shared) -> Fingerprint {
    shared.state.read().machine.fingerprint()
}

fn random_entries(rng: &mut Random, shared: &Shared, log: &mut Vec<Entry>, count: u64) {
    for _ in 0..count {
        let mut state = shared.state.write();
        let command = random_command(rng, state.machine.revision());
        let entry = entry(log.len() as u64, command);
        apply_entry(&mut state, &entry);
        log.push(entry);
    }
}

/// Opens the directory as after a crash, replays the rest of the log, and compares the state.
fn reopen_and_compare(dir: &Path, log: &[Entry], expected: Fingerprint) -> (Checkpoints, Arc<Shared>) {
    let (checkpoints, shared) = open(dir);
    let start = shared.state.read().applied.map_or(0, |id| id.index + 1);
    for entry in &log[start as usize..] {
        apply_entry(&mut shared.state.write(), entry);
    }
    assert_eq!(fingerprint(&shared), expected);
    (checkpoints, shared)
}

#[test]
fn checkpoint_and_log_restore_the_state() {
    for seed in 1..=crate::testing::sample(12, 100) {
        let dir = TempDir::new(&format!("checkpoint-{seed}"));
        let mut rng = Random::new(seed);
        let mut log = Vec::new();
        let (mut checkpoints, mut shared) = open(dir.path());
        for round in 0..12 {
            let count = rng.below(60);
            random_entries(&mut rng, &shared, &mut log, count);
            if rng.below(4) > 0 {
                let chosen = fingerprint(&shared);
                if round % 3 == 1 {
                    checkpoints.choose(&shared);
                    random_entries(&mut rng, &shared, &mut log, count);
                }
                checkpoints.write(&shared).unwrap();
                assert_eq!(checkpoints.current().unwrap().fingerprint, chosen);
                if rng.below(2) == 0 {
                    checkpoints.close_database();
                }
            }
            let count = rng.below(20);
            random_entries(&mut rng, &shared, &mut log, count);
            if rng.below(3) == 0 {
                let expected = fingerprint(&shared);
                drop((checkpoints, shared));
                (checkpoints, shared) = reopen_and_compare(dir.path(), &log, expected);
                assert_eq!(fingerprint(&shared), expected, "seed {seed} round {round}");
            }
        }
    }
}

#[test]
fn data_of_an_interrupted_checkpoint_is_ignored() {
    let dir = TempDir::new("checkpoint-interrupted");
    let mut rng = Random::new(77);
    let mut log = Vec::new();
    let (mut checkpoints, shared) = open(dir.path());
    random_entries(&mut rng, &shared, &mut log, 50);
    checkpoints.write(&shared).unwrap();
    let durable = fs::read(dir.path().join("current")).unwrap();
    random_entries(&mut rng, &shared, &mut log, 50);
    // Simulates a crash before `current` is replaced: the second checkpoint's data stays, the versions it removed afterwards are
    // restored, and so is the old `current`.
    let generation = checkpoints.current().unwrap().generation;
    let before: Vec<_> = {
        let db = checkpoints.database(generation).unwrap();
        db.iter().map(|item| item.unwrap()).collect()
    };
    checkpoints.write(&shared).unwrap();
    let db = checkpoints.database(generation).unwrap();
    before.into_iter().for_each(|(key, value)| drop(db.insert(key, value).unwrap()));
    fs::write(dir.path().join("current"), durable).unwrap();
    let expected = fingerprint(&shared);
    drop((db, checkpoints, shared));
    let (mut checkpoints, shared) = reopen_and_compare(dir.path(), &log, expected);
    assert!(checkpoints.unfinished);
    checkpoints.write(&shared).unwrap();
    assert!(!checkpoints.unfinished);
    drop((checkpoints, shared));
    drop(reopen_and_compare(dir.path(), &log, expected));
}

#[test]
fn superseded_versions_are_removed_from_the_database() {
    let dir = TempDir::new("checkpoint-garbage");
    let mut rng = Random::new(5);
    let mut log = Vec::new();
    let (mut checkpoints, shared) = open(dir.path());
    for _ in 0..20 {
        random_entries(&mut rng, &shared, &mut log, 30);
        checkpoints.write(&shared).unwrap();
    }
    let live = fingerprint(&shared).live as usize;
    let tombstones = checkpoints.tombstones.len();
    let generation = checkpoints.current().unwrap().generation;
    assert_eq!(checkpoints.database(generation).unwrap().len(), live + tombstones);
}

#[test]
fn nothing_of_a_checkpoint_is_left_in_memory() {
    let (dir, copy) = (TempDir::new("checkpoint-memory"), TempDir::new("checkpoint-memory-copy"));
    let (mut rng, mut log) = (Random::new(6), Vec::new());
    let (mut checkpoints, shared) = open(dir.path());
    for _ in 0..2 {
        random_entries(&mut rng, &shared, &mut log, 50);
        checkpoints.write(&shared).unwrap();
    }
    let database = checkpoints.db_path(checkpoints.current().unwrap().generation);
    for item in fs::read_dir(database).unwrap() {
        let item = item.unwrap();
        // Only very large values are in a directory.
        if item.file_type().unwrap().is_file() {
            fs::copy(item.path(), copy.path().join(item.file_name())).unwrap();
        }
    }
    let expected = fingerprint(&shared).live as usize + checkpoints.tombstones.len();
    assert_eq!(sled::open(copy.path()).unwrap().len(), expected);
}

#[test]
fn a_failed_checkpoint_loses_no_data() {
    let dir = TempDir::new("checkpoint-failed");
    let mut rng = Random::new(9);
    let mut log = Vec::new();
    let (mut checkpoints, shared) = open(dir.path());
    random_entries(&mut rng, &shared, &mut log, 50);
    checkpoints.write(&shared).unwrap();
    random_entries(&mut rng, &shared, &mut log, 50);
    // `current` cannot be replaced, because its temporary name is a directory.
    let blocker = dir.path().join("current.new");
    fs::create_dir(&blocker).unwrap();
    assert!(matches!(checkpoints.write(&shared), Err(StoreError::Io { .. })));
    assert!(checkpoints.write(&shared).is_err());
    fs::remove_dir(&blocker).unwrap();
    drop(reopen_and_compare(dir.path(), &log, fingerprint(&shared)));
    random_entries(&mut rng, &shared, &mut log, 10);
    checkpoints.write(&shared).unwrap();
    let expected = fingerprint(&shared);
    drop((checkpoints, shared));
    let (checkpoints, _) = reopen_and_compare(dir.path(), &log, expected);
    assert_eq!(checkpoints.current().unwrap().applied, Some(log[log.len() - 1].log_id));
}

#[test]
fn a_database_takes_little_more_space_than_its_data() {
    let dir = TempDir::new("checkpoint-size");
    let (mut checkpoints, shared) = open(dir.path());
    for round in 0..3_u8 {
        let put = |n: u32| Op::Put { key: format!("{n:05}").into(), value: vec![round; 4096].into() };
        let txn = Txn { compare: vec![], ops: (0..2500).map(put).collect() };
        shared.state.write().machine.apply(&Command::Txn(txn));
        checkpoints.write(&shared).unwrap();
        let size = dir_size(&checkpoints.db_path(checkpoints.current().unwrap().generation));
        let live = shared.state.read().machine.live_bytes();
        assert!(size < live + live / 2, "{size} bytes for {live} in round {round}");
    }
}

#[test]
fn a_new_database_is_closed_once_it_is_complete() {
    let dir = TempDir::new("checkpoint-closed");
    let (mut checkpoints, shared) = open(dir.path());
    for value in ["a", "b"] {
        let put = Op::Put { key: value.into(), value: value.into() };
        shared.state.write().machine.apply(&Command::Txn(Txn { compare: vec![], ops: vec![put] }));
        checkpoints.write(&shared).unwrap();
        // The second checkpoint adds to the database of the first.
        assert_eq!(checkpoints.db.is_none(), value == "a");
    }
}

#[test]
fn the_only_valid_state_is_not_removed() {
    let dir = TempDir::new("checkpoint-only");
    let (mut rng, mut log) = (Random::new(11), Vec::new());
    let (mut checkpoints, shared) = open(dir.path());
    random_entries(&mut rng, &shared, &mut log, 50);
    checkpoints.write(&shared).unwrap();
    checkpoints.keep_earlier(&shared).unwrap();
    drop(checkpoints);
    let exists = || dir.path().join("earlier").exists();
    // The database was damaged, so the store has started from the earlier state.
    let mut checkpoints = Checkpoints::new(dir.path(), 1 << 20, &Values::plain(), 2);
    assert!(!checkpoints.remove_earlier().unwrap() && exists());
    let blocker = dir.path().join("current.new");
    fs::create_dir(&blocker).unwrap();
    assert!(checkpoints.replace(&shared).is_err() && exists());
    fs::remove_dir(&blocker).unwrap();
    checkpoints.write(&shared).unwrap();
    // What a failed checkpoint leaves of the database is not certain.
    random_entries(&mut rng, &shared, &mut log, 50);
    fs::create_dir(&blocker).unwrap();
    assert!(checkpoints.write(&shared).is_err());
    assert!(!checkpoints.remove_earlier().unwrap() && exists());
    fs::remove_dir(&blocker).unwrap();
    checkpoints.write(&shared).unwrap();
    assert!(checkpoints.remove_earlier().unwrap() && !exists());
}

#[test]
fn the_earlier_state_stays_until_the_next_one_is_complete() {
    let dir = TempDir::new("checkpoint-earlier");
    let (mut rng, mut log) = (Random::new(12), Vec::new());
    let (mut checkpoints, shared) = open(dir.path());
    let mut next = |checkpoints: &mut Checkpoints| {
        random_entries(&mut rng, &shared, &mut log, 20);
        checkpoints.write(&shared).unwrap();
        (checkpoints.keep_earlier(&shared), checkpoints.first_needed())
    };
    let partial = dir.path().join("earlier.partial");
    assert!(matches!(next(&mut checkpoints), (Ok(()), 20)));
    fs::create_dir(&partial).unwrap();
    assert!(matches!(next(&mut checkpoints), (Err(StoreError::Io { .. }), 20)));
    fs::remove_dir(&partial).unwrap();
    // The disk is full until the old one is removed.
    std::os::unix::fs::symlink("/dev/full", &partial).unwrap();
    assert!(matches!(next(&mut checkpoints), (Ok(()), 60)));
    assert!(!partial.exists());
}

#[test]
fn an_installed_snapshot_replaces_all_keys() {
    let dir = TempDir::new("checkpoint-replace");
    let mut rng = Random::new(3);
    let mut log = Vec::new();
    let (mut checkpoints, shared) = open(dir.path());
    random_entries(&mut rng, &shared, &mut log, 80);
    checkpoints.write(&shared).unwrap();
    let kv = KeyValue {
        key: Bytes::from_static(b"only"),
        value: Bytes::from_static(b"one"),
        create_revision: 900,
        mod_revision: 901,
    };
    shared.state.write().machine = Machine::restore(1 << 20, 1000, 950, [kv]);
    checkpoints.replace(&shared).unwrap();
    let expected = fingerprint(&shared);
    drop((checkpoints, shared));
    let (_, shared) = open(dir.path());
    assert_eq!(fingerprint(&shared), expected);
    assert_eq!(&shared.state.read().machine.get(b"only").unwrap().value[..], b"one");
}

#[test]
fn corrupt_and_newer_checkpoints_are_errors() {
    let dir = TempDir::new("checkpoint-damage");
    let mut log = Vec::new();
    let (mut checkpoints, shared) = open(dir.path());
    random_entries(&mut Random::new(1), &shared, &mut log, 50);
    checkpoints.write(&shared).unwrap();
    drop((checkpoints, shared));
    let path = dir.path().join("current");
    let good = fs::read(&path).unwrap();
    let try_open = || Checkpoints::open(dir.path(), 1 << 20, 1 << 20, &Values::plain()).map(drop);
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        fs::write(&path, &bad).unwrap();
        let error = try_open().unwrap_err();
        assert!(
            matches!(error, StoreError::Corrupt { .. } | StoreError::NewerFormat { .. }),
            "byte {at}: {error}"
        );
    }
    let mut newer = good.clone();
    newer[8..12].copy_from_slice(&3_u32.to_le_bytes());
    fs::write(&path, &newer).unwrap();
    assert!(matches!(try_open(), Err(StoreError::NewerFormat { found: 3, supported: 2, .. })));
    // A database that does not match `current`.
    fs::write(&path, &good).unwrap();
    let current = Current::decode(&good).unwrap();
    {
        let db = sled::open(dir.path().join(format!("db-{}", current.generation))).unwrap();
        let first = db.iter().next().unwrap().unwrap().0;
        db.remove(first).unwrap();
        db.flush().unwrap();
    }
    assert!(matches!(try_open(), Err(StoreError::Corrupt { .. })));
    fs::remove_dir_all(dir.path().join(format!("db-{}", current.generation))).unwrap();
    assert!(matches!(try_open(), Err(StoreError::Corrupt { .. })));
}

#[test]
fn remembered_requests_survive_a_restart() {
    let dir = TempDir::new("checkpoint-requests");
    let (mut checkpoints, shared) = open(dir.path());
    let mut log = Vec::new();
    random_entries(&mut Random::new(2), &shared, &mut log, 20);
    checkpoints.write(&shared).unwrap();
    let id = RequestId { session: 1, sequence: 1 };
    let request = Request { id, settled: 1, term: None, txn: Txn::default() };
    let entry = entry(log.len() as u64, Command::Request(Box::new(request)));
    let first = apply_entry(&mut shared.state.write(), &entry);
    checkpoints.write(&shared).unwrap();
    drop((checkpoints, shared));
    let (_, shared) = open(dir.path());
    random_entries(&mut Random::new(3), &shared, &mut log, 20);
    assert_eq!(apply_entry(&mut shared.state.write(), &entry), first, "the repetition gets the same reply");
}

#[test]
fn the_last_changes_are_unknown_in_the_checkpoint_of_an_earlier_release() {
    let dir = TempDir::new("checkpoint-last-changes");
    let (mut checkpoints, shared) = open(dir.path());
    let put = |key: &'static str| Op::Put { key: key.into(), value: "x".into() };
    for op in [put("/a/b/c/key"), Op::Delete { key: "/a/b/c/key".into() }, put("/a/b/d/key")] {
        shared.state.write().machine.txn(&Txn { compare: Vec::new(), ops: vec![op] });
    }
    checkpoints.write(&shared).unwrap();
    drop((checkpoints, shared));
    let unchanged_since = || {
        let (_, shared) = open(dir.path());
        ["/a/b/c/", "/a/b/e/"].map(|prefix| shared.state.read().machine.unchanged_since(prefix.as_bytes(), 3))
    };
    assert_eq!(unchanged_since(), [2, 0]);
    let path = dir.path().join("current");
    let mut file = fs::read(&path).unwrap();
    // Without the checksum, two directories, and their revision and count.
    file.truncate(file.len() - 4 - 2 * (4 + 7 + 8) - 12);
    file.extend(crc32fast::hash(&file).to_le_bytes());
    fs::write(&path, file).unwrap();
    assert_eq!(unchanged_since(), [3, 3]);
}

#[test]
fn a_chosen_state_is_not_written_after_the_state_was_replaced() {
    let dir = TempDir::new("checkpoint-chosen");
    let (mut checkpoints, shared) = open(dir.path());
    random_entries(&mut Random::new(1), &shared, &mut Vec::new(), 20);
    checkpoints.choose(&shared);
    shared.state.write().machine = Machine::restore(1 << 20, 1000, 950, []);
    checkpoints.replace(&shared).unwrap();
    checkpoints.write(&shared).unwrap();
    assert_eq!(checkpoints.current().unwrap().fingerprint, fingerprint(&shared));
}
