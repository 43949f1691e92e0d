//! What has changed for a key since its last round, so that the next round can leave everything else as it is.

use crate::runtime::Key;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};

/// Names of pods or nodes.
pub(crate) type Names = BTreeSet<Box<str>>;

/// For each key, the result `T` of its last round and the names of what has changed since that round began.
///
/// A round calls [`take`](Self::take) before it reads the informers, and [`settle`](Self::settle) if it has left nothing to do. After any
/// other round, such as one that fails, the next one plans everything.
pub(crate) struct Changes<T>(Mutex<HashMap<Key, (Option<T>, Names)>>);

impl<T> Default for Changes<T> {
    fn default() -> Self {
        Changes(Mutex::default())
    }
}

impl<T> Changes<T> {
    /// Records a change. Before the first round of a key, none is needed.
    pub(crate) fn note(&self, key: &Key, name: &str) {
        if let Some((_, names)) = self.0.lock().get_mut(key) {
            names.insert(name.into());
        }
    }

    /// Begins a round. Returns the result of the last one and the changes; `None` if everything must be planned.
    pub(crate) fn take(&self, key: &Key) -> Option<(T, Names)> {
        let (result, names) = self.0.lock().insert(key.clone(), (None, Names::new()))?;
        Some((result?, names))
    }

    /// Ends a round after which only further changes need work.
    pub(crate) fn settle(&self, key: &Key, result: T) {
        if let Some((last, _)) = self.0.lock().get_mut(key) {
            *last = Some(result);
        }
    }

    /// Forgets a key whose object is deleted or no longer managed.
    pub(crate) fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_settled_round_is_continued_with_the_changes_since_its_beginning() {
        let (changes, key) = (Changes::default(), Key::new("d", "s"));
        changes.note(&key, "before");
        assert_eq!(changes.take(&key), None);
        changes.note(&key, "during");
        changes.settle(&key, 1);
        changes.note(&key, "later");
        assert_eq!(changes.take(&key), Some((1, Names::from(["during".into(), "later".into()]))));
        assert_eq!(changes.take(&key), None, "the last round has failed");
        changes.settle(&key, 2);
        changes.forget(&key);
        assert_eq!(changes.take(&key), None);
    }
}
