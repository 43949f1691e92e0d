//! Stores whose files are damaged.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use skep_store::{Compare, Config, Op, Store, StoreError, Txn, TxnOutcome};
use skep_testing::{damage, wait};

use crate::common::{
    TempDir,
    network::{ADDRESSES, Network, put, read, write},
};

/// Small segments and frequent checkpoints, so that the log is purged several times.
fn config(dir: &Path) -> Config {
    Config { segment_bytes: 64 << 10, checkpoint_bytes: 128 << 10, ..Config::new(dir) }
}

/// Writes one of few keys, which have 60 kB together.
async fn fill(store: &Store, n: usize) {
    write(store, &format!("key/{}", n % 12), &format!("{n} {}", "x".repeat(5000))).await;
}

/// A directory with a checkpoint, an earlier state, and a log that begins later than the store did.
async fn prepare(dir: &Path) -> String {
    let store = Store::open(config(dir)).await.unwrap();
    for n in 0..400 {
        fill(&store, n).await;
    }
    let first = dir.join("log").join(format!("{:016x}.log", 1));
    wait::until("there is an earlier state", async || dir.join("checkpoint/earlier").exists()).await;
    wait::until("the log is purged", async || !first.exists()).await;
    let hash = store.state_hash();
    store.shutdown().await;
    hash
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for item in fs::read_dir(from).unwrap() {
        let item = item.unwrap();
        let to = to.join(item.file_name());
        if item.path().is_dir() {
            copy(&item.path(), &to);
        } else {
            fs::copy(item.path(), to).unwrap();
        }
    }
}

fn database(dir: &Path) -> PathBuf {
    let items = fs::read_dir(dir.join("checkpoint")).unwrap().map(|item| item.unwrap().path());
    items.filter(|path| path.is_dir()).max().unwrap()
}

/// Size of the files in a directory, some of which may be removed meanwhile.
fn size(dir: &Path) -> u64 {
    fs::read_dir(dir).unwrap().map(|item| item.unwrap().metadata().map_or(0, |metadata| metadata.len())).sum()
}

/// Space that the files below a directory occupy on disk. Some may be removed meanwhile.
fn occupied(dir: &Path) -> u64 {
    let Ok(items) = fs::read_dir(dir) else { return 0 };
    let size = |item: fs::DirEntry| match item.metadata() {
        Ok(metadata) if metadata.is_dir() => occupied(&item.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    items.flatten().map(size).sum()
}

/// Damages the store in a directory.
type Damage = fn(&Path);

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_checkpoint_loses_nothing() {
    let (good, dir) = (TempDir::new("damage-good"), TempDir::new("damage"));
    let hash = prepare(&good.0).await;
    let damages: [(&str, Damage); 5] = [
        ("no database", |dir| fs::remove_dir_all(database(dir)).unwrap()),
        ("an empty database", |dir| {
            let database = database(dir);
            fs::remove_dir_all(&database).unwrap();
            fs::create_dir(database).unwrap();
        }),
        ("a database without one of its keys", |dir| {
            let database = sled::open(database(dir)).unwrap();
            let (first, _) = database.iter().next().unwrap().unwrap();
            database.remove(first).unwrap();
            database.flush().unwrap();
        }),
        ("no file current", |dir| fs::remove_file(dir.join("checkpoint/current")).unwrap()),
        ("a damaged file current", |dir| fs::write(dir.join("checkpoint/current"), b"SKEPCKPT\x01").unwrap()),
    ];
    for (what, damage) in damages {
        let _ = fs::remove_dir_all(&dir.0);
        copy(&good.0, &dir.0);
        damage(&dir.0);
        let store = Store::open(config(&dir.0)).await.unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(store.state_hash(), hash, "{what}");
        write(&store, "new", "value").await;
        let hash = store.state_hash();
        store.shutdown().await;
        // The earlier state stays until there is a new checkpoint.
        let store = Store::open(config(&dir.0)).await.unwrap();
        assert_eq!(store.state_hash(), hash, "{what}, opened again");
        for n in 0..80 {
            fill(&store, n).await;
        }
        let hash = store.state_hash();
        store.shutdown().await;
        let store = Store::open(config(&dir.0)).await.unwrap();
        assert_eq!(store.state_hash(), hash, "{what}, after a new checkpoint");
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_any_file_damaged_a_store_has_all_data_or_names_the_file() {
    let (good, dir) = (TempDir::new("damage-any-good"), TempDir::new("damage-any"));
    prepare(&good.0).await;
    let store = Store::open(Config { reserve_bytes: 64 << 10, ..config(&good.0) }).await.unwrap();
    write(&store, "late", "in no checkpoint").await;
    let hash = store.state_hash();
    store.shutdown().await;
    let files = damage::files(&good.0).unwrap();
    let last_segment = files.iter().rfind(|file| file.extension().is_some_and(|end| end == "log")).unwrap();
    for (file, damage) in files.iter().flat_map(|file| damage::Damage::ALL.map(|damage| (file, damage))) {
        let _ = fs::remove_dir_all(&dir.0);
        copy(&good.0, &dir.0);
        damage.apply(&dir.0.join(file)).unwrap();
        let case = format!("{} {damage:?}", file.display());
        match Store::open(config(&dir.0)).await {
            Ok(store) => {
                assert_eq!(store.state_hash(), hash, "{case}");
                // A garbled byte may be padding between frames.
                assert!(file != last_segment || damage == damage::Damage::Garbled, "{case}");
                store.shutdown().await;
            }
            Err(error) => {
                let is_needed =
                    file.extension().is_some_and(|end| end == "log") || file == Path::new("format");
                assert!(is_needed && matches!(error, StoreError::Corrupt { .. }), "{case}: {error}");
                let named = dir.0.join(file.iter().next().unwrap());
                assert!(error.to_string().contains(named.to_str().unwrap()), "{case}: {error}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_the_database_could_not_finish_is_no_damage() {
    let dir = TempDir::new("damage-unfinished");
    let hash = prepare(&dir.0).await;
    fs::remove_file(dir.0.join("checkpoint/earlier")).unwrap();
    fs::write(database(&dir.0).join("snap.00000000FFFFFFFF.generating"), "").unwrap();
    let store = Store::open(config(&dir.0)).await.unwrap();
    assert_eq!(store.state_hash(), hash);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_rolled_back_gets_the_lost_entries_again() {
    let dirs: Vec<TempDir> = (0..4).map(|n| TempDir::new(&format!("damage-rollback-{n}"))).collect();
    let network = Network::of_patient_members();
    let [one, two, mut three]: [Store; 3] = network.open_all(&dirs[..3]).await.try_into().unwrap();
    let (disk, old, address) = (&dirs[2].0, &dirs[3].0, ADDRESSES[2]);
    network.stop(three, address).await;
    copy(disk, old);
    three = network.open(disk, address, true).await;
    // The leader still has the entries in its log the first time, and must send a snapshot the second time.
    for writes in [3, 200] {
        for n in 0..writes {
            fill(&one, n).await;
        }
        wait::until("the member has all entries", async || three.state_hash() == one.state_hash()).await;
        network.stop(three, address).await;
        fs::remove_dir_all(disk).unwrap();
        copy(old, disk);
        three = network.open(disk, address, true).await;
        write(&one, "later", &writes.to_string()).await;
        assert_eq!(read(&three, "later").await, Some(writes.to_string()));
        assert_eq!(three.state_hash(), one.state_hash());
    }
    network.stop_all([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_was_rolled_back_does_not_go_on_as_the_leader() {
    let dirs: Vec<TempDir> = (0..4).map(|n| TempDir::new(&format!("damage-leader-{n}"))).collect();
    let network = Network::new();
    let stores = network.open_all(&dirs[..3]).await;
    write(&stores[0], "key", "old").await;
    let leads = |store: &Store| store.leadership().borrow().term.is_some();
    let leader = wait::value("a leader", async || stores.iter().position(leads)).await;
    wait::until("no file is renamed any more", async || dirs[leader].0.join("log/spare").exists()).await;
    copy(&dirs[leader].0, &dirs[3].0);
    write(&stores[0], "key", "new").await;
    let is_same = |stores: &[Store]| stores.iter().all(|store| store.state_hash() == stores[0].state_hash());
    wait::until("all have the write", async || is_same(&stores)).await;
    // The followers first, so that no later term begins.
    let mut members: Vec<_> = stores.into_iter().zip(ADDRESSES).collect();
    members.swap(leader, 2);
    for (store, address) in members {
        network.stop(store, address).await;
    }
    fs::remove_dir_all(&dirs[leader].0).unwrap();
    copy(&dirs[3].0, &dirs[leader].0);
    let mut stores = Vec::new();
    for (dir, address) in dirs[..3].iter().zip(ADDRESSES) {
        stores.push(network.open(&dir.0, address, false).await);
    }
    wait::until("a write", async || stores[leader].txn(put("other", "1")).await.is_ok()).await;
    wait::until("all have the same state", async || is_same(&stores)).await;
    assert_eq!(read(&stores[leader], "key").await.as_deref(), Some("new"));
    network.stop_all(stores).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_its_number_is_an_error() {
    let dirs = [TempDir::new("damage-member-1"), TempDir::new("damage-member-2")];
    let network = Network::new();
    network.stop_all(network.open_all(&dirs).await).await;
    let member = dirs[1].0.join("member");
    let good = fs::read(&member).unwrap();
    for damage in damage::Damage::ALL {
        fs::write(&member, &good).unwrap();
        damage.apply(&member).unwrap();
        let error = Store::open(network.config(&dirs[1].0, ADDRESSES[1], false)).await.unwrap_err();
        assert!(matches!(&error, StoreError::Corrupt { path, .. } if *path == member), "{damage:?}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_earlier_state_a_damaged_checkpoint_is_an_error() {
    let dir = TempDir::new("damage-both");
    prepare(&dir.0).await;
    fs::remove_dir_all(database(&dir.0)).unwrap();
    let earlier = dir.0.join("checkpoint/earlier");
    let mut content = fs::read(&earlier).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(&earlier, content).unwrap();
    for _ in 0..2 {
        let error = Store::open(config(&dir.0)).await.unwrap_err();
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("is missing"), "the first damage is named: {error}");
        let _ = fs::remove_file(&earlier);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_log_is_an_error_each_time() {
    let dir = TempDir::new("damage-log");
    prepare(&dir.0).await;
    let log = dir.0.join("log");
    fs::remove_dir_all(&log).unwrap();
    for _ in 0..2 {
        let error = Store::open(config(&dir.0)).await.unwrap_err();
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("log is corrupt at byte 0: it is empty"), "{error}");
    }
    // It would not be a new store without the name of its database either.
    fs::remove_file(dir.0.join("checkpoint/current")).unwrap();
    assert!(matches!(Store::open(config(&dir.0)).await, Err(StoreError::Corrupt { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_fails_removes_no_data() {
    let dir = TempDir::new("damage-kept");
    prepare(&dir.0).await;
    let before = database(&dir.0);
    for name in ["current", "earlier"] {
        fs::remove_file(dir.0.join("checkpoint").join(name)).unwrap();
    }
    let error = Store::open(config(&dir.0)).await.unwrap_err();
    assert!(error.to_string().contains("there is no checkpoint"), "{error}");
    assert_eq!(database(&dir.0), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_change_nothing_do_not_fill_the_disk() {
    let dir = TempDir::new("damage-conflicts");
    let store = Store::open(config(&dir.0)).await.unwrap();
    write(&store, "key", "value").await;
    let put = Op::Put { key: "other".into(), value: vec![1_u8; 5000].into() };
    let refused = Txn { compare: vec![Compare::Absent("key".into())], ops: vec![put] };
    for _ in 0..400 {
        let outcome = store.txn(refused.clone()).await.unwrap();
        assert!(matches!(outcome, TxnOutcome::Conflict { .. }), "{outcome:?}");
    }
    let log = dir.0.join("log");
    wait::until("the log is short", async || size(&log) < 600_000).await;
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_full_disk_the_earlier_state_makes_room_for_writes() {
    let dir = TempDir::new("damage-full");
    let store = Store::open(config(&dir.0)).await.unwrap();
    let (log, earlier) = (dir.0.join("log"), dir.0.join("checkpoint/earlier"));
    for n in 0..400 {
        fill(&store, n).await;
    }
    let (spare, partial) = (log.join("spare"), log.join("spare.partial"));
    wait::until("the files are there", async || earlier.exists() && spare.exists()).await;
    // It refuses all data.
    std::os::unix::fs::symlink("/dev/full", &partial).unwrap();
    fs::remove_file(spare).unwrap();
    let writer = store.clone();
    let waiting = tokio::spawn(async move { write(&writer, "large", &"x".repeat(100_000)).await });
    wait::until("the earlier state is gone", async || !earlier.exists()).await;
    assert!(!waiting.is_finished());
    fs::remove_file(partial).unwrap();
    waiting.await.unwrap();
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_earlier_state_and_its_log_take_little_space() {
    let dir = TempDir::new("damage-space");
    let store = Store::open(config(&dir.0)).await.unwrap();
    let (log, earlier) = (dir.0.join("log"), dir.0.join("checkpoint/earlier"));
    // A fast disk takes writes while a checkpoint is written, but no log grows for ever.
    for round in 0.. {
        assert!(round < 100, "the log has {} bytes", size(&log));
        for n in 0..400 {
            fill(&store, n).await;
        }
        if earlier.exists() && size(&log) < 600_000 {
            break;
        }
    }
    store.shutdown().await;
    assert!(earlier.metadata().unwrap().len() < 80_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_store_takes_at_most_twice_its_data_and_64_mib() {
    const KEYS: usize = 640;
    const VALUE: usize = 16 << 10;
    let dir = TempDir::new("damage-busy");
    let store = Store::open(Config::new(&dir.0)).await.unwrap();
    let writer = |first: usize| {
        let store = store.clone();
        tokio::spawn(async move {
            for n in (first..6 * KEYS).step_by(16) {
                write(&store, &format!("key/{}", n % KEYS), &"x".repeat(VALUE)).await;
            }
        })
    };
    for writer in (0..16).map(writer).collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    wait::until("it is small", async || occupied(&dir.0) <= (2 * KEYS * VALUE + (64 << 20)) as u64).await;
    store.shutdown().await;
}
