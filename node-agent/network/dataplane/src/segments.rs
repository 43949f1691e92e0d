//! TCP connections of single pods: loads and attaches the programs that follow them, and reads the ring buffer `SEGMENTS`. A node without
//! such pods has neither programs nor maps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use aya::EbpfLoader;
use aya::maps::{Array, HashMap, Map, MapData, RingBuf};
use skep_abi::limits;
use skep_abi::segment::{Ends, Hint, Segment, flags, part};

use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open};
use crate::pins::{CALL_HOOKS, MAPS, Pins, file, replace_pin, unpin};
use crate::{attach, batch, programs, turns};

/// What the programs report of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The segments of HTTP/1.
    Http,
    /// Those of all protocols, and turns.
    Calls,
}

/// The maps that only these programs use, with their sizes. The first two are shared with the programs of other versions.
pub(crate) const OWN_MAPS: [(&str, u32); 5] = [
    ("SEGMENTS", limits::SEGMENTS),
    ("SEGMENTS_LOST", 1),
    ("FOLLOWED", limits::FOLLOWED),
    ("HINTS", limits::HINTS),
    ("TURNS", limits::TURNS),
];
/// Skipping fewer bytes than this is not worth a system call.
const WORTH_SKIPPING: u32 = 32 << 10;

/// Removes the pins of these maps.
fn unpin_maps(pins: &Pins, maps: &[(&str, u32)]) -> Result<()> {
    maps.iter().try_for_each(|(name, _)| unpin(&pins.map(name)).map(drop))
}

/// Loads and pins the programs. What those of another object know of connections is dropped, so its shape may change with any version.
fn load(pins: &Pins, object: &Path) -> Result<()> {
    let bytes = fs::read(object).map_err(|source| Error::Object { path: object.to_owned(), source })?;
    unpin_maps(pins, &OWN_MAPS[2..])?;
    let mut loader = EbpfLoader::new();
    loader.btf(None);
    for name in MAPS {
        loader.map_pin_path(name, pins.map(name));
    }
    for (name, size) in OWN_MAPS {
        loader.map_pin_path(name, pins.map(name)).map_max_entries(name, size);
    }
    let mut ebpf = loader.load(&bytes)?;
    turns::prepare(pins)?;
    let loaded = programs::load_all(&mut ebpf, &CALL_HOOKS.iter().collect::<Vec<_>>());
    loaded.into_iter().try_for_each(|(hook, fd)| replace_pin(&fd?, &pins.program(hook.program)))
}

/// See [`crate::Dataplane::remove_segments`].
pub(crate) fn remove(pins: &Pins) -> Result<()> {
    CALL_HOOKS.iter().try_for_each(|hook| unpin(&pins.program(hook.program)).map(drop))?;
    unpin_maps(pins, &OWN_MAPS)
}

/// See [`crate::Dataplane::observe`].
pub(crate) fn attach(pins: &Pins, cgroups: &BTreeMap<PathBuf, Observation>) -> Result<()> {
    let mut current = BTreeSet::new();
    let mut failure = None;
    let (of_http, of_calls) = CALL_HOOKS.split_at(2);
    for (path, observation) in cgroups {
        // The pod may have terminated.
        let Ok(cgroup) = fs::metadata(path) else { continue };
        for hook in if *observation == Observation::Calls { of_calls } else { of_http } {
            let link = pins.http_link(cgroup.ino(), hook);
            let attached = attach::cgroup(pins, hook, &link, path);
            current.insert(link);
            failure = attached.err().filter(|_| path.exists()).or(failure);
        }
    }
    let dir = pins.links();
    for entry in fs::read_dir(&dir).map_err(file("cannot list", &dir))? {
        let link = entry.map_err(file("cannot list", &dir))?.path();
        if Pins::is_http_link(&link) && !current.contains(&link) {
            attach::remove_link(&link)?;
        }
    }
    failure.map_or(Ok(()), Err)
}

/// Whether a hint would change much of what the programs report after this segment.
fn is_worth_writing(hint: &Hint, segment: &Segment) -> bool {
    let has_heads = segment.flags & flags::HEADS != 0;
    let until = hint.skip_until[usize::from(segment.flags & flags::SENT != 0)];
    let skipped = until.wrapping_sub(segment.seq.wrapping_add(segment.length));
    segment.flags & flags::LAST == 0
        && match hint.part as u8 {
            part::NOTHING => true,
            part::HEADS => !has_heads,
            part::ALL => has_heads || until != 0 && (WORTH_SKIPPING..1 << 31).contains(&skipped),
            _ => false,
        }
}

/// Segments that the programs report, see [`crate::Dataplane::segments`]. Its descriptor wakes up a reader when many wait.
pub struct Segments {
    records: RingBuf<MapData>,
    hints: HashMap<MapData, Raw<Ends>, Raw<Hint>>,
    /// The counters of lost segments of HTTP/1 and of other protocols, each with the part that was returned.
    lost: [(Array<MapData, u64>, u64); 2],
}

impl Segments {
    pub(crate) fn open(pins: &Pins, object: &Path) -> Result<Self> {
        // Loading another object removes the pins of these programs.
        if !CALL_HOOKS.iter().all(|hook| pins.program(hook.program).exists()) {
            load(pins, object)?;
        }
        let mut segments = Self {
            records: open!(pins, "SEGMENTS", RingBuf),
            hints: open!(pins, "HINTS", LruHashMap),
            lost: [(open!(pins, "HTTP_OMITTED", Array), 0), (open!(pins, "SEGMENTS_LOST", Array), 0)],
        };
        segments.take_lost()?;
        Ok(segments)
    }

    /// Passes at most `limit` segments with their payload to `each`, which returns what it needs of their connection from now on; the
    /// default changes nothing. Returns whether all were read.
    pub fn read(&mut self, limit: usize, mut each: impl FnMut(&Segment, &[u8]) -> Hint) -> bool {
        // The segments that wait are older than a hint, and would cause it again.
        let mut written = std::collections::HashMap::new();
        for _ in 0..limit {
            let Some(record) = self.records.next() else { return true };
            let Some((head, rest)) = record.split_at_checked(size_of::<Segment>()) else { continue };
            let segment = batch::read::<Segment>(head);
            let Some(payload) = rest.get(..segment.length as usize) else { continue };
            let hint = Hint { origin: segment.origin, ..each(&segment, payload) };
            if is_worth_writing(&hint, &segment) && written.insert(segment.ends, hint) != Some(hint) {
                // After a failure, a later segment causes another attempt.
                let _ = self.hints.insert(Raw(segment.ends), Raw(hint), 0);
            }
        }
        false
    }

    /// Numbers of segments since the last call that are missing, because the buffer was full: of HTTP/1, and of other protocols.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn take_lost(&mut self) -> Result<(u64, u64)> {
        let take = |(counter, returned): &mut (Array<MapData, u64>, u64), name| -> Result<u64> {
            let lost = counter.get(&0, 0).map_err(map_error(name))?;
            Ok(lost.wrapping_sub(std::mem::replace(returned, lost)))
        };
        let [http, others] = &mut self.lost;
        Ok((take(http, "HTTP_OMITTED")?, take(others, "SEGMENTS_LOST")?))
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
