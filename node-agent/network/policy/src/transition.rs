//! Divides an update into steps, so that each connection has its verdict of before or of after the update at any time.
//!
//! A step is written in this order: verdicts, classes, rule sets of pods; then what it lacks is deleted. The numbers of rule sets and
//! classes depend on their contents, so no step changes a verdict that is in use. What remains is that rule sets and classes must not
//! change in the same step where a pod would need verdicts of an old rule set for a new class, or the other way round.
//!
//! Each step fits into the maps beside the one before. Where no such steps exist, the pods with the largest rule sets that change are
//! closed during the update.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use skep_abi::policy::{ANY_CLASS, node, rule_set};
use skep_abi::{Addr, PodPolicies, VerdictKey};
use skep_dataplane::{PolicyRoom, PolicyTables};

use crate::reduction::{ByClass, ClassMap, Verdict, reduced, rule_sets, times, verdicts_of};

/// The rule sets of a pod before its first update.
const NEW_POD: PodPolicies = PodPolicies { ingress: rule_set::CLOSED, egress: rule_set::CLOSED, flags: 0 };

/// The rule set that a pod has in a direction before the update, and the one after it.
type Move = (u64, u64);

/// The tables to write one after the other; the last are `new`. None if nothing changes.
pub(crate) fn steps(old: &PolicyTables, new: &PolicyTables, room: PolicyRoom) -> Vec<PolicyTables> {
    if old == new {
        return Vec::new();
    }
    // The node, or a pod that stops reporting, leaves these rule sets like any others. Its entry goes afterwards.
    let mut next = Cow::Borrowed(new);
    for key in old.pods.range(node::HOST..).map(|(key, _)| key).filter(|key| !new.pods.contains_key(key)) {
        next.to_mut().pods.insert(*key, PodPolicies::default());
    }
    let mut steps = open_steps(old, &next, room).unwrap_or_else(|| reduced_steps(old, &next, room));
    steps.extend(matches!(next, Cow::Owned(_)).then(|| new.clone()));
    steps.dedup();
    steps
}

/// Steps during which no pod is closed, if the maps have room for them.
fn open_steps(old: &PolicyTables, new: &PolicyTables, room: PolicyRoom) -> Option<Vec<PolicyTables>> {
    let fit = |steps: &Vec<PolicyTables>| {
        std::iter::once(old).chain(steps).zip(steps).all(|(before, step)| before.has_room_for(step, room))
    };
    let (before, after) = (ClassMap::new(old), ClassMap::new(new));
    direct_steps(&before, &after).filter(fit).or_else(|| joint_steps(&before, &after, room).filter(fit))
}

/// Steps by way of smaller tables, in which as few pods as possible are closed.
fn reduced_steps(old: &PolicyTables, new: &PolicyTables, room: PolicyRoom) -> Vec<PolicyTables> {
    let with_closed = |closed: &BTreeSet<Move>| {
        let (mut first, mut last) = (BTreeMap::new(), new.pods.clone());
        for (pod, now) in &mut last {
            let mut before = PodPolicies { flags: now.flags, ..*old.pods.get(pod).unwrap_or(&NEW_POD) };
            for (from, to) in [(&mut before.ingress, &mut now.ingress), (&mut before.egress, &mut now.egress)]
            {
                if closed.contains(&(*from, *to)) {
                    (*from, *to) = (rule_set::CLOSED, rule_set::CLOSED);
                }
            }
            first.insert(*pod, before);
        }
        let (from, to) = (reduced(old, first), reduced(new, last));
        let between = open_steps(&from, &to, room)?;
        // The pods are closed before the classes change that only they distinguish.
        let verdicts = rule_sets(&from.pods).into_iter().flat_map(|set| verdicts_of(old, set)).collect();
        let (classes, blocks) = (old.classes.clone(), old.blocks.clone());
        let first = PolicyTables { classes, blocks, verdicts, pods: from.pods.clone() };
        Some([first, from].into_iter().chain(between).chain([new.clone()]).collect())
    };
    let (before, after) = (times(old, room), times(new, room));
    let level = |(from, to): &Move| {
        before.get(from).into_iter().chain(after.get(to)).min().map(|times| times.max(&1).ilog2())
    };
    let all: BTreeSet<Move> = moves(old, new).filter(|one| level(one).is_some()).collect();
    let changing: BTreeSet<Move> = all.iter().filter(|(from, to)| from != to).copied().collect();
    // Rule sets that stay are closed only if it is their own peers that lack room.
    let mut attempts = vec![BTreeSet::new()];
    for candidates in [changing, all] {
        let levels: BTreeSet<_> = candidates.iter().map(level).collect();
        attempts.extend(
            levels
                .iter()
                .map(|up_to| candidates.iter().filter(|one| level(one) <= *up_to).copied().collect()),
        );
    }
    attempts.iter().find_map(with_closed).unwrap_or_else(|| vec![new.clone()])
}

/// The rule sets of all pods before and after the update.
fn moves(old: &PolicyTables, new: &PolicyTables) -> impl Iterator<Item = Move> {
    new.pods.iter().flat_map(|(pod, now)| {
        let before = old.pods.get(pod).unwrap_or(&NEW_POD);
        [(before.ingress, now.ingress), (before.egress, now.egress)]
    })
}

/// The rule sets that pods leave.
fn left_sets(old: &PolicyTables, new: &PolicyTables) -> BTreeSet<u64> {
    moves(old, new)
        .filter(|(from, to)| from != to && *from >= rule_set::FIRST)
        .map(|(from, _)| from)
        .collect()
}

/// The steps of an update in which no pod leaves a rule set while classes change.
fn direct_steps(before: &ClassMap<'_>, after: &ClassMap<'_>) -> Option<Vec<PolicyTables>> {
    let (old, new) = (before.tables, after.tables);
    // Addresses and blocks that have no entry any more get one with their new class, so that it applies before pods change their rule sets
    // and before verdicts are deleted. Those without a class need one only if pods get rules: without verdicts, those for all apply.
    let gets_rules = moves(old, new).any(|(from, to)| from != to && to >= rule_set::FIRST);
    let changed = |old: u64, new: u64| (old != new && (gets_rules || new != ANY_CLASS)).then_some(new);
    let addresses = old.classes.iter().filter(|(address, _)| !new.classes.contains_key(address));
    let addresses: Vec<(Addr, u64)> = addresses
        .filter_map(|(&address, &class)| Some((address, changed(class, after.of_address(address))?)))
        .collect();
    let blocks = old.blocks.iter().filter(|(block, _)| !new.blocks.contains_key(block));
    let blocks: Vec<((Addr, u32), u64)> =
        blocks.filter_map(|(&block, &class)| Some((block, changed(class, after.of_block(block))?))).collect();
    let has_leftovers = !addresses.is_empty() || !blocks.is_empty();
    let classes_change = || {
        has_leftovers
            || new.classes.iter().any(|(address, class)| before.of_address(*address) != *class)
            || new.blocks.iter().any(|(block, class)| before.of_block(*block) != *class)
    };
    if !left_sets(old, new).is_empty() && classes_change() {
        return None;
    }
    let mut steps = vec![new.clone(); 1 + usize::from(has_leftovers)];
    steps[0].classes.extend(addresses);
    steps[0].blocks.extend(blocks);
    Some(steps)
}

/// Steps in which each address is in a joint class while pods change their rule sets. That has the verdicts of the class before for the
/// rule sets that pods leave, and those of the class after for all others. None if they have too many verdicts.
fn joint_steps(before: &ClassMap<'_>, after: &ClassMap<'_>, room: PolicyRoom) -> Option<Vec<PolicyTables>> {
    let (old, new) = (before.tables, after.tables);
    let addresses = old.classes.keys().chain(new.classes.keys());
    let addresses: BTreeMap<Addr, (u64, u64)> = addresses
        .map(|&address| (address, (before.of_address(address), after.of_address(address))))
        .collect();
    let blocks = old.blocks.keys().chain(new.blocks.keys());
    let blocks: BTreeMap<(Addr, u32), (u64, u64)> =
        blocks.map(|&block| (block, (before.of_block(block), after.of_block(block)))).collect();
    let pairs: BTreeSet<(u64, u64)> = addresses.values().chain(blocks.values()).copied().collect();

    let (left, new_sets) = (left_sets(old, new), rule_sets(&new.pods));
    let staying: BTreeSet<u64> = &(&rule_sets(&old.pods) & &new_sets) - &left;
    let (of_left, of_others) = (ByClass::new(old, &left), ByClass::new(new, &(&new_sets - &left)));
    let size: usize = pairs.iter().map(|&(from, to)| of_left.of(from).len() + of_others.of(to).len()).sum();
    if size > room.verdicts || addresses.len() > room.classes || blocks.len() > room.blocks {
        return None;
    }
    let of_new = ByClass::new(new, &new_sets);
    if pairs.iter().map(|&(_, to)| of_new.of(to).len()).sum::<usize>() > room.verdicts {
        return None;
    }
    let (stayed, stays) = (ByClass::new(old, &staying), ByClass::new(new, &staying));
    // A joint class takes the number of one of its two if that is free, so that the larger number of verdicts need not be copied.
    let (old_classes, new_classes): (BTreeSet<u64>, BTreeSet<u64>) = pairs.iter().copied().unzip();
    let mut taken = BTreeSet::from([ANY_CLASS]);
    let mut joint = |&(from, to): &(u64, u64)| {
        let is_larger = 2 * (of_left.of(from).len() + stayed.of(from).len()) > of_new.of(to).len();
        if from == to
            || is_larger
                && !new_classes.contains(&from)
                && stayed.of(from) == stays.of(to)
                && taken.insert(from)
        {
            from
        } else if !old_classes.contains(&to) && taken.insert(to) {
            to
        } else {
            (from ^ to.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15).max(1)
        }
    };
    let joints: BTreeMap<(u64, u64), u64> = pairs.iter().map(|pair| (*pair, joint(pair))).collect();
    let copies = |verdicts: &ByClass, side: fn((u64, u64)) -> u64| {
        let mut copies = verdicts.defaults().to_vec();
        for (&pair, &class) in &joints {
            let copy = |&((key, length), verdict): &Verdict| ((VerdictKey { class, ..key }, length), verdict);
            copies.extend(verdicts.of(side(pair)).iter().map(copy));
        }
        copies
    };
    let with = |class: &dyn Fn(&(u64, u64)) -> u64, verdicts, pods| PolicyTables {
        classes: addresses.iter().map(|(address, pair)| (*address, class(pair))).collect(),
        blocks: blocks.iter().map(|(block, pair)| (*block, class(pair))).collect(),
        verdicts,
        pods,
    };
    let pods = new
        .pods
        .iter()
        .map(|(pod, now)| (*pod, PodPolicies { flags: now.flags, ..*old.pods.get(pod).unwrap_or(&NEW_POD) }));
    let verdicts = copies(&of_left, |pair| pair.0).into_iter().chain(copies(&stays, |pair| pair.1));
    let first = with(&|pair| joints[pair], verdicts.collect(), pods.collect());
    let moved =
        with(&|pair| joints[pair], copies(&of_new, |pair| pair.1).into_iter().collect(), new.pods.clone());
    let renumbered = renumbered(&first, &moved, &(&left & &new_sets));
    let settled = with(&|pair| pair.1, new.verdicts.clone(), new.pods.clone());
    let mut steps: Vec<PolicyTables> =
        [first].into_iter().chain(renumbered).chain([moved, settled, new.clone()]).collect();
    steps.dedup();
    Some(steps)
}

/// A rule set that some pods leave and others keep may have other verdicts in the next tables, because peers have new labels. Returns
/// these tables with other numbers for such sets, if there are any.
fn renumbered(first: &PolicyTables, next: &PolicyTables, shared: &BTreeSet<u64>) -> Option<PolicyTables> {
    let changes = |set: &&u64| !verdicts_of(first, **set).eq(verdicts_of(next, **set));
    let changed: BTreeSet<u64> = shared.iter().filter(changes).copied().collect();
    changed.first()?;
    let number = |set: u64| if changed.contains(&set) { (!set).max(rule_set::FIRST) } else { set };
    let verdicts = next
        .verdicts
        .iter()
        .map(|(&(key, length), &verdict)| ((VerdictKey { set: number(key.set), ..key }, length), verdict));
    let pods = next.pods.iter().map(|(pod, now)| {
        (*pod, PodPolicies { ingress: number(now.ingress), egress: number(now.egress), ..*now })
    });
    let (classes, blocks) = (next.classes.clone(), next.blocks.clone());
    Some(PolicyTables { classes, blocks, verdicts: verdicts.collect(), pods: pods.collect() })
}
