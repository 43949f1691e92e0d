//! Reads what the check needs from a cluster, and records what it cannot read.

use super::verdict::Objects;
use super::{former, sources};
use anyhow::{Context as _, Result};
use http::Method;
use skep_client::{Client as _, Collection, HttpClient, ListOptions};
use skep_object::{GroupVersion, Status};
use skep_routes::{Key, Kind, Plan};
use skep_views::FromTree;
use skep_views::discovery::{ApiGroups, ApiResource, ApiResources};
use std::collections::BTreeSet;

/// Objects on one page of a list.
const PAGE: usize = 500;

/// Adds the objects of a collection.
async fn take(
    client: &HttpClient,
    kind: &str,
    collection: &Collection,
    labels: &str,
    objects: &mut Objects,
) -> Result<(), Status> {
    let mut page = ListOptions { limit: PAGE, ..ListOptions::labels(labels) };
    loop {
        let list = client.list(collection, &page).await?;
        for mut tree in list.items.iter().map(|object| object.value()) {
            (tree["kind"], tree["apiVersion"]) = (kind.into(), collection.group_version.to_string().into());
            objects.take(tree);
        }
        page.continue_token = list.continue_token;
        if page.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// Adds the objects of a collection, or records the failure.
async fn try_take(
    client: &HttpClient,
    kind: &str,
    collection: &Collection,
    labels: &str,
    objects: &mut Objects,
) {
    if let Err(status) = take(client, kind, collection, labels, objects).await {
        objects.lacks_lists = true;
        objects.unchecked.push(format!(
            "The {} of {} may restrict access; repeat the check as a user who can list them: {}.",
            collection.resource, collection.group_version, status.message
        ));
    }
}

/// The collections of other ingress controllers, each with its kind. RBAC refuses a list whether or not its kind is installed.
async fn discover(client: &HttpClient) -> Result<Vec<(String, Collection)>, Status> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    let groups = ApiGroups::from_tree(&client.json(Method::GET, "/apis", "", None).await?);
    for version in Vec::from_iter(groups.versions().filter(|one| former::has_api(one))) {
        let resources = client.json(Method::GET, &format!("/apis/{version}"), "", None).await?;
        for ApiResource { name, kind, verbs, .. } in ApiResources::from_tree(&resources).resources {
            let group_version = GroupVersion::parse(version);
            if verbs.iter().any(|verb| verb == "list")
                && seen.insert(format!("{name}.{}", group_version.group))
            {
                found.push((kind, Collection { group_version, resource: name.into(), namespace: None }));
            }
        }
    }
    Ok(found)
}

pub(super) async fn objects(client: &HttpClient) -> Result<Objects> {
    let mut objects = Objects::default();
    for kind in [Kind::Ingress, Kind::IngressClass, Kind::Service] {
        let collection = kind.collection();
        take(client, kind.name(), &collection, "", &mut objects).await.with_context(|| {
            format!("cannot list {} in all namespaces; files can be checked with -f", collection.resource)
        })?;
    }
    let kinds =
        discover(client).await.context("cannot find the cluster's kinds; files can be checked with -f")?;
    for (kind, collection) in kinds {
        try_take(client, &kind, &collection, "", &mut objects).await;
    }
    if objects.has_other_classes() {
        for (kind, name) in [("Deployment", "deployments"), ("DaemonSet", "daemonsets")] {
            try_take(client, kind, &Collection::of("apps", "v1", name), "", &mut objects).await;
        }
        let mut maps = Collection::of("", "v1", "configmaps");
        let labels = |operator| format!("{} {operator} ({})", sources::LABEL, sources::PROGRAMS);
        try_take(client, "ConfigMap", &maps, &labels("in"), &mut objects).await;
        let named = objects.former.sources.config_maps.iter().filter_map(|name| name.split_once('/'));
        for namespace in BTreeSet::from_iter(named.map(|(namespace, _)| namespace.to_owned())) {
            maps.namespace = Some(namespace.as_str().into());
            try_take(client, "ConfigMap", &maps, &labels("notin"), &mut objects).await;
        }
    }
    objects.former.settle(true);
    Ok(objects)
}

/// Adds the Secrets that a plan names.
pub(super) async fn add_secrets(client: &HttpClient, plan: &Plan, objects: &mut Objects) {
    let mut failure = None;
    for Key { kind, name } in plan.references().filter(|key| key.kind == Kind::Secret) {
        match client.get(&kind.collection().item(&name.namespace, &name.name)).await {
            Ok(object) => objects.add(*kind, object.value()),
            Err(status) if status.is_not_found() => {}
            Err(status) => failure = Some(status.message),
        }
    }
    objects.secrets = Some(failure.is_none());
    objects.unchecked.extend(
        failure.map(|why| {
            format!("Some Secrets are unknown; repeat the check as a user who can get them: {why}.")
        }),
    );
}
