//! The results that Gateways and Ingresses contribute to.

use crate::Key;
use crate::table::Table;
use skep_object::names::dns1123_subdomain;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Outputs {
    pub(crate) table: Table,
    /// The Secrets and ConfigMaps that gateway pods need, by the object that names them.
    references: BTreeMap<Key, Box<[Key]>>,
    /// The same the other way round; each list is sorted.
    pub(crate) readers: BTreeMap<Key, Vec<Key>>,
    /// The result of the current update.
    pub(crate) changed: BTreeSet<Key>,
}

impl Outputs {
    pub(crate) fn refer(&mut self, from: &Key, mut to: Vec<Key>) {
        // No object has another name, which would change the meaning of a field selector.
        to.retain(|key| dns1123_subdomain(&key.name.name, false).is_empty());
        to.sort();
        to.dedup();
        if self.references.get(from).map_or(&[][..], |old| old) == to {
            return;
        }
        for old in self.references.remove(from).unwrap_or_default() {
            if let Some(readers) = self.readers.get_mut(&old)
                && let Ok(at) = readers.binary_search(from)
            {
                readers.remove(at);
                if readers.is_empty() {
                    self.readers.remove(&old);
                }
            }
            self.changed.insert(old);
        }
        for new in &to {
            let readers = self.readers.entry(new.clone()).or_insert_with(|| Vec::with_capacity(1));
            readers.insert(readers.partition_point(|other| other < from), from.clone());
            self.changed.insert(new.clone());
        }
        if !to.is_empty() {
            self.references.insert(from.clone(), to.into());
        }
    }
}
