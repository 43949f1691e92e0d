//! Three members in one process, some of which fail.

use std::{sync::Arc, time::Duration};

use skep_store::{Compare, Store, StoreError, Term, Txn, TxnOutcome, WatchItem};
use skep_testing::wait;

use crate::common::{
    TempDir,
    network::{ADDRESSES, Network, put, read, write},
};

/// Three members. Dropping it removes their directories.
struct Cluster {
    network: Arc<Network>,
    dirs: Vec<TempDir>,
    stores: Vec<Store>,
}

impl Cluster {
    async fn start(name: &str) -> Cluster {
        Cluster::start_on(Network::new(), name).await
    }

    async fn start_on(network: Arc<Network>, name: &str) -> Cluster {
        let dirs: Vec<TempDir> = (0..3).map(|n| TempDir::new(&format!("{name}-{n}"))).collect();
        let stores = network.open_all(&dirs).await;
        Cluster { network, dirs, stores }
    }

    /// The position of the member that leads, once there is one.
    async fn leader(&self) -> usize {
        let leads = |store: &Store| store.leadership().borrow().term.is_some();
        wait::until("a member leads", async || self.stores.iter().any(leads)).await;
        self.stores.iter().position(leads).unwrap_or_default()
    }

    /// The positions of the leader and of the others.
    async fn roles(&self) -> (usize, usize, usize) {
        let leader = self.leader().await;
        (leader, (leader + 1) % 3, (leader + 2) % 3)
    }

    /// Writes in the term of the leader, by way of another member. Returns the leader's position and its term.
    async fn write_as_leader(&self) -> (usize, Term) {
        loop {
            let (leader, follower, _) = self.roles().await;
            let term = self.stores[leader].leadership().borrow().term;
            let Some(term) = term else { continue };
            // On a slow machine the term may end before.
            if let TxnOutcome::Committed { .. } = self.stores[follower].txn(bound_to(term)).await.unwrap() {
                return (leader, term);
            }
        }
    }

    async fn expect_equal_states(&self) {
        let equal = async || {
            let hashes: Vec<String> = self.stores.iter().map(Store::state_hash).collect();
            hashes.iter().all(|hash| *hash == hashes[0])
        };
        wait::until("all members have the same state", equal).await;
    }

    async fn stop(self) {
        self.network.stop_all(self.stores).await;
    }
}

/// A transaction that is valid only in one term.
fn bound_to(term: Term) -> Txn {
    let mut txn = put("work", "done");
    txn.compare.push(Compare::Leader(term));
    txn
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_reads_its_own_and_others_writes() {
    let cluster = Cluster::start("cluster-reads").await;
    for (n, writer) in cluster.stores.iter().enumerate() {
        let value = format!("written by {n}");
        write(writer, "key", &value).await;
        assert_eq!(writer.get(b"key").unwrap().value, value.as_bytes(), "its own write, without a barrier");
        for reader in &cluster.stores {
            assert_eq!(read(reader, "key").await.as_ref(), Some(&value));
        }
    }
    for store in &cluster.stores {
        let mut voters: Vec<String> = store.members().into_iter().map(|member| member.address).collect();
        voters.sort();
        assert_eq!(voters, ["one:1", "three:3", "two:2"]);
        assert!(store.members().iter().all(|member| member.voter));
    }
    let (leader, follower, _) = cluster.roles().await;
    let contacts = cluster.stores[leader].contacts();
    assert!(contacts.len() == 2 && contacts.iter().all(|(_, since)| since.is_some()), "{contacts:?}");
    assert!(cluster.stores[follower].contacts().is_empty());
    cluster.expect_equal_states().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_go_on_without_the_leader_which_catches_up_later() {
    let mut cluster = Cluster::start("cluster-failover").await;
    write(&cluster.stores[0], "before", "1").await;
    let (leader, follower, _) = cluster.roles().await;
    let stopped = cluster.stores.remove(leader);
    cluster.network.stop(stopped, ADDRESSES[leader]).await;
    for store in &cluster.stores {
        assert_eq!(read(store, "before").await.as_deref(), Some("1"));
        write(store, "during", "2").await;
    }
    let returned = cluster.network.open(&cluster.dirs[leader].0, ADDRESSES[leader], false).await;
    assert_eq!(read(&returned, "during").await.as_deref(), Some("2"));
    cluster.stores.insert(leader, returned);
    write(&cluster.stores[leader], "after", "3").await;
    assert_eq!(read(&cluster.stores[follower], "after").await.as_deref(), Some("3"));
    cluster.expect_equal_states().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_answer_was_lost_is_applied_once() {
    let cluster = Cluster::start("cluster-lost").await;
    let (leader, follower, _) = cluster.roles().await;
    let store = &cluster.stores[follower];
    let before = store.barrier().await.unwrap();
    cluster.network.lose_answers(ADDRESSES[follower], ADDRESSES[leader], 2);
    let mut create = put("created", "once");
    create.compare.push(Compare::Absent("created".into()));
    // If it were applied again, it would conflict with itself.
    assert_eq!(store.txn(create).await.unwrap(), TxnOutcome::Committed { revision: before + 1 });
    assert_eq!(cluster.network.answers_to_lose(), 0);
    assert_eq!(store.barrier().await.unwrap(), before + 1);
    cluster.expect_equal_states().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_are_right_although_leaders_fail() {
    let cluster = Cluster::start("cluster-counter").await;
    let counts: Vec<_> = cluster
        .stores
        .iter()
        .cloned()
        .enumerate()
        .map(|(n, store)| {
            tokio::spawn(async move {
                let key = format!("counter/{n}");
                for count in 1..=60_u64 {
                    // Succeeds only if the write before was applied exactly once.
                    let mut txn = put(&key, &count.to_string());
                    txn.compare.push(match store.get(key.as_bytes()) {
                        None => Compare::Absent(key.clone().into()),
                        Some(kv) => {
                            assert_eq!(kv.value, (count - 1).to_string().as_bytes());
                            Compare::ModRevision(key.clone().into(), kv.mod_revision)
                        }
                    });
                    let outcome = store.txn(txn).await.unwrap();
                    assert!(matches!(outcome, TxnOutcome::Committed { .. }), "{key} {count}: {outcome:?}");
                }
            })
        })
        .collect();
    for _ in 0..3 {
        let leader = cluster.leader().await;
        cluster.network.isolate(ADDRESSES[leader]);
        let others = async || {
            let led = |(n, store): (usize, &Store)| n != leader && store.leadership().borrow().term.is_some();
            cluster.stores.iter().enumerate().any(led)
        };
        wait::until("another member leads", others).await;
        cluster.network.heal();
    }
    for count in counts {
        count.await.unwrap();
    }
    cluster.expect_equal_states().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_term_conflicts() {
    let cluster = Cluster::start("cluster-term").await;
    let (leader, old) = cluster.write_as_leader().await;
    cluster.network.isolate(ADDRESSES[leader]);
    let withdrawn = async || cluster.stores[leader].leadership().borrow().term.is_none();
    wait::until("the isolated leader knows that it does not lead", withdrawn).await;
    let others =
        async || (0..3).any(|n| n != leader && cluster.stores[n].leadership().borrow().term.is_some());
    wait::until("another member leads", others).await;
    cluster.network.heal();
    for store in &cluster.stores {
        let late = store.txn(bound_to(old)).await.unwrap();
        assert_eq!(late, TxnOutcome::Conflict { index: 0, current: None });
    }
    let (_, new) = cluster.write_as_leader().await;
    assert!(new > old);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_writes_fail_and_name_the_missing_members() {
    let network = Network::with_outage(Duration::from_millis(1500));
    let mut cluster = Cluster::start_on(network, "cluster-quorum").await;
    let revision = write(&cluster.stores[0], "key", "value").await;
    for n in [2, 1] {
        cluster.network.stop(cluster.stores.remove(n), ADDRESSES[n]).await;
    }
    let store = &cluster.stores[0];
    let reason = loop {
        let attempt = tokio::time::timeout(Duration::from_millis(100), store.txn(put("key", "lost")));
        match attempt.await {
            Ok(Err(error)) => break error,
            Ok(Ok(outcome)) => panic!("{outcome:?} without a quorum"),
            // It waits until the outage has lasted for a while.
            Err(_) => {}
        }
    };
    assert!(matches!(reason, StoreError::Failed(_)), "{reason}");
    let text = reason.to_string();
    assert!(text.contains("no quorum") && text.contains("two:2") && text.contains("three:3"), "{text}");
    assert_eq!(store.get(b"key").unwrap().value, "value");
    let mut watcher = store.watch(b"key", revision - 1).unwrap();
    assert!(matches!(watcher.next().await.unwrap(), WatchItem::Events { .. }));

    let returned = cluster.network.open(&cluster.dirs[1].0, ADDRESSES[1], true).await;
    wait::until("there is a quorum again", async || {
        [store, &returned].iter().any(|store| store.leadership().borrow().term.is_some())
    })
    .await;
    let accepted = || async { store.txn(put("key", "again")).await.is_ok() };
    while !accepted().await {
        tokio::task::yield_now().await;
    }
    assert_eq!(read(&returned, "key").await.as_deref(), Some("again"));
    cluster.network.stop(returned, ADDRESSES[1]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_hears_no_answers_makes_room_for_another() {
    let network = Network::with_outage(Duration::from_millis(1500));
    let cluster = Cluster::start_on(network, "cluster-deaf").await;
    let (leader, follower, other) = cluster.roles().await;
    for member in [follower, other] {
        // Its messages arrive, so the others do not miss it.
        cluster.network.lose_answers(ADDRESSES[leader], ADDRESSES[member], u32::MAX);
    }
    let leads = |n: &usize| cluster.stores[*n].leadership().borrow().term.is_some();
    wait::until("another member leads", async || [follower, other].iter().any(leads)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_process_ends_is_replaced_before_anybody_misses_it() {
    let cluster = Cluster::start_on(Network::of_patient_members(), "cluster-killed").await;
    let (leader, follower, other) = cluster.roles().await;
    cluster.network.kill(ADDRESSES[leader]);
    let leads = |n: &usize| cluster.stores[*n].leadership().borrow().term.is_some();
    wait::until("another member leads", async || [follower, other].iter().any(leads)).await;
    write(&cluster.stores[follower], "after", "1").await;
    assert_eq!(read(&cluster.stores[other], "after").await.as_deref(), Some("1"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_hands_over_before_it_stops() {
    let cluster = Cluster::start_on(Network::of_patient_members(), "cluster-handover").await;
    let (leader, follower, other) = cluster.roles().await;
    cluster.stores[leader].hand_over().await;
    let leads = |n: &usize| cluster.stores[*n].leadership().borrow().term.is_some();
    wait::until("another member leads", async || [follower, other].iter().any(leads)).await;
    // It still serves clients.
    write(&cluster.stores[leader], "after", "1").await;
    assert_eq!(read(&cluster.stores[follower], "after").await.as_deref(), Some("1"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_connections_do_not_depose_a_leader() {
    let cluster = Cluster::start_on(Network::of_patient_members(), "cluster-closed").await;
    let (leader, follower, _) = cluster.roles().await;
    let term = || cluster.stores[leader].leadership().borrow().term;
    let before = term();
    for round in 0..20 {
        cluster.network.disconnect(ADDRESSES[leader]);
        write(&cluster.stores[follower], "round", &round.to_string()).await;
    }
    assert_eq!(term(), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_returns_does_not_depose_the_leader() {
    let cluster = Cluster::start("cluster-return").await;
    // A machine that is too slow for the leader's heartbeats has elections of its own, so a single round proves nothing.
    for round in 0.. {
        assert!(round < 20, "the leader is deposed each time");
        let (leader, follower, other) = cluster.roles().await;
        let term = || cluster.stores[leader].leadership().borrow().term;
        let before = term();
        cluster.network.isolate(ADDRESSES[follower]);
        // Long enough for several elections, if it started any.
        tokio::time::sleep(Duration::from_millis(800)).await;
        write(&cluster.stores[other], "round", &round.to_string()).await;
        cluster.network.heal();
        assert_eq!(read(&cluster.stores[follower], "round").await, Some(round.to_string()));
        // The returned member takes part again.
        write(&cluster.stores[follower], "returned", "x").await;
        if before.is_some() && term() == before {
            break;
        }
    }
    cluster.expect_equal_states().await;
    cluster.stop().await;
}
