//! Which ResourceClaims a pod uses, and who uses a ResourceClaim (`k8s.io/dynamic-resource-allocation/resourceclaim`).

use crate::json::{annotation, list};
use serde_json::Value;
use std::collections::BTreeMap;

/// The API group of ResourceClaims, DeviceClasses and ResourceSlices.
pub const GROUP: &str = "resource.k8s.io";
/// The finalizer of claims that have devices.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The label of namespaces whose claims may get devices with admin access; its value is `true`.
pub const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";
/// The annotation of claims that the scheduler creates for extended resources of a pod (KEP-5004); its value is `true`.
pub const EXTENDED_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";
/// The name of such a claim before it exists, and of its entry. No entry of `spec.resourceClaims` can have it.
pub const EXTENDED: &str = "<extended-resources>";
/// With this prefix, the name of a DeviceClass is that of an extended resource.
pub const CLASS_RESOURCE: &str = "deviceclass.resource.kubernetes.io/";
/// Maximum number of devices of a claim.
pub const DEVICES_MAX: u32 = 32;
/// Maximum number of pods that use a claim.
const USERS_MAX: usize = 256;

/// An entry of a pod's `spec.resourceClaims`, or [`EXTENDED`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodClaim {
    /// Its name, by which containers refer to it.
    pub entry: String,
    /// The ResourceClaimTemplate from which the claim is created for this pod; none if the entry names a claim.
    pub template: Option<String>,
    /// The ResourceClaim; none if it is not created yet, or not needed.
    pub claim: Option<String>,
    /// Whether the claim is not created yet.
    pub is_missing: bool,
}

impl PodClaim {
    /// Whether the claim is created for this pod.
    pub fn is_own(&self) -> bool {
        self.template.is_some() || self.is_extended()
    }

    /// Whether the claim is for the pod's extended resources.
    pub fn is_extended(&self) -> bool {
        self.entry == EXTENDED
    }
}

fn text(row: &Value, key: &str) -> Option<String> {
    row.get(key).and_then(Value::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// The claims of a pod with this spec and status.
pub fn pod_claims(spec: &Value, status: &Value) -> Vec<PodClaim> {
    let created = list(status, "/resourceClaimStatuses");
    let read = |row: &Value| {
        let entry = text(row, "name")?;
        let template = text(row, "resourceClaimTemplateName");
        let created = created.iter().find(|status| status.get("name").is_some_and(|name| *name == *entry));
        let claim = match &template {
            Some(_) => created.and_then(|status| text(status, "resourceClaimName")),
            None => text(row, "resourceClaimName"),
        };
        Some(PodClaim { is_missing: template.is_some() && created.is_none(), entry, template, claim })
    };
    let extended = status.get("extendedResourceClaimStatus").and_then(|row| text(row, "resourceClaimName"));
    let extended = extended.map(|name| PodClaim {
        entry: EXTENDED.to_owned(),
        claim: Some(name),
        ..PodClaim::default()
    });
    list(spec, "/resourceClaims").iter().filter_map(read).chain(extended).collect()
}

/// Whether a claim is for the extended resources of a pod.
pub fn is_extended_claim(claim: &Value) -> bool {
    annotation(claim, EXTENDED_CLAIM) == Some("true")
}

/// The allocated devices of a claim; none if it has no allocation.
pub fn allocation(claim: &Value) -> Option<&Value> {
    claim.pointer("/status/allocation").filter(|allocation| !allocation.is_null())
}

/// The users of a claim: entries of `status.reservedFor`.
pub fn users(claim: &Value) -> &[Value] {
    list(claim, "/status/reservedFor")
}

/// The most devices that a claim can get, by DeviceClass. Of the alternatives of a request, the largest counts for each class.
pub fn requested_devices(claim: &Value) -> BTreeMap<&str, i64> {
    let mut sum = BTreeMap::new();
    for request in list(claim, "/spec/devices/requests") {
        let mut most: BTreeMap<&str, i64> = BTreeMap::new();
        for one in request.get("exactly").into_iter().chain(list(request, "/firstAvailable")) {
            let number = match one.get("allocationMode").and_then(Value::as_str) {
                // How many there are can change.
                Some("All") => i64::from(DEVICES_MAX),
                _ => one.get("count").and_then(Value::as_i64).unwrap_or(0),
            };
            let class = one.get("deviceClassName").and_then(Value::as_str).unwrap_or_default();
            let largest = most.entry(class).or_default();
            *largest = number.max(*largest);
        }
        for (class, number) in most.into_iter().filter(|(class, _)| !class.is_empty()) {
            let total: &mut i64 = sum.entry(class).or_default();
            *total = total.saturating_add(number);
        }
    }
    sum
}

/// Whether a claim is reserved for the pod with this uid.
pub fn is_reserved_for(claim: &Value, pod: &str) -> bool {
    users(claim).iter().any(|user| user.get("uid").is_some_and(|uid| uid == pod))
}

/// Whether one more pod can use a claim.
pub fn has_room(claim: &Value) -> bool {
    users(claim).len() < USERS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_claim_from_a_template_is_missing_until_the_pod_names_it() {
        let spec = json!({"resourceClaims": [
            {"name": "own", "resourceClaimTemplateName": "t"}, {"name": "shared", "resourceClaimName": "s"}]});
        let read = |status: Value| -> Vec<(Option<String>, bool)> {
            let claims = pod_claims(&spec, &status).into_iter();
            claims.map(|claim| (claim.claim, claim.is_missing)).collect()
        };
        let shared = (Some("s".to_owned()), false);
        assert_eq!(read(json!({})), [(None, true), shared.clone()]);
        let created = json!({"resourceClaimStatuses": [{"name": "own", "resourceClaimName": "p-own-x"}]});
        assert_eq!(read(created), [(Some("p-own-x".to_owned()), false), shared.clone()]);
        let unneeded = json!({"resourceClaimStatuses": [{"name": "own"}]});
        assert_eq!(read(unneeded), [(None, false), shared]);
        assert_eq!(pod_claims(&json!({}), &Value::Null), []);
        let extended = json!({"extendedResourceClaimStatus": {"resourceClaimName": "p-extended-x"}});
        let claims = pod_claims(&json!({}), &extended);
        assert!(claims[0].is_own() && claims[0].claim.as_deref() == Some("p-extended-x"));
    }

    #[test]
    fn alternatives_count_as_the_largest_of_each_class() {
        let one = |class: &str, count: i64| json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
        let claim = json!({"spec": {"devices": {"requests": [
            {"name": "a", "exactly": one("gpu", 2)},
            {"name": "b", "firstAvailable": [one("gpu", 1), one("gpu", 4), one("tpu", 3)]},
            {"name": "c", "exactly": {"deviceClassName": "nic", "allocationMode": "All"}},
        ]}}});
        assert_eq!(requested_devices(&claim), BTreeMap::from([("gpu", 6), ("nic", 32), ("tpu", 3)]));
    }

    #[test]
    fn a_claim_is_reserved_for_its_users_only() {
        let claim =
            json!({"status": {"allocation": null, "reservedFor": [{"resource": "pods", "uid": "u"}]}});
        assert!(is_reserved_for(&claim, "u") && !is_reserved_for(&claim, "v") && has_room(&claim));
        assert_eq!(allocation(&claim), None);
        let full = json!({"status": {"reservedFor": vec![json!({"uid": "u"}); USERS_MAX]}});
        assert!(!has_room(&full));
    }
}
