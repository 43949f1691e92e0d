//! One step of a DaemonSet's rolling update. Pure: no clock or I/O.

use super::model::Fit;
use super::plan::{ByNode, Input, name};
use skep_views::PodObject;
use std::collections::BTreeMap;

/// The actions of one step.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// Nodes that get a new pod beside the old one.
    pub(super) create: Vec<String>,
    /// Old pods to delete.
    pub(super) delete: Vec<String>,
}

/// The new and the old pod of a node, without terminating ones; `None` if there are several of either.
fn new_and_old<'a>(
    input: &Input<'_>,
    pods: &[&'a PodObject],
) -> Option<(Option<&'a PodObject>, Option<&'a PodObject>)> {
    let (mut new, mut old) = (None, None);
    for pod in pods.iter().copied().filter(|pod| !pod.meta().deleting()) {
        let side = if input.set.updated(pod, input.hash) { &mut new } else { &mut old };
        if side.replace(pod).is_some() {
            return None;
        }
    }
    Some((new, old))
}

fn remaining(most: i64, taken: usize) -> usize {
    usize::try_from(most).unwrap_or(0).saturating_sub(taken)
}

/// Selects the old pods to delete, or the nodes that get a second pod.
pub(super) fn rolling_update<'a>(
    input: &Input<'_>,
    fits: &BTreeMap<&'a str, Fit>,
    mut by_node: ByNode<'a>,
    desired: i64,
) -> Steps {
    for (node, _) in fits.iter().filter(|(_, fit)| **fit == Fit::Run) {
        by_node.entry(node).or_default();
    }
    let (surge, mut unavailable) = (input.set.max_surge(desired), input.set.max_unavailable(desired));
    if desired > 0 && surge == 0 && unavailable == 0 {
        unavailable = 1;
    }
    if surge == 0 {
        replace(input, &by_node, unavailable)
    } else {
        surge_pods(input, fits, &by_node, surge, desired)
    }
}

/// Without surge: deletes unavailable old pods, then available ones up to the limit of unavailable pods.
fn replace(input: &Input<'_>, by_node: &ByNode<'_>, max_unavailable: i64) -> Steps {
    let (mut missing, mut unavailable_pods, mut candidates) = (0, Vec::new(), Vec::new());
    for pods in by_node.values() {
        match new_and_old(input, pods) {
            Some((Some(new), None)) => missing += usize::from(!input.available(new)),
            Some((None, Some(old))) if input.available(old) => candidates.push(name(old)),
            Some((None, Some(old))) => {
                unavailable_pods.push(name(old));
                missing += 1;
            }
            _ => missing += 1,
        }
    }
    candidates.truncate(remaining(max_unavailable, missing));
    unavailable_pods.extend(candidates);
    Steps { create: Vec::new(), delete: unavailable_pods }
}

/// With surge: creates new pods beside old ones, which are deleted once the new ones are available.
fn surge_pods(
    input: &Input<'_>,
    fits: &BTreeMap<&str, Fit>,
    by_node: &ByNode<'_>,
    max_surge: i64,
    desired: i64,
) -> Steps {
    let (mut surging, mut available) = (0, 0);
    let (mut steps, mut misplaced, mut candidates) = (Steps::default(), Vec::new(), Vec::new());
    for (node, pods) in by_node {
        let Some((new, old)) = new_and_old(input, pods) else {
            surging += 1;
            continue;
        };
        available += usize::from(old.or(new).is_some_and(|pod| input.available(pod)));
        let Some(old) = old else { continue };
        let runs = fits.get(node) == Some(&Fit::Run);
        match new {
            Some(new) if input.available(new) => steps.delete.push(name(old)),
            Some(_) => surging += 1,
            None if !input.available(old) && runs => steps.create.push((*node).to_owned()),
            None if !input.available(old) => steps.delete.push(name(old)),
            None if runs => candidates.push((*node).to_owned()),
            None => misplaced.push(name(old)),
        }
    }
    // A pod on a node that should not run one is deleted only once enough others are available.
    misplaced.truncate(available.saturating_sub(usize::try_from(desired).unwrap_or(0)));
    steps.delete.extend(misplaced);
    candidates.truncate(remaining(max_surge, surging));
    steps.create.extend(candidates);
    steps
}
