//! Preemption: which pods of lower priority to delete on which node (`DefaultPreemption`).

use super::fit::{Filters, FitError, fit_message};
use super::index::{By, Index};
use super::model::{Node, Pod};
use super::plugins::filter::{Plugin, Rejection};
use super::state::{Cluster, NodeInfo};
use skep_object::{LabelSelector, Object};
use skep_views::{PodDisruptionBudget, View};
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Percentage of nodes to evaluate (`minCandidateNodesPercentage`).
const MIN_CANDIDATES_PERCENT: usize = 10;
/// Minimum number of nodes to evaluate, regardless of the percentage (`minCandidateNodesAbsolute`).
const MIN_CANDIDATES: usize = 100;

/// Why a node is passed over.
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// The fields of a PodDisruptionBudget that preemption reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Namespace of its pods.
    pub namespace: Box<str>,
    /// Selects its pods; never empty, since preemption ignores empty selectors.
    pub selector: LabelSelector,
    /// `status.disruptionsAllowed`.
    pub allowed: i64,
    /// `status.disruptedPods`: pods already counted as disrupted.
    pub disrupted: BTreeSet<String>,
}

impl Budget {
    /// Parses a PodDisruptionBudget; `None` if preemption ignores it, because its selector is missing or empty.
    pub fn read(object: &Object) -> Option<Self> {
        let view = PodDisruptionBudget::of(object);
        let selector = LabelSelector::from_structure(Some(&view.selector))?;
        (!selector.is_everything()).then(|| Budget {
            namespace: object.meta().namespace.clone(),
            selector,
            allowed: view.status.disruptions_allowed,
            disrupted: view.status.disrupted_pods.iter().map(|(name, _)| name.to_owned()).collect(),
        })
    }

    fn covers(&self, pod: &Pod) -> bool {
        self.namespace == pod.meta.namespace
            && !pod.meta.labels.is_empty()
            && self.selector.matches(&pod.meta.labels)
            && !self.disrupted.contains(&*pod.meta.name)
    }
}

/// The budgets that preemption respects, by the labels of their pods.
#[derive(Debug, Default)]
pub struct Budgets(Index<String, Budget>);

impl Budgets {
    /// Adds, replaces or removes the budget with this namespace and name.
    pub fn set(&mut self, key: String, budget: Option<Budget>) {
        match budget {
            Some(budget) => {
                self.0.put(&key, budget.clone(), By::Selector(Some(&budget.namespace), &budget.selector))
            }
            None => self.0.remove(&key),
        }
    }
}

/// The result of preemption for a pod that fits on no node.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The pod may not preempt others, for this reason; its nomination is kept.
    Ineligible(&'static str),
    /// Preemption would not help: upstream's message, and the plugins that would reject the pod nevertheless. The nomination is cleared.
    NotHelpful(String, BTreeSet<Plugin>),
    /// Delete these pods to make room on this node.
    Evict {
        /// The node.
        node: String,
        /// The pods to delete, the most important first.
        victims: Vec<Arc<Pod>>,
    },
}

impl Outcome {
    /// The text of the pod's event and condition: the scheduling failure, then the result of preemption.
    pub fn message(&self, failure: &FitError) -> String {
        // Before preemption, upstream looks for unused ResourceClaims whose devices the pod could do without, unless no node was evaluated.
        let claims = if failure.has_device_claims && failure.blocked.is_none() {
            "still not schedulable"
        } else {
            "no new claims to deallocate"
        };
        let with_result = |why: &str| format!("{} {claims}, preemption: {why}", failure.message());
        match self {
            _ if failure.total == 0 => failure.message(),
            Outcome::Ineligible(why) => with_result(why),
            Outcome::NotHelpful(why, _) => with_result(why),
            Outcome::Evict { .. } => failure.message(),
        }
    }

    /// The plugins that reject the pod, with or without preemption. It waits until one of them may decide otherwise.
    pub fn plugins(&self, failure: &FitError) -> BTreeSet<Plugin> {
        let mut plugins = failure.plugins();
        if let Outcome::NotHelpful(_, others) = self {
            plugins.extend(others);
        }
        plugins
    }
}

struct Candidate<'a> {
    node: &'a Node,
    victims: Vec<Arc<Pod>>,
    violations: usize,
}

/// Selects the victims. `cycle` is the offset at which the search over nodes starts; it should change with each call.
pub fn preempt(pod: &Pod, cluster: &Cluster, failure: &FitError, budgets: &Budgets, cycle: usize) -> Outcome {
    if let Some(why) = ineligible(pod, cluster, failure) {
        return Outcome::Ineligible(why);
    }
    let resolvable = failure.rejections.iter().filter(|(_, rejection)| !rejection.unresolvable);
    let nodes: Vec<(&Node, &NodeInfo)> = resolvable.filter_map(|(name, _)| cluster.node(name)).collect();
    if !cluster.has_pods_below(pod.priority) {
        let reasons = [(NO_VICTIMS, nodes.len()), (NOT_HELPFUL, failure.total.saturating_sub(nodes.len()))];
        return Outcome::NotHelpful(fit_message(failure.total, reasons.into_iter()), BTreeSet::new());
    }
    let enough = (nodes.len() * MIN_CANDIDATES_PERCENT / 100).max(MIN_CANDIDATES).min(nodes.len());
    let mut candidates: Vec<Candidate<'_>> = Vec::new();
    let mut rejections: Vec<Rejection> = Vec::new();
    let filters = Filters::new(pod, cluster);
    for at in 0..nodes.len() {
        let (node, info) = nodes[(cycle + at) % nodes.len()];
        match candidate(pod, node, info, &filters, budgets) {
            Ok(candidate) => candidates.push(candidate),
            Err(rejection) => rejections.push(rejection),
        }
        if candidates.len() >= enough && candidates.iter().any(|c| c.violations == 0) {
            break;
        }
    }
    match best(candidates) {
        Some(best) => Outcome::Evict { node: best.node.name.clone(), victims: best.victims },
        None => {
            let never = failure.total.saturating_sub(rejections.len());
            let reasons = rejections.iter().flat_map(|rejection| rejection.reasons.iter().map(|r| (&**r, 1)));
            let never = (NOT_HELPFUL, never);
            let plugins = rejections.iter().filter_map(|rejection| rejection.plugin).collect();
            Outcome::NotHelpful(fit_message(failure.total, reasons.chain([never])), plugins)
        }
    }
}

fn ineligible(pod: &Pod, cluster: &Cluster, failure: &FitError) -> Option<&'static str> {
    if !cluster.profile(pod).preempts {
        return Some("DefaultPreemption is disabled in the scheduler's profile.");
    }
    if !pod.may_preempt {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let name = cluster.nomination(&pod.meta.uid)?;
    if failure.blocked.is_some()
        || failure.rejections.get(name).is_none_or(|rejection| rejection.unresolvable)
    {
        return None; // preemption there no longer helps
    }
    let (_, info) = cluster.node(name)?;
    let leaving = info.pods.values().any(|other| other.priority < pod.priority && other.preempted);
    leaving.then_some("not eligible due to a terminating pod on the nominated node.")
}

/// Higher priority first, then earlier start.
fn importance(pod: &Arc<Pod>) -> (Reverse<i64>, i64, Box<str>) {
    (Reverse(pod.priority), pod.started.unwrap_or(i64::MAX), pod.meta.uid.clone())
}

/// Selects the fewest and least important pods to delete on one node.
fn candidate<'a>(
    pod: &Pod,
    node: &'a Node,
    info: &NodeInfo,
    filters: &Filters<'_>,
    budgets: &Budgets,
) -> Result<Candidate<'a>, Rejection> {
    let mut lower_priority: Vec<Arc<Pod>> =
        info.pods.values().filter(|other| other.priority < pod.priority).cloned().collect();
    if lower_priority.is_empty() {
        return Err(Rejection::unresolvable(NO_VICTIMS));
    }
    let (mut filters, mut info) = (filters.clone(), info.clone());
    for other in &lower_priority {
        info.remove(&other.meta.uid);
        filters.update(info.id, other, -1);
    }
    if let Some(rejection) = filters.rejection(node, &info) {
        return Err(rejection);
    }
    lower_priority.sort_by_cached_key(importance);
    let (protected, free) = by_budgets(lower_priority, budgets);
    let mut victims = Vec::new();
    let mut violations = 0;
    // Reprieve as many as possible, first those whose deletion violates a budget, the most important first.
    let all = protected.into_iter().map(|pod| (pod, 1)).chain(free.into_iter().map(|pod| (pod, 0)));
    for (other, violation) in all {
        info.add(other.clone());
        filters.update(info.id, &other, 1);
        if filters.rejection(node, &info).is_some() {
            info.remove(&other.meta.uid);
            filters.update(info.id, &other, -1);
            violations += violation;
            victims.push(other);
        }
    }
    victims.sort_by_cached_key(importance);
    Ok(Candidate { node, victims, violations })
}

/// Splits pods into those whose deletion violates a budget and the others; both keep their order.
fn by_budgets(pods: Vec<Arc<Pod>>, budgets: &Budgets) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let mut left: HashMap<&str, i64> = HashMap::new();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        let candidates = budgets.0.candidates(By::Labels(&pod.meta.namespace, &pod.meta.labels));
        for (key, budget) in candidates.into_iter().filter(|(_, budget)| budget.covers(pod)) {
            let left = left.entry(key).or_insert(budget.allowed);
            *left -= 1;
            violates |= *left < 0;
        }
        violates
    })
}

/// Selects the node by upstream's criteria: fewest budget violations, lowest maximum priority of the victims, lowest sum of
/// their priorities, fewest victims, latest start of the most important victim.
fn best(candidates: Vec<Candidate<'_>>) -> Option<Candidate<'_>> {
    let cost = |candidate: &Candidate<'_>| {
        let victims = &candidate.victims;
        let highest = victims.iter().map(|pod| pod.priority).max().unwrap_or(i64::MIN);
        // Raised above zero, so that fewer victims with negative priorities are preferred to more of them.
        let sum: i64 = victims.iter().map(|pod| pod.priority + i64::from(i32::MAX) + 1).sum();
        let first = victims.iter().filter(|pod| pod.priority == highest);
        let earliest = first.map(|pod| pod.started.unwrap_or(i64::MAX)).min().unwrap_or(i64::MIN);
        (candidate.violations, highest, sum, victims.len(), Reverse(earliest))
    };
    // Without victims the pod fits by now: the next attempt will bind it.
    candidates.into_iter().filter(|candidate| !candidate.victims.is_empty()).min_by_key(cost)
}

#[cfg(test)]
mod tests;
