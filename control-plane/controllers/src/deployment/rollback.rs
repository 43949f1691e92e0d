//! Rollback of a Deployment by its deprecated annotation. kubectl changes the template instead. Pure: no clock or I/O.

use super::model::{Annotations, Deployment, NOT_COPIED, ROLLBACK, ReplicaSet, without_hash};
use super::plan::split_sets;
use super::revision::max_revision;
use serde_json::Value;

/// What to change in the Deployment.
#[derive(Debug, PartialEq)]
pub(super) struct Rollback {
    /// The earlier template; `None` if the current one stays.
    pub(super) template: Option<Value>,
    /// All annotations, without the one that asked for the rollback.
    pub(super) annotations: Annotations,
    /// The event: whether it is a warning, the reason and the message.
    pub(super) event: (bool, &'static str, String),
}

/// The rollback that the annotation asks for, if any. A paused Deployment is rolled back once it is resumed.
pub(super) fn rollback(deployment: &Deployment, sets: &[ReplicaSet]) -> Option<Rollback> {
    let wanted: i64 = deployment.metadata.annotation(ROLLBACK)?.parse().ok()?;
    if deployment.spec.paused || deployment.metadata.deleting() {
        return None;
    }
    let mut annotations = deployment.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(ROLLBACK);
    let (new, old) = split_sets(deployment, sets);
    let last = max_revision(old.iter().copied());
    let revision = if wanted == 0 { last } else { wanted };
    let name = &deployment.metadata.name;
    if let Some(set) = old.into_iter().find(|set| revision > 0 && set.revision() == revision) {
        // The annotations belong to the template, `kubernetes.io/change-cause` for example.
        annotations.retain(|key, _| NOT_COPIED.contains(&key.as_str()));
        let earlier = set.metadata.annotations.clone().unwrap_or_default();
        annotations.extend(earlier.into_iter().filter(|(key, _)| !NOT_COPIED.contains(&key.as_str())));
        let message = format!("Rolled back deployment \"{name}\" to revision {revision}");
        let template = Some(without_hash(&set.spec.template));
        return Some(Rollback { template, annotations, event: (false, "DeploymentRollback", message) });
    }
    // The current template gets the number after the last one.
    let current = new.map_or(0, ReplicaSet::revision).max(last + 1);
    let (reason, message) = if revision == current {
        let message =
            format!("The rollback revision contains the same template as current deployment \"{name}\"");
        ("DeploymentRollbackTemplateUnchanged", message)
    } else if wanted == 0 {
        ("DeploymentRollbackRevisionNotFound", "Unable to find last revision.".into())
    } else {
        ("DeploymentRollbackRevisionNotFound", "Unable to find the revision to rollback to.".into())
    };
    Some(Rollback { template: None, annotations, event: (true, reason, message) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deployment::model::REVISION;
    use serde_json::json;

    fn template(image: &str) -> Value {
        json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"image": image}]}})
    }

    fn set(revision: i64, image: &str) -> ReplicaSet {
        let annotations = json!({REVISION: revision.to_string(), "kubernetes.io/change-cause": image});
        let metadata = json!({"name": format!("web-{revision}"), "annotations": annotations});
        let mut template = template(image);
        template["metadata"]["labels"]["pod-template-hash"] = revision.to_string().into();
        serde_json::from_value(json!({"metadata": metadata, "spec": {"template": template}})).unwrap()
    }

    fn deployment(to: &str) -> Deployment {
        let annotations =
            json!({ROLLBACK: to, REVISION: "3", "kubernetes.io/change-cause": "c", "team": "x"});
        let metadata = json!({"name": "web", "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"template": template("c")}})).unwrap()
    }

    #[test]
    fn rollback_restores_template_and_annotations() {
        let sets = [set(1, "a"), set(2, "b"), set(3, "c")];
        for (to, image) in [("0", "b"), ("2", "b"), ("1", "a")] {
            let rollback = rollback(&deployment(to), &sets).unwrap();
            assert_eq!(rollback.template, Some(template(image)), "{to}");
            let annotations = json!({REVISION: "3", "kubernetes.io/change-cause": image});
            assert_eq!(json!(rollback.annotations), annotations, "{to}");
            assert_eq!(rollback.event.1, "DeploymentRollback");
        }
    }

    #[test]
    fn rollback_to_unknown_revision_removes_the_annotation() {
        let sets = [set(1, "a"), set(2, "b"), set(3, "c")];
        for (to, sets, reason) in [
            ("3", &sets[..], "DeploymentRollbackTemplateUnchanged"),
            ("7", &sets[..], "DeploymentRollbackRevisionNotFound"),
            ("0", &sets[2..], "DeploymentRollbackRevisionNotFound"),
        ] {
            let rollback = rollback(&deployment(to), sets).unwrap();
            assert_eq!((rollback.template, rollback.event.1), (None, reason), "{to}");
            assert!(
                !rollback.annotations.contains_key(ROLLBACK) && rollback.annotations.contains_key("team")
            );
        }
    }

    #[test]
    fn a_paused_deployment_is_not_rolled_back() {
        let sets = [set(1, "a"), set(3, "c")];
        let mut paused = deployment("1");
        paused.spec.paused = true;
        assert_eq!(rollback(&paused, &sets), None);
        assert_eq!(rollback(&deployment("no number"), &sets), None);
    }
}
