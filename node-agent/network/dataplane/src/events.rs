//! Reads single events about connections from the ring buffer `EVENTS`.

use std::fmt;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aya::maps::{Array, Map, MapData, RingBuf};
use skep_abi::capture::DroppedPacket;
use skep_abi::{Event, limits};

use crate::batch;
use crate::error::{Error, Result};
use crate::maps::{map_error, open};
use crate::pins::{Pins, syscall};

/// Events from now on, see [`crate::Dataplane::events`]. The file descriptor is readable when there is one.
pub struct Events {
    records: MapData,
    omissions: Array<MapData, u64>,
    /// The part of the omissions that was returned.
    reported: u64,
    packets: Vec<DroppedPacket>,
    _reader: Reader,
}

/// The right to read, which one reader has at a time: each record is read once.
struct Reader(Arc<AtomicBool>);

impl Reader {
    fn new(is_read: &Arc<AtomicBool>) -> Result<Self> {
        if is_read.swap(true, Ordering::AcqRel) {
            return Err(Error::Invalid("the events of connections are already being read".to_owned()));
        }
        Ok(Self(Arc::clone(is_read)))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl Events {
    /// `is_read` tells whether there is another reader.
    pub(crate) fn open(pins: &Pins, is_read: &Arc<AtomicBool>) -> Result<Self> {
        let reader = Reader::new(is_read)?;
        let mut events = Self {
            records: MapData::from_pin(pins.map("EVENTS")).map_err(map_error("EVENTS"))?,
            omissions: open!(pins, "OMITTED", Array),
            reported: 0,
            packets: Vec::new(),
            _reader: reader,
        };
        events.read(&mut drop)?;
        events.take_omitted()?;
        Ok(events)
    }

    /// Passes on the events that wait, the oldest first. The buffer is mapped only during the call, since the mapping counts as 2 MiB of
    /// the process's memory.
    ///
    /// # Errors
    /// When the buffer cannot be mapped.
    pub fn read(&mut self, each: &mut dyn FnMut(Event)) -> Result<()> {
        let fd = self.as_fd().try_clone_to_owned().map_err(syscall("dup", "EVENTS"))?;
        let records = MapData::from_fd(fd).and_then(|data| RingBuf::try_from(Map::RingBuf(data)));
        let mut records = records.map_err(map_error("EVENTS"))?;
        self.packets = Vec::new();
        // At most a full buffer, even if the programs write faster than this reads.
        for _ in 0..limits::EVENTS as usize / size_of::<Event>() {
            let Some(record) = records.next() else { break };
            // Programs of an earlier version may have left records of another size.
            if record.len() == size_of::<Event>() {
                each(batch::read(&record));
            } else if record.len() == size_of::<DroppedPacket>() {
                self.packets.push(batch::read(&record));
            }
        }
        Ok(())
    }

    /// The packets for [captures](crate::Dataplane::capture) that the last [`Events::read`] has found.
    pub fn take_packets(&mut self) -> Vec<DroppedPacket> {
        std::mem::take(&mut self.packets)
    }

    /// Number of events since the last call that are missing, because they were not read in time or exceeded a quota.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn take_omitted(&mut self) -> Result<u64> {
        let omitted = self.omissions.get(&0, 0).map_err(map_error("OMITTED"))?;
        Ok(omitted.wrapping_sub(std::mem::replace(&mut self.reported, omitted)))
    }
}

impl AsFd for Events {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.records.fd().as_fd()
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Events")
    }
}
