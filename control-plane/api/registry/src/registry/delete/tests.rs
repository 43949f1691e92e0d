use super::*;
use serde_json::json;
use skep_api::Strategy;
use skep_object::GroupVersionKind;

struct Graceful;
impl Strategy for Graceful {
    fn graceful_deletion(&self, _: &Value, requested: Option<i64>) -> Option<i64> {
        Some(requested.unwrap_or(30))
    }
}
struct Held;
impl Strategy for Held {
    fn delays_deletion(&self, object: &Value) -> bool {
        object.pointer("/spec/finalizers").is_some()
    }
    fn prepare_delete(&self, object: &mut Value) {
        object["status"] = json!({"phase": "Terminating"});
    }
}

fn row(strategy: impl Strategy) -> Resource {
    let table = skep_kinds::table();
    let row = table.by_kind(&GroupVersionKind::new("", "v1", "ConfigMap")).unwrap();
    Resource { strategy: Arc::new(strategy), ..Resource::clone(row) }
}

fn at(seconds: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(1_700_000_000 + seconds).unwrap()
}

fn options(grace: Option<i64>, propagation: Option<Propagation>) -> DeleteOptions {
    DeleteOptions { grace_period_seconds: grace, propagation, ..DeleteOptions::default() }
}

#[test]
fn object_without_grace_or_finalizers_is_deleted_at_once() {
    let plain = row(skep_kinds::Plain);
    let object = json!({"metadata": {"name": "a"}});
    assert_eq!(step(&plain, &object, &options(Some(30), None), at(0)), Step::Remove);
    assert_eq!(step(&plain, &object, &options(None, Some(Propagation::Background)), at(0)), Step::Remove);
}

#[test]
fn deletion_without_dependents_ignores_the_policy() {
    let table = skep_kinds::table();
    let events = table.get("", "v1", "events").unwrap();
    for policy in [Propagation::Foreground, Propagation::Orphan] {
        let object = json!({"metadata": {"name": "a", "finalizers": ["foregroundDeletion"]}});
        assert_eq!(step(events, &object, &options(None, Some(policy)), at(0)), Step::Remove);
    }
}

#[test]
fn finalizers_delay_deletion() {
    let plain = row(skep_kinds::Plain);
    let object = json!({"metadata": {"generation": 2}});
    let Step::Mark(marked) = step(&plain, &object, &options(None, Some(Propagation::Foreground)), at(0))
    else {
        panic!("not marked")
    };
    assert_eq!(
        marked["metadata"],
        json!({"finalizers": ["foregroundDeletion"], "deletionTimestamp": "2023-11-14T22:13:20Z",
               "deletionGracePeriodSeconds": 0, "generation": 3})
    );
    assert!(!is_deletable(&plain, &marked));
    assert_eq!(step(&plain, &marked, &options(None, None), at(9)), Step::Nothing);
    assert_eq!(step(&plain, &marked, &options(None, Some(Propagation::Background)), at(9)), Step::Remove);
    let mut freed = marked;
    freed["metadata"]["finalizers"] = json!([]);
    assert!(is_deletable(&plain, &freed));
}

#[test]
fn jobs_orphan_dependents_by_default() {
    let jobs = skep_kinds::table();
    let jobs = jobs.get("batch", "v1", "jobs").unwrap();
    let object = json!({"metadata": {"name": "a"}});
    let Step::Mark(marked) = step(jobs, &object, &options(None, None), at(0)) else { panic!("not marked") };
    assert_eq!(marked["metadata"]["finalizers"], json!(["orphan"]));
    assert_eq!(step(jobs, &object, &options(None, Some(Propagation::Background)), at(0)), Step::Remove);
    let foreground = json!({"metadata": {"finalizers": ["foregroundDeletion"]}});
    let Step::Mark(marked) = step(jobs, &foreground, &options(None, None), at(0)) else {
        panic!("not marked")
    };
    assert_eq!(marked["metadata"]["finalizers"], json!(["foregroundDeletion"]));
}

#[test]
fn grace_period_can_only_be_shortened() {
    let pods = row(Graceful);
    let object = json!({"metadata": {}});
    let Step::Mark(marked) = step(&pods, &object, &options(None, None), at(0)) else { panic!("not marked") };
    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 30);
    assert_eq!(marked["metadata"]["deletionTimestamp"], "2023-11-14T22:13:50Z");
    assert!(!is_deletable(&pods, &marked));
    assert_eq!(step(&pods, &marked, &options(None, None), at(1)), Step::Nothing);
    assert_eq!(step(&pods, &marked, &options(Some(60), None), at(1)), Step::Nothing);
    let Step::Mark(shortened) = step(&pods, &marked, &options(Some(5), None), at(1)) else {
        panic!("not marked")
    };
    assert_eq!(shortened["metadata"]["deletionTimestamp"], "2023-11-14T22:13:25Z");
    assert_eq!(step(&pods, &shortened, &options(Some(0), None), at(2)), Step::Remove);
    assert_eq!(step(&pods, &object, &options(Some(0), None), at(2)), Step::Remove);
}

#[test]
fn strategy_can_delay_deletion() {
    let namespaces = row(Held);
    let object = json!({"metadata": {}, "spec": {"finalizers": ["kubernetes"]}});
    let Step::Mark(marked) = step(&namespaces, &object, &options(None, None), at(0)) else {
        panic!("not marked")
    };
    assert_eq!(marked["status"]["phase"], "Terminating");
    assert!(!is_deletable(&namespaces, &marked));
    assert_eq!(step(&namespaces, &marked, &options(None, None), at(3)), Step::Nothing);
}
