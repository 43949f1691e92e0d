use bytes::Bytes;
use openraft::{CommittedLeaderId, EntryPayload, storage::RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::*;
use crate::{
    codec::Values,
    config::{Replication, Timing},
    identity::Identity,
    machine,
    mvcc::Machine,
    raft::Entry,
    requests::Requests,
    shared::{Shared, State},
    snapshot::Snapshots,
    testing::TempDir,
    transport::{BoxFuture, ChunkStream, Transport, TransportError},
    types::StoredMembership,
};

/// A member that accepts everything that follows its log, if it is there.
#[derive(Debug)]
struct Peer {
    reachable: bool,
    /// Index of the last entry in its log.
    last: u64,
    /// Number of appends, with or without entries, that it has received.
    appends: watch::Sender<u32>,
    /// Indexes of the entries in them.
    entries: Mutex<Vec<u64>>,
}

impl Peer {
    fn new(reachable: bool) -> Arc<Peer> {
        Peer::with_log(reachable, u64::MAX)
    }

    fn with_log(reachable: bool, last: u64) -> Arc<Peer> {
        Arc::new(Peer { reachable, last, appends: watch::Sender::new(0), entries: Mutex::default() })
    }
}

fn own_vote() -> Vote {
    Vote::new_committed(3, 1)
}

impl Transport for Peer {
    fn call(&self, _: &str, message: Bytes, _: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let answer = match Message::decode(&message).unwrap().1 {
            Message::Append(request) => {
                self.appends.send_modify(|count| *count += 1);
                self.entries.lock().extend(request.entries.iter().map(|entry| entry.log_id.index));
                let follows = request.prev_log_id.is_none_or(|entry| entry.index <= self.last);
                Answer::Append(match follows {
                    true => AppendEntriesResponse::Success,
                    false => AppendEntriesResponse::Conflict,
                })
            }
            Message::Installed(_) => Answer::Snapshot(SnapshotState::Missing, own_vote()),
            other => panic!("{other:?}"),
        };
        let answer = if self.reachable {
            Ok(answer.encode().unwrap())
        } else {
            Err(TransportError { reason: "connection refused".into(), sent: false, refused: true })
        };
        Box::pin(std::future::ready(answer))
    }

    fn stream(&self, _: &str, _: ChunkStream, _: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        // It is so slow that it would miss its leader.
        let mut appends = self.appends.subscribe();
        Box::pin(async move {
            appends.wait_for(|count| *count >= 3).await.unwrap();
            Ok(Answer::Snapshot(SnapshotState::Installed, own_vote()).encode().unwrap())
        })
    }
}

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(3, 1), index)
}

/// A connection of a leader, and the snapshot that it would send.
async fn connect(dir: &TempDir, peer: &Arc<Peer>) -> (Log, Connection, Snapshot<TypeConfig>) {
    let state = State {
        machine: Machine::new(1 << 20),
        requests: Requests::default(),
        applied: Some(id(4)),
        membership: StoredMembership::default(),
    };
    let shared = Shared::new(state);
    let replication = Replication { address: "one:1".into(), transport: peer.clone(), join: false };
    let timing = Timing { heartbeat: Duration::from_millis(1), ..Timing::default() };
    let peers = Peers::new(&replication, &timing, dir.path(), Identity::founder(), &shared);
    std::fs::create_dir(dir.path().join("log")).unwrap();
    let mut log = Log::open(&dir.path().join("log"), 64 << 10, None, &Values::plain()).unwrap();
    log.save_vote(&own_vote()).await.unwrap();
    let mut network = Network { peers: Some(peers), log: log.clone() };
    let connection = network.new_client(2, &BasicNode::new("two:2")).await;
    let source = Snapshots::open(dir.path().join("snapshot"), Values::plain()).unwrap().current(&shared);
    let meta = machine::meta(Some(id(4)), StoredMembership::default());
    let snapshot = Box::new(SnapshotData::Source(source.unwrap()));
    (log, connection, Snapshot { meta, snapshot })
}

#[tokio::test]
async fn a_deposed_leader_does_not_send_entries_of_the_next_one_as_its_own() {
    let dir = TempDir::new("network-deposed");
    let peer = Peer::new(true);
    let (mut log, mut connection, _) = connect(&dir, &peer).await;
    let append = || AppendEntriesRequest {
        vote: own_vote(),
        prev_log_id: Some(id(4)),
        entries: vec![Entry { log_id: id(5), payload: EntryPayload::Blank }],
        leader_commit: None,
    };
    let option = || RPCOption::new(Duration::from_secs(60));
    let accepted = connection.append_entries(append(), option()).await.unwrap();
    assert_eq!(accepted, AppendEntriesResponse::Success);
    // From now on, another leader can replace what this one has in its log.
    log.save_vote(&Vote::new_committed(4, 2)).await.unwrap();
    assert!(connection.append_entries(append(), option()).await.is_err());
    assert_eq!(*peer.appends.borrow(), 1);
    log.close();
}

#[tokio::test]
async fn a_new_leader_sends_only_entries_that_a_member_lacks() {
    let earlier = |index| LogId::new(CommittedLeaderId::new(2, 2), index);
    // The index of the member's last entry, the number of messages that it gets, and the entries in them.
    for (last, messages, sent) in [(9, 2, vec![10]), (6, 3, vec![5, 6, 7, 8, 9, 10])] {
        let dir = TempDir::new(&format!("network-search-{last}"));
        let peer = Peer::with_log(true, last);
        let (log, mut connection, _) = connect(&dir, &peer).await;
        connection.unconfirmed = Some(earlier(9));
        let mut previous = Some(earlier(4));
        for ids in [vec![earlier(5), earlier(6)], vec![earlier(7), earlier(8), earlier(9), id(10)]] {
            let entries: Vec<Entry> =
                ids.iter().map(|id| Entry { log_id: *id, payload: EntryPayload::Blank }).collect();
            let request = AppendEntriesRequest {
                vote: own_vote(),
                prev_log_id: previous,
                entries,
                leader_commit: None,
            };
            let option = RPCOption::new(Duration::from_secs(60));
            let accepted = connection.append_entries(request, option).await.unwrap();
            assert_eq!(accepted, AppendEntriesResponse::Success);
            previous = ids.last().copied();
        }
        assert_eq!((*peer.appends.borrow(), peer.entries.lock().clone()), (messages, sent));
        log.close();
    }
}

#[tokio::test]
async fn no_snapshot_is_written_for_a_member_that_does_not_answer() {
    let dir = TempDir::new("network-gone");
    let (log, connection, snapshot) = connect(&dir, &Peer::new(false)).await;
    let reason = connection.send_snapshot(own_vote(), snapshot).await.unwrap_err();
    assert!(reason.contains("refused"), "{reason}");
    assert!(!dir.path().join("snapshot").exists());
    log.close();
}

#[tokio::test]
async fn a_member_hears_its_leader_while_it_receives_a_snapshot() {
    let dir = TempDir::new("network-slow");
    let (log, connection, snapshot) = connect(&dir, &Peer::new(true)).await;
    assert_eq!(connection.send_snapshot(own_vote(), snapshot).await, Ok(own_vote()));
    log.close();
}
