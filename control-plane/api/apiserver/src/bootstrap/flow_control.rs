//! The default FlowSchemas and PriorityLevelConfigurations: created if they are missing, and kept at their defaults unless an
//! administrator has changed them.

use super::{ensure, objects};
use crate::flowcontrol::GROUP;
use serde_json::Value;
use skep_client::{Client, Collection, DeleteOptions, ListOptions};
use skep_kinds::flow::{self, AUTOUPDATE};
use skep_object::Status;
use skep_object::validation::same;
use skep_views::{FromTree as _, Header};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the objects are checked.
const INTERVAL: Duration = Duration::from_secs(60);

/// Checks the objects regularly.
pub(crate) async fn maintain(client: Arc<dyn Client>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(status) = ensure_all(&client).await {
            tracing::warn!(%status, "cannot maintain the default objects of API priority and fairness; retrying");
        }
    }
}

/// Creates or updates the default objects, and deletes those that are no longer among them.
pub(super) async fn ensure_all(client: &Arc<dyn Client>) -> Result<(), Status> {
    let (suggested, mandatory) = (flow::suggested(), flow::mandatory());
    for (all, is_mandatory) in [(&suggested, false), (&mandatory, true)] {
        let writes = all.iter().map(|desired| async move {
            let collection = objects::flow_collection(desired);
            ensure(client, &collection, desired.clone(), |have| revise(have, desired, is_mandatory)).await
        });
        futures::future::try_join_all(writes).await?;
    }
    let defaults = [suggested, mandatory].concat();
    for resource in ["flowschemas", "prioritylevelconfigurations"] {
        let collection = Collection::of(GROUP, "v1", resource);
        for object in client.list(&collection, &ListOptions::default()).await?.items {
            if !is_obsolete(&object.value(), &defaults) {
                continue;
            }
            let options = DeleteOptions { revision: Some(object.revision()), ..DeleteOptions::default() };
            match client.delete(&collection.object(&*object.meta().name), &options).await {
                Err(status) if !status.is_not_found() && !status.is_conflict() => return Err(status),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Whether an object was once a default, and nobody has changed it.
fn is_obsolete(object: &Value, defaults: &[Value]) -> bool {
    let own = Header::from_tree(object);
    let is_same = |default: Header| default.kind == own.kind && default.metadata.name == own.metadata.name;
    auto_update(object) == Some(true) && !defaults.iter().map(Header::from_tree).any(is_same)
}

/// The annotation that permits updates, if it has a valid value.
fn auto_update(object: &Value) -> Option<bool> {
    match Header::from_tree(object).metadata.annotations.get(AUTOUPDATE)? {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// The object with its default spec and the annotation that says whether it is kept so; none if nothing changes.
fn revise(mut have: Value, desired: &Value, is_mandatory: bool) -> Option<Value> {
    let annotation = auto_update(&have);
    // Without the annotation, only an object that was never changed is updated.
    let updates =
        is_mandatory || annotation.unwrap_or_else(|| Header::from_tree(&have).metadata.generation == Some(1));
    let mut spec = desired["spec"].clone();
    // Administrators may change the shares of the exempt priority level.
    if let (Some(own), Some(default)) = (have.pointer("/spec/exempt"), spec.get_mut("exempt")) {
        default.clone_from(own);
    }
    let is_outdated = updates && !same(have.get("spec"), Some(&spec));
    if !is_outdated && annotation == Some(updates) {
        return None;
    }
    if is_outdated {
        have["spec"] = spec;
    }
    have["metadata"]["annotations"][AUTOUPDATE] = updates.to_string().into();
    Some(have)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::secure::{ROOT, secure};
    use serde_json::json;
    use skep_registry::request::UserInfo;

    fn find(list: Vec<Value>, name: &str) -> Value {
        list.into_iter().find(|object| object["metadata"]["name"] == name).unwrap()
    }

    #[test]
    fn suggested_objects_are_updated_until_they_are_changed() {
        let desired = find(flow::suggested(), "global-default");
        assert_eq!(revise(desired.clone(), &desired, false), None);
        let mut old = desired.clone();
        old["spec"]["matchingPrecedence"] = 9_000.into();
        assert_eq!(revise(old.clone(), &desired, false), Some(desired.clone()));
        // Without the annotation the generation tells whether somebody changed the object.
        let mut unmarked = old.clone();
        unmarked["metadata"] = json!({"name": "global-default", "generation": 1});
        assert_eq!(revise(unmarked.clone(), &desired, false).unwrap()["spec"], desired["spec"]);
        unmarked["metadata"]["generation"] = 2.into();
        let kept = revise(unmarked, &desired, false).unwrap();
        assert_eq!((&kept["spec"], auto_update(&kept)), (&old["spec"], Some(false)));
        assert_eq!(revise(kept, &desired, false), None);
    }

    #[test]
    fn mandatory_objects_are_always_reset_except_the_shares_of_exempt() {
        let desired = find(flow::mandatory(), "exempt");
        let mut own = desired.clone();
        own["spec"]["exempt"]["nominalConcurrencyShares"] = 7.into();
        assert_eq!(revise(own.clone(), &desired, true), None);
        own["metadata"]["annotations"][AUTOUPDATE] = "false".into();
        assert_eq!(auto_update(&revise(own, &desired, true).unwrap()), Some(true));
    }

    #[tokio::test]
    async fn deleted_objects_come_back_and_obsolete_ones_go() {
        let server = secure().await;
        let client = server.server.local_client(UserInfo::new("root", &["system:masters"]));
        let levels = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
        let level = |name: &str, annotations: Value| {
            let spec = find(flow::suggested(), "system")["spec"].clone();
            json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec})
        };
        server.make(levels, level("obsolete", json!({AUTOUPDATE: "true"}))).await;
        server.make(levels, level("own", json!({}))).await;
        let system = format!("{levels}/system");
        assert_eq!(server.send(ROOT, "DELETE", &system, &Value::Null).await.code, 200);
        ensure_all(&client).await.unwrap();
        for (name, code) in [("system", 200), ("own", 200), ("obsolete", 404)] {
            let found = server.send(ROOT, "GET", &format!("{levels}/{name}"), &Value::Null).await;
            assert_eq!(found.code, code, "{name}");
        }
    }
}
