//! Encoding on disk and between members: little-endian primitives, raft's types, log entries, and the codec of values.
//! Pure: no clock or I/O.

mod log;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::{BasicNode, CommittedLeaderId, LogId, Membership, StoredMembership, Vote};

pub(crate) use self::{
    log::{command, entry, put_command, put_entry},
    values::{ValueCodec, Values, is_encrypted},
};
use crate::{cipher::CipherError, types::KeyValue};

/// Invalid bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0}")]
pub(crate) struct Malformed(pub(crate) &'static str);

/// Reads primitives from a slice.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (head, tail) = self.0.split_at_checked(len).ok_or(Malformed("length"))?;
        self.0 = tail;
        Ok(head)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, tail) = self.0.split_first_chunk::<N>().ok_or(Malformed("length"))?;
        self.0 = tail;
        Ok(*head)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.array::<1>()?[0])
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Malformed> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// A slice with a length prefix.
    pub(crate) fn slice(&mut self) -> Result<&'a [u8], Malformed> {
        let len = self.u32()? as usize;
        self.take(len)
    }

    /// A number of elements of at least `min_size` bytes each, checked so that a corrupt count does not allocate too much memory.
    pub(crate) fn count(&mut self, min_size: usize) -> Result<usize, Malformed> {
        let count = self.u32()? as usize;
        if count > self.0.len() / min_size { Err(Malformed("count")) } else { Ok(count) }
    }

    pub(crate) fn end(self) -> Result<(), Malformed> {
        if self.0.is_empty() { Ok(()) } else { Err(Malformed("trailing bytes")) }
    }
}

/// Writes a slice with a length prefix. Lengths above 4 GiB are impossible, because the size of transactions is limited.
pub(crate) fn put_slice(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Writes an encoded value with a length prefix.
fn put_value(out: &mut Vec<u8>, key: &[u8], value: &[u8], values: &Values) -> Result<(), CipherError> {
    let start = out.len();
    put_u32(out, 0);
    values.encode(key, value, out)?;
    let len = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    Ok(())
}

pub(crate) fn put_u64(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(&n.to_le_bytes());
}

pub(crate) fn put_u32(out: &mut Vec<u8>, n: u32) {
    out.extend_from_slice(&n.to_le_bytes());
}

/// Writes a number that may be missing.
pub(crate) fn put_opt_u64(out: &mut Vec<u8>, n: Option<u64>) {
    out.push(u8::from(n.is_some()));
    if let Some(n) = n {
        put_u64(out, n);
    }
}

pub(crate) fn opt_u64(r: &mut Reader<'_>) -> Result<Option<u64>, Malformed> {
    match r.u8()? {
        0 => Ok(None),
        1 => Ok(Some(r.u64()?)),
        _ => Err(Malformed("number")),
    }
}

/// Writes one version of a key.
pub(crate) fn put_key_value(out: &mut Vec<u8>, kv: &KeyValue, values: &Values) -> Result<(), CipherError> {
    put_slice(out, &kv.key);
    put_u64(out, kv.create_revision);
    put_u64(out, kv.mod_revision);
    put_value(out, &kv.key, &kv.value, values)
}

pub(crate) fn key_value(r: &mut Reader<'_>, values: &Values) -> Result<KeyValue, Malformed> {
    let key = Bytes::copy_from_slice(r.slice()?);
    let (create_revision, mod_revision) = (r.u64()?, r.u64()?);
    let value = values.decode(&key, r.slice()?)?;
    Ok(KeyValue { key, value, create_revision, mod_revision })
}

pub(crate) fn put_log_id(out: &mut Vec<u8>, id: &LogId<u64>) {
    put_u64(out, id.leader_id.term);
    put_u64(out, id.leader_id.node_id);
    put_u64(out, id.index);
}

pub(crate) fn log_id(r: &mut Reader<'_>) -> Result<LogId<u64>, Malformed> {
    let (term, node) = (r.u64()?, r.u64()?);
    Ok(LogId::new(CommittedLeaderId::new(term, node), r.u64()?))
}

pub(crate) fn put_opt_log_id(out: &mut Vec<u8>, id: Option<&LogId<u64>>) {
    match id {
        None => out.push(0),
        Some(id) => {
            out.push(1);
            put_log_id(out, id);
        }
    }
}

pub(crate) fn opt_log_id(r: &mut Reader<'_>) -> Result<Option<LogId<u64>>, Malformed> {
    match r.u8()? {
        0 => Ok(None),
        1 => Ok(Some(log_id(r)?)),
        _ => Err(Malformed("log id")),
    }
}

pub(crate) fn put_vote(out: &mut Vec<u8>, vote: &Vote<u64>) {
    put_u64(out, vote.leader_id.term);
    put_u64(out, vote.leader_id.node_id);
    out.push(u8::from(vote.committed));
}

pub(crate) fn vote(r: &mut Reader<'_>) -> Result<Vote<u64>, Malformed> {
    let (term, node) = (r.u64()?, r.u64()?);
    match r.u8()? {
        0 => Ok(Vote::new(term, node)),
        1 => Ok(Vote::new_committed(term, node)),
        _ => Err(Malformed("vote")),
    }
}

pub(crate) fn put_membership(out: &mut Vec<u8>, membership: &Membership<u64, BasicNode>) {
    let configs = membership.get_joint_config();
    put_u32(out, configs.len() as u32);
    for config in configs {
        put_u32(out, config.len() as u32);
        config.iter().for_each(|id| put_u64(out, *id));
    }
    let nodes: Vec<_> = membership.nodes().collect();
    put_u32(out, nodes.len() as u32);
    for (id, node) in nodes {
        put_u64(out, *id);
        put_slice(out, node.addr.as_bytes());
    }
}

pub(crate) fn membership(r: &mut Reader<'_>) -> Result<Membership<u64, BasicNode>, Malformed> {
    let mut configs = Vec::new();
    for _ in 0..r.count(4)? {
        let mut config = BTreeSet::new();
        for _ in 0..r.count(8)? {
            config.insert(r.u64()?);
        }
        configs.push(config);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..r.count(12)? {
        let id = r.u64()?;
        let addr = std::str::from_utf8(r.slice()?).map_err(|_| Malformed("member address"))?;
        nodes.insert(id, BasicNode::new(addr));
    }
    if configs.iter().flatten().any(|id| !nodes.contains_key(id)) {
        return Err(Malformed("membership"));
    }
    Ok(Membership::new(configs, nodes))
}

pub(crate) fn put_stored_membership(out: &mut Vec<u8>, stored: &StoredMembership<u64, BasicNode>) {
    put_opt_log_id(out, stored.log_id().as_ref());
    put_membership(out, stored.membership());
}

pub(crate) fn stored_membership(r: &mut Reader<'_>) -> Result<StoredMembership<u64, BasicNode>, Malformed> {
    let id = opt_log_id(r)?;
    Ok(StoredMembership::new(id, membership(r)?))
}
