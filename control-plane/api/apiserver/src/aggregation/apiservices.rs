//! Maintains the APIService objects of the API versions that this server serves.

use serde_json::{Value, json};
use skep_client::{Client, Collection, DeleteOptions, ListOptions, WriteOptions};
use skep_kinds::apiservice::{CUSTOM_PRIORITY, priority};
use skep_object::{GroupVersion, Object, Status};
use skep_registry::cache::Caches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The API group of APIServices.
pub(crate) const GROUP: &str = "apiregistration.k8s.io";
/// Their plural name.
pub(crate) const RESOURCE: &str = "apiservices";
/// Label of objects that the server manages: created once at startup, or kept as long as the version is served.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const ONCE: &str = "onstart";
const ALWAYS: &str = "true";
/// Delay before a retry.
const RETRY: Duration = Duration::from_secs(1);

/// The changes to make.
#[derive(Debug, Default, PartialEq)]
struct Plan {
    create: Vec<Value>,
    delete: Vec<String>,
}

/// Compares the served versions with the existing objects (name and value of the label [`MANAGED`]). The missing object of a
/// built-in version is created only if the version is not among those that were served `before`, as at startup and after an upgrade.
fn plan(served: &[GroupVersion], existing: &BTreeMap<String, String>, before: &[GroupVersion]) -> Plan {
    let name = |version: &GroupVersion| format!("{}.{}", version.version, version.group);
    let mut plan = Plan::default();
    for version in served.iter().filter(|version| version.group != GROUP) {
        let own = priority(&version.group, &version.version);
        if existing.contains_key(&name(version)) || (own.is_some() && before.contains(version)) {
            continue;
        }
        let ((of_group, of_version), managed) = match own {
            Some(own) => (own, ONCE),
            None => (CUSTOM_PRIORITY, ALWAYS),
        };
        let mut spec = json!({
            "version": version.version, "groupPriorityMinimum": of_group, "versionPriority": of_version,
        });
        if !version.group.is_empty() {
            spec["group"] = version.group.as_ref().into();
        }
        plan.create.push(json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "APIService", "spec": spec,
            "metadata": {"name": name(version), "labels": {MANAGED: managed}},
        }));
    }
    let gone = |(name_there, managed): &(&String, &String)| {
        [ONCE, ALWAYS].contains(&managed.as_str())
            && !served.iter().any(|version| name(version) == **name_there)
    };
    plan.delete = existing.iter().filter(gone).map(|(name, _)| name.clone()).collect();
    plan
}

async fn sync(
    client: &Arc<dyn Client>,
    served: &[GroupVersion],
    before: &[GroupVersion],
) -> Result<(), Status> {
    let collection = Collection::of(GROUP, "v1", RESOURCE);
    let listed = client.list(&collection, &ListOptions::default()).await?;
    let managed = |object: &Object| {
        object.meta().labels.get(MANAGED).map(|value| value.to_string()).unwrap_or_default()
    };
    let existing = listed.items.iter().map(|o| (o.meta().name.to_string(), managed(o))).collect();
    let plan = plan(served, &existing, before);
    for object in plan.create {
        match client.create(&collection, object, &WriteOptions::default()).await {
            Err(status) if !status.is_already_exists() => return Err(status),
            _ => {}
        }
    }
    for name in plan.delete {
        match client.delete(&collection.object(name), &DeleteOptions::default()).await {
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }
    }
    Ok(())
}

/// Updates the objects whenever the resource table changes.
pub async fn run(client: Arc<dyn Client>, caches: Arc<Caches>) {
    let mut changes = caches.table_changes();
    let mut before = Vec::new();
    loop {
        changes.mark_unchanged();
        let served: Vec<GroupVersion> = caches.table().versions().collect();
        match sync(&client, &served, &before).await {
            Ok(()) => {
                before = served;
                if changes.changed().await.is_err() {
                    return;
                }
            }
            Err(status) => {
                tracing::warn!(%status, "cannot update the APIService objects of this server; retrying");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(list: &[&str]) -> Vec<GroupVersion> {
        list.iter().map(|text| GroupVersion::parse(text)).collect()
    }

    fn existing(list: &[(&str, &str)]) -> BTreeMap<String, String> {
        list.iter().map(|(name, managed)| ((*name).to_owned(), (*managed).to_owned())).collect()
    }

    fn created(plan: &Plan) -> Vec<&str> {
        plan.create.iter().filter_map(|o| o["metadata"]["name"].as_str()).collect()
    }

    #[test]
    fn every_served_version_gets_an_object_except_apiregistration() {
        let served = versions(&["v1", "apps/v1", "apiregistration.k8s.io/v1", "stable.example.com/v1"]);
        let first = plan(&served, &existing(&[]), &[]);
        assert_eq!(created(&first), ["v1.", "v1.apps", "v1.stable.example.com"]);
        assert_eq!(
            first.create[0]["spec"],
            json!({"version": "v1", "groupPriorityMinimum": 18000, "versionPriority": 1})
        );
        assert_eq!(first.create[2]["spec"]["groupPriorityMinimum"], 1000);
        assert_eq!(first.create[2]["metadata"]["labels"][MANAGED], ALWAYS);
    }

    #[test]
    fn manual_changes_are_kept_until_restart() {
        let served = versions(&["v1", "apps/v1", "stable.example.com/v1"]);
        let have = existing(&[("v1.", ONCE), ("v1alpha1.wardle.example.com", "")]);
        let later = plan(&served, &have, &served);
        assert_eq!(created(&later), ["v1.stable.example.com"]);
        assert!(later.delete.is_empty());
        let upgraded = plan(&served, &have, &served[..1]);
        assert_eq!(created(&upgraded), ["v1.apps", "v1.stable.example.com"]);
    }

    #[test]
    fn object_is_deleted_when_its_version_is_no_longer_served() {
        let have =
            existing(&[("v1.", ONCE), ("v1.stable.example.com", ALWAYS), ("v2.remote.example.com", "")]);
        let plan = plan(&versions(&["v1"]), &have, &[]);
        assert_eq!(created(&plan), Vec::<&str>::new());
        assert_eq!(plan.delete, ["v1.stable.example.com"]);
    }
}
