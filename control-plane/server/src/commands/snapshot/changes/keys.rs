//! Admission refuses new mistakes in the annotations and labels of Skep.

use super::{Change, Cluster, name_of};
use serde_json::Value;
use skep_views::{FromTree, Header};

pub(super) fn changes(cluster: &Cluster<'_>) -> Vec<Change> {
    let texts = cluster.0.iter().filter_map(|kv| str::from_utf8(&kv.value).ok());
    let objects =
        texts.filter(|json| json.contains("skep.dev/")).filter_map(|json| serde_json::from_str(json).ok());
    let subject = |object: Value| {
        let Header { api_version, kind, metadata } = Header::from_tree(&object);
        let group = api_version.split_once('/').unwrap_or_default().0;
        let has_mistake =
            !kind.is_empty() && !skep_admission::mistaken_keys(group, &kind, &object).is_empty();
        has_mistake.then(|| format!("{kind} {}", name_of(&metadata)))
    };
    vec![Change::new(
        "Annotations and labels of Skep that have no effect are refused in new objects. Stored objects can still be updated.",
        "Correct their manifests; after the upgrade, `skep status` names each mistake.",
        objects.filter_map(subject),
    )]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_with_a_mistake_are_listed() {
        let services = ["keep", "Keep"].map(|value| {
            let metadata = json!({"namespace": "a", "name": value, "annotations": {"skep.dev/unreachable-nodes": value}});
            ("core/services", json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata}))
        });
        assert_eq!(changes(&Cluster(&super::super::stored(&services)))[0].subjects, ["Service a/Keep"]);
    }
}
