use openraft::{CommittedLeaderId, EntryPayload};
use skep_testing::Random;

use super::*;
use crate::{
    command::{Batch, Request, RequestId},
    raft::Entry,
    types::{Compare, KeyValue, Op, Txn},
};

const ENVELOPE: Envelope = Envelope { cluster: 1 << 40, sender: 2, receiver: 3, membership: 4 };

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(3, 2), index)
}

fn commands() -> Vec<Command> {
    let txn = Txn {
        compare: vec![Compare::Exists(Bytes::from_static(b"a"))],
        ops: vec![Op::Put { key: Bytes::from_static(b"a"), value: Bytes::from_static(b"value") }],
    };
    let id = RequestId { session: 7, sequence: 8 };
    let request = Request { id, settled: 6, term: Some(9), txn: txn.clone() };
    vec![Command::Txn(txn), Command::Compact { before: 3 }, Command::Request(Box::new(request))]
}

fn messages() -> Vec<Message> {
    let entry = Entry { log_id: id(5), payload: EntryPayload::Normal(Batch(commands().into())) };
    let blank = Entry { log_id: id(6), payload: EntryPayload::Blank };
    let address = || "10.0.0.1:6444".to_owned();
    vec![
        Message::Append(AppendEntriesRequest {
            vote: Vote::new_committed(3, 2),
            prev_log_id: Some(id(4)),
            entries: vec![entry, blank],
            leader_commit: None,
        }),
        Message::Vote(VoteRequest::new(Vote::new(4, 1), Some(id(9)))),
        Message::Canvass(None),
        Message::Canvass(Some(id(1))),
        Message::Snapshot(Vote::new_committed(5, 5)),
        Message::Installed(id(70)),
        Message::Write(commands()),
        Message::Read,
        Message::Change(Change::Add { id: 9, address: address() }),
        Message::Change(Change::Remove { id: 9 }),
        Message::Change(Change::Move { id: 9, address: address() }),
        Message::Resign(Vote::new_committed(5, 5)),
    ]
}

fn answers() -> Vec<Answer> {
    let key = Bytes::from_static(b"key");
    let kv = KeyValue { value: key.clone(), key, create_revision: 1, mod_revision: 2 };
    let replies = vec![
        Reply::Txn(TxnOutcome::Committed { revision: 5 }),
        Reply::Txn(TxnOutcome::Conflict { index: 1, current: Some(kv) }),
        Reply::Txn(TxnOutcome::Conflict { index: 0, current: None }),
        Reply::Compacted,
        Reply::TermOver,
        Reply::Outdated,
    ];
    vec![
        Answer::Append(AppendEntriesResponse::Success),
        Answer::Append(AppendEntriesResponse::PartialSuccess(Some(id(3)))),
        Answer::Append(AppendEntriesResponse::Conflict),
        Answer::Append(AppendEntriesResponse::HigherVote(Vote::new(9, 9))),
        Answer::Vote(VoteResponse::new(Vote::new(9, 9), Some(id(3)), true)),
        Answer::Canvass(true),
        Answer::Snapshot(SnapshotState::Pending, Vote::new(1, 1)),
        Answer::Snapshot(SnapshotState::Installed, Vote::new(1, 1)),
        Answer::Snapshot(SnapshotState::Missing, Vote::new(1, 1)),
        Answer::Write(replies, 6),
        Answer::Read(7),
        Answer::Changed,
        Answer::NotLeader(Some(3)),
        Answer::NotLeader(None),
        Answer::Removed,
        Answer::Failed("no quorum".into()),
        Answer::Invalid("the last member".into()),
        Answer::Noted,
    ]
}

#[test]
fn messages_and_answers_arrive_as_they_were_sent() {
    for message in messages() {
        let bytes = message.encode(&ENVELOPE).unwrap();
        let (envelope, read) = Message::decode(&bytes).unwrap();
        assert_eq!(envelope, ENVELOPE);
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
        assert_eq!(read.encode(&ENVELOPE).unwrap(), bytes);
    }
    for answer in answers() {
        assert_eq!(Answer::decode(&answer.encode().unwrap()).unwrap(), answer);
    }
}

/// Decodes each text cut anywhere, and with random damage.
fn damage(texts: &[Bytes], decodes: impl Fn(&[u8]) -> bool) {
    let mut rng = Random::new(11);
    for bytes in texts {
        for cut in 0..bytes.len() {
            assert!(!decodes(&bytes[..cut]), "cut at {cut}");
        }
        for _ in 0..500 {
            let mut damaged = bytes.to_vec();
            for _ in 0..1 + rng.below(4) {
                let at = rng.below(damaged.len());
                damaged[at] = rng.number() as u8;
            }
            decodes(&damaged);
        }
    }
}

#[test]
fn damaged_messages_do_not_panic() {
    let texts: Vec<Bytes> = messages().iter().map(|message| message.encode(&ENVELOPE).unwrap()).collect();
    damage(&texts, |bytes| Message::decode(bytes).is_ok());
    let texts: Vec<Bytes> = answers().iter().map(|answer| answer.encode().unwrap()).collect();
    damage(&texts, |bytes| Answer::decode(bytes).is_ok());
}

#[test]
fn a_message_of_another_version_says_so() {
    let mut newer = Message::Read.encode(&ENVELOPE).unwrap().to_vec();
    newer[0] = 2;
    assert!(Message::decode(&newer).unwrap_err().to_string().contains("version"));
}
