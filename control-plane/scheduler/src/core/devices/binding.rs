//! Devices that need time after their allocation, such as those that are attached over a fabric (KEP-5007): the pod is bound once their
//! driver reports that they are ready.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_views::devices::{Allocated, GrantedDevice, ResourceClaim};
use skep_views::{Condition, ConditionStatus, FromTree, Text};

/// How long a driver may take, counted from the allocation.
const BINDING_TIMEOUT: SignedDuration = SignedDuration::from_secs(600);

/// Whether pods with a claim can be bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// They can.
    Ready,
    /// The driver is not done yet.
    Pending,
    /// They cannot with these devices, for this reason.
    Failed(String),
}

/// Whether a device in `status.allocation` of a claim has conditions for binding pods.
pub fn has_binding_conditions(allocation: &Value) -> bool {
    Allocated::from_tree(allocation)
        .results
        .iter()
        .flatten()
        .any(|result| !result.binding_conditions.is_empty())
}

/// Whether the devices of a claim are ready.
pub fn readiness(claim: &Value, now: Timestamp) -> Readiness {
    let ResourceClaim { metadata, status, .. } = ResourceClaim::from_tree(claim);
    let name = metadata.name;
    let Some(allocation) = status.allocation else {
        return Readiness::Failed(format!("claim {name} lost its devices in the meantime"));
    };
    let mut is_ready = true;
    for result in allocation.results.iter().flatten() {
        let GrantedDevice { driver, pool, device, share, .. } = result;
        let is_same = |one: &&GrantedDevice| {
            (&one.driver, &one.pool, &one.device, &one.share) == (driver, pool, device, share)
        };
        let report = status.devices.iter().find(is_same);
        let reported = |kind: &Text| Condition::find(&report?.conditions, kind, ConditionStatus::True);
        if let Some(Condition { kind, reason, message, .. }) =
            result.failure_conditions.iter().find_map(reported)
        {
            return Readiness::Failed(format!(
                "device binding failed: claim {name}, device {device}: {kind}, {reason}: {message}"
            ));
        }
        is_ready &= result.binding_conditions.iter().all(|kind| reported(kind).is_some());
    }
    if is_ready {
        return Readiness::Ready;
    }
    match allocation.time.map(|since| now.duration_since(since) > BINDING_TIMEOUT) {
        Some(true) => Readiness::Failed(format!(
            "device binding timeout: the driver has not made the devices of claim {name} ready within {} seconds",
            BINDING_TIMEOUT.as_secs()
        )),
        _ => Readiness::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_waits_until_the_driver_reports_that_its_devices_are_ready() {
        let device = json!({"driver": "d", "pool": "p", "device": "0", "request": "r",
            "bindingConditions": ["d/attached"], "bindingFailureConditions": ["d/lost"]});
        let claim = |kind: &str, status: &str| {
            let conditions = json!([{"type": kind, "status": status, "reason": "R", "message": "m"}]);
            json!({"metadata": {"name": "c"}, "status": {
                "allocation": {"allocationTimestamp": "2026-05-01T12:00:00Z", "devices": {"results": [device]}},
                "devices": [{"driver": "d", "pool": "p", "device": "0", "conditions": conditions}]}})
        };
        let at = |claim: &Value, time: &str| readiness(claim, time.parse().unwrap());
        let soon = "2026-05-01T12:01:00Z";
        assert_eq!(at(&claim("d/attached", "True"), soon), Readiness::Ready);
        assert_eq!(at(&claim("d/attached", "False"), soon), Readiness::Pending);
        let Readiness::Failed(why) = at(&claim("d/lost", "True"), soon) else { panic!("not failed") };
        assert_eq!(why, "device binding failed: claim c, device 0: d/lost, R: m");
        let late = at(&claim("d/lost", "False"), "2026-05-01T12:11:00Z");
        assert!(matches!(late, Readiness::Failed(why) if why.contains("within 600 seconds")));
        assert!(has_binding_conditions(&claim("d/lost", "")["status"]["allocation"]));
        let gone = json!({"metadata": {"name": "c"}});
        assert!(matches!(at(&gone, soon), Readiness::Failed(why) if why.contains("lost its devices")));
    }
}
