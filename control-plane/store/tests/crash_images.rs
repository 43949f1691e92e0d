//! No loss of power loses an acknowledged write: what a store writes is recorded below the standard library and the checkpoints' database,
//! and the states that can be left on disk are recovered.

#![allow(clippy::unwrap_used, clippy::panic, reason = "this is a test")]

mod common;
mod disk;

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use skep_store::{Config, Op, Store, Txn, TxnOutcome};
use skep_testing::Random;

use crate::{
    common::TempDir,
    disk::{
        images::{FileSystem, Syncs},
        recorder::{self, Change},
    },
};

/// Images that are recovered: by default, and with `cargo xtask test --long`.
const IMAGES: (usize, usize) = (100, 10_000);
const WRITERS: u64 = 4;
/// Writes of each writer, in each of two runs of the store.
const WRITES: u64 = 250;

/// Acknowledged writes: the last number and its revision, by the key.
type Acknowledged = BTreeMap<String, (u64, u64)>;

/// An empty directory, in memory if possible, because syncing takes most of the time otherwise.
fn directory(name: &str) -> TempDir {
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_path_buf() } else { std::env::temp_dir() };
    // Changes are recorded under the real path.
    let dir = parent.canonicalize().unwrap().join(format!("skep-store-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).unwrap();
    TempDir(dir)
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Small enough that the log begins new segments, and checkpoints are written. The store makes its directory and the parent of it.
fn config(root: &Path) -> Config {
    Config { segment_bytes: 64 << 10, checkpoint_bytes: 48 << 10, ..Config::new(root.join("new/store")) }
}

fn key(writer: u64, number: u64) -> String {
    format!("w{writer}/{}", number % 7)
}

fn value(number: u64) -> Vec<u8> {
    format!("{number} {}", "x".repeat((number % 300) as usize)).into_bytes()
}

/// The number in a value, which must be complete.
fn number(found: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(found);
    let number = text.split(' ').next().and_then(|word| word.parse().ok()).unwrap();
    assert_eq!(found, value(number), "a value came back damaged");
    number
}

/// Writes keys, and deletes some in between. Notes each acknowledged write.
async fn write(store: Store, writer: u64, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let key = key(writer, number);
        if number.is_multiple_of(10) {
            let op = Op::Delete { key: format!("w{writer}/deleted").into() };
            store.txn(Txn { compare: vec![], ops: vec![op] }).await.unwrap();
        }
        let put = |key: String| Op::Put { key: key.into(), value: value(number).into() };
        let ops = vec![put(key), put(format!("w{writer}/deleted"))];
        let outcome = store.txn(Txn { compare: vec![], ops }).await.unwrap();
        let TxnOutcome::Committed { revision } = outcome else { panic!("{outcome:?}") };
        recorder::note(Change::Acknowledge { writer, number, revision });
    }
}

/// Runs a store twice, and returns all that it has changed on disk.
fn record(dir: &Path) -> Vec<Change> {
    let _alone = recorder::start(dir);
    runtime().block_on(async {
        for run in 0..2 {
            let store = Store::open(config(dir)).await.unwrap();
            let write = |writer| write(store.clone(), writer, run * WRITES..(run + 1) * WRITES);
            let writers: Vec<_> = (0..WRITERS).map(|writer| tokio::spawn(write(writer))).collect();
            for writer in writers {
                writer.await.unwrap();
            }
            store.shutdown().await;
        }
    });
    recorder::stop()
}

/// Recovers an image; returns what is wrong with it.
async fn recover(image: &Path, acknowledged: &Acknowledged) -> Result<(), String> {
    let store = Store::open(config(image)).await.map_err(|error| error.to_string())?;
    let missing = acknowledged.iter().find(|(key, (last, revision))| {
        let found = store.get(key.as_bytes()).map(|kv| (number(&kv.value), kv.mod_revision));
        // A later one may have been on its way.
        found.is_none_or(|(found, at)| found < *last || at < *revision)
    });
    let outcome = match missing {
        Some((key, (last, _))) => Err(format!("write {last} of {key} is lost")),
        None => Ok(()),
    };
    store.shutdown().await;
    outcome
}

/// Recovers images of random moments; returns the first error.
fn recover_images(
    root: &Path,
    changes: &[Change],
    count: usize,
    seed: u64,
    syncs: Syncs,
) -> Result<(), String> {
    let mut rng = Random::new(seed);
    let mut moments: Vec<usize> = (0..count).map(|_| rng.below(changes.len() + 1)).collect();
    moments.sort_unstable();
    let (mut disk, mut acknowledged) = (FileSystem::new(root, syncs), Acknowledged::new());
    let runtime = runtime();
    let mut next = 0;
    for (nth, moment) in moments.into_iter().enumerate() {
        for change in &changes[next..moment] {
            disk.apply(change);
            if let Change::Acknowledge { writer, number, revision } = change {
                acknowledged.insert(key(*writer, *number), (*number, *revision));
            }
        }
        next = moment;
        let image = directory(&format!("image-{seed}-{nth}"));
        disk.write_image(&image.0, &mut rng);
        let recovered = runtime.block_on(recover(&image.0, &acknowledged));
        recovered.map_err(|what| {
            let last = &changes[moment.saturating_sub(10)..moment];
            format!(
                "after {moment} of {} changes (seed {seed}): {what}; the last: {}",
                changes.len(),
                list(last)
            )
        })?;
    }
    Ok(())
}

/// Changes in words, without their data.
fn list(changes: &[Change]) -> String {
    let text = |change: &Change| match change {
        Change::Write { path, offset, data } => format!("write {} at {offset} of {path:?}", data.len()),
        other => format!("{other:?}"),
    };
    changes.iter().map(text).collect::<Vec<_>>().join("\n")
}

#[test]
fn crash_images_have_all_acknowledged_writes() {
    let dir = directory("crash-images");
    let changes = record(&dir.0);
    let count = |is_wanted: fn(&Change) -> bool| changes.iter().filter(|change| is_wanted(change)).count();
    assert_eq!(count(|change| matches!(change, Change::Acknowledge { .. })) as u64, 2 * WRITERS * WRITES);
    let is_named = |change: &Change, name: &str| match change {
        Change::Rename { to, .. } => {
            to.file_name().is_some_and(|found| found.to_string_lossy().ends_with(name))
        }
        _ => false,
    };
    let renamed = |name: &str| changes.iter().filter(|change| is_named(change, name)).count();
    assert!(renamed(".log") > 2, "the log has begun new segments");
    assert!(renamed("current") > 2, "checkpoints were written");

    let (gate, long) = IMAGES;
    let images = if skep_testing::run::is_long() { long } else { gate };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let recover_all = |syncs: Syncs| -> Vec<String> {
        let next_seed = AtomicU64::new(1);
        thread::scope(|scope| {
            let recover = || {
                let seed = next_seed.fetch_add(1, Ordering::SeqCst);
                recover_images(&dir.0, &changes, images.div_ceil(threads), seed, syncs)
            };
            let running: Vec<_> = (0..threads).map(|_| scope.spawn(recover)).collect();
            running.into_iter().filter_map(|thread| thread.join().unwrap().err()).collect()
        })
    };
    let errors = recover_all(Syncs::Honest);
    if !errors.is_empty() {
        let with_cache = recover_all(Syncs::WithCache);
        panic!("{}\n\nIf the disk kept its cache, there would be: {with_cache:#?}", errors.join("\n\n"));
    }

    // Such images lack writes if syncs of one kind have no effect, so the test would notice missing ones.
    for syncs in [Syncs::OfFiles, Syncs::OfDirectories] {
        assert!(recover_images(&dir.0, &changes, 50, 99, syncs).is_err(), "{syncs:?}");
    }
}

#[test]
fn what_a_start_has_read_is_on_disk_before_it_is_served() {
    const TEXT: &[u8] = b"read from memory, because the last sync has failed";
    let dir = directory("crash-restart");
    let runtime = runtime();
    runtime.block_on(async {
        let store = Store::open(config(&dir.0)).await.unwrap();
        let ops = vec![Op::Put { key: "key".into(), value: TEXT.into() }];
        store.txn(Txn { compare: vec![], ops }).await.unwrap();
        store.shutdown().await;
    });
    let alone = recorder::start(&dir.0);
    let store = runtime.block_on(Store::open(config(&dir.0))).unwrap();
    let changes = recorder::stop();
    drop(alone);
    runtime.block_on(store.shutdown());

    let all = list(&changes);
    let has_text = |data: &[u8]| data.windows(TEXT.len()).any(|part| part == TEXT);
    let written = changes.iter().enumerate().find_map(|(at, change)| match change {
        Change::Write { path, data, .. } if has_text(data) => Some((at, path)),
        _ => None,
    });
    let Some((at, log)) = written else { panic!("the last entry was not written again:\n{all}") };
    let is_synced = |changes: &[Change], wanted: &Path| {
        changes.iter().any(|change| matches!(change, Change::Sync { path } if path == wanted))
    };
    assert!(is_synced(&changes[at..], log), "{all}");
    for name in ["", "log", "checkpoint"] {
        assert!(is_synced(&changes, &config(&dir.0).dir.join(name)), "{name:?}:\n{all}");
    }
}
