//! Shortages over time: which thresholds lead to evictions, and which conditions the node reports.

use super::Levels;
use super::thresholds::{Policy, Threshold};
use crate::pressure::Condition;
use jiff::SignedDuration;
use std::collections::{BTreeMap, BTreeSet};

/// What is remembered about earlier shortages. Times are those of a monotonic clock.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Since when thresholds are crossed, by their index in the policy.
    crossed: BTreeMap<usize, SignedDuration>,
    /// Thresholds for which pods are evicted, until the minimum reclaim is free.
    acting: BTreeSet<usize>,
    /// When each condition was last true.
    conditions: BTreeMap<Condition, SignedDuration>,
}

impl History {
    /// Adds the current levels. Returns the thresholds for which pods have to be evicted, the most urgent first.
    pub fn update(&mut self, policy: &Policy, levels: &Levels, now: SignedDuration) -> Vec<Threshold> {
        let all = || policy.thresholds.iter().enumerate();
        let crossed: BTreeMap<usize, SignedDuration> = all()
            .filter(|(at, threshold)| threshold.is_crossed(levels, self.acting.contains(at)))
            .map(|(at, _)| (at, self.crossed.get(&at).copied().unwrap_or(now)))
            .collect();
        self.crossed = crossed;
        let is_crossed = |at: &usize| self.crossed.contains_key(at);
        self.conditions
            .extend(all().filter(|(at, _)| is_crossed(at)).map(|(_, one)| (one.signal.condition(), now)));
        let for_long = |(at, threshold): &(usize, &Threshold)| {
            self.crossed.get(at).is_some_and(|since| now - *since >= threshold.grace)
        };
        let acting: Vec<(usize, Threshold)> =
            all().filter(for_long).map(|(at, threshold)| (at, *threshold)).collect();
        self.acting = acting.iter().map(|(at, _)| *at).collect();
        let mut out: Vec<Threshold> = acting.into_iter().map(|(_, threshold)| threshold).collect();
        out.sort_by_key(|threshold| threshold.signal);
        out
    }

    /// The conditions that the node reports: those of the last update, and those that were true within the transition
    /// period.
    pub fn conditions(&self, transition: SignedDuration, now: SignedDuration) -> BTreeSet<Condition> {
        let recent = |since: &SignedDuration| *since == now || now - *since < transition;
        self.conditions.iter().filter(|(_, since)| recent(since)).map(|(condition, _)| *condition).collect()
    }
}

/// Whether no threshold is crossed any more, and the minimum reclaim is free, too.
pub fn is_relieved(policy: &Policy, levels: &Levels) -> bool {
    !policy.thresholds.iter().any(|threshold| threshold.is_crossed(levels, true))
}

#[cfg(test)]
mod tests {
    use super::super::Signal;
    use super::*;
    use crate::pressure::refusal;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::Value;
    use serde_json::json;
    use skep_pods_host::machine::Level;

    fn at(seconds: i64) -> SignedDuration {
        SignedDuration::from_secs(1_000_000 + seconds)
    }

    fn policy(hard: &str, soft: &str, grace: &str, reclaim: &str) -> Policy {
        let transition = SignedDuration::from_secs(300);
        let policy = Policy { transition, ..Policy::default() };
        policy
            .with_thresholds(
                &hard.parse().unwrap(),
                &soft.parse().unwrap(),
                &grace.parse().unwrap(),
                &reclaim.parse().unwrap(),
            )
            .unwrap()
    }

    fn free(signal: Signal, available: u64) -> Levels {
        Levels::from([(signal, Level { available, capacity: 1000 })])
    }

    #[test]
    fn soft_thresholds_wait_for_their_grace_period() {
        let policy = policy("", "memory.available<100", "memory.available=30s", "");
        let mut history = History::default();
        assert!(history.update(&policy, &free(Signal::Memory, 99), at(0)).is_empty());
        assert_eq!(history.conditions(policy.transition, at(0)), [Condition::Memory].into());
        assert!(history.update(&policy, &free(Signal::Memory, 99), at(29)).is_empty());
        assert_eq!(history.update(&policy, &free(Signal::Memory, 99), at(30)).len(), 1);
        assert!(history.update(&policy, &free(Signal::Memory, 100), at(40)).is_empty());
        assert!(history.update(&policy, &free(Signal::Memory, 99), at(50)).is_empty(), "it begins again");
    }

    #[test]
    fn conditions_stay_for_the_transition_period() {
        let policy = policy("nodefs.available<10%", "", "", "");
        let mut history = History::default();
        history.update(&policy, &free(Signal::NodeDisk, 99), at(0));
        history.update(&policy, &free(Signal::NodeDisk, 500), at(299));
        assert_eq!(history.conditions(policy.transition, at(299)), [Condition::Disk].into());
        assert_eq!(history.conditions(policy.transition, at(300)), BTreeSet::new());
        assert_eq!(history.conditions(SignedDuration::ZERO, at(0)), [Condition::Disk].into());
    }

    #[test]
    fn evictions_go_on_until_the_minimum_reclaim_is_free() {
        let policy = policy("nodefs.available<100", "", "", "nodefs.available=50");
        let mut history = History::default();
        assert!(history.update(&policy, &free(Signal::NodeDisk, 120), at(0)).is_empty());
        assert_eq!(history.update(&policy, &free(Signal::NodeDisk, 99), at(10)).len(), 1);
        assert_eq!(history.update(&policy, &free(Signal::NodeDisk, 149), at(20)).len(), 1);
        assert!(!is_relieved(&policy, &free(Signal::NodeDisk, 149)));
        assert!(is_relieved(&policy, &free(Signal::NodeDisk, 150)));
        assert!(history.update(&policy, &free(Signal::NodeDisk, 150), at(30)).is_empty());
        assert!(history.update(&policy, &free(Signal::NodeDisk, 120), at(40)).is_empty());
    }

    #[test]
    fn memory_comes_first() {
        let policy = policy("nodefs.available<10%,memory.available<10%", "", "", "");
        let mut levels = free(Signal::NodeDisk, 0);
        levels.extend(free(Signal::Memory, 0));
        let signals: Vec<Signal> =
            History::default().update(&policy, &levels, at(0)).iter().map(|one| one.signal).collect();
        assert_eq!(signals, [Signal::Memory, Signal::NodeDisk]);
    }

    #[test]
    fn only_critical_pods_are_admitted_under_disk_pressure() {
        let pod = |spec: Value| -> Pod { serde_json::from_value(json!({"spec": spec})).unwrap() };
        let container = |requests: Value| json!([{"name": "c", "resources": {"requests": requests}}]);
        let least = pod(json!({"containers": container(json!({}))}));
        let more = pod(json!({"containers": container(json!({"memory": "1Mi"}))}));
        let critical = pod(json!({"priority": 2_000_000_000, "containers": container(json!({}))}));
        let tolerant = pod(json!({"containers": container(json!({})),
            "tolerations": [{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]}));
        let admitted = |conditions: &[Condition]| {
            let conditions = conditions.iter().copied().collect();
            [&least, &more, &critical, &tolerant].map(|pod| refusal(pod, &conditions).is_none())
        };
        assert_eq!(admitted(&[]), [true; 4]);
        assert_eq!(admitted(&[Condition::Memory]), [false, true, true, true]);
        assert_eq!(admitted(&[Condition::Disk]), [false, false, true, false]);
        assert_eq!(admitted(&[Condition::Disk, Condition::Memory]), [false, false, true, false]);
        let both = [Condition::Disk, Condition::Memory].into();
        let refused = refusal(&least, &both).unwrap();
        assert_eq!(refused.reason, "Evicted");
        assert_eq!(refused.message, "The node had condition: [MemoryPressure DiskPressure]. ");
    }
}
