//! Reads what the check needs from a cluster, and records what it cannot read.

use super::former;
use super::verdict::Objects;
use anyhow::{Context as _, Result};
use http::Method;
use serde_json::Value;
use skep_client::{Client as _, Collection, HttpClient, ListOptions};
use skep_object::{GroupVersion, Status};
use skep_routes::{Key, Kind, Plan};
use std::collections::BTreeSet;

/// Objects on one page of a list.
const PAGE: usize = 500;

async fn list(
    client: &HttpClient,
    collection: &Collection,
    labels: &str,
    mut take: impl FnMut(Value),
) -> Result<(), Status> {
    let mut page = ListOptions { limit: PAGE, ..ListOptions::labels(labels) };
    loop {
        let list = client.list(collection, &page).await?;
        list.items.iter().for_each(|object| take(object.value()));
        page.continue_token = list.continue_token;
        if page.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// The collections of other ingress controllers, each with its kind. RBAC refuses a list whether or not its kind is installed.
async fn discover(client: &HttpClient) -> Result<Vec<(String, Collection)>, Status> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    let groups = client.json(Method::GET, "/apis", "", None).await?;
    let versions = super::items(&groups["groups"]).flat_map(|group| super::items(&group["versions"]));
    for version in versions.filter_map(|one| one["groupVersion"].as_str()).filter(|one| former::has_api(one))
    {
        let resources = client.json(Method::GET, &format!("/apis/{version}"), "", None).await?;
        for resource in super::items(&resources["resources"]) {
            let [kind, name] =
                ["kind", "name"].map(|field| resource[field].as_str().unwrap_or_default().to_owned());
            let group_version = GroupVersion::parse(version);
            if super::items(&resource["verbs"]).any(|verb| verb == "list")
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
        list(client, &collection, "", |tree| objects.add(kind, tree)).await.with_context(|| {
            format!("cannot list {} in all namespaces; files can be checked with -f", collection.resource)
        })?;
    }
    let kinds =
        discover(client).await.context("cannot find the cluster's kinds; files can be checked with -f")?;
    let mut lists = Vec::from_iter(kinds.into_iter().map(|(kind, collection)| (kind, collection, "")));
    let labels = format!("{} in ({})", former::LABEL, former::PROGRAMS);
    if objects.has_other_classes() {
        let kinds = [
            ("ConfigMap", "", "configmaps"),
            ("Deployment", "apps", "deployments"),
            ("DaemonSet", "apps", "daemonsets"),
        ];
        lists.extend(kinds.map(|(kind, group, name)| {
            (kind.to_owned(), Collection::of(group, "v1", name), labels.as_str())
        }));
    }
    for (kind, collection, labels) in lists {
        let version = collection.group_version.to_string();
        let take = |mut tree: Value| {
            (tree["kind"], tree["apiVersion"]) = (kind.as_str().into(), version.as_str().into());
            objects.take(tree);
        };
        if let Err(status) = list(client, &collection, labels, take).await {
            objects.lacks_lists = true;
            objects.unchecked.push(format!(
                "The {} of {version} may restrict access; repeat the check as a user who can list them: {}.",
                collection.resource, status.message
            ));
        }
    }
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
