//! The resource table.

use skep_api::Resource;
use skep_object::GroupVersionKind;
use std::sync::Arc;

#[test]
fn rows_are_found_by_path_and_by_kind() {
    let table = crate::table();
    let row = table.get("apps", "v1", "deployments").unwrap();
    assert_eq!(row.gvk.kind, "Deployment");
    assert!(Arc::ptr_eq(table.by_kind(&row.gvk).unwrap(), row));
    assert!(table.get("apps", "v1", "pods").is_none());
    assert!(table.get("", "v2", "pods").is_none());
    assert_eq!(table.versions().next().unwrap().to_string(), "v1");
}

#[test]
fn changing_a_table_copies_it() {
    let old = crate::table();
    let mut row = Resource::clone(old.get("", "v1", "configmaps").unwrap());
    row.gvk = GroupVersionKind::new("example.com", "v1", "Widget");
    row.plural = "widgets".into();
    let new = old.with([row]);
    assert!(new.get("example.com", "v1", "widgets").is_some());
    assert!(old.get("example.com", "v1", "widgets").is_none());
    let gone = new.retain(|row| row.gvk.group != "example.com");
    assert_eq!(gone.rows().count(), old.rows().count());
    assert!(gone.versions().all(|gv| gv.group != "example.com"));
    let (same, again) = (old.get("", "v1", "pods").unwrap(), gone.get("", "v1", "pods").unwrap());
    assert!(Arc::ptr_eq(same, again), "an unchanged row was copied");
}
