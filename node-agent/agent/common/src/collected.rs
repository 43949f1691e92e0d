//! A collection of the API as values that hold only what is needed of its objects.

use skep_client::{Change, Client, Collection, CollectionUpdate, Follower, ListOptions, WatchEvent};
use skep_object::Object;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of objects in a page of a list, which bounds the memory for complete pods.
const PAGE: usize = 500;

/// Follows all objects of a collection.
pub fn in_pages(client: &Arc<dyn Client>, collection: Collection) -> Follower {
    Follower::new(client.clone(), collection, ListOptions { limit: PAGE, ..ListOptions::default() })
}

/// Values by the namespace and name of their objects.
pub struct Collected<T> {
    values: BTreeMap<Box<str>, T>,
    /// Values of a list whose last page is not known yet.
    listed: BTreeMap<Box<str>, T>,
    /// Whether a list was complete once.
    pub is_complete: bool,
}

impl<T> Default for Collected<T> {
    fn default() -> Self {
        Self { values: BTreeMap::new(), listed: BTreeMap::new(), is_complete: false }
    }
}

impl<T: PartialEq> Collected<T> {
    /// Applies an update; returns whether that makes a difference. `read` returns the value of an object, if it has one.
    pub fn apply(
        &mut self,
        update: CollectionUpdate,
        mut read: impl FnMut(&Arc<Object>) -> Option<T>,
    ) -> bool {
        match update {
            CollectionUpdate::Page { items, is_first, is_last } => {
                if is_first {
                    self.listed.clear();
                }
                self.listed.extend(items.iter().filter_map(|object| Some((key(object), read(object)?))));
                if !is_last {
                    return false;
                }
                let listed = std::mem::take(&mut self.listed);
                let differs = !self.is_complete || self.values != listed;
                (self.values, self.is_complete) = (listed, true);
                differs
            }
            CollectionUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                self.set(&object, read(&object))
            }
            CollectionUpdate::Event(WatchEvent::Deleted(object)) => self.set(&object, None),
            CollectionUpdate::Event(WatchEvent::Bookmark { .. }) => false,
        }
    }

    /// Applies a change that an informer reports; returns whether that makes a difference.
    pub fn change(&mut self, change: &Change, mut read: impl FnMut(&Arc<Object>) -> Option<T>) -> bool {
        change.latest().is_some_and(|object| self.set(object, change.new.as_ref().and_then(&mut read)))
    }

    fn set(&mut self, object: &Object, value: Option<T>) -> bool {
        let key = key(object);
        if self.values.get(&key) == value.as_ref() {
            return false;
        }
        match value {
            Some(value) => drop(self.values.insert(key, value)),
            None => drop(self.values.remove(&key)),
        }
        true
    }

    /// Records that the resource does not exist; returns whether that makes a difference.
    pub fn set_absent(&mut self) -> bool {
        let differs = !self.is_complete || !self.values.is_empty();
        *self = Self { is_complete: true, ..Self::default() };
        differs
    }
}

impl<T> Collected<T> {
    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &T> + Clone {
        self.values.values()
    }

    /// All values with the names of their objects, which are cluster-scoped.
    pub fn named(&self) -> impl Iterator<Item = (&str, &T)> {
        self.values.iter().map(|(name, value)| (&**name, value))
    }

    /// The value of a cluster-scoped object.
    pub fn by_name(&self, name: &str) -> Option<&T> {
        self.values.get(name)
    }

    /// The value of an object.
    pub fn get(&self, namespace: &str, name: &str) -> Option<&T> {
        self.values.get(format!("{namespace}/{name}").as_str())
    }

    /// Number of values.
    #[expect(clippy::len_without_is_empty, reason = "only reports count the values")]
    pub fn len(&self) -> usize {
        self.values.len()
    }
}

fn key(object: &Object) -> Box<str> {
    object.meta().key().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn object(name: &str, revision: u64) -> Arc<Object> {
        let tree = json!({"apiVersion": "v1", "kind": "X", "metadata": {"namespace": "d", "name": name}});
        Arc::new(Object::from_value(tree, revision, &[]).unwrap())
    }

    #[test]
    fn a_new_list_replaces_the_values_when_it_is_complete() {
        let read = |object: &Arc<Object>| Some(object.revision()).filter(|revision| *revision > 1);
        let page = |items: &[(&str, u64)], is_first, is_last| CollectionUpdate::Page {
            items: items.iter().map(|(name, revision)| object(name, *revision)).collect(),
            is_first,
            is_last,
        };
        let mut all = Collected::default();
        assert!(!all.apply(page(&[("a", 2)], true, false), read) && all.len() == 0);
        // The list was interrupted and begins again.
        assert!(!all.apply(page(&[("b", 3), ("hidden", 1)], true, false), read));
        assert!(all.apply(page(&[("c", 4)], false, true), read));
        assert_eq!(all.values().copied().collect::<Vec<_>>(), [3, 4]);
        assert!(!all.apply(page(&[("b", 3), ("c", 4)], true, true), read), "the same values");
        assert!(all.apply(CollectionUpdate::Event(WatchEvent::Deleted(object("b", 9))), read));
        assert!(!all.apply(CollectionUpdate::Event(WatchEvent::Added(object("hidden", 1))), read));
        assert!(all.apply(CollectionUpdate::Event(WatchEvent::Modified(object("c", 1))), read));
        assert_eq!(all.len(), 0);
    }

    #[test]
    fn an_empty_list_makes_a_difference_once() {
        let page = || CollectionUpdate::Page { items: Vec::new(), is_first: true, is_last: true };
        let mut all = Collected::<()>::default();
        assert!(all.apply(page(), |_| None) && !all.apply(page(), |_| None));
        let mut absent = Collected::<()>::default();
        assert!(absent.set_absent() && !absent.set_absent() && absent.is_complete);
    }
}
