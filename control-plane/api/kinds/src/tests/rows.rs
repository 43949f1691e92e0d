//! The rows of the built-in kinds.

use crate::builtin;
use skep_api::Flag;
use std::collections::BTreeSet;

#[test]
fn rows_have_the_data_for_discovery() {
    let rows = builtin();
    let find = |plural: &str| rows.iter().find(|r| r.plural == plural).unwrap();
    let pods = find("pods");
    assert_eq!(pods.singular, "pod");
    assert_eq!(pods.built_in_schema().unwrap(), "io.k8s.api.core.v1.Pod");
    assert_eq!(pods.subresource("eviction").unwrap().kind.to_string(), "policy/v1, Kind=Eviction");
    assert_eq!(pods.subresource("status").unwrap().kind, pods.gvk);
    assert!(pods.has_status() && pods.namespaced());
    assert_eq!(find("roles").built_in_schema().unwrap(), "io.k8s.api.rbac.v1.Role");
    assert_eq!(find("leases").gvk.api_version(), "coordination.k8s.io/v1");
    assert!(!find("namespaces").verbs.contains(&"deletecollection"));
    assert_eq!(find("tokenreviews").verbs, ["create"]);
}

#[test]
fn names_are_unique_within_a_group() {
    let mut seen = BTreeSet::new();
    for row in builtin() {
        let group = row.gvk.group_version().to_string();
        assert!(row.plural.chars().all(|c| c.is_ascii_lowercase()), "{}", row.plural);
        assert!(!row.gvk.version.is_empty(), "{}", row.plural);
        let names = row.short_names.iter().chain([&row.plural]);
        for name in names {
            assert!(seen.insert((group.clone(), name.to_string())), "{name} is not unique in {group}");
        }
    }
}

#[test]
fn every_row_has_a_schema_and_a_full_table() {
    use crate::testing::{context, now};
    use serde_json::{Value, json};
    let null = json!({"metadata": null, "spec": null, "status": null, "data": null, "subsets": null});
    let bare = json!({"metadata": {"name": "a"}, "spec": {}, "status": {}});
    for row in builtin() {
        assert!(row.schema().is_ok(), "{row:?}");
        let columns = row.strategy.columns();
        assert_eq!(columns.iter().filter(|c| c.format == "name").count(), 1, "{}", row.plural);
        for object in [&json!({}), &null, &bare] {
            let mut new: Value = object.clone();
            row.strategy.default(&mut new);
            row.strategy.prepare_create(&mut new, &context());
            row.strategy.prepare_update(&mut new, object);
            row.strategy.prepare_status_update(&mut new, object);
            row.strategy.date_status(&mut new, object, now());
            row.strategy.prepare_delete(&mut new);
            for subresource in &row.subresources {
                row.strategy.prepare_subresource_update(&subresource.name, &mut new, object);
                row.strategy.validate_subresource_update(&subresource.name, &new, object);
            }
            row.strategy.validate(&new);
            row.strategy.validate_create(&new);
            row.strategy.validate_update(&new, object);
            row.strategy.validate_status_update(&new, object);
            row.strategy.graceful_deletion(&new, None);
            assert_eq!(row.strategy.cells(object, now()).len(), columns.len(), "{}", row.plural);
        }
    }
}

#[test]
fn kinds_with_a_desired_state_have_a_generation() {
    let counted = [
        "customresourcedefinitions",
        "deployments",
        "horizontalpodautoscalers",
        "pods",
        "podtemplates",
        "replicasets",
    ];
    for row in builtin().iter().filter(|row| row.gvk.group != "metrics.k8s.io") {
        assert!(row.has(Flag::Generation) || !counted.contains(&&*row.plural), "{row:?}");
    }
}
