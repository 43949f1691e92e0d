//! Indexes of attachments and of pods with claims, by node, and of PersistentVolumes by what they stand for. Pure: no clock or I/O.

use super::model::{Attachment, User, Volume};
use crate::runtime::Key;
use skep_client::Change;
use skep_object::Object;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Sets of `V` by `K`, without empty ones.
#[derive(Debug)]
struct Sets<V>(HashMap<String, BTreeSet<V>>);

impl<V> Default for Sets<V> {
    fn default() -> Self {
        Sets(HashMap::new())
    }
}

impl<V: Ord> Sets<V> {
    fn add(&mut self, key: &str, value: V) {
        self.0.entry(key.to_owned()).or_default().insert(value);
    }

    fn remove(&mut self, key: &str, value: &V) {
        if let Some(values) = self.0.get_mut(key) {
            values.remove(value);
            if values.is_empty() {
                self.0.remove(key);
            }
        }
    }

    fn of<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a V> + use<'a, V> {
        self.0.get(key).into_iter().flatten()
    }
}

/// All attachments by name.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    all: HashMap<String, Attachment>,
    by_node: Sets<String>,
    by_volume: Sets<String>,
}

impl Attachments {
    /// Adds, replaces or removes an attachment; returns the one before.
    pub(super) fn set(&mut self, name: &str, new: Option<Attachment>) -> Option<Attachment> {
        let old = self.all.remove(name);
        if let Some(old) = &old {
            self.by_node.remove(&old.node, &name.to_owned());
            self.by_volume.remove(&old.volume, &name.to_owned());
        }
        if let Some(new) = new {
            self.by_node.add(&new.node, name.to_owned());
            self.by_volume.add(&new.volume, name.to_owned());
            self.all.insert(name.to_owned(), new);
        }
        old
    }

    /// An attachment.
    pub(super) fn get(&self, name: &str) -> Option<&Attachment> {
        self.all.get(name)
    }

    /// The attachments to a node, by name.
    pub(super) fn on(&self, node: &str) -> BTreeMap<String, Attachment> {
        let names = self.by_node.of(node);
        names.filter_map(|name| Some((name.clone(), self.all.get(name)?.clone()))).collect()
    }

    /// The nodes that the volume is attached to by this PersistentVolume.
    pub(super) fn nodes_of(&self, volume: &str) -> BTreeSet<String> {
        let names = self.by_volume.of(volume);
        names.filter_map(|name| Some(self.all.get(name)?.node.clone())).collect()
    }
}

/// The names of PersistentVolumes by the unique name of their volume: several may have the same driver and handle.
#[derive(Debug, Default)]
pub(super) struct VolumeNames(Sets<String>);

impl VolumeNames {
    /// Applies a change of a PersistentVolume.
    pub(super) fn apply(&mut self, change: &Change) {
        let read = |object: &Option<Arc<Object>>| Volume::read(object.as_ref()?);
        if let Some(old) = read(&change.old) {
            self.0.remove(&old.unique_name(), &old.name);
        }
        if let Some(new) = read(&change.new) {
            self.0.add(&new.unique_name(), new.name);
        }
    }

    /// The PersistentVolumes of a volume.
    pub(super) fn of(&self, unique_name: &str) -> Vec<String> {
        self.0.of(unique_name).cloned().collect()
    }
}

/// All pods that need volumes.
#[derive(Debug, Default)]
pub(super) struct Users {
    all: HashMap<Key, User>,
    by_node: Sets<Key>,
    by_claim: Sets<Key>,
}

/// The key of a claim in [`Users::by_claim`].
fn claim_key(namespace: &str, name: &str) -> String {
    format!("{namespace}/{name}")
}

impl Users {
    /// Adds, replaces or removes a pod; returns the nodes that are affected.
    pub(super) fn set(&mut self, key: &Key, new: Option<User>) -> Vec<String> {
        let old = self.all.remove(key);
        let unchanged = old == new;
        if let Some(old) = &old {
            self.by_node.remove(&old.node, key);
            for claim in &old.claims {
                self.by_claim.remove(&claim_key(&key.namespace, &claim.name), key);
            }
        }
        let nodes: Vec<String> = [&old, &new].into_iter().flatten().map(|user| user.node.clone()).collect();
        if let Some(new) = new {
            self.by_node.add(&new.node, key.clone());
            for claim in &new.claims {
                self.by_claim.add(&claim_key(&key.namespace, &claim.name), key.clone());
            }
            self.all.insert(key.clone(), new);
        }
        if unchanged { Vec::new() } else { nodes }
    }

    /// The nodes with such pods.
    pub(super) fn nodes(&self) -> Vec<String> {
        self.by_node.0.keys().cloned().collect()
    }

    /// The pods on a node.
    pub(super) fn on(&self, node: &str) -> Vec<User> {
        self.by_node.of(node).filter_map(|key| self.all.get(key).cloned()).collect()
    }

    /// The nodes with pods that use a claim.
    pub(super) fn nodes_of(&self, claim: &Key) -> Vec<String> {
        let pods = self.by_claim.of(&claim_key(&claim.namespace, &claim.name));
        pods.filter_map(|key| Some(self.all.get(key)?.node.clone())).collect()
    }
}
