//! Reads snapshots from files.

use std::{io::Read, sync::Arc};

use bytes::Bytes;

use super::{Assembler, FIRST, KEYS, LAST, Received, Splitter, first, invalid, open, with_plain_values};
use crate::{
    cipher::Cipher,
    codec::{Malformed, Reader, ValueCodec, Values, is_encrypted},
    error::StoreError,
    head::Head,
    types::{KeyValue, LogId, Revision},
};

/// Size of the pieces in which a file is read, in bytes.
const PIECE: usize = 256 << 10;

/// What a snapshot holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The revision of the snapshot.
    pub revision: Revision,
    /// Number of keys.
    pub keys: u64,
    /// Whether any value is encrypted.
    pub is_encrypted: bool,
}

/// The chunks of a snapshot.
struct ChunkReader<'a> {
    input: &'a mut dyn Read,
    splitter: Splitter,
    buffer: Vec<u8>,
}

impl<'a> ChunkReader<'a> {
    fn new(input: &'a mut dyn Read) -> ChunkReader<'a> {
        ChunkReader { input, splitter: Splitter::default(), buffer: vec![0; PIECE] }
    }

    /// The next chunk; an error if there is none.
    fn chunk(&mut self) -> Result<Vec<u8>, StoreError> {
        loop {
            if let Some(chunk) = self.splitter.next().map_err(invalid)? {
                return Ok(chunk);
            }
            match self.input.read(&mut self.buffer).map_err(invalid)? {
                0 => return Err(invalid("it ends too early")),
                read => self.splitter.push(&self.buffer[..read]),
            }
        }
    }

    /// Fails unless everything has been read.
    fn end(mut self) -> Result<(), StoreError> {
        if !self.splitter.bytes.is_empty() || self.input.read(&mut self.buffer).map_err(invalid)? > 0 {
            return Err(invalid("something follows its last chunk"));
        }
        Ok(())
    }
}

/// The codec of the values, and the head of the state, in the first chunk.
fn head(chunk: &[u8]) -> Result<(ValueCodec, Head), StoreError> {
    match open(chunk).map_err(invalid)? {
        (FIRST, payload) => first(payload).map_err(invalid),
        _ => Err(invalid(Malformed("first chunk"))),
    }
}

/// The last entry in a state, from the beginning of its snapshot.
pub(crate) fn last_entry(snapshot: &mut dyn Read) -> Result<Option<LogId>, StoreError> {
    let (_, head) = head(&ChunkReader::new(snapshot).chunk()?)?;
    Ok(head.applied)
}

/// Reads a state whose values are encoded in any way that `values` can decode.
pub(crate) fn read(
    snapshot: &mut dyn Read,
    values: &Values,
    history_limit: usize,
) -> Result<Received, StoreError> {
    let mut chunks = ChunkReader::new(snapshot);
    let mut chunk = chunks.chunk()?;
    let (codec, _) = head(&chunk)?;
    let values = values.of_file(codec);
    let mut assembler = Assembler::new(history_limit);
    loop {
        if let Some(received) = assembler.push(&with_plain_values(chunk, &values)?)? {
            return Ok(received);
        }
        chunk = chunks.chunk()?;
    }
}

/// Reads a whole snapshot, as [`crate::Store::snapshot`] returns it, and checks its form. `on_key` is called with each key. Values are not
/// decrypted. Blocks on the disk.
///
/// # Errors
/// If it is damaged, incomplete or of a newer version.
pub fn inspect_snapshot(
    snapshot: &mut dyn Read,
    on_key: &mut dyn FnMut(&[u8]),
) -> Result<SnapshotSummary, StoreError> {
    walk(snapshot, &mut |_, key, _, _| {
        on_key(key);
        Ok(())
    })
}

/// As [`inspect_snapshot`], but returns the keys that are `wanted`, with their values decrypted.
///
/// # Errors
/// Also if `cipher` cannot decrypt one of these values.
pub fn read_snapshot(
    snapshot: &mut dyn Read,
    cipher: Option<Arc<dyn Cipher>>,
    wanted: &dyn Fn(&[u8]) -> bool,
) -> Result<Vec<KeyValue>, StoreError> {
    let (values, mut kvs) = (Values::tagged(cipher), Vec::new());
    walk(snapshot, &mut |codec, key, [create_revision, mod_revision], stored| {
        if wanted(key) {
            let value = values.of_file(codec).decode_or_reason(key, stored).map_err(invalid)?;
            kvs.push(KeyValue { key: Bytes::copy_from_slice(key), value, create_revision, mod_revision });
        }
        Ok(())
    })?;
    Ok(kvs)
}

/// Gets the codec, a key, the revisions of its creation and its last change, and its encoded value.
type Visit<'a> = dyn FnMut(ValueCodec, &[u8], [Revision; 2], &[u8]) -> Result<(), StoreError> + 'a;

fn walk(snapshot: &mut dyn Read, visit: &mut Visit<'_>) -> Result<SnapshotSummary, StoreError> {
    let mut chunks = ChunkReader::new(snapshot);
    let (codec, Head { fingerprint, .. }) = head(&chunks.chunk()?)?;
    let mut summary = SnapshotSummary { revision: fingerprint.revision, keys: 0, is_encrypted: false };
    loop {
        let chunk = chunks.chunk()?;
        let mut r = match open(&chunk).map_err(invalid)? {
            (KEYS, payload) => Reader(payload),
            (LAST, _) => break,
            _ => return Err(invalid(Malformed("order of chunks"))),
        };
        while !r.0.is_empty() {
            let key = r.slice().map_err(invalid)?;
            let revisions = [r.u64().map_err(invalid)?, r.u64().map_err(invalid)?];
            let value = r.slice().map_err(invalid)?;
            visit(codec, key, revisions, value)?;
            summary.keys += 1;
            summary.is_encrypted |= codec == ValueCodec::Tagged && is_encrypted(value);
        }
    }
    chunks.end()?;
    if summary.keys != fingerprint.live {
        return Err(invalid(format!("it has {} keys instead of {}", summary.keys, fingerprint.live)));
    }
    Ok(summary)
}
