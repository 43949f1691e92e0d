//! The objects of an informer, by namespace and name and by the values of labels.
//!
//! Agents keep all Services and EndpointSlices of a cluster, so the size of the keys matters: a namespace is stored once, and objects with
//! the same value of a label have no set of their own, which would take 200 bytes for what is mostly one name.

use skep_object::Object;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Value of a label, and name of an object that has it.
type LabelEntry = (Box<str>, Box<str>);

/// The objects of one namespace.
#[derive(Default)]
struct Namespace {
    by_name: BTreeMap<Box<str>, Arc<Object>>,
    /// Indexes of the labels that were looked up in this namespace.
    by_label: BTreeMap<&'static str, BTreeSet<LabelEntry>>,
}

fn label_entry(object: &Object, label: &str) -> Option<LabelEntry> {
    let meta = object.meta();
    Some((meta.labels.get(label)?.clone(), meta.name.clone()))
}

impl Namespace {
    /// Updates the indexes after a change of an object.
    fn update_indexes(&mut self, old: Option<&Object>, new: Option<&Object>) {
        for (label, index) in &mut self.by_label {
            let [before, after] = [old, new].map(|version| version?.meta().labels.get(*label));
            if before == after {
                continue;
            }
            if let Some(entry) = old.and_then(|old| label_entry(old, label)) {
                index.remove(&entry);
            }
            index.extend(new.and_then(|new| label_entry(new, label)));
        }
    }
}

/// Objects, ordered by namespace and name.
#[derive(Default)]
pub(super) struct Objects {
    /// None of them is empty.
    namespaces: BTreeMap<Box<str>, Namespace>,
}

impl Objects {
    /// Adds or replaces an object; returns its former version.
    pub(super) fn insert(&mut self, object: &Arc<Object>) -> Option<Arc<Object>> {
        let meta = object.meta();
        let namespace = self.namespaces.entry(meta.namespace.clone()).or_default();
        let old = namespace.by_name.insert(meta.name.clone(), object.clone());
        namespace.update_indexes(old.as_deref(), Some(object));
        old
    }

    pub(super) fn remove(&mut self, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let objects = self.namespaces.get_mut(namespace)?;
        let old = objects.by_name.remove(name)?;
        objects.update_indexes(Some(&old), None);
        if objects.by_name.is_empty() {
            self.namespaces.remove(namespace);
        }
        Some(old)
    }

    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<&Arc<Object>> {
        self.namespaces.get(namespace)?.by_name.get(name)
    }

    pub(super) fn count(&self) -> usize {
        self.namespaces.values().map(|namespace| namespace.by_name.len()).sum()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.namespaces.values().flat_map(|namespace| namespace.by_name.values())
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.namespaces.get(namespace).into_iter().flat_map(|namespace| namespace.by_name.values())
    }

    /// The objects of a namespace whose `label` has this value, by name. The first call with a namespace and label creates an index.
    pub(super) fn labelled(&mut self, namespace: &str, label: &'static str, value: &str) -> Vec<Arc<Object>> {
        let Some(Namespace { by_name, by_label }) = self.namespaces.get_mut(namespace) else {
            return Vec::new();
        };
        let index = by_label
            .entry(label)
            .or_insert_with(|| by_name.values().filter_map(|object| label_entry(object, label)).collect());
        let entries = index.range((value.into(), "".into())..).take_while(|(other, _)| **other == *value);
        entries.filter_map(|(_, name)| by_name.get(name).cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn index_agrees_with_the_labels_after_any_three_changes() {
        // A name in a namespace, and what happens to it: a label with one of two values, no label, or its removal.
        let change = |number: usize| {
            let (namespace, name) = [("d", "a"), ("d", "b"), ("e", "a")][number % 3];
            let labels =
                [json!({"app": "web"}), json!({"app": "web-2"}), json!({})].into_iter().nth(number / 3);
            (namespace, name, labels)
        };
        for changes in 0..12 * 12 * 12 {
            let mut objects = Objects::default();
            for (namespace, name, labels) in [changes % 12, changes / 12 % 12, changes / 144].map(change) {
                let metadata =
                    labels.map(|labels| json!({"namespace": namespace, "name": name, "labels": labels}));
                match metadata.map(|metadata| Object::from_value(json!({"metadata": metadata}), 1, &[])) {
                    Some(object) => objects.insert(&Arc::new(object.unwrap())),
                    None => objects.remove(namespace, name),
                };
                for value in ["web", "web-2"] {
                    let found = objects.labelled("d", "app", value);
                    let has_value =
                        |o: &&Arc<Object>| o.meta().labels.get("app").is_some_and(|v| **v == *value);
                    let expected = objects.in_namespace("d").filter(has_value);
                    assert!(
                        found.iter().map(Arc::as_ptr).eq(expected.map(Arc::as_ptr)),
                        "{changes}: {value}"
                    );
                }
                assert_eq!(objects.count(), objects.all().count());
                assert!(objects.namespaces.values().all(|namespace| !namespace.by_name.is_empty()));
            }
        }
    }
}
