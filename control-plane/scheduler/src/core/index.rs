//! An index by labels, in both directions: from a selector to the labelled things that may match, and from labels to the selectors.

use super::model::Labels;
use super::work;
use skep_object::LabelSelector;
use skep_object::selector::Requirement;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;

/// How an entry is filed or searched. A search by labels finds entries that are filed by a selector, and the other way round.
#[derive(Clone, Copy)]
pub enum By<'a> {
    /// Labels in a namespace.
    Labels(&'a str, &'a Labels),
    /// A selector for one namespace, or for any.
    Selector(Option<&'a str>, &'a LabelSelector),
}

/// The hash of a namespace and a label, either of which may be "any". A collision only adds candidates.
type Bucket = u64;

#[derive(Debug)]
struct Entry<K, V> {
    key: Arc<K>,
    value: V,
    buckets: Vec<Bucket>,
}

/// Values by key, and by labels or selector. Labels are in a bucket each. A selector is in the buckets of one of its requirements.
#[derive(Debug)]
pub struct Index<K, V> {
    positions: HashMap<Arc<K>, usize>,
    entries: Vec<Option<Entry<K, V>>>,
    free: Vec<usize>,
    buckets: HashMap<Bucket, BTreeSet<usize>>,
    hasher: RandomState,
}

impl<K, V> Default for Index<K, V> {
    fn default() -> Self {
        let (positions, entries, free, buckets, hasher) = Default::default();
        Index { positions, entries, free, buckets, hasher }
    }
}

impl<K: Clone + Eq + Hash, V> Index<K, V> {
    /// Adds or replaces an entry.
    pub fn put(&mut self, key: &K, value: V, by: By<'_>) {
        self.remove(key);
        let position = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() - 1
        });
        let (key, buckets) = (Arc::new(key.clone()), self.buckets_of(by));
        for bucket in &buckets {
            self.buckets.entry(*bucket).or_default().insert(position);
        }
        self.positions.insert(key.clone(), position);
        self.entries[position] = Some(Entry { key, value, buckets });
    }

    /// The value of a key.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Some(&mut self.entries[*self.positions.get(key)?].as_mut()?.value)
    }

    /// Removes an entry.
    pub fn remove(&mut self, key: &K) {
        let Some(position) = self.positions.remove(key) else { return };
        self.free.push(position);
        for bucket in self.entries[position].take().into_iter().flat_map(|entry| entry.buckets) {
            let Some(positions) = self.buckets.get_mut(&bucket) else { continue };
            positions.remove(&position);
            if positions.is_empty() {
                self.buckets.remove(&bucket);
            }
        }
    }

    /// Whether nothing is left of any entry.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty() && self.buckets.is_empty()
    }

    /// The entries that may match, each once. The caller has to compare selector and namespace.
    pub fn candidates(&self, by: By<'_>) -> Vec<(&K, &V)> {
        if self.is_empty() {
            return Vec::new();
        }
        let buckets = self.buckets_of(by).into_iter().filter_map(|bucket| self.buckets.get(&bucket));
        let mut positions: Vec<usize> = buckets.flatten().copied().collect();
        positions.sort_unstable();
        positions.dedup();
        work::visit(positions.len());
        let entries = positions.into_iter().filter_map(|position| self.entries[position].as_ref());
        entries.map(|entry| (&*entry.key, &entry.value)).collect()
    }

    fn buckets_of(&self, by: By<'_>) -> Vec<Bucket> {
        let bucket =
            |namespace: Option<&str>, label: Option<(&str, &str)>| self.hasher.hash_one((namespace, label));
        match by {
            By::Labels(namespace, labels) => {
                let labels = labels.iter().map(|(key, value)| Some((&**key, &**value))).chain([None]);
                labels.flat_map(|label| [bucket(Some(namespace), label), bucket(None, label)]).collect()
            }
            By::Selector(namespace, selector) => {
                let required = selector.0.iter().filter_map(|requirement| match requirement {
                    Requirement::In(key, values) => {
                        Some(values.iter().map(|value| bucket(namespace, Some((key, value)))).collect())
                    }
                    _ => None,
                });
                let size = |buckets: &Vec<Bucket>| -> usize {
                    buckets.iter().filter_map(|bucket| self.buckets.get(bucket)).map(BTreeSet::len).sum()
                };
                required.min_by_key(size).unwrap_or_else(|| vec![bucket(namespace, None)])
            }
        }
    }
}
