//! Leaders that return, after a loss of power or from behind a broken network. They must not answer from an old state.

use std::{fs, io::ErrorKind, path::Path};

use skep_store::Config;
use skep_testing::wait;

use crate::common::{
    TempDir,
    network::{ADDRESSES, Network, read, write},
};

/// Settings of a member that writes no checkpoint, so that it must recover its state from the log.
fn without_checkpoints(config: Config) -> Config {
    Config { checkpoint_bytes: 32 << 20, ..config }
}

/// Copies a directory as a loss of power at this moment would leave it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for item in fs::read_dir(from).unwrap() {
        let item = item.unwrap();
        let target = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            copy(&item.path(), &target);
        } else if let Err(error) = fs::copy(item.path(), &target) {
            // The log's next segment gets another name when it is ready.
            assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_back_at_once_shows_what_it_has_acknowledged() {
    let dirs: Vec<TempDir> = (0..4).map(|n| TempDir::new(&format!("leader-back-{n}"))).collect();
    let (old, new) = dirs.split_at(2);
    let before = Network::of_patient_members();
    let stores = before.open_all_with(old, without_checkpoints).await;
    for n in 0..12 {
        // So large that the leader needs several messages to find out what the other one has.
        write(&stores[0], &format!("large/{n}"), &"x".repeat(300_000)).await;
    }
    write(&stores[0], "key", "value").await;

    old.iter().zip(new).for_each(|(old, new)| copy(&old.0, &new.0));
    let after = Network::new();
    let mut returned = Vec::new();
    for (dir, address) in new.iter().zip(ADDRESSES) {
        let config = after.config(&dir.0, address, address != ADDRESSES[0]);
        returned.push(after.open_with(without_checkpoints(config), address).await);
    }
    assert_eq!(read(&returned[0], "key").await.as_deref(), Some("value"));
    after.stop_all(returned).await;
    before.stop_all(stores).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_does_not_take_the_resignation_of_the_next_one_for_its_own_election() {
    let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("leader-former-{n}"))).collect();
    let network = Network::new();
    let stores = network.open_all_with(&dirs, without_checkpoints).await;
    let leads = |n: usize| stores[n].leadership().borrow().term.is_some();
    network.isolate(ADDRESSES[0]);
    wait::until("another member leads", async || leads(1) || leads(2)).await;
    let (next, other) = if leads(1) { (1, 2) } else { (2, 1) };
    write(&stores[next], "key", "value").await;
    // Nobody can take over, so the vote with which this one gives up the lead is its last one when the former leader returns.
    network.isolate(ADDRESSES[other]);
    stores[next].hand_over().await;
    network.rejoin(ADDRESSES[0]);
    assert_eq!(read(&stores[0], "key").await.as_deref(), Some("value"));
    network.heal();
    network.stop_all(stores).await;
}
