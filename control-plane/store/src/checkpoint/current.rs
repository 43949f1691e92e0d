//! The file that names the valid checkpoint.

use std::{fs, path::Path};

use bytes::Bytes;

use crate::{
    codec::{self, Malformed, Reader, ValueCodec},
    error::StoreError,
    files::io_error,
    head::{self, Head, VERSION},
    mvcc::{Fingerprint, LastChanges},
    requests::Requests,
    types::{LogId, StoredMembership},
};

const MAGIC: &[u8] = b"SKEPCKPT";

/// The content of the file `current`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Current {
    /// The database is `db-<generation>`.
    pub(super) generation: u64,
    pub(super) codec: ValueCodec,
    pub(super) fingerprint: Fingerprint,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(super) requests: Requests,
    pub(super) last_changes: LastChanges,
}

impl Current {
    /// Reads it from the checkpoint directory.
    pub(crate) fn read(dir: &Path) -> Result<Option<Current>, StoreError> {
        let path = dir.join("current");
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_error("read", &path, &e)),
        };
        Current::decode(&bytes).map(Some).map_err(|e| match e {
            Ok(found) => StoreError::NewerFormat { path: path.clone(), found, supported: VERSION },
            Err(malformed) => {
                StoreError::Corrupt { path: path.clone(), offset: 0, what: malformed.to_string() }
            }
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        codec::put_u32(&mut out, VERSION);
        codec::put_u32(&mut out, self.codec.id());
        codec::put_u64(&mut out, self.generation);
        head::put(&mut out, self.fingerprint, self.applied.as_ref(), &self.membership, &self.requests);
        put_last_changes(&mut out, &self.last_changes);
        let crc = crc32fast::hash(&out);
        codec::put_u32(&mut out, crc);
        out
    }

    /// The file as planted bugs write it, if there are any. `before` is the checkpoint before this one.
    #[cfg(test)]
    pub(super) fn encode_with_bugs(&self, before: Option<&Current>) -> Option<Vec<u8>> {
        let applied = if planted!(AppliedIndexAhead) {
            self.applied.map(|id| LogId::new(id.leader_id, id.index + 1))
        } else if planted!(EntriesAppliedTwice) {
            before.and_then(|before| before.applied)
        } else {
            return None;
        };
        Some(Current { applied, ..self.clone() }.encode())
    }

    /// `Err(Ok(version))` if it is of a newer version.
    pub(super) fn decode(bytes: &[u8]) -> Result<Current, Result<u32, Malformed>> {
        let mut r = Reader(bytes);
        if r.take(MAGIC.len()).map_err(Err)? != MAGIC {
            return Err(Err(Malformed("checkpoint file")));
        }
        let version = r.u32().map_err(Err)?;
        if version > VERSION {
            return Err(Ok(version));
        }
        let (content, crc) = bytes.split_at(bytes.len().saturating_sub(4));
        if crc != crc32fast::hash(content).to_le_bytes() {
            return Err(Err(Malformed("checksum")));
        }
        let mut read = || {
            let codec = ValueCodec::from_id(r.u32()?).ok_or(Malformed("value codec"))?;
            let generation = r.u64()?;
            let Head { fingerprint, applied, membership, requests } = head::read(&mut r, version)?;
            // Earlier releases neither write nor read them.
            let has_more = r.0.len() > crc.len();
            let last_changes = if has_more {
                read_last_changes(&mut r)?
            } else {
                LastChanges::unknown(fingerprint.revision)
            };
            Ok(Current { generation, codec, fingerprint, applied, membership, requests, last_changes })
        };
        read().map_err(Err)
    }
}

fn put_last_changes(out: &mut Vec<u8>, changes: &LastChanges) {
    codec::put_u64(out, changes.others);
    codec::put_u32(out, changes.by_directory.len() as u32);
    for (directory, revision) in &changes.by_directory {
        codec::put_slice(out, directory);
        codec::put_u64(out, *revision);
    }
}

fn read_last_changes(r: &mut Reader<'_>) -> Result<LastChanges, Malformed> {
    let mut changes = LastChanges::unknown(r.u64()?);
    for _ in 0..r.count(12)? {
        changes.by_directory.insert(Bytes::copy_from_slice(r.slice()?), r.u64()?);
    }
    Ok(changes)
}
