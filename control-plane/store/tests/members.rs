//! Members that join, leave and return while the others write.

use std::{
    os::unix::fs::MetadataExt,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use skep_store::{Config, DataDir, DataFormat, Store, StoreError};
use skep_testing::wait;
use tokio::task::JoinHandle;

use crate::common::{
    TempDir,
    cipher::{TestCipher, UNENCRYPTABLE},
    network::{Network, put, read, write},
};

/// Writes until it is told to stop; returns the number of writes.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<u64>,
}

impl Writer {
    fn start(store: &Store, key: &'static str) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let (store, stopped) = (store.clone(), stop.clone());
        let task = tokio::spawn(async move {
            let mut count = 0;
            while !stopped.load(Ordering::Relaxed) {
                count += 1;
                write(&store, &format!("{key}/{}", count % 50), &format!("{count} {}", "x".repeat(2000)))
                    .await;
            }
            count
        });
        Writer { stop, task }
    }

    async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap()
    }
}

fn addresses(store: &Store) -> Vec<String> {
    let mut all: Vec<String> = store.members().into_iter().map(|member| member.address).collect();
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_gets_the_state_while_writes_go_on() {
    let dirs = [TempDir::new("members-snapshot-1"), TempDir::new("members-snapshot-2")];
    let network = Network::new();
    let one = network.open(&dirs[0].0, "one:1", false).await;
    write(&one, "early", "still there").await;
    let writer = Writer::start(&one, "busy");
    // The first entries must have left the log.
    let first_segment = dirs[0].0.join("log").join(format!("{:016x}.log", 1));
    wait::until("the log is purged", async || !first_segment.exists()).await;

    let two = network.open(&dirs[1].0, "two:2", true).await;
    assert_ne!(two.member_id(), 1);
    one.add_member(two.member_id(), "two:2").await.unwrap();
    two.joined().await.unwrap();
    assert!(network.snapshots() > 0, "the log alone cannot have been enough");
    assert_eq!(read(&two, "early").await.as_deref(), Some("still there"));
    let count = writer.stop().await;
    let last = read(&two, &format!("busy/{}", count % 50)).await.unwrap();
    assert!(last.starts_with(&format!("{count} ")));
    wait::until("both have the same state", async || one.state_hash() == two.state_hash()).await;
    let left = || std::fs::read_dir(dirs[0].0.join("snapshot")).map_or(0, Iterator::count);
    wait::until("the snapshot's file is removed", async || left() == 0).await;
    // Repeating it changes nothing, on any member.
    two.add_member(two.member_id(), "two:2").await.unwrap();
    assert_eq!(addresses(&two), ["one:1", "two:2"]);
    network.stop(two, "two:2").await;
    network.stop(one, "one:1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_replaced_while_writes_go_on() {
    let dirs: Vec<TempDir> = (0..4).map(|n| TempDir::new(&format!("members-replace-{n}"))).collect();
    let network = Network::new();
    let [one, two, three]: [Store; 3] = network.open_all(&dirs[..3]).await.try_into().unwrap();
    let writer = Writer::start(&one, "busy");
    let gone = three.member_id();
    two.remove_member(gone).await.unwrap();
    two.remove_member(gone).await.unwrap();
    // The removed member learns it, and would know after a restart.
    three.removed().await;
    assert!(!three.members().iter().any(|member| member.id == gone));
    network.stop(three, "three:3").await;
    let again = network.open(&dirs[2].0, "three:3", true).await;
    assert_eq!(again.member_id(), gone);
    wait::until("it was recorded", async || !again.members().iter().any(|member| member.id == gone)).await;
    network.stop(again, "three:3").await;

    let four = network.open(&dirs[3].0, "three:3", true).await;
    two.add_member(four.member_id(), "three:3").await.unwrap();
    four.joined().await.unwrap();
    assert_eq!(addresses(&four), ["one:1", "three:3", "two:2"]);
    assert!(writer.stop().await > 0);
    wait::until("all have the same state", async || {
        one.state_hash() == two.state_hash() && two.state_hash() == four.state_hash()
    })
    .await;
    network.stop_all([one, two, four]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_member_at_the_same_address_is_gone_when_the_new_member_votes() {
    let dirs: Vec<TempDir> = (0..4).map(|n| TempDir::new(&format!("members-former-{n}"))).collect();
    let network = Network::new();
    let [one, two, three]: [Store; 3] = network.open_all(&dirs[..3]).await.try_into().unwrap();
    network.stop(three, "three:3").await;
    let four = network.open(&dirs[3].0, "three:3", true).await;
    // A server that joins gives up its request as soon as it votes.
    let request = async {
        two.add_member(four.member_id(), "three:3").await.unwrap();
        std::future::pending().await
    };
    tokio::select! {
        joined = four.joined() => joined.unwrap(),
        () = request => {}
    }
    assert_eq!(addresses(&four), ["one:1", "three:3", "two:2"]);
    network.stop_all([one, two, four]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_added_again_does_not_take_its_removal_for_the_last_word() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("members-again-{n}"))).collect();
    let network = Network::new();
    // The log stays, so that the third one gets the entries about itself, and no snapshot.
    let large_log = |config| Config { checkpoint_bytes: 32 << 20, ..config };
    let stores = network.open_all_with(&dirs, large_log).await;
    let [one, two, three]: [Store; 3] = stores.try_into().unwrap();
    let id = three.member_id();
    network.isolate("three:3");
    one.remove_member(id).await.unwrap();
    // More than one message holds, so that it applies the removal first.
    for _ in 0..3 {
        write(&one, "large", &"x".repeat(700_000)).await;
    }
    let leader = one.clone();
    let added = tokio::spawn(async move {
        // It is given up after a while without an answer.
        while leader.add_member(id, "three:3").await.is_err() {}
    });
    let known = |store: &Store| store.members().iter().any(|member| member.id == id);
    wait::until("the others know it again", async || known(&one) && known(&two)).await;
    network.heal();
    added.await.unwrap();
    three.joined().await.unwrap();
    write(&three, "key", "value").await;
    assert_eq!(read(&two, "key").await.as_deref(), Some("value"));
    network.stop_all([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_disk_does_not_come_back_as_the_old_member() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("members-wiped-{n}"))).collect();
    let network = Network::new();
    let [one, two, three]: [Store; 3] = network.open_all(&dirs).await.try_into().unwrap();
    let old = three.member_id();
    network.stop(three, "three:3").await;
    std::fs::remove_dir_all(&dirs[2].0).unwrap();
    let new = network.open(&dirs[2].0, "three:3", true).await;
    assert_ne!(new.member_id(), old);
    for n in 0..20 {
        write(&one, "key", &n.to_string()).await;
    }
    assert_eq!(new.revision(), 0, "it must not get what was meant for the old member");
    assert!(new.members().is_empty());
    one.remove_member(old).await.unwrap();
    one.add_member(new.member_id(), "three:3").await.unwrap();
    assert_eq!(read(&new, "key").await.as_deref(), Some("19"));

    // The founder's disk is wiped, too: it would found a cluster of its own, which the others do not take for theirs.
    network.stop(one, "one:1").await;
    std::fs::remove_dir_all(&dirs[0].0).unwrap();
    let founder = network.open(&dirs[0].0, "one:1", false).await;
    assert_eq!(founder.member_id(), 1);
    write(&two, "key", "20").await;
    assert_eq!((founder.revision(), founder.members().len()), (0, 1));
    network.stop_all([founder, two, new]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_another_address_is_found() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("members-moved-{n}"))).collect();
    let network = Network::new();
    let one = network.open(&dirs[0].0, "one:1", false).await;
    let two = network.open(&dirs[1].0, "two:2", true).await;
    let three = network.open(&dirs[2].0, "three:3", true).await;
    one.add_member(two.member_id(), "two:2").await.unwrap();
    one.add_member(three.member_id(), "three:3").await.unwrap();
    network.stop(three, "three:3").await;
    write(&one, "key", "value").await;
    let three = network.open(&dirs[2].0, "moved:4", true).await;
    assert_eq!(read(&three, "key").await.as_deref(), Some("value"));
    wait::until("all know it", async || addresses(&two) == ["moved:4", "one:1", "two:2"]).await;
    for (store, address) in [(three, "moved:4"), (two, "two:2"), (one, "one:1")] {
        network.stop(store, address).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_does_not_answer_is_not_added() {
    let dirs = [TempDir::new("members-silent-1"), TempDir::new("members-silent-2")];
    let network = Network::new();
    let one = network.open(&dirs[0].0, "one:1", false).await;
    let error = one.add_member(77, "nobody:7").await.unwrap_err();
    assert!(error.to_string().contains("nobody:7") && error.to_string().contains("refused"), "{error}");
    assert_eq!(addresses(&one), ["one:1"]);
    write(&one, "key", "still writable").await;
    assert!(matches!(one.remove_member(1).await, Err(StoreError::Invalid(_))), "the last member stays");
    let alone = Store::open(Config::new(&dirs[1].0)).await.unwrap();
    assert!(matches!(alone.add_member(2, "two:2").await, Err(StoreError::Invalid(_))));
    assert!(alone.peer_service().answer(bytes::Bytes::from_static(b"hello")).await.is_err());
    alone.shutdown().await;
    network.stop(one, "one:1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lacks_less_than_the_data_needs_no_snapshot() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("members-away-{n}"))).collect();
    let network = Network::new();
    let [one, two, three]: [Store; 3] = network.open_all(&dirs).await.try_into().unwrap();
    let value = "x".repeat(10_000);
    for n in 0..100 {
        write(&one, &format!("key/{n}"), &value).await;
    }
    wait::until("all have the data", async || {
        [&two, &three].iter().all(|store| store.state_hash() == one.state_hash())
    })
    .await;
    let snapshots = network.snapshots();
    network.isolate("three:3");
    let checkpoint = || std::fs::metadata(dirs[0].0.join("checkpoint/current")).map_or(0, |file| file.ino());
    for _ in 0..3 {
        // After each of these checkpoints, the log is purged.
        let last = checkpoint();
        for n in 0..14 {
            write(&one, &format!("key/{n}"), &value).await;
        }
        wait::until("there is another checkpoint", async || checkpoint() != last).await;
    }
    network.heal();
    wait::until("it has the data again", async || three.state_hash() == one.state_hash()).await;
    assert_eq!(network.snapshots(), snapshots);
    network.stop_all([one, two, three]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_refuses_what_it_cannot_encrypt() {
    let dirs = [TempDir::new("members-cipher-1"), TempDir::new("members-cipher-2")];
    // The first one leads to the end.
    let network = Network::of_patient_members();
    let config = network.config(&dirs[0].0, "one:1", false);
    let config = Config { cipher: Some(TestCipher::with_keys(&[7])), ..config };
    let one = network.open_with(config, "one:1").await;
    let two = network.open(&dirs[1].0, "two:2", true).await;
    one.add_member(two.member_id(), "two:2").await.unwrap();
    two.joined().await.unwrap();
    let error = two.txn(put(UNENCRYPTABLE, "value")).await.unwrap_err();
    assert!(error.to_string().contains("too large for the test"), "{error}");
    write(&two, "key", "value").await;
    assert_eq!(read(&one, "key").await.as_deref(), Some("value"));
    network.stop(two, "two:2").await;
    network.stop(one, "one:1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_the_first_release_becomes_one_of_three() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("members-released-{n}"))).collect();
    std::fs::create_dir_all(&dirs[0].0).unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../server/tests/released.tar.xz");
    let unpacked = Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(&dirs[0].0).status().unwrap();
    assert!(unpacked.success());
    let released = dirs[0].0.join("store");
    // As a single store, it keeps its format.
    let alone = Store::open(Config::new(&released)).await.unwrap();
    let hash = alone.state_hash();
    alone.shutdown().await;
    let format = || std::fs::read_to_string(released.join("format")).unwrap();
    assert_eq!(format(), "skep-store 1\n");

    let network = Network::new();
    let one = network.open(&released, "one:1", false).await;
    assert_eq!((one.member_id(), one.state_hash(), format()), (1, hash, "skep-store 1\n".to_owned()));
    let two = network.open(&dirs[1].0, "two:2", true).await;
    let three = network.open(&dirs[2].0, "three:3", true).await;
    one.add_member(two.member_id(), "two:2").await.unwrap();
    assert_eq!(format(), "skep-store 3\n", "the first release must not read what follows");
    two.add_member(three.member_id(), "three:3").await.unwrap();
    three.joined().await.unwrap();
    write(&three, "new", "value").await;
    wait::until("all have the same state", async || {
        one.state_hash() == two.state_hash() && two.state_hash() == three.state_hash()
    })
    .await;
    assert!(three.range(b"", b"", 0, None).unwrap().count > 50);
    network.stop_all([one, two, three]).await;
    let refused = Store::open(Config::new(&released)).await.unwrap_err();
    assert!(refused.to_string().contains("member of several"), "{refused}");
    let encrypted = Config { cipher: Some(TestCipher::with_keys(&[7])), ..Config::new(&released) };
    let refused = Store::rewrite(DataDir::lock(&released).unwrap(), encrypted).await.unwrap_err();
    assert!(refused.to_string().contains("replace the member"), "{refused}");
    assert_eq!(DataFormat::of(&released).unwrap(), DataFormat::Plain, "nothing was changed");
}
