//! Snapshots for backups, stores that are made from them, and members that go on alone.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::StreamExt;
use skep_store::{
    ChunkStream, Cipher, Config, DataDir, KeyValue, RestoreDir, Store, StoreError, inspect_snapshot,
};
use skep_testing::{damage, wait};

use crate::common::{
    TempDir,
    cipher::{TestCipher, files_with},
    network::{Network, read, write},
};

const SECRET: &str = "the password is swordfish";

/// Small segments and frequent checkpoints, so that the state is in several files.
fn config(dir: &Path, cipher: Option<Arc<dyn Cipher>>) -> Config {
    Config { segment_bytes: 64 << 10, checkpoint_bytes: 128 << 10, cipher, ..Config::new(dir) }
}

async fn collect(mut stream: ChunkStream) -> Vec<u8> {
    let mut all = Vec::new();
    while let Some(piece) = stream.next().await {
        all.extend_from_slice(&piece.unwrap());
    }
    all
}

async fn restore(dir: &Path, snapshot: &[u8], cipher: Option<Arc<dyn Cipher>>) -> Result<(), StoreError> {
    let input = Box::new(std::io::Cursor::new(snapshot.to_vec()));
    Store::restore(RestoreDir::lock(dir)?, config(dir, cipher), input).await
}

fn all(store: &Store) -> Vec<KeyValue> {
    store.range(b"", b"", 0, None).unwrap().kvs
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_every_write_before_it_and_a_restored_store_refuses_old_revisions() {
    let (dir, copy) = (TempDir::new("backup-busy"), TempDir::new("backup-busy-copy"));
    let store = Store::open(config(&dir.0, None)).await.unwrap();
    for n in 0..200 {
        write(&store, &format!("key/{n}"), &"x".repeat(2000)).await;
    }
    let stop = Arc::new(AtomicBool::new(false));
    let busy = tokio::spawn({
        let (store, stop) = (store.clone(), stop.clone());
        async move {
            let mut count = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                count += 1;
                write(&store, &format!("busy/{}", count % 20), &count.to_string()).await;
            }
            count
        }
    });
    wait::until("others write", async || store.get(b"busy/1").is_some()).await;
    let acknowledged = write(&store, "last", "value").await;
    let snapshot = collect(store.snapshot().await.unwrap()).await;
    let written = store.revision();
    stop.store(true, Ordering::Relaxed);
    assert!(busy.await.unwrap() > 0);
    let mut keys = 0;
    let summary = inspect_snapshot(&mut &snapshot[..], &mut |_| keys += 1).unwrap();
    assert!((acknowledged..=written).contains(&summary.revision), "{summary:?}");
    assert!(summary.keys == keys && keys > 200 && !summary.is_encrypted, "{summary:?}");
    let expected = store.range(b"", b"", 0, Some(summary.revision)).unwrap().kvs;
    let last = store.revision();
    let left = || fs::read_dir(dir.0.join("snapshot")).map_or(0, Iterator::count);
    wait::until("the temporary file is removed", async || left() == 0).await;
    store.shutdown().await;

    restore(&copy.0, &snapshot, None).await.unwrap();
    let store = Store::open(config(&copy.0, None)).await.unwrap();
    assert_eq!(all(&store), expected, "keys, values and revisions");
    for old in [summary.revision, last, last + 1_000_000] {
        assert!(matches!(store.watch(b"", old), Err(StoreError::Compacted(_))), "a watch after {old}");
        assert!(matches!(store.range(b"", b"", 0, Some(old)), Err(StoreError::Compacted(_))), "at {old}");
    }
    let revision = store.revision();
    assert_eq!(write(&store, "key/1", "new").await, revision + 1);
    // It opens again, from the log and from a later checkpoint.
    for n in 0..100 {
        write(&store, &format!("key/{n}"), &"y".repeat(2000)).await;
        if n % 50 == 0 {
            assert_eq!(all(&store).len(), expected.len());
        }
    }
    let hash = store.state_hash();
    store.shutdown().await;
    let store = Store::open(config(&copy.0, None)).await.unwrap();
    assert_eq!(store.state_hash(), hash);
    store.shutdown().await;
    assert!(matches!(RestoreDir::lock(&copy.0), Err(StoreError::Invalid(_))), "it holds data");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_store_repairs_its_checkpoint_and_misses_its_log() {
    let dir = TempDir::new("backup-guarded");
    let open = || Store::open(config(&dir.0, None));
    let store = open().await.unwrap();
    write(&store, "old", "value").await;
    let snapshot = collect(store.snapshot().await.unwrap()).await;
    store.shutdown().await;
    for (has_run, has_earlier) in [(false, true), (true, true), (true, false)] {
        fs::remove_dir_all(&dir.0).unwrap();
        restore(&dir.0, &snapshot, None).await.unwrap();
        if has_run {
            let store = open().await.unwrap();
            write(&store, "new", "value").await;
            store.shutdown().await;
        }
        if !has_earlier {
            fs::remove_file(dir.0.join("checkpoint/earlier")).unwrap();
        }
        let (log, away, database) = (dir.0.join("log"), dir.0.join("away"), dir.0.join("checkpoint/db-2"));
        fs::rename(&log, &away).unwrap();
        assert!(matches!(open().await, Err(StoreError::Corrupt { path, .. }) if path == log));
        fs::rename(&away, &log).unwrap();
        for file in damage::files(&database).unwrap().iter().filter(|file| !file.ends_with("conf")) {
            fs::write(database.join(file), [7; 100]).unwrap();
        }
        match open().await {
            Ok(store) => {
                assert_eq!(
                    (has_earlier, all(&store).len(), store.restores()),
                    (true, 1 + usize::from(has_run), 1)
                );
                store.shutdown().await;
            }
            Err(error) => assert!(!has_earlier && matches!(error, StoreError::Corrupt { .. }), "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_join_a_restored_store_get_its_data() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("backup-join-{n}"))).collect();
    let store = Store::open(config(&dirs[0].0, None)).await.unwrap();
    write(&store, "old", "value").await;
    let snapshot = collect(store.snapshot().await.unwrap()).await;
    store.shutdown().await;
    restore(&dirs[1].0, &snapshot, None).await.unwrap();

    let network = Network::new();
    let one = network.open(&dirs[1].0, "one:1", false).await;
    let two = network.open(&dirs[2].0, "two:2", true).await;
    one.add_member(two.member_id(), "two:2").await.unwrap();
    two.joined().await.unwrap();
    assert_eq!(read(&two, "old").await.as_deref(), Some("value"));
    wait::until("both have the same state", async || one.state_hash() == two.state_hash()).await;
    network.stop(two, "two:2").await;
    network.stop(one, "one:1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_stay_encrypted_in_a_snapshot() {
    let dirs: Vec<TempDir> = (0..4).map(|n| TempDir::new(&format!("backup-secret-{n}"))).collect();
    let keys = |keys: &[u8]| Some(TestCipher::with_keys(keys));
    let store = Store::open(config(&dirs[0].0, keys(&[7]))).await.unwrap();
    write(&store, "secret/1", SECRET).await;
    write(&store, "public/1", "text").await;
    let online = collect(store.snapshot().await.unwrap()).await;
    store.shutdown().await;
    let locked = DataDir::lock(&dirs[0].0).unwrap();
    let offline = Store::snapshot_offline(locked, config(&dirs[0].0, keys(&[7]))).await.unwrap();
    let offline = collect(offline).await;
    for (snapshot, dir) in [(&online, &dirs[1]), (&offline, &dirs[2])] {
        assert!(!snapshot.windows(SECRET.len()).any(|part| part == SECRET.as_bytes()));
        assert!(inspect_snapshot(&mut &snapshot[..], &mut |_| {}).unwrap().is_encrypted);
        // A new key encrypts, and the old one decrypts.
        restore(&dir.0, snapshot, keys(&[8, 7])).await.unwrap();
        assert!(files_with(&dir.0, SECRET).is_empty());
        let store = Store::open(config(&dir.0, keys(&[8]))).await.unwrap();
        assert_eq!(read(&store, "secret/1").await.as_deref(), Some(SECRET));
        assert_eq!(read(&store, "public/1").await.as_deref(), Some("text"));
        store.shutdown().await;
    }
    let error = restore(&dirs[3].0, &online, keys(&[9])).await.unwrap_err();
    assert!(error.to_string().contains("key that encrypted it is missing"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_leaves_nothing_that_a_store_opens() {
    let (dir, copy) = (TempDir::new("backup-cut"), TempDir::new("backup-cut-copy"));
    let store = Store::open(config(&dir.0, None)).await.unwrap();
    for n in 0..300 {
        write(&store, &format!("key/{n}"), &"x".repeat(2000)).await;
    }
    let snapshot = collect(store.snapshot().await.unwrap()).await;
    store.shutdown().await;
    for len in [0, 3, 100, snapshot.len() / 2, snapshot.len() - 1] {
        let error = restore(&copy.0, &snapshot[..len], None).await.unwrap_err();
        assert!(error.to_string().contains("ends too early"), "{error}");
        assert!(inspect_snapshot(&mut &snapshot[..len], &mut |_| {}).is_err());
        let refused = Store::open(config(&copy.0, None)).await.unwrap_err();
        assert!(matches!(refused, StoreError::Incomplete { .. }), "{refused}");
    }
    // Everything but the last step was done.
    restore(&copy.0, &snapshot, None).await.unwrap();
    fs::rename(copy.0.join("format"), copy.0.join("restore")).unwrap();
    let refused = Store::open(config(&copy.0, None)).await.unwrap_err();
    assert!(matches!(refused, StoreError::Incomplete { .. }), "{refused}");

    let locked = RestoreDir::lock(&copy.0).unwrap();
    assert!(matches!(RestoreDir::lock(&copy.0), Err(StoreError::Locked { .. })));
    drop(locked);
    restore(&copy.0, &snapshot, None).await.unwrap();
    let store = Store::open(config(&copy.0, None)).await.unwrap();
    assert_eq!(all(&store).len(), 300);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_snapshots_are_refused() {
    let (dir, copy) = (TempDir::new("backup-damage"), TempDir::new("backup-damage-copy"));
    let store = Store::open(config(&dir.0, None)).await.unwrap();
    write(&store, "key", "value").await;
    let snapshot = collect(store.snapshot().await.unwrap()).await;
    store.shutdown().await;
    for at in 0..snapshot.len() {
        let mut damaged = snapshot.clone();
        damaged[at] ^= 1;
        assert!(inspect_snapshot(&mut &damaged[..], &mut |_| {}).is_err(), "byte {at}");
    }
    let longer = [&snapshot[..], b"x"].concat();
    assert!(inspect_snapshot(&mut &longer[..], &mut |_| {}).is_err());
    let mut damaged = snapshot.clone();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    assert!(restore(&copy.0, &damaged, None).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_goes_on_alone_with_everything_that_it_has() {
    // After few writes, the log still has its first entry.
    for writes in [3, 300] {
        go_on_alone_after(writes).await;
    }
}

async fn go_on_alone_after(writes: usize) {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("backup-survivor-{n}"))).collect();
    let network = Network::new();
    let one = network.open(&dirs[0].0, "one:1", false).await;
    let two = network.open(&dirs[1].0, "two:2", true).await;
    one.add_member(two.member_id(), "two:2").await.unwrap();
    two.joined().await.unwrap();
    for n in 0..writes {
        write(&one, &format!("key/{n}"), &"x".repeat(2000)).await;
    }
    let expected = {
        two.barrier().await.unwrap();
        all(&two)
    };
    let (id, last) = (two.member_id(), two.revision());
    network.stop(two, "two:2").await;

    let settings = || config(&dirs[1].0, None);
    let lock = || DataDir::lock(&dirs[1].0).unwrap();
    let refused = Store::open(settings()).await.unwrap_err();
    assert!(refused.to_string().contains("member of several"), "{refused}");
    let saved = Store::snapshot_offline(lock(), settings()).await.unwrap();
    let saved = inspect_snapshot(&mut &collect(saved).await[..], &mut |_| {}).unwrap();
    assert_eq!((saved.revision, saved.keys), (last, expected.len() as u64));

    Store::recover(lock(), settings()).await.unwrap();
    let again = Store::recover(lock(), settings()).await.unwrap_err();
    assert!(again.to_string().contains("the only member already"), "{again}");
    let alone = network.open(&dirs[1].0, "two:2", false).await;
    assert_eq!((alone.member_id(), alone.members().len(), all(&alone)), (id, 1, expected.clone()));
    assert!(matches!(alone.watch(b"", last + 1), Err(StoreError::Compacted(_))));
    write(&alone, "new", "value").await;
    // The other was not lost after all. It is not part of the new cluster, and changes nothing there.
    assert_eq!(one.get(b"new"), None);
    assert_eq!(read(&alone, "new").await.as_deref(), Some("value"));
    network.stop(one, "one:1").await;

    let three = network.open(&dirs[2].0, "three:3", true).await;
    alone.add_member(three.member_id(), "three:3").await.unwrap();
    three.joined().await.unwrap();
    assert_eq!((all(&three).len(), three.revision()), (expected.len() + 1, alone.revision()));
    network.stop(three, "three:3").await;
    network.stop(alone, "two:2").await;

    let single = TempDir::new("backup-survivor-single");
    Store::open(config(&single.0, None)).await.unwrap().shutdown().await;
    let refused = Store::recover(DataDir::lock(&single.0).unwrap(), config(&single.0, None)).await;
    assert!(refused.unwrap_err().to_string().contains("several members"));
}
