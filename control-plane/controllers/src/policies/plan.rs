//! Decides when a policy is checked, and how the result is written.

use serde_json::{Value, json};
use skep_views::{ObjectMeta, views};

views! {
    /// A ValidatingAdmissionPolicy.
    pub(super) struct Policy: View {
        metadata: ObjectMeta = "metadata",
        observed_generation: i64 = "status" / "observedGeneration",
    }
}

/// Whether the current generation of a policy has been checked.
pub(super) fn is_checked(policy: &Policy) -> bool {
    policy.metadata.generation.unwrap_or(0) <= policy.observed_generation
}

/// The configuration that applies the warnings. Without warnings, an empty `typeChecking` tells that the check is complete.
pub(super) fn with_warnings(policy: &Policy, warnings: Vec<Value>) -> Value {
    let checked = if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy",
        "metadata": {"name": policy.metadata.name},
        "status": {"observedGeneration": policy.metadata.generation, "typeChecking": checked},
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::view;

    #[test]
    fn each_generation_is_checked_once() {
        for (generation, observed, wanted) in [(1, None, false), (1, Some(1), true), (2, Some(1), false)] {
            let policy =
                json!({"metadata": {"generation": generation}, "status": {"observedGeneration": observed}});
            assert_eq!(is_checked(&view(&policy)), wanted, "{policy}");
        }
    }

    #[test]
    fn status_without_warnings_says_that_the_check_is_complete() {
        let policy = json!({"metadata": {"name": "p", "generation": 3}});
        let applied = with_warnings(&view(&policy), Vec::new());
        assert_eq!(applied["status"], json!({"observedGeneration": 3, "typeChecking": {}}));
    }
}
