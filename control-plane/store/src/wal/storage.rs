//! The log's interface to raft.

use std::{fmt::Debug, ops::RangeBounds, sync::atomic::Ordering};

use openraft::{
    AnyError, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};

use super::{
    Log, format,
    index::Slot,
    writer::{Append, Done, Job},
};
use crate::{
    raft::{Entry, StorageError, StorageIoError, TypeConfig, Vote},
    types::LogId,
};

/// Entries that are sent to another member together have at most this size, in bytes, unless it is a single one.
const MESSAGE_BYTES: usize = 1 << 20;

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.read(range, usize::MAX).map_err(|e| StorageIoError::read_logs(AnyError::new(&e)).into())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(start..end, MESSAGE_BYTES).map_err(|e| StorageIoError::read_logs(AnyError::new(&e)).into())
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let index = self.shared.index.lock();
        Ok(LogState { last_purged_log_id: index.purged, last_log_id: index.last() })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        #[cfg(test)]
        if planted!(VoteNotSynced) {
            self.shared.index.lock().vote = Some(*vote);
            return Ok(());
        }
        self.write(Some(*vote), |out| format::put_vote(out, vote))
            .await
            .map_err(|e| StorageIoError::write_vote(AnyError::new(&e)))?;
        self.shared.index.lock().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.shared.index.lock().vote)
    }

    /// Kept in memory and written with the next entries: it is only an optimization for replaying after a restart.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.shared.index.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.shared.index.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let (gap, committed) = {
            let mut index = self.shared.index.lock();
            (index.gap.take(), index.committed)
        };
        if let Some(gap) = &gap {
            // Raft appends only after the snapshot is installed. Without its checkpoint, these entries would follow nothing.
            if !self.is_checkpointed(gap.index) {
                let error = AnyError::error("entries after a snapshot that is not on disk yet");
                return Err(StorageIoError::write_logs(error).into());
            }
            format::put_purge(&mut records, gap);
        }
        // It ends with zeros, so it is not the last record: a sector with nothing else would count as not written.
        if let Some(committed) = &committed {
            format::put_committed(&mut records, committed);
        }
        let mut entry_locations = Vec::new();
        let mut slots = Vec::new();
        for entry in entries {
            let (offset, len) = format::put_entry(&mut records, &entry, &self.values)
                .map_err(|e| StorageIoError::write_logs(AnyError::new(&e)))?;
            entry_locations.push((entry.log_id.index, offset, len));
            slots.push(Slot { id: entry.log_id, location: None, entry: Some(Box::new(entry)) });
        }
        let last = {
            let mut index = self.shared.index.lock();
            if let Some(first) = slots.first()
                && !index.accepts(first.id.index)
            {
                let what = format!("entry {} instead of {}", first.id.index, index.next());
                return Err(StorageIoError::write_logs(AnyError::error(what)).into());
            }
            index.slots.extend(slots);
            index.last()
        };
        let done: Done =
            Box::new(move |result| callback.log_io_completed(result.map_err(std::io::Error::other)));
        self.submit(Append { records, entries: entry_locations, vote: None, last, new_segment: false, done });
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.shared.index.lock().truncate(log_id.index);
        #[cfg(test)]
        if planted!(TruncationNotRecorded) {
            return Ok(());
        }
        self.write(None, |out| format::put_truncate(out, log_id.index))
            .await
            .map_err(|e| StorageIoError::write_logs(AnyError::new(&e)).into())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        {
            let mut index = self.shared.index.lock();
            if index.purge(log_id) {
                // A snapshot replaces the log. Raft says so while the snapshot is still being installed, and until its checkpoint is on
                // disk, the log must be there after a crash. So this is recorded with the next entries.
                index.gap = Some(log_id);
            }
        }
        // Raft's snapshot may be only in memory; files are removed only up to the checkpoint on disk.
        let durable = self.shared.checkpointed.load(Ordering::Acquire);
        if let Some(upto) = durable.checked_sub(1) {
            let _ = self.send(Job::Remove { last_index: upto.min(log_id.index) });
            self.wake_writer();
        }
        Ok(())
    }
}
