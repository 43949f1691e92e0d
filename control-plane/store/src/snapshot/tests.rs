use futures::StreamExt;

use super::*;
use crate::{
    cipher::{Cipher, CipherError},
    command::Command,
    image::Assembler,
    mvcc::Machine,
    requests::Requests,
    shared::State,
    testing::TempDir,
    types::{Op, Txn},
};

/// Encrypts by inverting all bits.
#[derive(Debug)]
struct Inverter;

impl Cipher for Inverter {
    fn encrypt(&self, _key: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<bool, CipherError> {
        out.extend(value.iter().map(|byte| !byte));
        Ok(true)
    }

    fn decrypt(&self, _key: &[u8], stored: &[u8]) -> Result<Vec<u8>, CipherError> {
        Ok(stored.iter().map(|byte| !byte).collect())
    }
}

fn put(shared: &Shared, index: u64, value: Vec<u8>) {
    let op = Op::Put { key: format!("key/{index}").into(), value: value.into() };
    let mut state = shared.state.write();
    state.machine.apply(&Command::Txn(Txn { compare: vec![], ops: vec![op] }));
    state.applied = Some(LogId::new(openraft::CommittedLeaderId::new(1, 1), index));
}

fn filled() -> Arc<Shared> {
    let shared = Shared::new(State {
        machine: Machine::new(1 << 20),
        requests: Requests::default(),
        applied: None,
        membership: StoredMembership::default(),
    });
    (0..20).for_each(|index| put(&shared, index, b"a secret ".repeat(10_000)));
    shared
}

fn files(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).map_or_else(|_| Vec::new(), |items| items.map(|item| item.unwrap().path()).collect())
}

/// Receives the stream of a snapshot; returns its first bytes and the state.
async fn receive(mut stream: ChunkStream) -> (Vec<u8>, Received) {
    let (mut splitter, mut assembler, mut first) = (Splitter::default(), Assembler::new(1 << 20), None);
    while let Some(piece) = stream.next().await {
        splitter.push(&piece.unwrap());
        while let Some(chunk) = splitter.next().unwrap() {
            match first.take() {
                None => first = Some(chunk),
                Some(start) => match assembler.push(&chunk).unwrap() {
                    Some(received) => return (start, received),
                    None => first = Some(start),
                },
            }
        }
    }
    panic!("the stream ended early")
}

fn first() -> Vec<u8> {
    crate::image::chunk::<CipherError>(0, |out| {
        out.extend_from_slice(b"first");
        Ok(())
    })
    .unwrap()
}

#[tokio::test]
async fn members_share_a_file_that_is_removed_after_the_last() {
    let dir = TempDir::new("snapshot-shared");
    let path = dir.path().join("snapshot");
    let (shared, snapshots) = (filled(), Snapshots::open(path.clone(), Values::plain()).unwrap());
    let one = snapshots.current(&shared).unwrap();
    put(&shared, 20, vec![1]);
    let two = snapshots.current(&shared).unwrap();
    assert!(Arc::ptr_eq(&one, &two), "writes alone make no new snapshot");
    let (a, b) = tokio::join!(one.stream(first()), two.stream(first()));
    let ((head, a), (_, b)) = tokio::join!(receive(a.unwrap()), receive(b.unwrap()));
    assert_eq!(head, first());
    assert_eq!(a.machine.fingerprint(), b.machine.fingerprint());
    assert_eq!((a.applied, a.machine.revision()), (one.applied, 20));
    assert_eq!((files(&path).len(), snapshots.oldest()), (1, Some(19)));

    // Raft knows of a newer one, while the first is still being sent.
    snapshots.report(shared.state.read().applied);
    let newer = snapshots.current(&shared).unwrap();
    assert_eq!(receive(newer.stream(first()).await.unwrap()).await.1.machine.revision(), 21);
    assert_eq!((files(&path).len(), snapshots.oldest()), (2, Some(19)), "the log after entry 19 is needed");
    drop((one, two));
    assert_eq!(snapshots.oldest(), Some(20));
    drop(newer);
    assert_eq!(snapshots.oldest(), None);
    // The threads that sent them close them a moment later.
    while !files(&path).is_empty() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_transfer_that_is_given_up_does_not_disturb_another_of_the_same_snapshot() {
    let dir = TempDir::new("snapshot-cancelled");
    let (shared, snapshots) =
        (filled(), Snapshots::open(dir.path().join("snapshot"), Values::plain()).unwrap());
    let source = snapshots.current(&shared).unwrap();
    tokio::select! {
        biased;
        _ = source.stream(first()) => {}
        // The file is being written now.
        () = std::future::ready(()) => {}
    }
    assert_eq!(receive(source.stream(first()).await.unwrap()).await.1.machine.revision(), 20);
}

#[tokio::test]
async fn a_secret_is_not_in_the_file_but_arrives() {
    let dir = TempDir::new("snapshot-encrypted");
    let path = dir.path().join("snapshot");
    let snapshots = Snapshots::open(path.clone(), Values::tagged(Some(Arc::new(Inverter)))).unwrap();
    let shared = filled();
    let source = snapshots.current(&shared).unwrap();
    let (_, received) = receive(source.stream(first()).await.unwrap()).await;
    assert_eq!(received.machine.fingerprint(), shared.state.read().machine.fingerprint());
    let content = fs::read(&files(&path)[0]).unwrap();
    assert!(content.len() > 1_000_000);
    assert!(!content.windows(8).any(|part| part == b"a secret"));
}

#[tokio::test]
async fn a_snapshot_that_could_not_be_written_is_tried_again() {
    let dir = TempDir::new("snapshot-failed");
    let path = dir.path().join("snapshot");
    let (shared, snapshots) = (filled(), Snapshots::open(path.clone(), Values::plain()).unwrap());
    let source = snapshots.current(&shared).unwrap();
    // No files can be created in it, as if it were full.
    fs::write(&path, b"not a directory").unwrap();
    assert!(matches!(source.stream(first()).await.map(drop), Err(StoreError::Io { .. })));
    fs::remove_file(&path).unwrap();
    assert_eq!(receive(source.stream(first()).await.unwrap()).await.1.machine.revision(), 20);
    drop(source);
    fs::create_dir_all(&path).unwrap();
    fs::write(path.join("left"), b"by a killed process").unwrap();
    drop(Snapshots::open(path.clone(), Values::plain()).unwrap());
    assert!(!path.exists());
}
