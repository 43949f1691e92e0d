//! The conditions of a namespace that is being deleted; pure functions.

use crate::ManagedResource;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_object::Object;
use skep_object::conditions::{self, Condition};
use skep_views::{Pod, View};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The result of one attempt to delete a namespace's content.
#[derive(Debug, Default)]
pub(super) struct DeletionProgress {
    /// Remaining objects by `RESOURCE.GROUP`.
    pub(super) left: BTreeMap<String, usize>,
    /// Number of objects by finalizer.
    pub(super) finalizers: BTreeMap<String, usize>,
    /// Errors of deletions, and resources whose objects should be gone.
    pub(super) errors: Vec<String>,
    /// API versions whose resources are not known.
    pub(super) undiscovered: Vec<String>,
}

/// The termination grace period of a pod; zero for other objects.
fn grace_period(object: &Object) -> SignedDuration {
    SignedDuration::from_secs(Pod::decode(object).spec.termination_grace_period_seconds)
}

/// Condition types with the reason and message while there is no problem.
const CONDITIONS: &[(&str, &str, &str)] = &[
    ("NamespaceDeletionDiscoveryFailure", "ResourcesDiscovered", "All resources successfully discovered"),
    (
        "NamespaceDeletionGroupVersionParsingFailure",
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed",
    ),
    (
        "NamespaceDeletionContentFailure",
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ),
    ("NamespaceContentRemaining", "ContentRemoved", "All content successfully removed"),
    ("NamespaceFinalizersRemaining", "ContentHasNoFinalizers", "All content-preserving finalizers finished"),
];

impl DeletionProgress {
    /// Counts the objects of a resource that remain in a namespace, this time after its deletion. They should be gone if nothing has to
    /// finalize them, and no pod may still be ending.
    pub(super) fn count(
        &mut self,
        resource: &ManagedResource,
        namespace: &str,
        objects: &[Arc<Object>],
        elapsed: SignedDuration,
    ) {
        let (version, plural) = (&resource.collection.group_version, &resource.collection.resource);
        self.left.insert(format!("{plural}.{}", version.group), objects.len());
        for finalizer in objects.iter().flat_map(|object| &object.meta().finalizers) {
            *self.finalizers.entry(finalizer.to_string()).or_default() += 1;
        }
        let may_remain =
            |object: &Arc<Object>| !object.meta().finalizers.is_empty() || grace_period(object) > elapsed;
        if !objects.iter().any(may_remain) {
            self.errors.push(format!(
                "unexpected items still remain in namespace: {namespace} for gvr: {}/{}, Resource={plural}",
                version.group, version.version
            ));
        }
    }

    /// Reason and message if the condition is true.
    fn problem(&self, kind: &str) -> Option<(&'static str, String)> {
        let counted = |counts: &BTreeMap<String, usize>, word: &str| {
            let parts: Vec<String> = counts
                .iter()
                .map(|(name, count)| format!("{name} {word} {count} resource instances"))
                .collect();
            parts.join(", ")
        };
        match kind {
            "NamespaceDeletionDiscoveryFailure" if !self.undiscovered.is_empty() => Some((
                "DiscoveryFailed",
                format!(
                    "The server of {} does not answer, and may have objects in this namespace: start it, or delete its APIService",
                    self.undiscovered.join(", ")
                ),
            )),
            "NamespaceDeletionContentFailure" if !self.errors.is_empty() => {
                let mut errors = self.errors.clone();
                errors.sort();
                let message = format!(
                    "Failed to delete all resource types, {} remaining: {}",
                    errors.len(),
                    errors.join(", ")
                );
                Some(("ContentDeletionFailed", message))
            }
            "NamespaceContentRemaining" if !self.left.is_empty() => Some((
                "SomeResourcesRemain",
                format!("Some resources are remaining: {}", counted(&self.left, "has")),
            )),
            "NamespaceFinalizersRemaining" if !self.finalizers.is_empty() => Some((
                "SomeFinalizersRemain",
                format!(
                    "Some content in the namespace has finalizers remaining: {}",
                    counted(&self.finalizers, "in")
                ),
            )),
            _ => None,
        }
    }

    /// The namespace with the new conditions; `None` if they are unchanged.
    pub(super) fn with_conditions(&self, namespace: &Value, now: Timestamp) -> Option<Value> {
        let mut new = namespace.clone();
        for &(kind, reason, message) in CONDITIONS {
            let (status, reason, message) = match self.problem(kind) {
                Some((reason, message)) => ("True", reason, message),
                None => ("False", reason, message.to_owned()),
            };
            conditions::set(&mut new, &Condition { kind, status, reason, message }, now);
        }
        (new != *namespace).then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_object::GroupVersionKind;
    use skep_views::collections::PODS;

    fn of<'a>(conditions: &'a [Value], kind: &str) -> &'a Value {
        conditions.iter().find(|condition| condition["type"] == kind).unwrap()
    }

    impl DeletionProgress {
        fn conditions(&self, old: &[Value], now: &str) -> Option<Vec<Value>> {
            let new = self.with_conditions(&json!({"status": {"conditions": old}}), now.parse().unwrap())?;
            new["status"]["conditions"].as_array().cloned()
        }
    }

    #[test]
    fn without_problems_all_conditions_are_false() {
        let first = DeletionProgress::default().conditions(&[], "2026-01-01T00:00:01Z").unwrap();
        assert_eq!(first.len(), 5);
        assert!(first.iter().all(|condition| condition["status"] == "False"));
        assert_eq!(DeletionProgress::default().conditions(&first, "2026-01-01T00:00:02Z"), None);
    }

    #[test]
    fn objects_that_should_be_gone_are_errors() {
        let pods = ManagedResource {
            collection: PODS,
            kind: GroupVersionKind::new("", "v1", "Pod"),
            namespaced: true,
        };
        let errors = |finalizers: Value, elapsed: i64| {
            let spec = json!({"terminationGracePeriodSeconds": 30});
            let tree = json!({"metadata": {"name": "a", "finalizers": finalizers}, "spec": spec});
            let pod = Arc::new(Object::from_value(tree, 1, &[]).unwrap());
            let mut progress = DeletionProgress::default();
            progress.count(&pods, "d", &[pod], SignedDuration::from_secs(elapsed));
            assert_eq!(progress.left, BTreeMap::from([("pods.".to_owned(), 1)]));
            progress.errors
        };
        assert_eq!(errors(json!([]), 29), [""; 0]);
        assert_eq!(errors(json!(["example.com/f"]), 30), [""; 0]);
        assert_eq!(
            errors(json!([]), 30),
            ["unexpected items still remain in namespace: d for gvr: /v1, Resource=pods"]
        );
    }

    #[test]
    fn remaining_objects_and_errors_are_reported() {
        let progress = |pods| DeletionProgress {
            left: BTreeMap::from([("pods.".into(), pods), ("jobs.batch".into(), 1)]),
            finalizers: BTreeMap::from([("example.com/f".into(), 2)]),
            errors: vec!["b".into(), "a".into()],
            undiscovered: Vec::new(),
        };
        let first = progress(2).conditions(&[], "2026-01-01T00:00:01Z").unwrap();
        assert_eq!(
            of(&first, "NamespaceContentRemaining")["message"],
            "Some resources are remaining: jobs.batch has 1 resource instances, pods. has 2 resource instances"
        );
        assert_eq!(
            of(&first, "NamespaceFinalizersRemaining")["message"],
            "Some content in the namespace has finalizers remaining: example.com/f in 2 resource instances"
        );
        assert_eq!(
            of(&first, "NamespaceDeletionContentFailure")["message"],
            "Failed to delete all resource types, 2 remaining: a, b"
        );
        let second = progress(1).conditions(&first, "2026-01-01T00:00:02Z").unwrap();
        assert_eq!(of(&second, "NamespaceContentRemaining")["lastTransitionTime"], "2026-01-01T00:00:01Z");
        let done = DeletionProgress::default().conditions(&second, "2026-01-01T00:00:03Z").unwrap();
        assert_eq!(of(&done, "NamespaceContentRemaining")["lastTransitionTime"], "2026-01-01T00:00:03Z");
    }
}
