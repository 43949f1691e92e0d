//! Volumes that have grown: when a driver has to enlarge the file system, and what the claim's status says about it.
//! Source: `operationexecutor/node_expander.go`, `pkg/volume/util/resize_util.go`, `isFinalError` in `pkg/volume/csi`.

use crate::core::views::Claim;
use serde_json::{Value, json};
use skep_object::Quantity;
use skep_views::{Condition, ConditionStatus};
use tonic::Code;

/// States in a claim's `allocatedResourceStatuses`.
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";

/// Conditions of a claim that is being expanded.
const CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"];
const FAILED: &str = "NodeResizeError";

/// Annotation of a claim whose volume is enlarged for all nodes at once.
const ENLARGED_FOR_ALL: &str = "volume.kubernetes.io/node-expansion-not-required";

/// What the error of a driver means for the expansion of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The driver may still be at work.
    Uncertain,
    /// Nothing is in progress any more. Another attempt may succeed.
    Final,
    /// The driver cannot enlarge a volume in use.
    InUse,
    /// The size has to be changed.
    Infeasible,
}

impl Failure {
    /// The meaning of a gRPC error.
    pub fn of(code: Code) -> Self {
        match code {
            Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Unavailable
            | Code::ResourceExhausted
            | Code::Aborted => Self::Uncertain,
            Code::FailedPrecondition => Self::InUse,
            Code::InvalidArgument | Code::OutOfRange | Code::NotFound => Self::Infeasible,
            _ => Self::Final,
        }
    }

    /// What the failed expansion of a claim to `size` bytes means. If it has failed before, and the claim requests another size by now, the
    /// old one is given up: otherwise, the resizer would never begin with the new one.
    pub fn for_claim(self, claim: &Claim, size: i64) -> Self {
        let has_changed = bytes(requested(claim)).is_some_and(|wanted| wanted != size);
        if self != Self::Uncertain && has_changed && has_condition(claim, FAILED) {
            Self::Infeasible
        } else {
            self
        }
    }
}

/// Whether a driver that answers a request to stage or publish a volume with this error has certainly not done it.
pub fn did_nothing(code: Code) -> bool {
    Failure::of(code) != Failure::Uncertain
}

/// Bytes of a quantity; `None` if it is invalid.
pub fn bytes(quantity: &str) -> Option<i64> {
    Quantity::parse(quantity).ok().map(|quantity| quantity.value())
}

/// The size in bytes that a claim has; `None` if it has no volume.
pub fn size(claim: &Claim) -> Option<i64> {
    bytes(&claim.status.capacity)
}

/// The size in bytes to which the file system of a volume with this `capacity` has to be enlarged, if it is smaller.
pub fn due(claim: &Claim, capacity: &str) -> Option<i64> {
    let (wanted, size) = (bytes(capacity)?, size(claim)?);
    (size < wanted && matches!(claim.status.resize_state.as_str(), "" | PENDING | IN_PROGRESS))
        .then_some(wanted)
}

/// The size in bytes of a claim whose volume has only `here` bytes on this node: pods on several nodes use the volume, and another node has
/// enlarged it first.
pub fn missed(claim: &Claim, here: i64) -> Option<i64> {
    let is_shared = claim.spec.access_modes.iter().any(|mode| mode == "ReadWriteMany");
    let is_complete = claim.metadata.annotations.get(ENLARGED_FOR_ALL).is_some();
    let is_missed = is_shared && !is_complete && claim.status.resize_state.is_empty();
    size(claim).filter(|size| is_missed && here < *size)
}

/// The size that a claim requests.
pub fn requested(claim: &Claim) -> &str {
    &claim.spec.requested
}

fn has_condition(claim: &Claim, kind: &str) -> bool {
    Condition::find(&claim.status.conditions, kind, ConditionStatus::True).is_some()
}

/// Whether the claim's status says that the node has to do something.
pub fn is_announced(claim: &Claim) -> bool {
    matches!(claim.status.resize_state.as_str(), PENDING | IN_PROGRESS)
        || has_condition(claim, "FileSystemResizePending")
}

/// The patch of a claim whose expansion begins. Resizers that keep no state need none.
pub fn begun(claim: &Claim) -> Option<Value> {
    (claim.status.resize_state == PENDING)
        .then(|| json!({"status": {"allocatedResourceStatuses": {"storage": IN_PROGRESS}}}))
}

/// The patch of a claim whose volume now has this `capacity`.
pub fn finished(claim: &Claim, capacity: &str) -> Value {
    let kinds = claim.status.conditions.iter().map(|condition| condition.kind.as_str());
    let removed: Vec<Value> = kinds
        .filter(|kind| CONDITIONS.contains(kind))
        .map(|kind| json!({"$patch": "delete", "type": kind}))
        .collect();
    let mut status = json!({"capacity": {"storage": capacity}});
    if !claim.status.resize_state.is_empty() {
        status["allocatedResourceStatuses"] = json!({"storage": null});
    }
    if !removed.is_empty() {
        status["conditions"] = removed.into();
    }
    json!({"status": status})
}

/// The patch of a claim whose expansion has failed at the time `now`; `None` if its status says that already, or if the driver may still
/// be at work.
pub fn failed(claim: &Claim, why: &str, failure: Failure, now: &str) -> Option<Value> {
    let mut status = json!({});
    if failure != Failure::Uncertain && !has_condition(claim, FAILED) {
        status["conditions"] = json!([{
            "type": FAILED, "status": "True", "lastTransitionTime": now,
            "message": format!("failed to expand pvc with {why}"),
        }]);
    }
    if failure == Failure::Infeasible {
        status["allocatedResourceStatuses"] = json!({"storage": INFEASIBLE});
    }
    (status != json!({})).then(|| json!({"status": status}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_views::FromTree;

    fn claim(size: &str, state: &str) -> Value {
        let mut claim = json!({"status": {"capacity": {"storage": size},
            "conditions": [{"type": "FileSystemResizePending"}, {"type": "Other"}]}});
        if !state.is_empty() {
            claim["status"]["allocatedResourceStatuses"] = json!({"storage": state});
        }
        claim
    }

    #[test]
    fn a_file_system_grows_until_the_claim_has_its_size() {
        for (size, state, expected) in [
            ("1Gi", "", Some(2 << 30)),
            ("1Gi", PENDING, Some(2 << 30)),
            ("1Gi", IN_PROGRESS, Some(2 << 30)),
            ("1Gi", INFEASIBLE, None),
            ("1Gi", "ControllerResizeInProgress", None),
            ("2Gi", "", None),
        ] {
            assert_eq!(due(&Claim::from_tree(&claim(size, state)), "2Gi"), expected, "{size} {state}");
        }
        assert_eq!(due(&Claim::from_tree(&claim("1Gi", "")), ""), None);
        let mut legacy = claim("1Gi", "");
        assert!(
            !is_announced(&Claim::from_tree(&legacy))
                && is_announced(&Claim::from_tree(&claim("1Gi", PENDING)))
        );
        legacy["status"]["conditions"][0]["status"] = "True".into();
        assert!(is_announced(&Claim::from_tree(&legacy)));
    }

    #[test]
    fn a_volume_that_another_node_has_enlarged_grows_here_too() {
        let mut claim = claim("2Gi", "");
        assert_eq!(missed(&Claim::from_tree(&claim), 1 << 30), None, "no other node uses it");
        claim["spec"] = json!({"accessModes": ["ReadWriteMany"]});
        assert_eq!(
            (missed(&Claim::from_tree(&claim), 1 << 30), missed(&Claim::from_tree(&claim), 2 << 30)),
            (Some(2 << 30), None)
        );
        claim["status"]["allocatedResourceStatuses"] = json!({"storage": PENDING});
        assert_eq!(missed(&Claim::from_tree(&claim), 1 << 30), None, "it grows again");
        claim["status"]["allocatedResourceStatuses"] = Value::Null;
        claim["metadata"] = json!({"annotations": {ENLARGED_FOR_ALL: "true"}});
        assert_eq!(missed(&Claim::from_tree(&claim), 1 << 30), None);
    }

    #[test]
    fn a_size_that_the_claim_no_longer_wants_is_given_up_after_the_second_failure() {
        let mut claim = claim("1Gi", IN_PROGRESS);
        claim["spec"] = json!({"resources": {"requests": {"storage": "2Gi"}}});
        let meaning = |claim: &Value, failure: Failure| failure.for_claim(&Claim::from_tree(claim), 4 << 30);
        assert_eq!(meaning(&claim, Failure::Final), Failure::Final);
        claim["status"]["conditions"][1] = json!({"type": FAILED, "status": "True"});
        assert_eq!(meaning(&claim, Failure::Final), Failure::Infeasible);
        assert_eq!(meaning(&claim, Failure::Uncertain), Failure::Uncertain);
        claim["spec"]["resources"]["requests"]["storage"] = "4Gi".into();
        assert_eq!(meaning(&claim, Failure::Final), Failure::Final, "the driver tries again");
    }

    #[test]
    fn a_volume_may_be_mounted_after_an_uncertain_error() {
        let uncertain = [Code::DeadlineExceeded, Code::Unavailable];
        assert!(!uncertain.into_iter().any(did_nothing));
        // Drivers in Go return `Unknown` for errors to which they give no code.
        assert!([Code::InvalidArgument, Code::Internal, Code::Unknown].into_iter().all(did_nothing));
    }

    #[test]
    fn other_conditions_of_the_claim_stay() {
        assert_eq!(
            finished(&Claim::from_tree(&claim("1Gi", IN_PROGRESS)), "2Gi"),
            json!({"status": {"capacity": {"storage": "2Gi"}, "allocatedResourceStatuses": {"storage": null},
                "conditions": [{"$patch": "delete", "type": "FileSystemResizePending"}]}})
        );
        assert_eq!(begun(&Claim::from_tree(&claim("1Gi", ""))), None);
        assert!(begun(&Claim::from_tree(&claim("1Gi", PENDING))).is_some());
    }

    #[test]
    fn a_claim_reports_only_failures_that_are_final() {
        let mut claim = claim("1Gi", IN_PROGRESS);
        let patch = |claim: &Value, code| {
            failed(&Claim::from_tree(claim), "x", Failure::of(code), "2026-01-01T00:00:00Z")
        };
        assert_eq!(patch(&claim, Code::DeadlineExceeded), None, "the driver may still be at work");
        let infeasible = patch(&claim, Code::OutOfRange).unwrap();
        assert_eq!(infeasible["status"]["allocatedResourceStatuses"]["storage"], INFEASIBLE);
        let refused = patch(&claim, Code::FailedPrecondition).unwrap();
        assert_eq!(refused["status"]["conditions"][0]["message"], "failed to expand pvc with x");
        assert_eq!(refused["status"].get("allocatedResourceStatuses"), None);
        claim["status"]["conditions"][1] = json!({"type": FAILED, "status": "True"});
        assert_eq!(patch(&claim, Code::Internal), None, "the claim says so already");
        assert!(patch(&claim, Code::NotFound).is_some());
    }
}
