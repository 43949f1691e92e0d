//! Reads the discovery documents of aggregated servers, in both formats.

use serde::Serialize;
use serde_json::Value;
use skep_object::GroupVersion;
use skep_views::discovery::{ApiResource, ApiResources};
use skep_views::{FromTree as _, Header, Text, views};
use std::collections::BTreeMap;

views! {
    /// A resource in aggregated discovery. Only known fields of the right type are kept.
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    pub(super) struct Entry {
        resource: Option<String> = "resource",
        #[serde(skip_serializing_if = "Option::is_none")]
        scope: Option<String> = "scope",
        #[serde(skip_serializing_if = "Option::is_none")]
        singular_resource: Option<String> = "singularResource",
        verbs: Box<[String]> = "verbs",
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        short_names: Box<[String]> = "shortNames",
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        categories: Box<[String]> = "categories",
        response_kind: Kind = "responseKind",
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        subresources: Box<[Subresource]> = "subresources",
    }

    /// A subresource in aggregated discovery.
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    pub(super) struct Subresource {
        subresource: Option<String> = "subresource",
        verbs: Box<[String]> = "verbs",
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        short_names: Box<[String]> = "shortNames",
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        categories: Box<[String]> = "categories",
        response_kind: Kind = "responseKind",
    }

    /// The kind of a response. It is written even if it is empty, since some clients fail without one.
    #[derive(Serialize)]
    pub(super) struct Kind {
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
    }

    struct GroupList {
        groups: Box<[Group]> = "items",
    }

    struct Group {
        name: Text = "metadata" / "name",
        versions: Box<[Version]> = "versions",
    }

    struct Version {
        name: Text = "version",
        resources: Box<[Entry]> = "resources",
    }

    struct OpenApiIndex {
        paths: BTreeMap<Text, OpenApiLink> = "paths",
    }

    struct OpenApiLink {
        url: Option<String> = "serverRelativeURL",
    }
}

/// The paths and URLs in an index of OpenAPI 3 documents.
pub(crate) fn openapi_urls(index: &Value) -> impl Iterator<Item = (String, String)> + use<> {
    OpenApiIndex::from_tree(index)
        .paths
        .into_iter()
        .filter_map(|(path, link)| Some((path.to_string(), link.url?)))
}

/// Whether a document is an `APIGroupDiscoveryList`, which older servers do not have.
pub(super) fn is_aggregated(document: &Value) -> bool {
    Header::from_tree(document).kind == "APIGroupDiscoveryList"
}

/// The resources of a version in an `APIGroupDiscoveryList`; empty if it lacks the version. Entries without a name are left out.
pub(super) fn resources(document: &Value, version: &GroupVersion) -> Vec<Entry> {
    let groups =
        GroupList::from_tree(document).groups.into_iter().filter(|group| group.name == *version.group);
    let versions = groups.flat_map(|group| group.versions).filter(|listed| listed.name == *version.version);
    let named = |entry: Entry| {
        let subresources = entry.subresources.into_iter().filter(|sub| sub.subresource.is_some()).collect();
        entry.resource.is_some().then_some(Entry { subresources, ..entry })
    };
    versions.flat_map(|listed| listed.resources).filter_map(named).collect()
}

/// The resources in an `APIResourceList`, in the form of aggregated discovery.
pub(super) fn legacy_resources(document: &Value, version: &GroupVersion) -> Vec<Entry> {
    let kind = |entry: &ApiResource| {
        // Without a group and version, the kind is of the list's version.
        let (group, version) = match (&*entry.group, &*entry.version) {
            ("", "") => (&*version.group, &*version.version),
            other => other,
        };
        Kind { group: group.to_owned(), version: version.to_owned(), kind: entry.kind.clone() }
    };
    let bare = |name: &str, entry: &ApiResource| Entry {
        resource: Some(name.to_owned()),
        scope: Some(if entry.namespaced { "Namespaced" } else { "Cluster" }.to_owned()),
        ..Entry::default()
    };
    let whole = |entry: &ApiResource| Entry {
        singular_resource: Some(entry.singular_name.clone()),
        verbs: entry.verbs.clone(),
        short_names: entry.short_names.clone(),
        categories: entry.categories.clone(),
        response_kind: kind(entry),
        ..bare(&entry.name, entry)
    };
    let all = ApiResources::from_tree(document).resources;
    let main = all.iter().filter(|entry| !entry.name.is_empty() && !entry.name.contains('/'));
    let mut found: Vec<Entry> = main.map(whole).collect();
    for entry in &all {
        let Some((parent, name)) = entry.name.split_once('/') else { continue };
        let at = found.iter().position(|known| known.resource.as_deref() == Some(parent));
        let at = at.unwrap_or_else(|| {
            found.push(bare(parent, entry));
            found.len() - 1
        });
        let mut subresources = std::mem::take(&mut found[at].subresources).into_vec();
        subresources.push(Subresource {
            subresource: Some(name.to_owned()),
            verbs: entry.verbs.clone(),
            response_kind: kind(entry),
            ..Subresource::default()
        });
        found[at].subresources = subresources.into();
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn version() -> GroupVersion {
        GroupVersion::new("wardle.example.com", "v1alpha1")
    }

    #[test]
    fn both_formats_give_the_same_resources() {
        let kind = json!({"group": "wardle.example.com", "version": "v1alpha1", "kind": "Flunder"});
        let scale = json!({"group": "autoscaling", "version": "v1", "kind": "Scale"});
        let aggregated = json!({"kind": "APIGroupDiscoveryList", "items": [
            {"metadata": {"name": "other"}, "versions": [{"version": "v1alpha1", "resources": [{"resource": "x"}]}]},
            {"metadata": {"name": "wardle.example.com"}, "versions": [{"version": "v1alpha1", "resources": [{
                "resource": "flunders", "singularResource": "flunder", "scope": "Namespaced", "verbs": ["get", "list"],
                "shortNames": ["fl"], "responseKind": kind, "unknown": 1,
                "subresources": [{"subresource": "scale", "verbs": ["get"], "responseKind": scale}],
            }]}]},
        ]});
        let legacy = json!({"kind": "APIResourceList", "groupVersion": "wardle.example.com/v1alpha1", "resources": [
            {"name": "flunders/scale", "singularName": "", "namespaced": true, "kind": "Scale", "group": "autoscaling",
                "version": "v1", "verbs": ["get"]},
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get", "list"],
                "shortNames": ["fl"]},
        ]});
        assert!(is_aggregated(&aggregated) && !is_aggregated(&legacy));
        let found = resources(&aggregated, &version());
        assert_eq!(found, legacy_resources(&legacy, &version()));
        let found = json!(found);
        assert_eq!(found[0]["subresources"][0]["responseKind"], scale);
        assert_eq!(found[0].get("unknown"), None);
    }

    #[test]
    fn malformed_documents_have_no_resources() {
        for document in [
            json!(null),
            json!({"items": 3}),
            json!({"items": [{"metadata": {"name": "wardle.example.com"}, "versions": [
                {"version": "v1alpha1", "resources": [7, {}, {"resource": null}]}]}]}),
        ] {
            assert!(resources(&document, &version()).is_empty(), "{document}");
        }
        let legacy = json!({"resources": [7, {}, {"name": "a/b"}, {"name": ""}]});
        let found = legacy_resources(&legacy, &version());
        assert_eq!(found.len(), 1);
        let found = json!(found);
        assert_eq!(
            (&found[0]["resource"], &found[0]["subresources"][0]["subresource"]),
            (&json!("a"), &json!("b"))
        );
        let incomplete = json!({"items": [{"metadata": {"name": "wardle.example.com"}, "versions": [
            {"version": "v1alpha1", "resources": [{"resource": "a", "verbs": "all"}]}]}]});
        let found = json!(resources(&incomplete, &version()));
        assert_eq!((&found[0]["verbs"], &found[0]["responseKind"]["kind"]), (&json!([]), &json!("")));
    }
}
