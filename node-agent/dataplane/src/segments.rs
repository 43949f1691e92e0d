//! TCP payload of single pods: loads the programs that report it, and reads the ring buffer `SEGMENTS`. A node without such pods has
//! neither programs nor maps.

use std::fmt;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use aya::EbpfLoader;
use aya::maps::{Array, HashMap, Map, MapData, RingBuf};
use skep_abi::limits;
use skep_abi::segment::{Ends, Observed, Segment};

use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open};
use crate::pins::{CALL_HOOKS, MAPS, Pins, replace_pin, unpin};
use crate::{batch, programs};

/// The maps that only these programs use, with their sizes.
const OWN_MAPS: [(&str, u32); 3] =
    [("SEGMENTS", limits::SEGMENTS), ("OBSERVED", limits::OBSERVED), ("SEGMENTS_LOST", 1)];

/// Loads and pins the programs. Maps that are pinned already are kept.
fn load(pins: &Pins, object: &Path) -> Result<()> {
    let bytes = fs::read(object).map_err(|source| Error::Object { path: object.to_owned(), source })?;
    let mut loader = EbpfLoader::new();
    loader.btf(None);
    for name in MAPS {
        loader.map_pin_path(name, pins.map(name));
    }
    for (name, size) in OWN_MAPS {
        loader.map_pin_path(name, pins.map(name)).map_max_entries(name, size);
    }
    let mut ebpf = loader.load(&bytes)?;
    let loaded = programs::load_all(&mut ebpf, &CALL_HOOKS.iter().collect::<Vec<_>>());
    loaded.into_iter().try_for_each(|(hook, fd)| replace_pin(&fd?, &pins.program(hook.program)))
}

/// See [`crate::Dataplane::remove_segments`].
pub(crate) fn remove(pins: &Pins) -> Result<()> {
    let programs = CALL_HOOKS.iter().map(|hook| pins.program(hook.program));
    programs.chain(OWN_MAPS.map(|(name, _)| pins.map(name))).try_for_each(|pin| unpin(&pin).map(drop))
}

/// Segments that the programs report, see [`crate::Dataplane::segments`]. Its descriptor wakes up a reader when many wait.
pub struct Segments {
    records: RingBuf<MapData>,
    connections: HashMap<MapData, Raw<Ends>, Raw<Observed>>,
    lost: Array<MapData, u64>,
    /// The part of the lost segments that was returned.
    reported: u64,
}

impl Segments {
    pub(crate) fn open(pins: &Pins, object: &Path) -> Result<Self> {
        // Loading another object removes the pins of these programs.
        if !CALL_HOOKS.iter().all(|hook| pins.program(hook.program).exists()) {
            load(pins, object)?;
        }
        let lost: Array<MapData, u64> = open!(pins, "SEGMENTS_LOST", Array);
        Ok(Self {
            records: open!(pins, "SEGMENTS", RingBuf),
            connections: open!(pins, "OBSERVED", LruHashMap),
            reported: lost.get(&0, 0).map_err(map_error("SEGMENTS_LOST"))?,
            lost,
        })
    }

    /// Passes at most `limit` segments with their payload to `each`, which returns whether it wants more of their connection. Returns
    /// whether all were read.
    pub fn read(&mut self, limit: usize, mut each: impl FnMut(&Segment, &[u8]) -> bool) -> bool {
        for _ in 0..limit {
            let Some(record) = self.records.next() else { return true };
            let Some((head, rest)) = record.split_at_checked(size_of::<Segment>()) else { continue };
            let segment = batch::read::<Segment>(head);
            let Some(payload) = rest.get(..segment.length as usize) else { continue };
            if !each(&segment, payload)
                && let Ok(Raw(known)) = self.connections.get(&Raw(segment.ends), 0)
                && known.origin == segment.origin
            {
                // After a failure, the next segment causes another attempt.
                let _ =
                    self.connections.insert(Raw(segment.ends), Raw(Observed { is_ignored: 1, ..known }), 0);
            }
        }
        false
    }

    /// Number of segments since the last call that are missing, because the buffer was full.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn take_lost(&mut self) -> Result<u64> {
        let lost = self.lost.get(&0, 0).map_err(map_error("SEGMENTS_LOST"))?;
        Ok(lost.wrapping_sub(std::mem::replace(&mut self.reported, lost)))
    }
}

impl AsFd for Segments {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.records.as_fd()
    }
}

impl fmt::Debug for Segments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Segments")
    }
}
