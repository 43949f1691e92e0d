//! HTTP/1 messages of single pods: attaches the programs that report them, and reads the ring buffer `HTTP_MESSAGES`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use aya::maps::{Array, Map, MapData, RingBuf};
use skep_abi::HttpMessage;

use crate::error::{Error, Result};
use crate::maps::{map_error, open};
use crate::pins::{AttachPoint, CALL_HOOKS, HOOKS, Pins, file};
use crate::{attach, batch};

/// What the programs report of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// HTTP/1 messages.
    Http,
    /// Those, and the segments of other protocols. It needs [`crate::Dataplane::segments`] first.
    Calls,
}

/// See [`crate::Dataplane::observe`].
pub(crate) fn sync(pins: &Pins, cgroups: &BTreeMap<PathBuf, Observation>) -> Result<()> {
    let mut current = BTreeSet::new();
    let mut failure = None;
    for (path, observation) in cgroups {
        // The pod may have terminated.
        let Ok(cgroup) = fs::metadata(path) else { continue };
        let hooks = if *observation == Observation::Calls { CALL_HOOKS } else { HOOKS };
        for hook in hooks.iter().filter(|hook| matches!(hook.point, AttachPoint::PodCgroup(_))) {
            let link = pins.http_link(cgroup.ino(), hook);
            let attached = if pins.program(hook.program).exists() {
                attach::cgroup(pins, hook, &link, path).map(drop)
            } else {
                let reason = "the kernel has refused it; the agent's log says why".to_owned();
                Err(Error::Program { name: hook.program.to_owned(), reason })
            };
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

/// Messages that the programs report, see [`crate::Dataplane::http_messages`]. `next` does not wait: it returns `None` if
/// there is no message.
pub struct HttpMessages {
    records: RingBuf<MapData>,
    omissions: Array<MapData, u64>,
    /// The part of the omissions that was returned.
    reported: u64,
}

impl HttpMessages {
    pub(crate) fn open(pins: &Pins) -> Result<Self> {
        let omissions: Array<MapData, u64> = open!(pins, "HTTP_OMITTED", Array);
        Ok(Self {
            records: open!(pins, "HTTP_MESSAGES", RingBuf),
            reported: omissions.get(&0, 0).map_err(map_error("HTTP_OMITTED"))?,
            omissions,
        })
    }

    /// Number of messages since the last call that are missing, because the buffer was full.
    ///
    /// # Errors
    /// When a map cannot be read.
    pub fn take_omitted(&mut self) -> Result<u64> {
        let omitted = self.omissions.get(&0, 0).map_err(map_error("HTTP_OMITTED"))?;
        Ok(omitted.wrapping_sub(std::mem::replace(&mut self.reported, omitted)))
    }
}

impl Iterator for HttpMessages {
    type Item = HttpMessage;

    fn next(&mut self) -> Option<HttpMessage> {
        loop {
            let record = self.records.next()?;
            // Programs of another version may have left records of another size.
            if record.len() == size_of::<HttpMessage>() {
                return Some(batch::read::<HttpMessage>(&record));
            }
        }
    }
}

impl fmt::Debug for HttpMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HttpMessages")
    }
}
