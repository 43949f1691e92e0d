//! An earlier state beside the database, in case that is damaged: the log leads from there to the present.
//!
//! The file `earlier` holds the state as a snapshot. It is replaced when the log since then has become longer than the data. The old one
//! stays until the new one is complete, if there is space for both.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::Arc,
};

use skep_base::file::sync_directory;

use super::Checkpoints;
use crate::{
    codec::Values,
    error::StoreError,
    files::{io_error, is_full},
    image::{self, Chunks, Received, View},
    shared::Shared,
    types::LogId,
    wal,
};

const NAME: &str = "earlier";
const PARTIAL: &str = "earlier.partial";
/// The file is synced each time that it has grown by this many bytes, so that the log never waits long for the disk.
const SYNC_BYTES: usize = 4 << 20;

fn last_entry(dir: &Path) -> Option<LogId> {
    let mut file = File::open(dir.join(NAME)).ok()?;
    image::last_entry(&mut file).ok()?
}

/// Index of the first entry of the log that the earlier state needs, [`wal::NOTHING`] if there is no such state.
pub(crate) fn first_needed(dir: &Path) -> u64 {
    last_entry(dir).map_or(wal::NOTHING, |id| id.index + 1)
}

/// Reads the earlier state.
pub(crate) fn read(dir: &Path, values: &Values, history_limit: usize) -> Result<Received, StoreError> {
    let path = dir.join(NAME);
    let mut file = File::open(&path).map_err(|e| io_error("open", &path, &e))?;
    image::read(&mut file, values, history_limit)
}

/// Removes it, durably.
pub(super) fn remove(dir: &Path) -> Result<(), StoreError> {
    for name in [NAME, PARTIAL] {
        let path = dir.join(name);
        match fs::remove_file(&path).and_then(|()| sync_directory(dir)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(io_error("remove", &path, &e)),
            _ => {}
        }
    }
    Ok(())
}

fn write(dir: &Path, view: &View, values: &Values) -> io::Result<()> {
    let partial = dir.join(PARTIAL);
    let written = write_snapshot(&partial, view, values)
        .and_then(|()| fs::rename(&partial, dir.join(NAME)))
        .and_then(|()| sync_directory(dir));
    if written.is_err() {
        // Free the space, as the disk may be full.
        let _ = fs::remove_file(&partial);
    }
    written
}

fn write_snapshot(path: &Path, view: &View, values: &Values) -> io::Result<()> {
    let mut file = File::create(path)?;
    let mut chunks = Chunks::new(view, values.clone());
    let mut unsynced = 0;
    while let Some(chunk) = chunks.next().map_err(io::Error::other)? {
        file.write_all(&chunk)?;
        unsynced += chunk.len();
        if unsynced >= SYNC_BYTES {
            file.sync_data()?;
            unsynced = 0;
        }
    }
    file.sync_all()
}

impl Checkpoints {
    /// Index of the first entry of the log that the earlier state needs.
    pub(crate) fn first_needed(&self) -> u64 {
        first_needed(&self.dir)
    }

    /// Removes the earlier state, unless it may be the only valid one. Returns whether it was removed.
    pub(crate) fn remove_earlier(&self) -> Result<bool, StoreError> {
        if self.closed {
            return Err(StoreError::Closed);
        }
        if !self.is_valid() || !self.dir.join(NAME).exists() {
            return Ok(false);
        }
        remove(&self.dir).map(|()| true)
    }

    /// As [`Checkpoints::replace`], and keeps the same state as the earlier one if there is space for it.
    pub(crate) fn replace_with_earlier(&mut self, shared: &Arc<Shared>) -> Result<(), StoreError> {
        self.replace(shared)?;
        if let Err(error) = self.keep_earlier(shared) {
            tracing::warn!(%error, "a damaged checkpoint cannot be repaired until the next one is written: check free disk space");
        }
        Ok(())
    }

    /// Replaces the earlier state by the current one. If that fails, the old one stays, unless it was removed to make room.
    pub(crate) fn keep_earlier(&self, shared: &Arc<Shared>) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Closed);
        }
        let view = View::new(shared);
        let mut written = write(&self.dir, &view, &self.values);
        if written.as_ref().is_err_and(is_full) && self.remove_earlier()? {
            written = write(&self.dir, &view, &self.values);
        }
        written.map_err(|e| io_error("write", &self.dir.join(PARTIAL), &e))
    }
}
