//! The replica counts of a Deployment's ReplicaSets during rollouts and scaling. Pure: no clock or I/O.

use super::model::{DESIRED, Deployment, MAX, ReplicaSet};

/// One ReplicaSet and its new size. If the size is unchanged, only the annotations are updated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scale {
    pub(super) name: String,
    pub(super) from: i64,
    pub(super) to: i64,
}

fn total<'a>(sets: impl IntoIterator<Item = &'a ReplicaSet>) -> i64 {
    sets.into_iter().map(ReplicaSet::replicas).sum()
}

fn scale(set: &ReplicaSet, to: i64) -> Option<Scale> {
    let to = to.max(0);
    (set.replicas() != to).then(|| Scale { name: set.name().to_owned(), from: set.replicas(), to })
}

/// Like [`scale`] after a change of `spec.replicas`: annotations are updated even if the size is unchanged, since the rollout
/// continues only once all ReplicaSets have the new ones (`scaleReplicaSet`).
fn rescale_one(deployment: &Deployment, set: &ReplicaSet, to: i64) -> Option<Scale> {
    let to = to.max(0);
    let want = deployment.replicas();
    let has_annotation =
        |key: &str, value: i64| set.metadata.annotation(key).and_then(|v| v.parse().ok()) == Some(value);
    let up_to_date =
        has_annotation(DESIRED, want) && has_annotation(MAX, want + deployment.surge_and_unavailable().0);
    let idle = set.replicas() == 0 && to == 0;
    let step = Scale { name: set.name().to_owned(), from: set.replicas(), to };
    (set.replicas() != to || !(up_to_date || idle)).then_some(step)
}

/// The size of the new ReplicaSet in this step (`NewRSNewReplicas`).
pub(super) fn new_set_size(deployment: &Deployment, all: i64, current: i64) -> i64 {
    let want = deployment.replicas();
    if !deployment.rolling() {
        return want;
    }
    let max_total = want + deployment.surge_and_unavailable().0;
    if all >= max_total { current } else { current + (max_total - all).min(want - current) }
}

/// Whether `spec.replicas` changed since the ReplicaSets were last scaled.
pub(super) fn is_scaling(deployment: &Deployment, sets: &[&ReplicaSet]) -> bool {
    sets.iter().filter(|s| s.replicas() > 0).any(|set| {
        let desired = set.metadata.annotation(DESIRED).and_then(|d| d.parse::<i64>().ok());
        desired.is_some_and(|desired| desired != deployment.replicas())
    })
}

/// Scales after a change of `spec.replicas` or while paused, without continuing the rollout.
pub(super) fn rescale(deployment: &Deployment, new: Option<&ReplicaSet>, old: &[&ReplicaSet]) -> Vec<Scale> {
    let want = deployment.replicas();
    let mut active: Vec<&ReplicaSet> =
        new.into_iter().chain(old.iter().copied()).filter(|s| s.replicas() > 0).collect();
    if active.len() <= 1 {
        // The only active ReplicaSet, or else the newest.
        let one = active.first().copied().or(new).or_else(|| {
            old.iter().copied().max_by_key(|s| (s.metadata.creation_timestamp, s.name().to_owned()))
        });
        return one.and_then(|set| rescale_one(deployment, set, want)).into_iter().collect();
    }
    let saturated = new.is_some_and(|n| {
        n.replicas() == want
            && n.metadata.annotation(DESIRED).and_then(|d| d.parse().ok()) == Some(want)
            && n.status.available_replicas == want
    });
    if saturated {
        return old.iter().filter_map(|set| scale(set, 0)).collect();
    }
    if !deployment.rolling() {
        return active.iter().filter_map(|set| rescale_one(deployment, set, set.replicas())).collect();
    }
    let allowed = if want > 0 { want + deployment.surge_and_unavailable().0 } else { 0 };
    let to_add = allowed - total(active.iter().copied());
    // Larger ones first; among equals, the newest grows first and the oldest shrinks first.
    active.sort_by(|a, b| {
        let by_age = a.metadata.creation_timestamp.cmp(&b.metadata.creation_timestamp);
        b.replicas().cmp(&a.replicas()).then(if to_add > 0 { by_age.reverse() } else { by_age })
    });
    let mut added = 0;
    let mut sizes: Vec<i64> = Vec::with_capacity(active.len());
    for set in &active {
        let share = proportion(deployment, set, to_add, added);
        added += share;
        sizes.push(set.replicas() + share);
    }
    if let Some(first) = sizes.first_mut() {
        *first = (*first + to_add - added).max(0);
    }
    active.iter().zip(sizes).filter_map(|(set, size)| rescale_one(deployment, set, size)).collect()
}

/// A ReplicaSet's share of the replicas to add or remove (`GetReplicaSetProportion`).
fn proportion(deployment: &Deployment, set: &ReplicaSet, to_add: i64, added: i64) -> i64 {
    let size = set.replicas();
    if size == 0 || to_add == 0 || to_add == added {
        return 0;
    }
    let left = to_add - added;
    let share = if deployment.replicas() == 0 {
        -size
    } else {
        let before = set.metadata.annotation(MAX).and_then(|m| m.parse::<i64>().ok()).filter(|m| *m != 0);
        let before = before.unwrap_or(deployment.status.replicas);
        if before == 0 {
            0
        } else {
            let now = deployment.replicas() + deployment.surge_and_unavailable().0;
            (size as f64 * now as f64 / before as f64).round() as i64 - size
        }
    };
    if to_add > 0 { share.min(left) } else { share.max(left) }
}

/// The available replicas that a ReplicaSet has once it is scaled. Its status still counts the others until they are deleted.
fn available(set: &ReplicaSet) -> i64 {
    set.status.available_replicas.min(set.replicas())
}

/// The next step of a rolling update: scale up the new ReplicaSet, or else scale down the old ones.
pub(super) fn roll(deployment: &Deployment, new: &ReplicaSet, old: &[&ReplicaSet]) -> Vec<Scale> {
    let want = deployment.replicas();
    let all = new.replicas() + total(old.iter().copied());
    let size = if new.replicas() > want { want } else { new_set_size(deployment, all, new.replicas()) };
    if let Some(step) = scale(new, size) {
        return vec![step];
    }
    let mut left: Vec<(&ReplicaSet, i64)> =
        old.iter().map(|s| (*s, s.replicas())).filter(|(_, n)| *n > 0).collect();
    if left.is_empty() {
        return Vec::new();
    }
    left.sort_by_key(|(s, _)| (s.metadata.creation_timestamp, s.name().to_owned()));
    let min_available = want - deployment.surge_and_unavailable().1;
    let new_unavailable = new.replicas() - available(new);
    let mut spare = all - min_available - new_unavailable;
    if spare <= 0 {
        return Vec::new();
    }
    // Unavailable replicas are removed first.
    for (set, size) in &mut left {
        let unhealthy = (*size - available(set)).min(spare);
        *size -= unhealthy;
        spare -= unhealthy;
    }
    // Then available ones, as far as `maxUnavailable` allows.
    let all_available = available(new) + old.iter().map(|s| available(s)).sum::<i64>();
    let mut surplus = (all_available - min_available).max(0);
    for (_, size) in &mut left {
        let down = (*size).clamp(0, surplus);
        *size -= down;
        surplus -= down;
    }
    left.into_iter().filter_map(|(set, size)| scale(set, size)).collect()
}
