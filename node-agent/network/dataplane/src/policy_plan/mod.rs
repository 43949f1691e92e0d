//! Plans the writes that update the maps of network policies. Does no I/O: the input is the content of the maps, the
//! result a list of writes.
//!
//! The order of writes matters: first the verdicts, then the classes of addresses, then the rule sets of pods, then
//! removals. If only classes or only rule sets change, every connection has its old or its new verdict after each
//! write: none is refused that the tables allow before and after the update, and none is allowed that both deny. Pure: no clock or I/O.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_abi::policy::{ANY_CLASS, REPORTING, node, rule_set, verdict};
use skep_abi::{Addr, PodPolicies, VerdictKey, limits};

use crate::error::Error;
use crate::policy_tables::{CLOSED, PolicyTables};

/// A write to a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    /// Writes a verdict for a prefix of this length.
    PutVerdict(VerdictKey, u32, u32),
    /// Writes the class of an address.
    PutClass(Addr, u64),
    /// Writes the class of a range with a prefix of this length.
    PutBlock(Addr, u32, u64),
    /// Writes the rule sets of a pod.
    PutPod(u32, PodPolicies),
    /// Removes the class of a range.
    DeleteBlock(Addr, u32),
    /// Removes the class of an address.
    DeleteClass(Addr),
    /// Removes a verdict.
    DeleteVerdict(VerdictKey, u32),
    /// Removes the rule sets of a pod.
    DeletePod(u32),
}

impl PolicyTables {
    /// Updates these tables to `desired` write by write, as [`crate::Dataplane::sync_policies`] updates the maps, and
    /// calls `check` after each write. For tests of the code that computes tables.
    pub fn update_stepwise(&mut self, desired: &Self, room: Sizes, mut check: impl FnMut(&Self)) {
        let plan = plan(self, desired, &desired.pods, room);
        for write in plan.first.iter().chain(&plan.last) {
            self.apply(write);
            check(self);
        }
    }

    /// Whether maps with this room can be updated from these tables to `desired` without closing pods.
    #[must_use]
    pub fn has_room_for(&self, desired: &Self, room: Sizes) -> bool {
        has_room_for_both(self, desired, room) || class_by_class(self, desired, &desired.pods, room).is_some()
    }

    /// Applies the write to this copy of the maps.
    pub(crate) fn apply(&mut self, write: &Write) {
        match *write {
            Write::PutVerdict(key, prefix, verdict) => drop(self.verdicts.insert((key, prefix), verdict)),
            Write::PutClass(addr, class) => drop(self.classes.insert(addr, class)),
            Write::PutBlock(addr, prefix, class) => drop(self.blocks.insert((addr, prefix), class)),
            Write::PutPod(ifindex, policies) => drop(self.pods.insert(ifindex, policies)),
            Write::DeleteBlock(addr, prefix) => drop(self.blocks.remove(&(addr, prefix))),
            Write::DeleteClass(addr) => drop(self.classes.remove(&addr)),
            Write::DeleteVerdict(key, prefix) => drop(self.verdicts.remove(&(key, prefix))),
            Write::DeletePod(ifindex) => drop(self.pods.remove(&ifindex)),
        }
    }
}

/// How many entries the maps of network policies have room for.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// For [`PolicyTables::classes`].
    pub classes: usize,
    /// For [`PolicyTables::blocks`].
    pub blocks: usize,
    /// For [`PolicyTables::verdicts`].
    pub verdicts: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self::LIMITS
    }
}

impl Sizes {
    /// The room in maps of the default sizes.
    pub(crate) const LIMITS: Self =
        Self::in_maps(limits::PEER_CLASSES, limits::BLOCK_CLASSES, limits::VERDICTS);

    /// The room in maps of these sizes. Older kernels refuse to replace an entry of a full longest-prefix table, so one entry stays
    /// free.
    pub(crate) const fn in_maps(classes: u32, blocks: u32, verdicts: u32) -> Self {
        Self { classes: classes as usize, blocks: blocks as usize - 1, verdicts: verdicts as usize - 1 }
    }
}

/// The writes of an update, in the order in which they must be applied.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Before the pods' addresses are marked as isolated or not.
    pub(crate) first: Vec<Write>,
    /// After that.
    pub(crate) last: Vec<Write>,
}

/// The rule sets of the node and of the attached pods: those of the tables, or for a pod that they lack, its current ones.
pub(crate) fn rule_sets(
    attached: impl IntoIterator<Item = u32>,
    current: &BTreeMap<u32, PodPolicies>,
    desired: &BTreeMap<u32, PodPolicies>,
) -> BTreeMap<u32, PodPolicies> {
    let of_node = [node::HOST, node::SERVICES].into_iter().filter(|key| desired.contains_key(key));
    let entries = attached.into_iter().chain(of_node).flat_map(|ifindex| {
        let known = if desired.contains_key(&ifindex) { desired } else { current };
        let reporting = known.get_key_value(&(ifindex | REPORTING)).map(|(key, sets)| (*key, *sets));
        [(ifindex, known.get(&ifindex).copied().unwrap_or(CLOSED))].into_iter().chain(reporting)
    });
    entries.collect()
}

/// The writes that update `current` to `desired`, with the rule sets of `pods` instead of its own.
pub(crate) fn plan(
    current: &PolicyTables,
    desired: &PolicyTables,
    pods: &BTreeMap<u32, PodPolicies>,
    sizes: Sizes,
) -> Plan {
    let mut plan = Plan::default();
    let mut rule_sets = current.pods.clone();
    if has_room_for_both(current, desired, sizes) {
        plan = Plan { first: inserts(current, desired), last: removals(current, desired) };
    } else if let Some(writes) = class_by_class(current, desired, pods, sizes) {
        plan.first = writes;
    } else {
        // `skep-policy` divides its updates so that this is not needed. Old entries must go first. Until the new ones are
        // complete, isolated pods accept and open no connections; existing ones continue, since they are not checked again
        // before the epoch is raised.
        rule_sets.values_mut().for_each(close);
        plan.first.extend(changed(&current.pods, &rule_sets).map(put_pod));
        plan.first.extend(removals(current, desired));
        plan.first.extend(inserts(current, desired));
    }
    plan.first.extend(changed(&rule_sets, pods).map(put_pod));
    plan.last.extend(gone(&rule_sets, pods).map(Write::DeletePod));
    plan
}

/// The writes of an update that only moves addresses and ranges to other classes, one class after the other. The verdicts of a class are
/// removed when its last member has left, so the map needs little spare room. None if more changes, or if even that room is missing.
fn class_by_class(
    current: &PolicyTables,
    desired: &PolicyTables,
    pods: &BTreeMap<u32, PodPolicies>,
    sizes: Sizes,
) -> Option<Vec<Write>> {
    let keeps_rules =
        |(pod, now)| current.pods.get(pod).is_none_or(|before| [now, &CLOSED].contains(&before));
    let has_same_keys =
        current.classes.keys().eq(desired.classes.keys()) && current.blocks.keys().eq(desired.blocks.keys());
    if !has_same_keys || !pods.iter().all(keeps_rules) {
        return None;
    }
    // For each class its new verdicts, and then its new members with the class that they leave.
    let mut arrivals: BTreeMap<u64, Vec<(Write, Option<u64>)>> = BTreeMap::new();
    for write in inserts(current, desired) {
        let (class, left) = match write {
            Write::PutVerdict(key, ..) => (key.class, None),
            Write::PutClass(addr, class) => (class, current.classes.get(&addr)),
            Write::PutBlock(addr, prefix, class) => (class, current.blocks.get(&(addr, prefix))),
            _ => return None,
        };
        arrivals.entry(class).or_default().push((write, left.copied()));
    }
    let mut obsolete: BTreeMap<u64, Vec<Write>> = BTreeMap::new();
    for (key, prefix) in gone(&current.verdicts, &desired.verdicts) {
        obsolete.entry(key.class).or_default().push(Write::DeleteVerdict(key, prefix));
    }
    // Addresses without an entry stay in the class of all addresses.
    let mut members = BTreeMap::from([(ANY_CLASS, 1_usize)]);
    for class in current.classes.values().chain(current.blocks.values()) {
        *members.entry(*class).or_default() += 1;
    }
    let (mut writes, mut size) = (Vec::new(), current.verdicts.len());
    for (write, left) in arrivals.into_values().flatten() {
        writes.push(write);
        size += usize::from(left.is_none());
        if size > sizes.verdicts {
            return None;
        }
        let Some(left) = left else { continue };
        if *members.entry(left).and_modify(|count| *count -= 1).or_default() == 0 {
            let removals = obsolete.remove(&left).unwrap_or_default();
            size -= removals.len();
            writes.extend(removals);
        }
    }
    writes.extend(obsolete.into_values().flatten());
    Some(writes)
}

fn put_pod((ifindex, policies): (u32, PodPolicies)) -> Write {
    Write::PutPod(ifindex, policies)
}

/// Replaces rule sets that have verdicts.
fn close(policies: &mut PodPolicies) {
    for set in [&mut policies.ingress, &mut policies.egress] {
        if *set >= rule_set::FIRST {
            *set = rule_set::CLOSED;
        }
    }
}

/// New and changed entries, except the rule sets of pods.
fn inserts(current: &PolicyTables, desired: &PolicyTables) -> Vec<Write> {
    let verdicts = changed(&current.verdicts, &desired.verdicts)
        .map(|((key, prefix), verdict)| Write::PutVerdict(key, prefix, verdict));
    let classes =
        changed(&current.classes, &desired.classes).map(|(addr, class)| Write::PutClass(addr, class));
    let blocks = changed(&current.blocks, &desired.blocks)
        .map(|((addr, prefix), class)| Write::PutBlock(addr, prefix, class));
    verdicts.chain(classes).chain(blocks).collect()
}

/// Removals of old entries, except the rule sets of pods. An address has its old class until it is removed, so verdicts
/// are last.
fn removals(current: &PolicyTables, desired: &PolicyTables) -> Vec<Write> {
    let blocks =
        gone(&current.blocks, &desired.blocks).map(|(addr, prefix)| Write::DeleteBlock(addr, prefix));
    let classes = gone(&current.classes, &desired.classes).map(Write::DeleteClass);
    let verdicts =
        gone(&current.verdicts, &desired.verdicts).map(|(key, prefix)| Write::DeleteVerdict(key, prefix));
    blocks.chain(classes).chain(verdicts).collect()
}

/// Entries of `to` that `from` lacks or has with another value, in descending order: a prefix comes before the shorter
/// ones that contain it, so it never has their new value for a moment.
pub(crate) fn changed<K: Ord + Copy, V: PartialEq + Copy>(
    from: &BTreeMap<K, V>,
    to: &BTreeMap<K, V>,
) -> impl Iterator<Item = (K, V)> {
    let mut known = from.iter().rev().peekable();
    to.iter().rev().map(|(key, value)| (*key, *value)).filter(move |(key, value)| {
        while known.next_if(|(other, _)| *other > key).is_some() {}
        known.next_if(|(other, _)| *other == key).is_none_or(|(_, before)| before != value)
    })
}

/// Keys of `from` that `to` lacks, in ascending order: a prefix comes before the longer ones that it contains.
pub(crate) fn gone<K: Ord + Copy, V>(from: &BTreeMap<K, V>, to: &BTreeMap<K, V>) -> impl Iterator<Item = K> {
    let mut kept = to.keys().peekable();
    from.keys().copied().filter(move |key| {
        while kept.next_if(|other| *other < key).is_some() {}
        kept.next_if_eq(&key).is_none()
    })
}

/// Whether the maps can hold old and new entries at the same time.
fn has_room_for_both(current: &PolicyTables, desired: &PolicyTables, sizes: Sizes) -> bool {
    fn fits<K: Ord + Copy, V>(from: &BTreeMap<K, V>, to: &BTreeMap<K, V>, size: usize) -> bool {
        from.len() + to.len() <= size || gone(from, to).count() + to.len() <= size
    }
    fits(&current.classes, &desired.classes, sizes.classes)
        && fits(&current.blocks, &desired.blocks, sizes.blocks)
        && fits(&current.verdicts, &desired.verdicts, sizes.verdicts)
}

/// The tables, or if a map is too small for them, a part that fits, and an error that names the map. The part never
/// allows a connection that the tables deny.
pub(crate) fn fit(tables: &PolicyTables, sizes: Sizes) -> (Cow<'_, PolicyTables>, Option<Error>) {
    let maps = [
        ("PEER_CLASSES", tables.classes.len(), sizes.classes),
        ("BLOCK_CLASSES", tables.blocks.len(), sizes.blocks),
        ("VERDICTS", tables.verdicts.len(), sizes.verdicts),
    ];
    match maps.into_iter().find(|(_, needed, size)| needed > size) {
        None => (Cow::Borrowed(tables), None),
        Some((name, needed, size)) => {
            (Cow::Owned(part(tables, sizes)), Some(Error::PoliciesTooLarge { name, needed, size }))
        }
    }
}

/// The part of the tables that fits. Addresses that lose their class are in [`ANY_CLASS`], never in the class of a
/// larger range, for which more may be allowed.
fn part(tables: &PolicyTables, sizes: Sizes) -> PolicyTables {
    let mut part = tables.clone();
    let mut lost = BTreeSet::new();
    if let Some(first) = tables.classes.keys().nth(sizes.classes) {
        lost.extend(part.classes.split_off(first).into_values());
        lost.extend(std::mem::take(&mut part.blocks).into_values());
    }
    // The shortest prefixes are left out, and so are all ranges that contain one that is left out.
    let mut blocks: Vec<_> = std::mem::take(&mut part.blocks).into_iter().collect();
    blocks.sort_by_key(|((_, prefix), _)| Reverse(*prefix));
    lost.extend(blocks.iter().skip(sizes.blocks).map(|(_, class)| *class));
    part.blocks = blocks.into_iter().take(sizes.blocks).collect();
    lost.remove(&ANY_CLASS);

    // Omitting a verdict that allows traffic is safe. If a verdict that denies traffic is omitted, another verdict may allow that traffic,
    // so such rule sets are closed.
    let (allowing, denying): (Vec<_>, Vec<_>) =
        tables.verdicts.iter().partition(|(_, verdict)| **verdict == verdict::ALLOW);
    let mut incomplete = BTreeSet::new();
    for (place, ((key, _), _)) in denying.iter().enumerate() {
        if place >= sizes.verdicts || lost.contains(&key.class) {
            incomplete.insert(key.set);
        }
    }
    let kept = denying.into_iter().chain(allowing).take(sizes.verdicts);
    part.verdicts = kept.map(|(key, verdict)| (*key, *verdict)).collect();
    for policies in part.pods.values_mut() {
        for set in [&mut policies.ingress, &mut policies.egress] {
            if incomplete.contains(set) {
                *set = rule_set::CLOSED;
            }
        }
    }
    part
}

#[cfg(test)]
mod tests;
