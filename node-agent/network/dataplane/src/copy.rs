//! Copies the entries of a map to its replacement while programs use both: first with only the old map in use,
//! repeatedly, then with the new map in use. Each pass copies what was written to the old map since the last one.

use std::collections::HashMap;
use std::os::fd::OwnedFd;

use crate::error::Result;
use crate::layouts::{Convert, convert};
use crate::pins::syscall;
use crate::raw_map::RawMap;
use crate::sys;

/// `BPF_ANY`: replaces an existing entry.
const ANY: u64 = 0;
/// `BPF_NOEXIST`: keeps an existing entry.
const NO_EXIST: u64 = 1;

/// Which programs are attached during a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InUse {
    /// Only programs of the old map.
    Old,
    /// Programs of the new map, whose entries take precedence over copied ones.
    New,
}

/// Result of one pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PassResult {
    /// Entries written.
    pub(crate) written: usize,
    /// Entries that did not fit into the new map.
    pub(crate) refused: usize,
}

/// A map whose entries are copied to another one.
pub(crate) struct MapCopy {
    from: RawMap,
    to: RawMap,
    steps: Vec<Convert>,
    /// Entries that earlier passes copied, in the format of the new map.
    done: HashMap<Vec<u8>, Vec<u8>>,
}

impl MapCopy {
    /// Copies from one map to another, with each entry converted by all of `steps`, in this order.
    pub(crate) fn new(name: &'static str, from: OwnedFd, to: OwnedFd, steps: Vec<Convert>) -> Result<Self> {
        let (from, to) = (RawMap::new(name, from)?, RawMap::new(name, to)?);
        Ok(Self { from, to, steps, done: HashMap::new() })
    }

    /// Its name.
    pub(crate) const fn name(&self) -> &'static str {
        self.to.name()
    }

    /// Copies entries that are new or changed since the last pass.
    pub(crate) fn pass(&mut self, in_use: InUse) -> Result<PassResult> {
        let mut result = PassResult::default();
        for (key, value) in self.from.entries()? {
            let Some((key, value)) = self.converted(&key, &value) else { continue };
            let known = self.done.get(&key);
            if known == Some(&value) {
                continue;
            }
            let flags = match (in_use, known) {
                (InUse::Old, _) => ANY,
                (InUse::New, None) => NO_EXIST,
                (InUse::New, Some(known)) => {
                    let now = sys::lookup(self.to.fd(), &key, self.to.width())
                        .map_err(syscall("BPF_MAP_LOOKUP_ELEM", self.name()))?;
                    if now.as_ref() != Some(known) {
                        continue;
                    }
                    ANY
                }
            };
            match sys::update(self.to.fd(), &key, &value, flags) {
                Ok(()) => result.written += 1,
                Err(e) if e.raw_os_error() == Some(libc::EEXIST) => {}
                Err(e) if e.raw_os_error() == Some(libc::E2BIG) => result.refused += 1,
                Err(e) => return Err(syscall("BPF_MAP_UPDATE_ELEM", self.name())(e)),
            }
            self.done.insert(key, value);
        }
        Ok(result)
    }

    /// An entry in the format of the new map.
    fn converted(&self, key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let size = self.from.def().value_size as usize;
        let mut new_key = None;
        let mut new_value = Vec::with_capacity(self.to.width());
        let each = self.to.width() / self.to.values();
        for one in value.chunks(self.from.width() / self.from.values()).take(self.to.values()) {
            let (key, value) = convert(&self.steps, key, one.get(..size)?)?;
            new_value.extend_from_slice(&value);
            new_value.resize(new_value.len().next_multiple_of(each), 0);
            new_key = Some(key);
        }
        let fits = new_value.len() == self.to.width()
            && new_key.as_ref().is_some_and(|key| key.len() == self.to.def().key_size as usize);
        fits.then_some((new_key?, new_value))
    }
}
