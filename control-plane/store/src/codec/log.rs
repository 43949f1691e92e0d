//! Encoding of log entries and their commands.

use bytes::Bytes;
use openraft::{BasicNode, Entry, EntryPayload, RaftTypeConfig};

use super::{
    Malformed, Reader, log_id, membership, opt_u64, put_log_id, put_membership, put_opt_u64, put_slice,
    put_u32, put_u64, put_value,
};
use crate::{
    cipher::CipherError,
    codec::Values,
    command::{Batch, Command, Request, RequestId},
    types::{Compare, Op, Txn},
};

const BLANK: u8 = 0;
const BATCH: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// The types of raft that a log entry contains. The complete configuration also names snapshots, which build on this module.
pub(crate) trait EntryTypes: RaftTypeConfig<D = Batch, NodeId = u64, Node = BasicNode> {}

impl<C: RaftTypeConfig<D = Batch, NodeId = u64, Node = BasicNode>> EntryTypes for C {}

pub(crate) fn put_entry(
    out: &mut Vec<u8>,
    entry: &Entry<impl EntryTypes>,
    values: &Values,
) -> Result<(), CipherError> {
    put_log_id(out, &entry.log_id);
    match &entry.payload {
        EntryPayload::Blank => out.push(BLANK),
        EntryPayload::Normal(batch) => {
            out.reserve(batch.0.iter().map(Command::size).sum());
            out.push(BATCH);
            put_u32(out, batch.0.len() as u32);
            for command in batch.0.iter() {
                put_command(out, command, values)?;
            }
        }
        EntryPayload::Membership(membership) => {
            out.push(MEMBERSHIP);
            put_membership(out, membership);
        }
    }
    Ok(())
}

pub(crate) fn entry<C: EntryTypes>(bytes: &[u8], values: &Values) -> Result<Entry<C>, Malformed> {
    let mut r = Reader(bytes);
    let log_id = log_id(&mut r)?;
    let payload = match r.u8()? {
        BLANK => EntryPayload::Blank,
        BATCH => {
            let mut commands = Vec::new();
            for _ in 0..r.count(1)? {
                commands.push(command(&mut r, values)?);
            }
            EntryPayload::Normal(Batch(commands.into()))
        }
        MEMBERSHIP => EntryPayload::Membership(membership(&mut r)?),
        _ => return Err(Malformed("entry kind")),
    };
    r.end()?;
    Ok(Entry { log_id, payload })
}

const TXN: u8 = 1;
const COMPACT: u8 = 2;
const REQUEST: u8 = 3;
const ABSENT: u8 = 1;
const EXISTS: u8 = 2;
const MOD_REVISION: u8 = 3;
const LEADER: u8 = 4;
const PUT: u8 = 1;
const DELETE: u8 = 2;

pub(crate) fn put_command(out: &mut Vec<u8>, command: &Command, values: &Values) -> Result<(), CipherError> {
    match command {
        Command::Compact { before } => {
            out.push(COMPACT);
            put_u64(out, *before);
            Ok(())
        }
        Command::Txn(txn) => {
            out.push(TXN);
            put_txn(out, txn, values)
        }
        Command::Request(request) => {
            out.push(REQUEST);
            for n in [request.id.session, request.id.sequence, request.settled] {
                put_u64(out, n);
            }
            put_opt_u64(out, request.term);
            put_txn(out, &request.txn, values)
        }
    }
}

fn put_txn(out: &mut Vec<u8>, txn: &Txn, values: &Values) -> Result<(), CipherError> {
    put_u32(out, txn.compare.len() as u32);
    for compare in &txn.compare {
        let (kind, revision) = match compare {
            Compare::Absent(_) => (ABSENT, None),
            Compare::Exists(_) => (EXISTS, None),
            Compare::ModRevision(_, revision) => (MOD_REVISION, Some(*revision)),
            Compare::Leader(term) => (LEADER, Some(*term)),
        };
        out.push(kind);
        put_slice(out, compare.key());
        if let Some(revision) = revision {
            put_u64(out, revision);
        }
    }
    put_u32(out, txn.ops.len() as u32);
    for op in &txn.ops {
        match op {
            Op::Put { key, value } => {
                out.push(PUT);
                put_slice(out, key);
                put_value(out, key, value, values)?;
            }
            Op::Delete { key } => {
                out.push(DELETE);
                put_slice(out, key);
            }
        }
    }
    Ok(())
}

pub(crate) fn command(r: &mut Reader<'_>, values: &Values) -> Result<Command, Malformed> {
    match r.u8()? {
        COMPACT => Ok(Command::Compact { before: r.u64()? }),
        TXN => Ok(Command::Txn(txn(r, values)?)),
        REQUEST => {
            let id = RequestId { session: r.u64()?, sequence: r.u64()? };
            let (settled, term) = (r.u64()?, opt_u64(r)?);
            Ok(Command::Request(Box::new(Request { id, settled, term, txn: txn(r, values)? })))
        }
        _ => Err(Malformed("command")),
    }
}

fn txn(r: &mut Reader<'_>, values: &Values) -> Result<Txn, Malformed> {
    let mut txn = Txn::default();
    for _ in 0..r.count(5)? {
        let kind = r.u8()?;
        let key = Bytes::copy_from_slice(r.slice()?);
        txn.compare.push(match kind {
            ABSENT => Compare::Absent(key),
            EXISTS => Compare::Exists(key),
            MOD_REVISION => Compare::ModRevision(key, r.u64()?),
            LEADER if key.is_empty() => Compare::Leader(r.u64()?),
            _ => return Err(Malformed("condition")),
        });
    }
    for _ in 0..r.count(5)? {
        let kind = r.u8()?;
        let key = Bytes::copy_from_slice(r.slice()?);
        txn.ops.push(match kind {
            PUT => {
                let value = values.decode(&key, r.slice()?)?;
                Op::Put { key, value }
            }
            DELETE => Op::Delete { key },
            _ => return Err(Malformed("operation")),
        });
    }
    Ok(txn)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::{BasicNode, CommittedLeaderId, LogId, Membership};

    use super::*;
    use crate::raft::{Entry, TypeConfig};

    fn sample() -> Entry {
        let txn = Txn {
            compare: vec![
                Compare::Absent(Bytes::from_static(b"a")),
                Compare::Exists(Bytes::from_static(b"b")),
                Compare::ModRevision(Bytes::from_static(b"c"), 7),
            ],
            ops: vec![
                Op::Put { key: Bytes::from_static(b"a"), value: Bytes::from_static(b"value") },
                Op::Delete { key: Bytes::from_static(b"b") },
            ],
        };
        let request = Request {
            id: RequestId { session: 5, sequence: 6 },
            settled: 4,
            term: Some(8),
            txn: Txn { compare: vec![Compare::Leader(2)], ..txn.clone() },
        };
        let commands =
            vec![Command::Txn(txn), Command::Compact { before: 9 }, Command::Request(Box::new(request))];
        let batch = Batch(commands.into());
        Entry { log_id: LogId::new(CommittedLeaderId::new(3, 1), 11), payload: EntryPayload::Normal(batch) }
    }

    #[test]
    fn entry_round_trip() {
        let nodes = BTreeMap::from([(1, BasicNode::new("one")), (2, BasicNode::new("two"))]);
        let membership = Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], nodes);
        let id = LogId::new(CommittedLeaderId::new(1, 2), 3);
        for entry_in in [
            sample(),
            Entry { log_id: id, payload: EntryPayload::Blank },
            Entry { log_id: id, payload: EntryPayload::Membership(membership) },
        ] {
            let mut bytes = Vec::new();
            put_entry(&mut bytes, &entry_in, &Values::plain()).unwrap();
            assert_eq!(entry(&bytes, &Values::plain()).unwrap(), entry_in);
        }
    }

    #[test]
    fn corrupt_entries_do_not_panic() {
        let mut bytes = Vec::new();
        put_entry(&mut bytes, &sample(), &Values::plain()).unwrap();
        for cut in 0..bytes.len() {
            assert!(entry::<TypeConfig>(&bytes[..cut], &Values::plain()).is_err(), "cut at {cut}");
        }
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                if let Ok(read) = entry(&damaged, &Values::plain()) {
                    assert_ne!(read, sample(), "bit {bit} of byte {at} is not part of the entry");
                }
            }
        }
    }
}
