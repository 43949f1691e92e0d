//! The file `end`: how far the log is known to reach. Without it, a log that has lost its last segment would look like a shorter one.
//!
//! The file is written only after the frames that it names are synced, and it is never synced itself. So it can lag behind the log, but it
//! is never ahead of an intact one. A missing or invalid file is ignored.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
    path::Path,
};

use crate::{
    codec::{self, Reader},
    error::StoreError,
};

const NAME: &str = "end";

/// A position in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    /// The segment.
    pub(super) sequence: u64,
    /// Number of the next frame.
    pub(super) frame: u64,
}

impl End {
    fn encode(self) -> Vec<u8> {
        let mut out = Vec::new();
        codec::put_u64(&mut out, self.sequence);
        codec::put_u64(&mut out, self.frame);
        let crc = crc32fast::hash(&out);
        codec::put_u32(&mut out, crc);
        out
    }

    fn read(dir: &Path) -> Option<End> {
        let content = fs::read(dir.join(NAME)).ok()?;
        let mut r = Reader(&content);
        let end = End { sequence: r.u64().ok()?, frame: r.u64().ok()? };
        content.starts_with(&end.encode()).then_some(end)
    }

    /// Records that all frames before this position are synced. After a failure, the file has an earlier position or none.
    pub(super) fn write(self, dir: &Path) {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(NAME));
        if let Err(error) = file.and_then(|file| file.write_all_at(&self.encode(), 0)) {
            tracing::debug!(%error, "cannot record the end of the log");
        }
    }

    /// Fails if the log, whose frames were read up to this position and offset, is known to have been longer.
    pub(super) fn check(self, dir: &Path, offset: usize) -> Result<(), StoreError> {
        let Some(known) = End::read(dir).filter(|known| known.frame > self.frame) else { return Ok(()) };
        Err(StoreError::Corrupt {
            path: super::files::path(dir, known.sequence),
            offset: if known.sequence == self.sequence { offset as u64 } else { 0 },
            what: format!(
                "it is missing or ends too early, so at least {} acknowledged writes are gone",
                known.frame - self.frame
            ),
        })
    }
}
