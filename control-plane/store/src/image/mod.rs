//! Snapshots: the state at one revision, read in chunks while the store accepts writes, and assembled again on another member.
//!
//! ```text
//! chunk := len:u32 crc:u32 kind:u8 payload        len counts kind and payload
//! first := "SKEPSNAP" version:u32 codec:u32 head
//! keys  := (key create:u64 modified:u64 value)*   key and value with their length (u32) before them
//! last  := nothing
//! ```
//!
//! In a file, values are encoded as in the other files of the store. They are sent plain, and the member that receives them encrypts them
//! with its own keys.

mod reader;

use std::sync::Arc;

use bytes::Bytes;

pub use self::reader::{SnapshotSummary, inspect_snapshot, read_snapshot};
pub(crate) use self::reader::{last_entry, read};
use crate::{
    cipher::CipherError,
    codec::{self, Malformed, Reader, ValueCodec, Values},
    error::{Compacted, StoreError},
    head::{self, Head, VERSION},
    mvcc::{Fingerprint, LastChanges, Machine},
    requests::Requests,
    shared::Shared,
    types::{KeyValue, LogId, MAX_TXN_BYTES, Revision, StoredMembership},
};

const MAGIC: &[u8] = b"SKEPSNAP";
/// Offset of the codec in the payload of the first chunk.
const CODEC_AT: usize = MAGIC.len() + 4;
const FIRST: u8 = 1;
const KEYS: u8 = 2;
const LAST: u8 = 3;
/// Approximate size of a chunk, in bytes.
const CHUNK: usize = 256 << 10;
/// No chunk is larger: it ends with the value that exceeds its size.
const MAX_CHUNK: usize = MAX_TXN_BYTES + 2 * CHUNK;

/// A view of the state at one revision, which stays readable until the view is dropped.
#[derive(Debug)]
pub(crate) struct View {
    shared: Arc<Shared>,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) requests: Requests,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) last_changes: LastChanges,
}

impl View {
    /// A view of the current state.
    pub(crate) fn new(shared: &Arc<Shared>) -> View {
        View::with(shared, |_| ()).0
    }

    /// A view of the current state, and the result of `also` at the same revision.
    pub(crate) fn with<T>(shared: &Arc<Shared>, also: impl FnOnce(&mut Machine) -> T) -> (View, T) {
        let mut state = shared.state.write();
        state.machine.pin();
        let extra = also(&mut state.machine);
        let view = View {
            shared: shared.clone(),
            applied: state.applied,
            membership: state.membership.clone(),
            requests: state.requests.clone(),
            fingerprint: state.machine.fingerprint(),
            last_changes: state.machine.last_changes().clone(),
        };
        (view, extra)
    }

    pub(crate) fn revision(&self) -> Revision {
        self.fingerprint.revision
    }

    /// Keys after `after`, about one chunk; empty at the end.
    pub(crate) fn walk(&self, after: Option<&[u8]>) -> Result<Vec<KeyValue>, Compacted> {
        self.shared.state.read().machine.walk(after, self.revision(), CHUNK)
    }

    /// A copy of the state, as another member would assemble it.
    pub(crate) fn copy(&self, history_limit: usize) -> Result<Received, StoreError> {
        let mut chunks = Chunks::new(self, Values::plain());
        let mut assembly = Assembler::new(history_limit);
        while let Some(chunk) = chunks.next()? {
            if let Some(received) = assembly.push(&chunk)? {
                return Ok(received);
            }
        }
        Err(StoreError::Invalid("snapshot: the last chunk is missing".into()))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Compacted> {
        self.shared.state.read().machine.get_at(key, self.revision())
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.shared.state.write().machine.unpin(self.fingerprint.revision);
    }
}

/// A chunk with the payload that `fill` writes.
pub(crate) fn chunk<E>(kind: u8, fill: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Result<Vec<u8>, E> {
    let mut out = vec![0; 8];
    out.push(kind);
    fill(&mut out)?;
    let (len, crc) = ((out.len() - 8) as u32, crc32fast::hash(&out[8..]));
    out[0..4].copy_from_slice(&len.to_le_bytes());
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    Ok(out)
}

/// The kind and the payload of a chunk.
pub(crate) fn open(chunk: &[u8]) -> Result<(u8, &[u8]), Malformed> {
    let mut r = Reader(chunk);
    let (len, crc) = (r.u32()? as usize, r.u32()?);
    let content = r.take(len)?;
    r.end()?;
    if crc32fast::hash(content) != crc {
        return Err(Malformed("chunk checksum"));
    }
    content.split_first().map(|(kind, payload)| (*kind, payload)).ok_or(Malformed("chunk"))
}

fn put_keys(out: &mut Vec<u8>, kvs: &[KeyValue], values: &Values) -> Result<(), CipherError> {
    kvs.iter().try_for_each(|kv| codec::put_key_value(out, kv, values))
}

fn keys(payload: &[u8], values: &Values) -> Result<Vec<KeyValue>, Malformed> {
    let mut r = Reader(payload);
    let mut kvs = Vec::new();
    while !r.0.is_empty() {
        kvs.push(codec::key_value(&mut r, values)?);
    }
    Ok(kvs)
}

fn invalid(error: impl std::fmt::Display) -> StoreError {
    StoreError::Invalid(format!("snapshot: {error}"))
}

/// The same chunk with plain values.
pub(crate) fn with_plain_values(encoded: Vec<u8>, values: &Values) -> Result<Vec<u8>, StoreError> {
    if values.codec() == ValueCodec::Identity {
        return Ok(encoded);
    }
    let (kind, payload) = open(&encoded).map_err(invalid)?;
    match kind {
        FIRST => chunk::<Malformed>(FIRST, |out| {
            let at = out.len() + CODEC_AT;
            out.extend_from_slice(payload);
            let id = out.get_mut(at..at + 4).ok_or(Malformed("first chunk"))?;
            id.copy_from_slice(&ValueCodec::Identity.id().to_le_bytes());
            Ok(())
        })
        .map_err(invalid),
        KEYS => {
            let kvs = keys(payload, values).map_err(invalid)?;
            chunk(KEYS, |out| put_keys(out, &kvs, &Values::plain())).map_err(invalid)
        }
        _ => Ok(encoded),
    }
}

/// Cuts a stream of bytes into chunks.
#[derive(Debug, Default)]
pub(crate) struct Splitter {
    bytes: Vec<u8>,
}

impl Splitter {
    /// Adds the next bytes of the stream.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The next chunk, once it is complete. No memory is reserved for what has not arrived.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<u8>>, Malformed> {
        let Some(head) = self.bytes.first_chunk::<4>() else { return Ok(None) };
        let len = u32::from_le_bytes(*head) as usize;
        if len > MAX_CHUNK {
            return Err(Malformed("length of a chunk"));
        }
        if self.bytes.len() < 8 + len {
            return Ok(None);
        }
        let rest = self.bytes.split_off(8 + len);
        Ok(Some(std::mem::replace(&mut self.bytes, rest)))
    }
}

enum Position {
    First,
    After(Option<Bytes>),
    Done,
}

/// Encodes a view as chunks.
pub(crate) struct Chunks<'a> {
    view: &'a View,
    values: Values,
    position: Position,
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(view: &'a View, values: Values) -> Chunks<'a> {
        Chunks { view, values, position: Position::First }
    }

    /// The next chunk, or none after the last.
    pub(crate) fn next(&mut self) -> Result<Option<Vec<u8>>, StoreError> {
        match &self.position {
            Position::Done => Ok(None),
            Position::First => {
                self.position = Position::After(None);
                let View { applied, membership, requests, fingerprint, .. } = self.view;
                first_chunk(&self.values, |out| {
                    head::put(out, *fingerprint, applied.as_ref(), membership, requests)
                })
                .map(Some)
            }
            Position::After(after) => {
                let kvs = self.view.walk(after.as_deref())?;
                let Some(last) = kvs.last() else {
                    self.position = Position::Done;
                    return chunk(LAST, |_| Ok(())).map(Some);
                };
                self.position = Position::After(Some(last.key.clone()));
                chunk(KEYS, |out| put_keys(out, &kvs, &self.values)).map(Some).map_err(invalid)
            }
        }
    }
}

fn first_chunk(values: &Values, put_head: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>, StoreError> {
    chunk(FIRST, |out| {
        out.extend_from_slice(MAGIC);
        codec::put_u32(out, VERSION);
        codec::put_u32(out, values.codec().id());
        put_head(out);
        Ok(())
    })
}

/// Some keys of a revision as chunks. They have no digest, so no state can be assembled from them.
pub(crate) fn excerpt(
    kvs: &[KeyValue],
    revision: Revision,
    values: &Values,
) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> {
    let fingerprint = Fingerprint { revision, compacted: revision, live: kvs.len() as u64, digest: 0 };
    let first = first_chunk(values, |out| {
        head::put(out, fingerprint, None, &StoredMembership::default(), &Requests::default())
    });
    let mut rest = kvs.iter().peekable();
    let keys = std::iter::from_fn(move || {
        rest.peek()?;
        let filled = chunk::<CipherError>(KEYS, |out| {
            while let Some(kv) = rest.next_if(|_| out.len() < CHUNK) {
                codec::put_key_value(out, kv, values)?;
            }
            Ok(())
        });
        Some(filled.map_err(invalid))
    });
    [first].into_iter().chain(keys).chain([chunk(LAST, |_| Ok(()))])
}

/// A complete, verified state of another member.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) machine: Machine,
    pub(crate) requests: Requests,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

/// The codec of the values, and the head of the state, in the payload of the first chunk.
fn first(payload: &[u8]) -> Result<(ValueCodec, Head), Malformed> {
    let mut r = Reader(payload);
    if r.take(MAGIC.len())? != MAGIC {
        return Err(Malformed("first chunk"));
    }
    let version = r.u32()?;
    if version > VERSION {
        return Err(Malformed("version: it is newer than this program"));
    }
    let codec = ValueCodec::from_id(r.u32()?).ok_or(Malformed("value codec"))?;
    let head = head::read(&mut r, version)?;
    r.end()?;
    Ok((codec, head))
}

/// Assembles a state from chunks.
pub(crate) struct Assembler {
    history_limit: usize,
    head: Option<Head>,
    kvs: Vec<KeyValue>,
}

impl Assembler {
    pub(crate) fn new(history_limit: usize) -> Assembler {
        Assembler { history_limit, head: None, kvs: Vec::new() }
    }

    /// Adds a chunk with plain values; returns the state after the last one.
    pub(crate) fn push(&mut self, chunk: &[u8]) -> Result<Option<Received>, StoreError> {
        self.take(chunk).map_err(invalid)
    }

    fn take(&mut self, chunk: &[u8]) -> Result<Option<Received>, Malformed> {
        let (kind, payload) = open(chunk)?;
        match (kind, &self.head) {
            (FIRST, None) => {
                let (codec, head) = first(payload)?;
                if codec != ValueCodec::Identity {
                    return Err(Malformed("value codec"));
                }
                self.head = Some(head);
                Ok(None)
            }
            (KEYS, Some(_)) => {
                self.kvs.append(&mut keys(payload, &Values::plain())?);
                Ok(None)
            }
            (LAST, Some(_)) => {
                let Some(head) = self.head.take() else { return Err(Malformed("last chunk")) };
                let Head { fingerprint, requests, applied, membership } = head;
                let Fingerprint { revision, compacted, .. } = fingerprint;
                let kvs = std::mem::take(&mut self.kvs);
                let machine = Machine::restore(self.history_limit, revision, compacted, kvs);
                if machine.fingerprint() != fingerprint {
                    return Err(Malformed("state: its digest differs"));
                }
                Ok(Some(Received { machine, requests, applied, membership }))
            }
            _ => Err(Malformed("order of chunks")),
        }
    }
}

#[cfg(test)]
mod tests;
