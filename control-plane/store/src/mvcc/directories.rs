//! When each directory of keys was last changed. Unlike the history, this is small enough for checkpoints, so it shows also after a restart
//! that a watch has missed nothing.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::types::Revision;

/// The directory of a key ends with this many slashes: `/a/b/c/`.
const SLASHES: usize = 4;
/// Maximum number of directories; beyond it, all are forgotten.
const MAX_DIRECTORIES: usize = 4096;

fn directory(key: &[u8]) -> Option<&[u8]> {
    let (end, _) = key.iter().enumerate().filter(|(_, byte)| **byte == b'/').nth(SLASHES - 1)?;
    key.get(..=end)
}

/// The revision of the last change in each directory, deletions included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LastChanges {
    /// The directories that are not listed have not changed after this revision.
    pub(crate) others: Revision,
    pub(crate) by_directory: BTreeMap<Bytes, Revision>,
}

impl LastChanges {
    /// For a state of which only the revision is known.
    pub(crate) fn unknown(revision: Revision) -> Self {
        LastChanges { others: revision, by_directory: BTreeMap::new() }
    }

    pub(super) fn record(&mut self, key: &[u8], revision: Revision) {
        let Some(directory) = directory(key) else { return };
        if let Some(last) = self.by_directory.get_mut(directory) {
            *last = revision;
        } else if self.by_directory.len() < MAX_DIRECTORIES {
            self.by_directory.insert(Bytes::copy_from_slice(directory), revision);
        } else {
            *self = LastChanges::unknown(revision);
        }
    }

    /// A revision after which no key with this prefix has changed; none if the prefix is shorter than a directory.
    pub(super) fn of(&self, prefix: &[u8]) -> Option<Revision> {
        Some(self.by_directory.get(directory(prefix)?).copied().unwrap_or(self.others))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_directories_is_limited_and_no_change_is_missed() {
        let mut changes = LastChanges::unknown(0);
        let count = MAX_DIRECTORIES as u64 + 10;
        (1..=count).for_each(|n| changes.record(format!("/a/b/{n}/key").as_bytes(), n));
        assert!(changes.by_directory.len() <= MAX_DIRECTORIES);
        assert!((1..=count).all(|n| changes.of(format!("/a/b/{n}/").as_bytes()) >= Some(n)));
        assert_eq!(changes.of(b"/a/b/"), None);
    }
}
