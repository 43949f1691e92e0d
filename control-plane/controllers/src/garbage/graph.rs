//! The graph of owners and dependents, and what to do with each object. Pure: no clock or I/O.

use skep_object::meta::OwnerReference;
use skep_object::{Meta, Object};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

pub(super) type Uid = Box<str>;

pub(super) const FOREGROUND: &str = "foregroundDeletion";
pub(super) const ORPHAN: &str = "orphan";

/// An object in the graph.
#[derive(Clone, Debug)]
pub(super) struct Node {
    /// Index of its resource in the collector's list.
    pub(super) resource: usize,
    /// Shared with the informer, because a copy of the metadata would take almost a kilobyte.
    object: Arc<Object>,
}

impl Node {
    pub(super) fn meta(&self) -> &Meta {
        self.object.meta()
    }

    fn waits_for(&self, finalizer: &str) -> bool {
        self.meta().deleting() && self.meta().finalizers.iter().any(|f| **f == *finalizer)
    }

    fn owner(&self, uid: &str) -> Option<&OwnerReference> {
        self.meta().owner_references.iter().find(|o| *o.uid == *uid)
    }
}

/// The next action for an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Nothing to do.
    Keep,
    /// Check whether these owners exist, since they are not in the graph.
    CheckOwners(Vec<OwnerReference>),
    /// Delete it, since no owner is left.
    Delete { foreground: bool },
    /// Remove these owner references, since other owners are left.
    RemoveOwners(Vec<Uid>),
    /// Delete these dependents and wait until they are gone (foreground deletion).
    DeleteDependents(Vec<Uid>),
    /// Set `blockOwnerDeletion` to false, since it is part of a cycle of objects that wait for each other.
    Unblock,
    /// Remove this finalizer, since no dependent is left that blocks the deletion.
    RemoveFinalizer(&'static str),
    /// Remove the reference to this owner from these dependents, before the finalizer is removed.
    OrphanDependents(Vec<Uid>),
}

/// All objects with their owners.
#[derive(Default)]
pub(super) struct Graph {
    nodes: HashMap<Uid, Node>,
    dependents: HashMap<Uid, BTreeSet<Uid>>,
    /// Owners that do not exist, with the namespaces of dependents for which that is known: a reference from elsewhere is invalid, and
    /// says nothing about the owner. Since uids are unique, they never will exist.
    absent: HashMap<Uid, BTreeSet<Box<str>>>,
}

/// Whether an object may own another one: namespaced objects own only objects of their namespace.
fn may_own(owner: &Meta, dependent: &Meta) -> bool {
    owner.namespace.is_empty() || owner.namespace == dependent.namespace
}

/// All that actions depend on.
fn ownership(meta: &Meta) -> (&[OwnerReference], &[Box<str>], bool) {
    (&meta.owner_references, &meta.finalizers, meta.deleting())
}

impl Graph {
    /// Whether an object may need an action. Its dependents, which may be thousands, are not visited.
    pub(super) fn needs_action(&self, uid: &str) -> bool {
        self.nodes.get(uid).is_some_and(|node| {
            node.waits_for(ORPHAN)
                || node.waits_for(FOREGROUND)
                || self.next_action(uid) != Action::Keep
                || !self.invalid_owners(uid).is_empty()
        })
    }

    pub(super) fn get(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    fn dependents_of(&self, uid: &str) -> impl Iterator<Item = &Node> {
        let owner = self.nodes.get(uid);
        let is_owned = move |node: &&Node| owner.is_none_or(|owner| may_own(owner.meta(), node.meta()));
        self.dependents.get(uid).into_iter().flatten().filter_map(|d| self.nodes.get(d)).filter(is_owned)
    }

    /// The owners of an object that are in another namespace.
    pub(super) fn invalid_owners(&self, uid: &str) -> Vec<OwnerReference> {
        let Some(node) = self.nodes.get(uid) else { return Vec::new() };
        let is_invalid = |reference: &&OwnerReference| {
            self.nodes.get(&reference.uid).is_some_and(|owner| !may_own(owner.meta(), node.meta()))
        };
        node.meta().owner_references.iter().filter(is_invalid).cloned().collect()
    }

    /// Adds or updates an object, and returns the objects whose next action may have changed.
    pub(super) fn upsert(&mut self, resource: usize, object: &Arc<Object>) -> Vec<Uid> {
        let meta = object.meta();
        // Most changes are of a status or a lease.
        if let Some(known) = self.nodes.get_mut(&meta.uid)
            && ownership(known.meta()) == ownership(meta)
        {
            *known = Node { resource, object: object.clone() };
            return Vec::new();
        }
        let uid = meta.uid.clone();
        let mut affected = vec![uid.clone()];
        if let Some(old) = self.nodes.get(&uid) {
            let previous_owners: Vec<Uid> =
                old.meta().owner_references.iter().map(|o| o.uid.clone()).collect();
            for owner in previous_owners.iter().filter(|o| meta.owner_references.iter().all(|n| n.uid != **o))
            {
                if let Some(set) = self.dependents.get_mut(owner) {
                    set.remove(&uid);
                }
                affected.push(owner.clone()); // its foreground deletion may have waited for this object
            }
            let blocked = |meta: &Meta, owner: &str| {
                meta.owner_references.iter().any(|o| *o.uid == *owner && o.block_owner_deletion == Some(true))
            };
            affected
                .extend(previous_owners.into_iter().filter(|o| blocked(old.meta(), o) && !blocked(meta, o)));
        }
        for owner in &meta.owner_references {
            self.dependents.entry(owner.uid.clone()).or_default().insert(uid.clone());
        }
        self.absent.remove(&uid);
        self.nodes.insert(uid, Node { resource, object: object.clone() });
        affected
    }

    /// Removes the objects of a resource, except some. They are not treated as deleted: their dependents are returned, and have to
    /// check their owners.
    pub(super) fn forget(&mut self, resource: usize, kept: &HashSet<Uid>) -> Vec<Uid> {
        let known: Vec<Uid> = self
            .nodes
            .iter()
            .filter(|(uid, node)| node.resource == resource && !kept.contains(*uid))
            .map(|(uid, _)| uid.clone())
            .collect();
        for uid in &known {
            let Some(node) = self.nodes.remove(uid) else { continue };
            for owner in &node.meta().owner_references {
                if let Some(set) = self.dependents.get_mut(&owner.uid) {
                    set.remove(uid);
                }
            }
        }
        self.dependents.retain(|_, set| !set.is_empty());
        known.iter().filter_map(|uid| self.dependents.get(uid)).flatten().cloned().collect()
    }

    /// Removes a deleted object, and returns the objects whose next action may have changed.
    pub(super) fn remove(&mut self, uid: &str) -> Vec<Uid> {
        let mut affected = Vec::new();
        let removed = self.nodes.remove(uid);
        if let Some(node) = &removed {
            for owner in &node.meta().owner_references {
                if let Some(set) = self.dependents.get_mut(&owner.uid) {
                    set.remove(uid);
                    if set.is_empty() && !self.nodes.contains_key(&owner.uid) {
                        self.dependents.remove(&owner.uid);
                        self.absent.remove(&owner.uid);
                    }
                }
                // The owner may have thousands of dependents, and its action changes with the last only.
                if !self.waits_for_dependents(&owner.uid) {
                    affected.push(owner.uid.clone());
                }
            }
        }
        let orphans: Vec<Uid> = self.dependents.get(uid).into_iter().flatten().cloned().collect();
        if orphans.is_empty() {
            self.dependents.remove(uid);
        } else if let Some(owner) = removed {
            let owned = orphans.iter().filter_map(|orphan| self.nodes.get(orphan));
            let owned = owned.filter(|orphan| may_own(owner.meta(), orphan.meta()));
            let namespaces = owned.map(|orphan| orphan.meta().namespace.clone()).collect();
            self.absent.insert(uid.into(), namespaces);
        }
        affected.extend(orphans);
        affected
    }

    /// Records that an owner does not exist for the dependents of a namespace.
    pub(super) fn mark_absent(&mut self, uid: &str, namespace: &str) {
        self.absent.entry(uid.into()).or_default().insert(namespace.into());
    }

    /// The next action for an object.
    pub(super) fn next_action(&self, uid: &str) -> Action {
        let Some(node) = self.nodes.get(uid) else { return Action::Keep };
        if node.waits_for(ORPHAN) {
            let dependents: Vec<Uid> = self.dependents_of(uid).map(|d| d.meta().uid.clone()).collect();
            return if dependents.is_empty() {
                Action::RemoveFinalizer(ORPHAN)
            } else {
                Action::OrphanDependents(dependents)
            };
        }
        if node.waits_for(FOREGROUND) {
            return self.foreground(uid);
        }
        if node.meta().deleting() || node.meta().owner_references.is_empty() {
            return Action::Keep;
        }
        let (mut solid, mut waiting, mut dangling, mut unknown) = (0, 0, Vec::new(), Vec::new());
        for owner in &node.meta().owner_references {
            let is_absent =
                || self.absent.get(&owner.uid).is_some_and(|known| known.contains(&node.meta().namespace));
            match self.nodes.get(&owner.uid) {
                // As upstream, a cluster-scoped object with a namespaced owner is never deleted.
                Some(o) if !may_own(o.meta(), node.meta()) && node.meta().namespace.is_empty() => {
                    return Action::Keep;
                }
                // Any other object in another namespace than its owner is treated as if that were missing.
                Some(o) if !may_own(o.meta(), node.meta()) => dangling.push(owner.uid.clone()),
                Some(o) if o.waits_for(FOREGROUND) => waiting += 1,
                Some(_) => solid += 1,
                None if is_absent() => dangling.push(owner.uid.clone()),
                None => unknown.push(owner.clone()),
            }
        }
        if !unknown.is_empty() {
            return Action::CheckOwners(unknown);
        }
        match (solid, waiting, dangling.is_empty()) {
            (0, _, _) => {
                Action::Delete { foreground: waiting > 0 && self.dependents_of(uid).next().is_some() }
            }
            (_, 0, true) => Action::Keep,
            _ => {
                let is_waiting = |uid: &str| self.nodes.get(uid).is_some_and(|n| n.waits_for(FOREGROUND));
                let waiting = node.meta().owner_references.iter().filter(|o| is_waiting(&o.uid));
                dangling.extend(waiting.map(|o| o.uid.clone()));
                Action::RemoveOwners(dangling)
            }
        }
    }

    fn blocking(&self, uid: &str) -> impl Iterator<Item = &Node> {
        self.dependents_of(uid)
            .filter(move |d| d.owner(uid).is_some_and(|o| o.block_owner_deletion == Some(true)))
    }

    /// Whether a foreground deletion waits for a dependent that still exists.
    fn waits_for_dependents(&self, uid: &str) -> bool {
        self.nodes.get(uid).is_some_and(|node| node.waits_for(FOREGROUND))
            && self.blocking(uid).next().is_some()
    }

    /// Whether a foreground deletion waits for itself through blocking dependents.
    fn in_cycle(&self, uid: &str) -> bool {
        let mut seen: HashSet<&str> = HashSet::new();
        let mut pending: Vec<&Node> = self.blocking(uid).collect();
        while let Some(node) = pending.pop() {
            if *node.meta().uid == *uid {
                return true;
            }
            if node.waits_for(FOREGROUND) && seen.insert(&node.meta().uid) {
                pending.extend(self.blocking(&node.meta().uid));
            }
        }
        false
    }

    /// The next action for an object with the finalizer `foregroundDeletion`.
    fn foreground(&self, uid: &str) -> Action {
        if self.blocking(uid).next().is_none() {
            return Action::RemoveFinalizer(FOREGROUND);
        }
        if self.in_cycle(uid) {
            return Action::Unblock;
        }
        Action::DeleteDependents(self.undeleted(uid))
    }

    /// The dependents of an object whose deletion was not requested yet.
    pub(super) fn undeleted(&self, uid: &str) -> Vec<Uid> {
        let left = self.dependents_of(uid).filter(|d| !d.meta().deleting());
        left.map(|d| d.meta().uid.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object_in(
        namespace: &str,
        uid: &str,
        owners: &[(&str, bool)],
        finalizer: Option<&str>,
    ) -> Arc<Object> {
        let owner =
            |(uid, blocks): &(&str, bool)| json!({"name": uid, "uid": uid, "blockOwnerDeletion": blocks});
        let owners: Vec<Value> = owners.iter().map(owner).collect();
        let deleted = finalizer.map(|_| "2026-01-01T00:00:00Z");
        let finalizers: Vec<&str> = finalizer.into_iter().collect();
        let metadata = json!({"name": uid, "namespace": namespace, "uid": uid, "ownerReferences": owners,
            "deletionTimestamp": deleted, "finalizers": finalizers});
        Arc::new(Object::from_value(json!({"metadata": metadata}), 1, &[]).unwrap())
    }

    fn object(uid: &str, owners: &[(&str, bool)], finalizer: Option<&str>) -> Arc<Object> {
        object_in("d", uid, owners, finalizer)
    }

    fn graph(rows: &[Arc<Object>]) -> Graph {
        let mut graph = Graph::default();
        for row in rows {
            graph.upsert(0, row);
        }
        graph
    }

    #[test]
    fn dependents_are_deleted_after_their_last_owner() {
        let mut g = graph(&[
            object("a", &[], None),
            object("b", &[("a", true)], None),
            object("c", &[("b", true)], None),
        ]);
        assert_eq!(g.next_action("b"), Action::Keep);
        assert_eq!(g.remove("a"), ["b".into()] as [Uid; 1]);
        assert_eq!(g.next_action("b"), Action::Delete { foreground: false });
        assert_eq!(g.next_action("c"), Action::Keep);
    }

    #[test]
    fn an_object_is_kept_while_one_owner_is_left() {
        let mut g = graph(&[
            object("a", &[], None),
            object("z", &[], None),
            object("b", &[("a", true), ("z", true)], None),
        ]);
        g.remove("a");
        assert_eq!(g.next_action("b"), Action::RemoveOwners(vec!["a".into()]));
    }

    #[test]
    fn unknown_owners_are_checked_before_dependents_are_deleted() {
        let mut g = graph(&[object("b", &[("a", true)], None)]);
        assert!(matches!(g.next_action("b"), Action::CheckOwners(owners) if *owners[0].uid == *"a"));
        g.mark_absent("a", "d");
        assert_eq!(g.next_action("b"), Action::Delete { foreground: false });
    }

    #[test]
    fn an_owner_that_other_namespaces_lack_may_exist() {
        let elsewhere = object_in("e", "c", &[("a", true)], None);
        let mut g = graph(&[object("b", &[("a", true)], None), elsewhere]);
        g.mark_absent("a", "e");
        assert_eq!(g.next_action("c"), Action::Delete { foreground: false });
        assert!(matches!(g.next_action("b"), Action::CheckOwners(_)));
        g.upsert(0, &object("a", &[], None));
        assert_eq!(g.next_action("b"), Action::Keep);
        assert_eq!(g.next_action("c"), Action::Delete { foreground: false });
        assert_eq!((g.invalid_owners("b").len(), g.invalid_owners("c").len()), (0, 1));
    }

    #[test]
    fn a_cluster_scoped_object_is_not_deleted_with_a_namespaced_owner() {
        let cluster_scoped = object_in("", "c", &[("a", true)], None);
        let mut g = graph(&[object("a", &[], Some(FOREGROUND)), cluster_scoped]);
        assert_eq!(g.next_action("c"), Action::Keep);
        assert_eq!(g.next_action("a"), Action::RemoveFinalizer(FOREGROUND), "it does not wait");
        g.remove("a");
        assert!(matches!(g.next_action("c"), Action::CheckOwners(_)));
    }

    #[test]
    fn foreground_deletion_waits_for_blocking_dependents() {
        let mut g = graph(&[
            object("a", &[], Some(FOREGROUND)),
            object("b", &[("a", true)], None),
            object("c", &[("a", false)], None),
        ]);
        assert_eq!(g.next_action("a"), Action::DeleteDependents(vec!["b".into(), "c".into()]));
        assert_eq!(g.next_action("b"), Action::Delete { foreground: false });
        assert_eq!(g.next_action("c"), Action::Delete { foreground: false });
        assert_eq!(g.remove("b"), ["a".into()] as [Uid; 1]);
        assert_eq!(g.next_action("a"), Action::RemoveFinalizer(FOREGROUND));
    }

    #[test]
    fn only_the_last_blocking_dependent_affects_an_owner_that_waits() {
        let dependents = ["b", "c", "d"].map(|uid| object(uid, &[("a", uid != "d")], None));
        let mut g = graph(&dependents);
        g.upsert(0, &object("a", &[], Some(FOREGROUND)));
        assert_eq!(g.remove("b"), [] as [Uid; 0]);
        assert_eq!(g.remove("c"), ["a".into()] as [Uid; 1]);
        assert_eq!(g.next_action("a"), Action::RemoveFinalizer(FOREGROUND));
    }

    #[test]
    fn foreground_deletion_is_passed_on_to_dependents() {
        let g = graph(&[
            object("a", &[], Some(FOREGROUND)),
            object("b", &[("a", true)], None),
            object("c", &[("b", true)], None),
        ]);
        assert_eq!(g.next_action("b"), Action::Delete { foreground: true });
    }

    #[test]
    fn a_cycle_of_foreground_deletions_is_broken() {
        let circle = [("a", "c"), ("b", "a"), ("c", "b")];
        let mut g = graph(&circle.map(|(uid, owner)| object(uid, &[(owner, true)], None)));
        g.upsert(0, &object("a", &[("c", true)], Some(FOREGROUND)));
        assert_eq!(g.next_action("b"), Action::Delete { foreground: true });
        g.upsert(0, &object("b", &[("a", true)], Some(FOREGROUND)));
        assert_eq!(g.next_action("b"), Action::DeleteDependents(vec!["c".into()]));
        g.upsert(0, &object("c", &[("b", true)], Some(FOREGROUND)));
        assert_eq!(g.next_action("c"), Action::Unblock);
        let affected = g.upsert(0, &object("c", &[("b", false)], Some(FOREGROUND)));
        assert!(affected.contains(&"b".into()), "{affected:?}");
        assert_eq!(g.next_action("b"), Action::RemoveFinalizer(FOREGROUND));
        assert_eq!(g.remove("b"), ["a".into(), "c".into()] as [Uid; 2]);
        assert_eq!(g.next_action("a"), Action::RemoveFinalizer(FOREGROUND));
        g.remove("a");
        assert_eq!(g.next_action("c"), Action::RemoveFinalizer(FOREGROUND));
    }

    #[test]
    fn orphaned_dependents_lose_their_owner_reference_first() {
        let mut g = graph(&[object("a", &[], Some(ORPHAN)), object("b", &[("a", true)], None)]);
        assert_eq!(g.next_action("a"), Action::OrphanDependents(vec!["b".into()]));
        assert!(g.upsert(0, &object("b", &[], None)).contains(&"a".into()));
        assert_eq!(g.next_action("a"), Action::RemoveFinalizer(ORPHAN));
        assert_eq!(g.next_action("b"), Action::Keep);
    }

    #[test]
    fn objects_of_an_unwatched_resource_are_not_treated_as_deleted() {
        let mut graph = Graph::default();
        graph.upsert(0, &object("a", &[], None));
        graph.upsert(1, &object("b", &[("a", true)], None));
        assert_eq!(graph.next_action("b"), Action::Keep);
        assert_eq!(graph.forget(0, &HashSet::from(["a".into()])), [] as [Uid; 0]);
        assert_eq!(graph.forget(0, &HashSet::new()), ["b".into()] as [Uid; 1]);
        assert!(matches!(graph.next_action("b"), Action::CheckOwners(_)));
        graph.forget(1, &HashSet::new());
        assert!(graph.nodes.is_empty() && graph.dependents.is_empty());
    }
}
