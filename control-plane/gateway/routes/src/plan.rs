//! The plan: objects in, a table and the keys of what changed out.

use crate::gateways::Gateways;
use crate::ingresses::{Exposure, Implied, Ingresses};
use crate::inputs::{Dependency, Inputs, UNRECORDED};
use crate::outputs::Outputs;
use crate::table::Table;
use crate::{Key, Kind, Name};
use skep_client::{CollectionUpdate, WatchEvent};
use skep_object::Object;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// What the objects of a cluster mean for the gateway.
///
/// An update plans only the routes that changed or depend on a change, and sorts only the entries of their hosts.
#[derive(Default)]
pub struct Plan {
    pub(crate) inputs: Inputs,
    pub(crate) gateways: Gateways,
    pub(crate) ingresses: Ingresses,
    outputs: Outputs,
    /// The inputs that changed since the last update.
    pending: BTreeSet<Key>,
    /// For each list in progress, the inputs that it has not had yet.
    unlisted: BTreeMap<Kind, BTreeSet<Key>>,
}

impl Plan {
    /// Adds or replaces an object of one of [`Kind::followed`].
    pub fn set(&mut self, kind: Kind, object: &Object) {
        let key = Key { kind, name: Name::of(object) };
        if let Some(unlisted) = self.unlisted.get_mut(&kind) {
            unlisted.remove(&key);
        }
        let earlier = self.inputs.earlier.clone();
        if self.inputs.set(&key, object) {
            self.pending.insert(key);
        }
        if earlier != self.inputs.earlier {
            self.pending.extend(self.inputs.keys(Kind::IngressClass, None).cloned());
        }
    }

    /// Removes an object.
    pub fn remove(&mut self, key: &Key) {
        if self.inputs.remove(key) {
            self.pending.insert(key.clone());
        }
    }

    /// Takes what a follower of a kind has received.
    pub fn apply(&mut self, kind: Kind, update: &CollectionUpdate) {
        match update {
            CollectionUpdate::Page { items, is_first, is_last } => {
                if *is_first {
                    self.unlisted.insert(kind, self.inputs.keys(kind, None).cloned().collect());
                }
                items.iter().for_each(|object| self.set(kind, object));
                if *is_last {
                    self.unlisted.remove(&kind).iter().flatten().for_each(|key| self.remove(key));
                }
            }
            CollectionUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                self.set(kind, object);
            }
            CollectionUpdate::Event(WatchEvent::Deleted(object)) => {
                self.remove(&Key { kind, name: Name::of(object) });
            }
            CollectionUpdate::Event(WatchEvent::Bookmark { .. }) => {}
        }
    }

    /// Whether objects have changed since the last update.
    pub fn is_outdated(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Plans the changes since the last call. Returns the objects whose status may differ, and the Secrets and ConfigMaps that may have
    /// entered or left [`Plan::references`]; without any, the table is the same.
    ///
    /// The first call must follow the lists of all kinds: an Ingress that comes later does not get a host that is taken.
    pub fn update(&mut self) -> BTreeSet<Key> {
        let pending = std::mem::take(&mut self.pending);
        let is_read = |key: &&Key| !key.kind.is_route() && key.kind != Kind::Ingress;
        let changed: HashSet<Dependency> = pending.iter().filter(is_read).map(Dependency::on).collect();
        self.ingresses.entrances.withdraw(&mut self.outputs.table);
        self.ingresses.update(&self.inputs, &pending, &changed, &mut self.outputs);
        self.gateways.update(&self.inputs, &pending, changed, &mut self.outputs);
        if !self.outputs.table.shared.is_empty() {
            self.ingresses.entrances.open_shared();
        }
        self.outputs.table.ports.extend(self.ingresses.entrances.served());
        std::mem::take(&mut self.outputs.changed)
    }

    /// The table as of the last update.
    pub fn table(&self) -> &Table {
        &self.outputs.table
    }

    /// The Ingresses of Skep's classes, sorted.
    pub fn ingresses(&self) -> impl Iterator<Item = &Key> {
        self.ingresses.own()
    }

    /// Those of them that are open in some way.
    pub fn exposure(&self) -> Exposure<'_> {
        self.ingresses.exposure()
    }

    /// The protections that an Ingress gets without asking, and did not get in 0.4.0.
    pub fn implied(&self, key: &Key) -> Vec<Implied> {
        self.ingresses.implied(key, &self.inputs)
    }

    /// Whether the gateway is on, and its controller is still that of 0.4.0.
    pub fn awaits_upgrade(&self) -> bool {
        self.inputs.earlier == UNRECORDED
    }

    /// The Secrets and ConfigMaps that gateway pods need, sorted.
    pub fn references(&self) -> impl Iterator<Item = &Key> {
        self.outputs.readers.keys()
    }

    /// The names of those of a kind in one namespace.
    pub(crate) fn references_in<'a>(
        &'a self,
        kind: Kind,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        let keys = self.outputs.readers.range(kind.key(namespace, "")..).map(|(key, _)| key);
        keys.take_while(move |key| key.kind == kind && &*key.name.namespace == namespace)
            .map(|key| &*key.name.name)
    }

    /// The objects that name a Secret or ConfigMap.
    pub(crate) fn named_by(&self, key: &Key) -> &[Key] {
        self.outputs.readers.get(key).map_or(&[], Vec::as_slice)
    }

    /// The objects whose status depends on the content of a Secret or ConfigMap.
    pub(crate) fn readers(&self, of: &Key) -> Vec<Key> {
        let readers = self.named_by(of).iter();
        let mut readers: Vec<Key> = readers.flat_map(|reader| self.gateways.family(reader)).collect();
        if readers.iter().any(|reader| reader.kind == Kind::IngressClass) {
            readers.extend(self.ingresses.own().cloned());
        }
        if of.kind == Kind::ConfigMap {
            readers.extend(self.inputs.keys(Kind::BackendTlsPolicy, Some(&of.name.namespace)).cloned());
        }
        readers
    }
}
