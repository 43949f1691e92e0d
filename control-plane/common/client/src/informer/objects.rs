//! The objects of an informer, by namespace and name and by the terms of indexes.
//!
//! An informer may hold all pods of a cluster, so the size of the keys matters: a namespace and a name are stored once, an index has hashes
//! instead of strings, and objects with the same term have no set of their own, which would take 200 bytes for what is often one name.

use skep_object::selector::Requirement;
use skep_object::{LabelSelector, Object};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock};

/// What an index finds an object by, such as the key and the value of a label.
pub type Term<'a> = (&'a str, &'a str);

type AddTerm<'a> = dyn FnMut(Term<'_>) + 'a;

/// The definition of an index. An informer creates the index of a namespace at the first lookup there.
#[derive(Clone, Copy, Debug)]
pub struct Indexer {
    /// Distinguishes the indexes of an informer.
    pub name: &'static str,
    /// Passes each term of an object to a function. It runs while the informer is locked.
    pub terms: fn(&Object, &mut AddTerm<'_>),
}

/// Finds objects by their labels and by their controller.
pub(super) const METADATA: Indexer = Indexer {
    name: "metadata",
    terms: |object, add| {
        let meta = object.meta();
        meta.labels.iter().for_each(|(key, value)| add((key, value)));
        add(meta.controller().map_or(NO_CONTROLLER, |owner| (CONTROLLER, &owner.uid)));
    },
};

/// The key of the term with the uid of an object's controller. The key of a label has no spaces.
pub(super) const CONTROLLER: &str = "controlled by";
const NO_CONTROLLER: Term<'static> = ("no controller", "");

/// Seeded at random, since users choose the terms.
fn hash(term: Term<'_>) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(term)
}

impl Indexer {
    /// The hashes of an object's terms, sorted.
    fn hashes(&self, object: Option<&Object>) -> Vec<u64> {
        let mut hashes = Vec::new();
        object.inspect(|object| (self.terms)(object, &mut |term| hashes.push(hash(term))));
        hashes.sort_unstable();
        hashes
    }

    fn has(&self, object: &Object, wanted: Term<'_>) -> bool {
        let mut found = false;
        (self.terms)(object, &mut |term| found |= term == wanted);
        found
    }
}

struct Index {
    indexer: Indexer,
    /// The hash of a term, and the name of an object that has the term.
    entries: BTreeSet<(u64, Arc<str>)>,
}

impl Index {
    fn update(&mut self, name: &Arc<str>, old: Option<&Object>, new: Option<&Object>) {
        let (old, new) = (self.indexer.hashes(old), self.indexer.hashes(new));
        for hash in old.iter().filter(|hash| new.binary_search(hash).is_err()) {
            self.entries.remove(&(*hash, name.clone()));
        }
        let added = new.iter().filter(|hash| old.binary_search(hash).is_err());
        self.entries.extend(added.map(|hash| (*hash, name.clone())));
    }

    /// The names of the objects that may have one of the terms.
    fn names<'a>(&'a self, terms: &'a [Term<'_>]) -> impl Iterator<Item = &'a Arc<str>> {
        terms.iter().map(|term| hash(*term)).flat_map(move |hash| {
            let entries = self.entries.range((hash, Arc::default())..);
            entries.take_while(move |(other, _)| *other == hash).map(|(_, name)| name)
        })
    }

    /// The [`names`](Self::names) of the list of terms that has the fewest, sorted. Of the other lists, no more are visited.
    fn fewest<'a>(&'a self, lists: &'a [Vec<Term<'_>>]) -> Vec<&'a Arc<str>> {
        let mut runs: Vec<_> = lists.iter().map(|terms| self.names(terms)).collect();
        let shortest = (0..lists.len()).cycle().find(|at| runs[*at].next().is_none());
        let mut names: Vec<_> = shortest.iter().flat_map(|at| self.names(&lists[*at])).collect();
        names.sort();
        names.dedup();
        names
    }
}

/// The objects of one namespace.
#[derive(Default)]
struct Namespace {
    by_name: BTreeMap<Arc<str>, Arc<Object>>,
    /// The indexes that were used in this namespace.
    indexes: BTreeMap<&'static str, Index>,
}

impl Namespace {
    /// The objects that `matches` accepts, by name. It must accept only objects that have a term of each list.
    fn find(
        &mut self,
        indexer: &Indexer,
        lists: &[Vec<Term<'_>>],
        matches: impl Fn(&Object) -> bool,
    ) -> Vec<Arc<Object>> {
        let Namespace { by_name, indexes } = self;
        if lists.is_empty() {
            return by_name.values().filter(|object| matches(object)).cloned().collect();
        }
        let index = indexes.entry(indexer.name).or_insert_with(|| {
            let entries = by_name.iter().flat_map(|(name, object)| {
                indexer.hashes(Some(object)).into_iter().map(move |hash| (hash, name.clone()))
            });
            Index { indexer: *indexer, entries: entries.collect() }
        });
        let found = index.fewest(lists).into_iter().filter_map(|name| by_name.get(name));
        found.filter(|object| matches(object)).cloned().collect()
    }

    fn indexed(&mut self, indexer: &Indexer, term: Term<'_>) -> Vec<Arc<Object>> {
        self.find(indexer, &[vec![term]], |object| indexer.has(object, term))
    }
}

/// For each label that a selector requires, the terms of which a selected object has one.
pub fn required_labels(selector: &LabelSelector) -> Vec<Vec<Term<'_>>> {
    let lists = selector.0.iter().filter_map(|requirement| match requirement {
        Requirement::In(key, values) => Some(values.iter().map(|value| (&**key, &**value)).collect()),
        _ => None,
    });
    lists.collect()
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
        let entry = namespace.by_name.entry(Arc::from(&*meta.name));
        let name = entry.key().clone();
        let mut old = None;
        entry
            .and_modify(|known| old = Some(std::mem::replace(known, object.clone())))
            .or_insert_with(|| object.clone());
        namespace.indexes.values_mut().for_each(|index| index.update(&name, old.as_deref(), Some(object)));
        old
    }

    pub(super) fn remove(&mut self, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let objects = self.namespaces.get_mut(namespace)?;
        let (name, old) = objects.by_name.remove_entry(name)?;
        objects.indexes.values_mut().for_each(|index| index.update(&name, Some(&old), None));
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

    /// The objects with a term, of one namespace or of all.
    pub(super) fn indexed(
        &mut self,
        namespace: Option<&str>,
        indexer: &Indexer,
        term: Term<'_>,
    ) -> Vec<Arc<Object>> {
        let find = |objects: &mut Namespace| objects.indexed(indexer, term);
        match namespace {
            Some(namespace) => self.namespaces.get_mut(namespace).map(find).unwrap_or_default(),
            None => self.namespaces.values_mut().flat_map(find).collect(),
        }
    }

    /// The objects of a namespace that a selector matches; with `orphans`, only those without a controller.
    pub(super) fn selected(
        &mut self,
        namespace: &str,
        selector: &LabelSelector,
        orphans: bool,
    ) -> Vec<Arc<Object>> {
        let Some(objects) = self.namespaces.get_mut(namespace) else { return Vec::new() };
        let mut lists = required_labels(selector);
        lists.extend(orphans.then(|| vec![NO_CONTROLLER]));
        objects.find(&METADATA, &lists, |object| {
            let meta = object.meta();
            selector.matches(&meta.labels) && (!orphans || meta.controller().is_none())
        })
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
                    let found = objects.indexed(Some("d"), &METADATA, ("app", value));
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

    fn pod(name: usize, labels: serde_json::Value, controller: Option<&str>) -> Arc<Object> {
        let owners = Vec::from_iter(controller.map(|uid| json!({"uid": uid, "controller": true})));
        let name = name.to_string();
        let metadata = json!({"namespace": "d", "name": name, "labels": labels, "ownerReferences": owners});
        Arc::new(Object::from_value(json!({"metadata": metadata}), 1, &[]).unwrap())
    }

    #[test]
    fn lookups_agree_with_a_scan() {
        let selectors = ["", "a=0", "a=1,b=2", "a in (2,0,2)", "a!=1", "b,a=9", "!c,b in (0,1)"];
        let names = |found: &[Arc<Object>]| Vec::from_iter(found.iter().map(|o| o.meta().name.clone()));
        let mut objects = Objects::default();
        for step in 0..200 {
            let labels = json!({"a": (step % 3).to_string(), "b": (step / 2 % 4).to_string()});
            match step % 7 {
                0 => objects.remove("d", &(step % 11).to_string()),
                _ => objects.insert(&pod(step % 11, labels, [None, Some("u"), Some("v")][step / 5 % 3])),
            };
            let all: Vec<Arc<Object>> = objects.all().cloned().collect();
            let scan = |wanted: &dyn Fn(&skep_object::Meta) -> bool| {
                names(&Vec::from_iter(all.iter().filter(|o| wanted(o.meta())).cloned()))
            };
            let controlled = scan(&|meta| meta.controller().is_some_and(|owner| &*owner.uid == "u"));
            assert_eq!(names(&objects.indexed(None, &METADATA, (CONTROLLER, "u"))), controlled);
            for selector in selectors.map(|text| LabelSelector::parse(text).unwrap()) {
                let selected = scan(&|meta| selector.matches(&meta.labels));
                assert_eq!(names(&objects.selected("d", &selector, false)), selected);
                let orphans = scan(&|meta| selector.matches(&meta.labels) && meta.controller().is_none());
                assert_eq!(names(&objects.selected("d", &selector, true)), orphans);
                assert!(objects.selected("e", &selector, false).is_empty());
            }
        }
    }

    #[test]
    fn only_the_objects_with_the_rarest_label_are_visited() {
        let mut objects = Objects::default();
        for name in 0..100 {
            objects.insert(&pod(name, json!({"a": "all", "b": (name % 50).to_string(), "c": "all"}), None));
        }
        let selector = LabelSelector::parse("a=all,b=7,c=all").unwrap();
        let namespace = objects.namespaces.get_mut("d").unwrap();
        assert_eq!(namespace.find(&METADATA, &required_labels(&selector), |_| true).len(), 2);
    }
}
