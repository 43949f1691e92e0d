//! Any write, sync, rename or removal may fail, also in the checkpoints' database and during a start. Afterwards the store opens with all
//! acknowledged writes.

use std::{path::Path, time::Duration};

use skep_store::{Config, DataDir, DiskSpace, Op, Store, Txn, TxnOutcome};
use skep_testing::{Random, run, wait};
use tokio::runtime::{Builder, Runtime};
use tracing::Level;

use super::recorder::{self, Change, Failure};
use crate::{Acknowledged, config, directory, key, recover, runtime, value};

/// Operations that fail for each kind of operation and of file: by default, and with `cargo xtask test --long`.
const SAMPLE: (usize, usize) = (1, 10);
/// Writes in each run of the store.
const WRITES: u64 = 40;
/// More than the number of operations in one start of the store.
const START_OPERATIONS: usize = 60;

/// Runs a store three times, each time until a write fails. Returns the acknowledged writes.
async fn work(dir: &Path) -> Acknowledged {
    let mut acknowledged = Acknowledged::new();
    for run in 0..3 {
        let Ok(store) = Store::open(Config { reserve_bytes: 64 << 10, ..config(dir) }).await else {
            continue;
        };
        for number in run * WRITES..(run + 1) * WRITES {
            let put = |key: String, value: Vec<u8>| Op::Put { key: key.into(), value: value.into() };
            let ops = vec![put(key(0, number), value(number)), put("large".into(), vec![1; 3000])];
            let outcome = tokio::select! {
                outcome = store.txn(Txn { compare: vec![], ops }) => outcome,
                () = waits_for_space(&store) => break,
            };
            let Ok(TxnOutcome::Committed { revision }) = outcome else { break };
            acknowledged.insert(key(0, number), (number, revision));
        }
        store.shutdown().await;
    }
    acknowledged
}

async fn waits_for_space(store: &Store) {
    while !matches!(store.disk_space(), DiskSpace::Exhausted(_)) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The kind of an operation and of its file: names without their numbers.
fn class(change: &Change, root: &Path) -> String {
    let (operation, path) = match change {
        Change::MakeDir { path } => ("mkdir", path),
        Change::Write { path, .. } => ("write", path),
        Change::SetLength { path, .. } => ("truncate", path),
        Change::Sync { path } | Change::Flush { path } => ("sync", path),
        Change::Rename { from, .. } => ("rename", from),
        Change::Remove { path } => ("remove", path),
        Change::Acknowledge { .. } => return String::new(),
    };
    let path = path.strip_prefix(root).unwrap().to_string_lossy();
    let is_number = |word: &&str| word.chars().all(|c| c.is_ascii_hexdigit()) && *word != "db";
    let words: Vec<&str> = path.split(['/', '.', '-']).filter(|word| !is_number(word)).collect();
    format!("{operation} {}", words.join(" "))
}

#[test]
fn a_store_opens_with_all_acknowledged_writes_after_any_operation_has_failed() {
    let runtime = runtime();
    let dir = directory("failures");
    let alone = recorder::start(&dir.0);
    assert_eq!(runtime.block_on(work(&dir.0)).len(), 7);
    let mut classes = std::collections::BTreeMap::<String, Vec<usize>>::new();
    for (position, change) in recorder::stop().iter().enumerate() {
        classes.entry(class(change, &dir.0)).or_default().push(position);
    }
    drop(alone);
    assert!(classes.keys().any(|class| class.ends_with("snap generating")), "{classes:?}");

    let seed = run::seed().unwrap_or(1);
    let mut random = Random::new(seed);
    let sample = if run::is_long() { SAMPLE.1 } else { SAMPLE.0 };
    for (class, positions) in classes {
        // Threads change the order of operations, so the one that fails is chosen by its class.
        for skipped in random.sample((0..positions.len()).collect(), sample) {
            for (error, lasts) in [(libc::ENOSPC, true), (libc::EIO, false)] {
                let dir = directory("failures-case");
                let _alone = recorder::start(&dir.0);
                let (root, wanted, mut seen) = (dir.0.clone(), class.clone(), 0);
                let begins = Box::new(move |change: &Change| {
                    seen += usize::from(self::class(change, &root) == wanted);
                    seen > skipped
                });
                recorder::fail(Failure { error, lasts, begins });
                let case = format!("seed {seed}: error {error} at `{class}` number {skipped}");
                let worked =
                    runtime.block_on(async { tokio::time::timeout(wait::LIMIT, work(&dir.0)).await });
                recorder::stop();
                let acknowledged = worked.unwrap_or_else(|_| panic!("{case}: the store hangs"));
                let recovered = runtime.block_on(recover(&dir.0, &acknowledged));
                recovered.unwrap_or_else(|what| panic!("{case}: {what}"));
            }
        }
    }
}

/// When the first write of a new leader fails, raft reports its leadership, logs the error, and only then reports that it has stopped.
/// With a slow log, the start continues in between.
fn runtime_with_slow_log() -> Runtime {
    let slow_writer = || {
        std::thread::sleep(Duration::from_millis(20));
        std::io::sink()
    };
    let set_log = move || {
        let log = tracing_subscriber::fmt().with_max_level(Level::ERROR).with_writer(slow_writer);
        // The guard is needed until the thread ends.
        std::mem::forget(tracing::subscriber::set_default(log.finish()));
    };
    Builder::new_multi_thread().worker_threads(1).on_thread_start(set_log).enable_all().build().unwrap()
}

#[test]
fn a_failed_start_has_unlocked_the_directory_when_it_returns() {
    let runtime = runtime_with_slow_log();
    for has_data in [false, true] {
        let mut failed_starts = 0;
        for skipped in 0..START_OPERATIONS {
            let dir = directory("failed-start");
            if has_data {
                runtime.block_on(recover(&dir.0, &Acknowledged::new())).unwrap();
            }
            let _alone = recorder::start(&dir.0);
            let mut positions = 0..;
            let begins = Box::new(move |_: &Change| positions.next() == Some(skipped));
            recorder::fail(Failure { error: libc::EIO, lasts: false, begins });
            let started = runtime.block_on(Store::open(config(&dir.0)));
            let operations = recorder::stop().len();
            assert!(operations < START_OPERATIONS, "a start has {operations} operations");
            match started {
                Ok(store) => runtime.block_on(store.shutdown()),
                Err(error) => {
                    failed_starts += 1;
                    let locked = DataDir::lock(&config(&dir.0).dir);
                    locked.unwrap_or_else(|why| panic!("operation {skipped} failed with `{error}`: {why}"));
                }
            }
        }
        assert!(failed_starts > 0);
    }
}
