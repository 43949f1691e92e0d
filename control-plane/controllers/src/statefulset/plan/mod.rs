//! The plan for a StatefulSet: a pure function of it, its revisions, pods and claims, and the current time.

use super::claims::{Claim, ClaimOwner, OwnerChange};
use super::model::{NAME_LABEL, Set, SetStatus, parse_name, revision_of};
use crate::workload::StrategyType;
use jiff::Timestamp;
use serde_json::Value;
use skep_views::{Availability, PodObject, PodPhase};
use std::collections::HashMap;
use std::time::Duration;

/// A revision of the template.
pub(super) struct Version {
    pub(super) name: String,
    pub(super) template: Value,
}

/// The inputs of [`plan`].
pub(super) struct Input<'a> {
    pub(super) set: &'a Set,
    /// The revision of all pods after the last complete update.
    pub(super) current: &'a Version,
    /// The revision to update to.
    pub(super) update: &'a Version,
    pub(super) collisions: i64,
    /// Pods controlled by the set.
    pub(super) pods: &'a [PodObject],
    pub(super) claims: &'a HashMap<String, Claim>,
    pub(super) now: Timestamp,
}

/// One action.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    /// Create a claim for a pod.
    Claim { pod: String, body: Value },
    /// Change the owners of a claim.
    ChangeOwner(OwnerChange),
    /// Create a pod.
    Create { pod: String, body: Value },
    /// Restore the identity labels of a pod.
    RestoreLabels { pod: String, labels: Value },
    /// Delete a pod.
    Delete { pod: String },
    /// The pod cannot use all its claims yet, for this reason. `is_new` says whether it has to be created.
    Blocked { pod: String, is_new: bool, why: String },
}

/// Phases run in order and the tasks of a phase concurrently; the actions of a task run in order. The first error ends the plan.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) phases: Vec<Vec<Vec<Action>>>,
    pub(super) status: SetStatus,
    /// When the next pod becomes available.
    pub(super) requeue_after: Option<Duration>,
}

/// An ordinal of the set with its pod.
#[derive(Clone, Copy)]
struct Slot<'a> {
    ordinal: i64,
    pod: Option<&'a PodObject>,
}

/// Whether an ordered set may continue with the next pod.
#[derive(PartialEq, Eq)]
enum Next {
    Go,
    Wait,
}

fn running_and_ready(pod: &PodObject) -> bool {
    pod.status.phase == PodPhase::Running && pod.is_ready()
}

/// Computes the plan (`updateStatefulSet`).
pub(super) fn plan(input: &Input<'_>) -> Plan {
    let set = input.set;
    let mut plan = Plan { status: status(input), requeue_after: requeue_after(input), ..Plan::default() };
    if !set.metadata.deleting() {
        let slots = slots(input);
        let mut condemned: Vec<Slot<'_>> = input.pods.iter().filter_map(|p| condemned(set, p)).collect();
        condemned.sort_by_key(|p| std::cmp::Reverse(p.ordinal));
        let go = plan_pods(input, &slots, &mut plan)
            && own_condemned_claims(input, &condemned, &mut plan)
            && scale_down(input, &slots, &condemned, &mut plan);
        if go && !set.on_delete() {
            roll(input, &slots, &mut plan);
        }
    }
    complete(set, &mut plan.status);
    plan
}

/// All ordinals of the set with their pods.
fn slots<'a>(input: &Input<'a>) -> Vec<Slot<'a>> {
    let ordinal = |pod: &PodObject| parse_name(&pod.meta().name).map(|(_, n)| n);
    let known: HashMap<i64, &PodObject> = input.pods.iter().filter_map(|p| Some((ordinal(p)?, p))).collect();
    let start = input.set.start();
    (start..start + input.set.replicas())
        .map(|ordinal| Slot { ordinal, pod: known.get(&ordinal).copied() })
        .collect()
}

fn condemned<'a>(set: &Set, pod: &'a PodObject) -> Option<Slot<'a>> {
    let (_, ordinal) = parse_name(&pod.meta().name)?;
    (!set.in_range(ordinal)).then_some(Slot { ordinal, pod: Some(pod) })
}

impl Input<'_> {
    fn available(&self, pod: &PodObject) -> bool {
        let least = Duration::from_secs(self.set.spec.min_ready_seconds);
        pod.available(least, self.now) == Availability::Now
    }

    fn unavailable(&self, slot: Slot<'_>) -> bool {
        slot.pod.is_none_or(|pod| !self.available(pod) || pod.meta().deleting())
    }

    /// The revision of a new pod, while this number of others have the current one.
    fn version(&self, ordinal: i64, current_replicas: i64) -> &Version {
        let strategy = &self.set.spec.update_strategy;
        let kept = match &strategy.rolling_update {
            Some(update) => update.partition,
            None if strategy.kind == StrategyType::RollingUpdate => current_replicas,
            None => 0,
        };
        if ordinal < self.set.start() + kept { self.current } else { self.update }
    }

    fn is_outdated(&self, pod: &PodObject) -> bool {
        revision_of(pod) != self.update.name && !pod.meta().deleting() && !pod.is_finished()
    }

    /// Whether an unavailable pod, for which an ordered set waits, is replaced with the new template instead. Upstream waits for ever. A
    /// running pod of a template that works for others is left alone: it may be recovering its data.
    fn is_given_up(&self, ordinal: i64, pod: &PodObject) -> bool {
        let is_current = revision_of(pod) == self.current.name;
        let others = status(self).current_replicas - i64::from(is_current);
        let is_updated = !self.set.on_delete() && self.version(ordinal, others).name == self.update.name;
        let works = |other: &PodObject| running_and_ready(other) && revision_of(other) == self.current.name;
        let may_recover = is_current && pod.status.phase != PodPhase::Pending && self.pods.iter().any(works);
        self.is_outdated(pod) && is_updated && !running_and_ready(pod) && !may_recover
    }

    fn claim_owner<'h>(&'h self, ordinal: i64, name: &'h str, uid: &'h str) -> ClaimOwner<'h> {
        ClaimOwner { set: self.set, name, uid, ordinal }
    }
}

/// Plans the pods in range. Returns whether an ordered set may continue with scaling down and updates.
fn plan_pods(input: &Input<'_>, slots: &[Slot<'_>], plan: &mut Plan) -> bool {
    let mut tasks = Vec::new();
    let mut go = true;
    for slot in slots {
        let mut task = Vec::new();
        let next = match slot.pod {
            Some(pod) => keep(input, slot.ordinal, pod, &mut task),
            None => create(input, slot.ordinal, &mut task),
        };
        tasks.push(task);
        if next == Next::Wait && input.set.ordered() {
            go = false;
            break;
        }
    }
    push(plan, input.set, tasks);
    go
}

/// Adds tasks as one phase, or one phase each if the set is ordered.
fn push(plan: &mut Plan, set: &Set, tasks: Vec<Vec<Action>>) {
    let tasks = tasks.into_iter().filter(|task| !task.is_empty());
    if set.ordered() {
        plan.phases.extend(tasks.map(|task| vec![task]));
    } else {
        let tasks: Vec<_> = tasks.collect();
        if !tasks.is_empty() {
            plan.phases.push(tasks);
        }
    }
}

fn create(input: &Input<'_>, ordinal: i64, task: &mut Vec<Action>) -> Next {
    let set = input.set;
    let pod = set.pod_name(ordinal);
    let claim_owner = input.claim_owner(ordinal, &pod, "");
    let stale =
        set.claim_names(ordinal).any(|(n, _)| input.claims.get(&n).is_some_and(|c| claim_owner.stale(c)));
    if stale {
        return Next::Wait;
    }
    if claims(input, ordinal, &pod, "", task) {
        let version = input.version(ordinal, set.status.current_replicas);
        let body = set.pod(ordinal, &version.template, &version.name);
        task.push(Action::Create { pod, body });
    }
    Next::Wait
}

/// Plans missing claims and corrections of owners. Returns whether the pod can use all its claims.
fn claims(input: &Input<'_>, ordinal: i64, pod: &str, uid: &str, task: &mut Vec<Action>) -> bool {
    let claim_owner = input.claim_owner(ordinal, pod, uid);
    let mut blocked = None;
    for (name, template) in input.set.claim_names(ordinal) {
        match input.claims.get(&name) {
            None => {
                let body = input.set.claim(&name, template, claim_owner.owner().into_iter().collect());
                task.push(Action::Claim { pod: pod.into(), body });
            }
            Some(claim) if claim.deleting => blocked = Some(format!("pvc {name} is being deleted")),
            Some(claim) => task.extend(claim_owner.owner_change(&name, claim).map(Action::ChangeOwner)),
        }
    }
    let free = blocked.is_none();
    task.extend(blocked.map(|why| Action::Blocked { pod: pod.into(), is_new: uid.is_empty(), why }));
    free
}

/// Plans the actions for an existing pod in range.
fn keep(input: &Input<'_>, ordinal: i64, pod: &PodObject, task: &mut Vec<Action>) -> Next {
    let meta = pod.meta();
    let name = meta.name.to_string();
    if pod.is_finished() {
        // Finished pods are replaced, whether they succeeded or failed.
        if !meta.deleting() {
            task.push(Action::Delete { pod: name });
        }
        return Next::Wait;
    }
    if input.set.ordered() && !input.available(pod) && input.is_given_up(ordinal, pod) {
        task.push(Action::Delete { pod: name });
        return Next::Wait;
    }
    if pod.status.phase == PodPhase::Pending && !claims(input, ordinal, &name, &meta.uid, task) {
        return Next::Wait;
    }
    if input.set.ordered() && (meta.deleting() || !running_and_ready(pod) || !input.available(pod)) {
        return Next::Wait;
    }
    if meta.labels.get(NAME_LABEL).is_none_or(|label| **label != *name) {
        let labels = input.set.identity(ordinal);
        task.push(Action::RestoreLabels { pod: name.clone(), labels });
    }
    if pod.status.phase != PodPhase::Pending {
        task.extend(owners(input, ordinal, &name, &meta.uid));
    }
    Next::Go
}

fn owners(input: &Input<'_>, ordinal: i64, pod: &str, uid: &str) -> Vec<Action> {
    let claim_owner = input.claim_owner(ordinal, pod, uid);
    let claims = input.set.claim_names(ordinal);
    claims
        .filter_map(|(n, _)| claim_owner.owner_change(&n, input.claims.get(&n)?))
        .map(Action::ChangeOwner)
        .collect()
}

/// Updates the owners of claims before their pods are scaled down.
fn own_condemned_claims(input: &Input<'_>, condemned: &[Slot<'_>], plan: &mut Plan) -> bool {
    let with_pods = condemned.iter().filter_map(|slot| Some((slot.ordinal, slot.pod?)));
    let tasks = with_pods.map(|(n, pod)| owners(input, n, &pod.meta().name, &pod.meta().uid)).collect();
    push(plan, input.set, tasks);
    true
}

/// Deletes pods out of range, the highest ordinal first. Returns whether an ordered set may continue with updates.
fn scale_down(input: &Input<'_>, slots: &[Slot<'_>], condemned: &[Slot<'_>], plan: &mut Plan) -> bool {
    let unhealthy = |slot: &&Slot<'_>| input.unavailable(**slot);
    let first = slots.iter().find(unhealthy).or_else(|| condemned.iter().rev().find(unhealthy));
    let first = first.map(|slot| slot.ordinal);
    let mut tasks = Vec::new();
    for slot in condemned {
        let Some(pod) = slot.pod else { continue };
        let leaving = pod.meta().deleting();
        if input.set.ordered() {
            // A finished pod never becomes ready again, so nothing waits for that.
            let ready = pod.is_finished() || (running_and_ready(pod) && input.available(pod));
            if !leaving && (ready || first == Some(slot.ordinal)) {
                push(plan, input.set, vec![vec![Action::Delete { pod: pod.meta().name.to_string() }]]);
            }
            return false;
        }
        if !leaving {
            tasks.push(vec![Action::Delete { pod: pod.meta().name.to_string() }]);
        }
    }
    push(plan, input.set, tasks);
    true
}

/// Deletes pods of other revisions, the highest ordinal first.
fn roll<'a>(input: &Input<'a>, slots: &[Slot<'a>], plan: &mut Plan) {
    let keep = usize::try_from(input.set.partition()).unwrap_or(0).min(slots.len());
    let outdated = |slot: &Slot<'a>| slot.pod.filter(|pod| input.is_outdated(pod));
    let mut replace = |pod: &PodObject| {
        plan.phases.push(vec![vec![Action::Delete { pod: pod.meta().name.to_string() }]]);
        plan.status.current_replicas = (plan.status.current_replicas - 1).max(0);
    };
    let mut descending = slots[keep..].iter().rev();
    let Some(most) = input.set.max_unavailable() else {
        // One pod at a time, once all above it are updated and available.
        let next = descending.find(|slot| outdated(slot).is_some() || input.unavailable(**slot));
        return next.and_then(outdated).into_iter().for_each(replace);
    };
    let most = usize::try_from(most).unwrap_or(0);
    let mut unavailable = slots.iter().filter(|slot| input.unavailable(**slot)).count();
    let mut replaced =
        slots[keep..].iter().filter(|slot| input.unavailable(**slot) && outdated(slot).is_none()).count();
    for (slot, pod) in descending.filter_map(|slot| Some((slot, outdated(slot)?))) {
        // Replacing a pod that is unavailable already takes nothing away, and repairs a set whose template was broken.
        let is_down = input.unavailable(*slot);
        if replaced < most && (is_down || unavailable < most) {
            replace(pod);
            replaced += 1;
            unavailable += usize::from(!is_down);
        }
    }
}

fn status(input: &Input<'_>) -> SetStatus {
    let mut status = SetStatus {
        observed_generation: input.set.metadata.generation,
        current_revision: input.current.name.clone(),
        update_revision: input.update.name.clone(),
        collision_count: input.collisions,
        ..SetStatus::default()
    };
    for pod in input.pods {
        status.replicas += 1;
        if running_and_ready(pod) {
            status.ready_replicas += 1;
            status.available_replicas += i64::from(input.available(pod));
        }
        if !pod.meta().deleting() {
            status.current_replicas += i64::from(revision_of(pod) == input.current.name);
            status.updated_replicas += i64::from(revision_of(pod) == input.update.name);
        }
    }
    status
}

/// Once all pods have the update revision it becomes the current one.
fn complete(set: &Set, status: &mut SetStatus) {
    let all = set.replicas();
    if set.spec.update_strategy.kind == StrategyType::RollingUpdate
        && (status.updated_replicas, status.ready_replicas, status.replicas) == (all, all, all)
    {
        status.current_replicas = status.updated_replicas;
        status.current_revision = status.update_revision.clone();
    }
}

fn requeue_after(input: &Input<'_>) -> Option<Duration> {
    let least = Duration::from_secs(input.set.spec.min_ready_seconds);
    let waits = input.pods.iter().filter_map(|pod| match pod.available(least, input.now) {
        Availability::In(left) => Some(left),
        _ => None,
    });
    waits.min()
}

#[cfg(test)]
mod tests;
