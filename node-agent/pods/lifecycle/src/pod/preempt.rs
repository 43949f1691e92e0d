//! Selects the pods to preempt for a critical pod. Source: kubelet `preemption/preemption.go`.

use super::admit::{Amounts, Refusal, Rejection, is_critical, requests};
use super::resources::{Qos, qos};
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;

/// Reason in the status of a preempted pod.
pub const PREEMPTING: &str = "Preempting";
/// Message in the status of a preempted pod.
pub const PREEMPTED: &str = "Preempted in order to admit critical pod";

/// A pod that may be preempted: its index and its requests.
#[derive(Debug, Clone)]
struct Candidate {
    at: usize,
    asks: Amounts,
}

impl Candidate {
    fn asks(&self, name: &str) -> i64 {
        if name == "pods" { 1 } else { self.asks.get(name).copied().unwrap_or(0) }
    }

    /// Order of pods with equal distance: smaller memory requests first, then smaller CPU requests.
    fn size(&self) -> (i64, i64) {
        (self.asks("memory"), self.asks("cpu"))
    }
}

/// Missing quantities by resource.
type Need = BTreeMap<String, i64>;

fn subtract<'c>(need: &Need, pods: impl IntoIterator<Item = &'c Candidate>) -> Need {
    let mut left = need.clone();
    for p in pods {
        for (name, amount) in &mut left {
            *amount = amount.saturating_sub(p.asks(name));
        }
    }
    left.retain(|_, amount| *amount > 0);
    left
}

/// Distance of a pod's requests from the missing quantities; each resource has the same weight.
fn distance(need: &Need, pod: &Candidate) -> f64 {
    need.iter()
        .map(|(name, amount)| {
            let rest = amount.saturating_sub(pod.asks(name)).max(0) as f64;
            (rest / *amount as f64).powi(2)
        })
        .sum()
}

/// The fewest and smallest pods that free the missing quantities; `None` if all of them do not suffice.
fn fewest(mut pods: Vec<Candidate>, mut need: Need) -> Option<Vec<Candidate>> {
    let mut out = Vec::new();
    while !need.is_empty() {
        let best = (0..pods.len()).min_by(|a, b| {
            let (a, b) = (pods.get(*a), pods.get(*b));
            let key = |c: Option<&Candidate>| c.map(|c| (distance(&need, c), c.size()));
            key(a).partial_cmp(&key(b)).unwrap_or(std::cmp::Ordering::Equal)
        })?;
        let taken = pods.swap_remove(best);
        need = subtract(&need, [&taken]);
        out.push(taken);
    }
    Some(out)
}

fn can_preempt(pod: &Pod, other: &Pod) -> bool {
    let priority = |p: &Pod| p.spec.as_ref().and_then(|s| s.priority);
    (is_critical(pod) && !is_critical(other))
        || matches!((priority(pod), priority(other)), (Some(a), Some(b)) if a > b)
}

/// Selects the pods to preempt (as indexes of `others`) so that a pod can be admitted, or rejects it. `refusals` are
/// the reasons against admitting it; without any, no pod is preempted.
pub fn decide(pod: &Pod, refusals: &[Refusal], others: &[&Pod]) -> Result<Vec<usize>, Rejection> {
    let Some(first) = refusals.first() else { return Ok(Vec::new()) };
    if !is_critical(pod) {
        return Err(first.into());
    }
    let mut need = Need::new();
    for r in refusals {
        match r {
            // Preemption only helps against insufficient resources.
            Refusal::Mismatch { .. } => return Err(r.into()),
            Refusal::Insufficient { resource, requested, used, capacity } => {
                need.insert(resource.clone(), requested.saturating_sub(capacity.saturating_sub(*used)));
            }
        }
    }
    let of = |class: Qos| -> Vec<Candidate> {
        let all = others.iter().enumerate();
        all.filter(|(_, o)| can_preempt(pod, o) && o.spec.as_ref().is_some_and(|s| qos(s) == class))
            .map(|(at, o)| Candidate { at, asks: requests(o, false) })
            .collect()
    };
    let (best_effort, burstable, guaranteed) = (of(Qos::BestEffort), of(Qos::Burstable), of(Qos::Guaranteed));
    let chosen = || {
        let from_guaranteed =
            fewest(guaranteed.clone(), subtract(&need, best_effort.iter().chain(&burstable)))?;
        let from_burstable =
            fewest(burstable.clone(), subtract(&need, best_effort.iter().chain(&from_guaranteed)))?;
        let from_best_effort =
            fewest(best_effort.clone(), subtract(&need, from_burstable.iter().chain(&from_guaranteed)))?;
        Some(
            from_best_effort.into_iter().chain(from_burstable).chain(from_guaranteed).map(|c| c.at).collect(),
        )
    };
    chosen().ok_or_else(|| {
        let missing = subtract(&need, best_effort.iter().chain(&burstable).chain(&guaranteed));
        let words: Vec<String> = missing.iter().map(|(r, q)| format!("(res: {r}, q: {q}), ")).collect();
        Rejection::new(
            "UnexpectedAdmissionError",
            format!(
                "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of pods to preempt: no set of running pods found to reclaim resources: [{}]",
                words.concat()
            ),
        )
    })
}
