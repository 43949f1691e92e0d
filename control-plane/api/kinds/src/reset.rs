//! Fields that a write to a resource or subresource ignores; a client that sends them does not become their owner
//! (`GetResetFields` of upstream's strategies).

use skep_api::Resource;

/// Exceptions: group, kind, subresource (empty for the main resource) and the fields.
const RESET: &[(&str, &str, &str, &[&str])] = &[
    ("", "Namespace", "finalize", &["status"]),
    ("", "Pod", "status", &["spec", "metadata.deletionTimestamp", "metadata.ownerReferences"]),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy", "status", &["spec", "metadata"]),
    ("apiregistration.k8s.io", "APIService", "status", &["spec", "metadata"]),
    ("apps", "Deployment", "status", &["spec", "metadata.labels"]),
    ("certificates.k8s.io", "CertificateSigningRequest", "", &["spec", "status"]),
    ("certificates.k8s.io", "CertificateSigningRequest", "approval", &["spec", "status.certificate"]),
    ("certificates.k8s.io", "CertificateSigningRequest", "status", &["spec", "status.conditions"]),
    ("flowcontrol.apiserver.k8s.io", "FlowSchema", "status", &["spec", "metadata"]),
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration", "status", &["spec", "metadata"]),
    ("networking.k8s.io", "ServiceCIDR", "status", &["spec", "metadata"]),
    ("resource.k8s.io", "DeviceTaintRule", "status", &["spec", "metadata"]),
    ("resource.k8s.io", "ResourceClaim", "status", &["spec", "metadata"]),
    ("storage.k8s.io", "VolumeAttachment", "status", &["spec", "metadata"]),
    ("storagemigration.k8s.io", "StorageVersionMigration", "status", &["spec", "metadata"]),
];

/// The paths that a write to a resource or its subresource ignores: usually `status` for the resource and `spec` for `status`.
pub fn reset_fields(row: &Resource, subresource: &str) -> &'static [&'static str] {
    let own = RESET.iter().find(|(group, kind, below, _)| {
        *group == row.gvk.group && *kind == row.gvk.kind && *below == subresource
    });
    match (own, subresource) {
        (Some(row), _) => row.3,
        (None, "") if row.has_status() => &["status"],
        (None, "status") if row.custom.is_some() => &["spec", "metadata"],
        (None, "status") => &["spec"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_updates_that_ignore_metadata_keep_labels_and_finalizers() {
        let old = json!({"metadata": {"name": "a", "finalizers": ["x/y"]}, "spec": {"old": true}});
        let table = crate::table();
        let mut count = 0;
        for row in table.rows().filter(|row| reset_fields(row, "status").contains(&"metadata")) {
            let mut new = json!({"metadata": {"name": "a", "labels": {"a": "b"}}, "spec": {}, "status": {}});
            row.strategy.prepare_status_update(&mut new, &old);
            let kept = json!({"metadata": old["metadata"], "spec": old["spec"], "status": {}});
            assert_eq!(new, kept, "{}", row.plural);
            count += 1;
        }
        assert_eq!(count, 9);
    }

    #[test]
    fn reset_fields_refer_to_existing_subresources() {
        let table = crate::table();
        let kinds: Vec<&Resource> = table.rows().map(|row| &**row).collect();
        for (group, kind, below, _) in RESET {
            let row = kinds.iter().find(|row| row.gvk.group == *group && row.gvk.kind == *kind);
            if let Some(row) = row {
                assert!(below.is_empty() || row.subresource(below).is_some(), "{kind} {below}");
            }
        }
        let of = |group: &str, plural: &str, below: &str| {
            reset_fields(table.get(group, "v1", plural).unwrap(), below)
        };
        assert_eq!(of("", "configmaps", ""), [""; 0]);
        assert_eq!(of("", "services", ""), ["status"]);
        assert_eq!(of("", "services", "status"), ["spec"]);
        assert_eq!(of("apps", "deployments", "status"), ["spec", "metadata.labels"]);
        assert_eq!(of("apps", "deployments", "scale"), [""; 0]);
    }
}
