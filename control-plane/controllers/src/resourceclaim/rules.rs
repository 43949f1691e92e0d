//! The condition `EvictionInProgress` of DeviceTaintRules. Pure: no clock or I/O.

use crate::objects::set_condition;
use jiff::Timestamp;
use serde_json::Value;
use skep_object::conditions::Condition;
use skep_views::{ConditionDetails, FromTree, Text, views};

const IN_PROGRESS: &str = "EvictionInProgress";
const COMPLETED: &str = "Completed";

/// What a rule affects. With the effect `None`, what it would affect with `NoExecute`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Impact {
    /// The selected devices in ResourceSlices, and in claims.
    pub(super) published: usize,
    pub(super) allocated: usize,
    /// The pods that are still to be evicted, and their namespaces.
    pub(super) pods: usize,
    pub(super) namespaces: usize,
    /// The pods that this controller has evicted.
    pub(super) evicted: usize,
}

views! {
    /// A DeviceTaintRule with its status.
    struct Rule {
        generation: Option<i64> = "metadata" / "generation",
        effect: Text = "spec" / "taint" / "effect",
        conditions: Box<[ConditionDetails]> = "status" / "conditions",
    }
}

impl Rule {
    /// Its condition, if that is about the current spec.
    fn current(&self) -> Option<&ConditionDetails> {
        let found = self.conditions.iter().find(|condition| condition.kind == IN_PROGRESS);
        found.filter(|condition| condition.observed_generation == self.generation)
    }
}

/// Whether the condition needs no update: for a rule that evicts no pods, it is written once for each spec.
pub(super) fn is_final(tree: &Value) -> bool {
    let rule = Rule::from_tree(tree);
    rule.effect != "NoExecute" && rule.current().is_some()
}

fn counted(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// The condition, worded as upstream's.
fn condition(effect: &str, impact: Impact) -> Condition {
    let namespaces = counted(impact.namespaces, "namespace", "different namespaces");
    let (status, reason, mut sentences) = match effect {
        "NoExecute" if impact.pods > 0 => {
            let pods = counted(impact.pods, "pod needs", "pods need");
            ("True", "PodsPendingEviction", vec![format!("{pods} to be evicted in {namespaces}.")])
        }
        "NoExecute" => ("False", if impact.evicted > 0 { COMPLETED } else { "NotStarted" }, Vec::new()),
        "None" => {
            let pods = counted(impact.pods, "pod", "pods");
            let sentences = vec![
                counted(impact.published, "published device selected.", "published devices selected."),
                counted(impact.allocated, "allocated device selected.", "allocated devices selected."),
                format!("{pods} would be evicted in {namespaces} if the effect was NoExecute."),
                "This information will not be updated again. Recreate the DeviceTaintRule to trigger an update.".to_owned(),
            ];
            ("False", "NoEffect", sentences)
        }
        _ => ("False", "OtherEffect", vec!["Eviction only happens for the NoExecute effect.".to_owned()]),
    };
    if impact.evicted > 0 {
        sentences.push(format!(
            "{} evicted since starting the controller.",
            counted(impact.evicted, "pod", "pods")
        ));
    }
    Condition { kind: IN_PROGRESS, status, reason, message: sentences.join(" ") }
}

/// The rule with its new condition; none if that is unchanged.
pub(super) fn with_condition(tree: &Value, impact: Impact, now: Timestamp) -> Option<Value> {
    let rule = Rule::from_tree(tree);
    // An earlier leader has evicted the pods.
    if impact.pods + impact.evicted == 0 && rule.current().is_some_and(|old| old.reason == COMPLETED) {
        return None;
    }
    let mut new = tree.clone();
    set_condition(&mut new, &condition(&rule.effect, impact), rule.generation.unwrap_or(0), now);
    (new != *tree).then_some(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_condition_counts_pending_and_evicted_pods() {
        let of = |effect: &str, pods: usize, evicted: usize| {
            let new = condition(effect, Impact { pods, namespaces: pods, evicted, ..Impact::default() });
            format!("{} {}: {}", new.status, new.reason, new.message)
        };
        assert_eq!(of("NoExecute", 0, 0), "False NotStarted: ");
        assert_eq!(
            of("NoExecute", 1, 0),
            "True PodsPendingEviction: 1 pod needs to be evicted in 1 namespace."
        );
        assert_eq!(
            of("NoExecute", 2, 1),
            "True PodsPendingEviction: 2 pods need to be evicted in 2 different namespaces. 1 pod evicted since starting the controller."
        );
        assert_eq!(of("NoExecute", 0, 3), "False Completed: 3 pods evicted since starting the controller.");
        assert_eq!(
            of("NoSchedule", 2, 0),
            "False OtherEffect: Eviction only happens for the NoExecute effect."
        );
    }

    #[test]
    fn a_preview_is_final_for_its_generation_and_a_completed_eviction_survives_a_restart() {
        let (now, none) = (Timestamp::UNIX_EPOCH, Impact::default());
        let rule = json!({"metadata": {"generation": 1}, "spec": {"taint": {"effect": "None"}}});
        let mut previewed = with_condition(&rule, none, now).unwrap();
        assert!(!is_final(&rule) && is_final(&previewed));
        previewed["metadata"]["generation"] = 2.into();
        assert!(!is_final(&previewed));
        previewed["spec"]["taint"]["effect"] = "NoExecute".into();
        let completed = with_condition(&previewed, Impact { evicted: 1, ..none }, now).unwrap();
        assert!(!is_final(&completed) && with_condition(&completed, none, now).is_none());
        assert!(with_condition(&completed, Impact { pods: 1, ..none }, now).is_some());
    }
}
