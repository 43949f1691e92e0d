//! What aggregated servers tell about their group versions, and how this server's own documents include it.

use super::discovery::Entry;
use super::swagger;
use crate::discovery::version_order;
use bytes::Bytes;
use http::HeaderValue;
use serde_json::{Value, json};
use skep_client::Collection;
use skep_kinds::apiservice::{CUSTOM_PRIORITY, priority};
use skep_object::json::{list, text};
use skep_object::{GroupVersion, GroupVersionKind};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Priorities of the group that has no APIServices; higher than those of all others.
const FIRST: (i64, i64) = (20_001, 0);

/// Where the OpenAPI 3 document of a version is.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum OpenApi3 {
    /// Not known.
    #[default]
    Missing,
    /// On the aggregated server, at this path and query.
    Remote(String),
    /// Converted from version 2, because the server has no version 3. The text is a hash of the document.
    Converted(String, Bytes),
}

/// The documents of one group version.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VersionDocuments {
    /// Its resources, as entries of aggregated discovery.
    pub(super) resources: Vec<Entry>,
    /// Whether they were read at the last attempt.
    pub(super) is_current: bool,
    pub(super) discovery_tag: Option<HeaderValue>,
    /// Its part of the server's OpenAPI 2 document.
    pub(super) swagger: Option<Bytes>,
    pub(super) swagger_tag: Option<HeaderValue>,
    pub(super) openapi: OpenApi3,
}

/// A resource of an aggregated server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AggregatedResource {
    /// Its objects in all namespaces, in the preferred version.
    pub collection: Collection,
    /// Their kind.
    pub kind: GroupVersionKind,
    /// Whether they are in namespaces.
    pub namespaced: bool,
    /// What clients can do with them.
    pub verbs: Vec<String>,
}

/// What is known of the resources of all aggregated servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovered {
    /// Those of the servers that have answered.
    pub resources: Vec<AggregatedResource>,
    /// The API versions that may have further ones with stored objects.
    pub undiscovered: Vec<String>,
}

/// The documents of all group versions that aggregated servers serve.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Peers {
    pub(super) versions: BTreeMap<GroupVersion, Arc<VersionDocuments>>,
    /// The priorities in all APIServices, also of versions that this server serves.
    pub(super) priorities: BTreeMap<GroupVersion, (i64, i64)>,
}

/// The two forms of a list of groups.
struct Form {
    /// Pointer to the name of a group.
    name: &'static str,
    group: fn(&str) -> Value,
    version: fn(&GroupVersion, &VersionDocuments) -> Value,
}

/// `APIGroupList`.
const LEGACY: Form = Form {
    name: "/name",
    group: |name| json!({"name": name, "versions": []}),
    version: |version, _| json!({"groupVersion": version.to_string(), "version": version.version}),
};

/// `APIGroupDiscoveryList`.
const AGGREGATED: Form = Form {
    name: "/metadata/name",
    group: |name| json!({"metadata": {"name": name}, "versions": []}),
    version: |version, documents| {
        let freshness = if documents.is_current { "Current" } else { "Stale" };
        let mut listed = json!({"version": version.version, "freshness": freshness});
        if !documents.resources.is_empty() {
            listed["resources"] = json!(documents.resources);
        }
        listed
    },
};

impl Peers {
    /// The version whose OpenAPI 3 document has this path; none if it is a document of this server.
    pub(crate) fn openapi_version(&self, path: &str) -> Option<GroupVersion> {
        let version = skep_api::openapi::v3_group_version(path.strip_prefix("/openapi/v3/")?)?;
        self.contains(&version).then_some(version)
    }

    /// Whether an aggregated server serves a version.
    pub(crate) fn contains(&self, version: &GroupVersion) -> bool {
        self.versions.contains_key(version)
    }

    /// See [`Discovered::undiscovered`]. The APIs of metrics store nothing.
    pub(super) fn undiscovered(&self) -> Vec<String> {
        const METRICS: [&str; 3] = ["metrics.k8s.io", "custom.metrics.k8s.io", "external.metrics.k8s.io"];
        let unknown = self.versions.iter().filter(|(version, known)| {
            !known.is_current && known.resources.is_empty() && !METRICS.contains(&&*version.group)
        });
        unknown.map(|(version, _)| version.to_string()).collect()
    }

    /// The group versions.
    pub(crate) fn versions(&self) -> impl Iterator<Item = &GroupVersion> {
        self.versions.keys()
    }

    /// The URLs of the OpenAPI 3 documents, by path.
    pub(crate) fn openapi_urls(&self) -> impl Iterator<Item = (String, String)> {
        self.versions.iter().filter_map(|(version, documents)| {
            let path = skep_api::openapi::v3_path(version);
            let url = match &documents.openapi {
                OpenApi3::Missing => return None,
                OpenApi3::Remote(url) => url.clone(),
                OpenApi3::Converted(hash, _) => format!("/openapi/v3/{path}?hash={hash}"),
            };
            Some((path, url))
        })
    }

    /// Adds the parts of the aggregated servers to the OpenAPI 2 document of this server, in the order of their priorities.
    pub(crate) fn add_to_swagger(&self, own: Bytes) -> Bytes {
        let mut parts: Vec<(&GroupVersion, &Bytes)> = self
            .versions
            .iter()
            .filter_map(|(version, documents)| Some((version, documents.swagger.as_ref()?)))
            .collect();
        if parts.is_empty() {
            return own;
        }
        parts.sort_by_cached_key(|(version, _)| {
            let (_, of_version) = self.priorities(&version.group, &version.version);
            (Reverse(self.group_priority(&version.group)), version.group.clone(), Reverse(of_version))
        });
        let Ok(mut document) = serde_json::from_slice::<Value>(&own) else { return own };
        for (_, part) in parts {
            if let Ok(part) = serde_json::from_slice::<Value>(part) {
                swagger::merge(&mut document, part);
            }
        }
        document.to_string().into()
    }

    fn priorities(&self, group: &str, version: &str) -> (i64, i64) {
        if group == crate::aggregation::apiservices::GROUP {
            return FIRST;
        }
        let known = self.priorities.get(&GroupVersion::new(group.to_owned(), version.to_owned()));
        known.copied().or_else(|| priority(group, version)).unwrap_or(CUSTOM_PRIORITY)
    }

    /// The priority of a group of aggregated servers: the highest of its versions.
    fn group_priority(&self, group: &str) -> i64 {
        let versions = self.versions.keys().filter(|version| version.group == group);
        versions.map(|version| self.priorities(group, &version.version).0).max().unwrap_or_default()
    }

    /// Adds the versions to the groups of a discovery document, and sorts groups and versions by priority.
    fn merge(&self, groups: &mut Vec<Value>, form: &Form) {
        for (version, documents) in self.versions.iter().filter(|(version, _)| !version.group.is_empty()) {
            let at = groups.iter().position(|group| text(group, form.name) == &*version.group);
            let at = at.unwrap_or_else(|| {
                groups.push((form.group)(&version.group));
                groups.len() - 1
            });
            let list = groups.get_mut(at).and_then(|group| group.get_mut("versions"));
            let Some(list) = list.and_then(Value::as_array_mut) else { continue };
            list.retain(|listed| text(listed, "/version") != &*version.version);
            list.push((form.version)(version, documents));
        }
        for group in groups.iter_mut() {
            let name = text(group, form.name).to_owned();
            if let Some(list) = group.get_mut("versions").and_then(Value::as_array_mut) {
                list.sort_by_cached_key(|listed| {
                    let version = text(listed, "/version");
                    (Reverse(self.priorities(&name, version).1), version_order(version))
                });
            }
        }
        groups.sort_by_cached_key(|group| {
            let name = text(group, form.name);
            let versions = list(group, "/versions").iter();
            let priority = versions.map(|listed| self.priorities(name, text(listed, "/version")).0).max();
            (Reverse(priority), name.to_owned())
        });
    }

    /// Adds the groups to an `APIGroupList`.
    pub(crate) fn add_to_groups(&self, document: &mut Value) {
        if let Some(groups) = document.get_mut("groups").and_then(Value::as_array_mut) {
            self.merge(groups, &LEGACY);
            groups.iter_mut().for_each(set_preferred);
        }
    }

    /// The `APIGroup` of a name, given that of this server; none if nobody serves the group.
    pub(crate) fn add_to_group(&self, own: Option<Value>, name: &str) -> Option<Value> {
        let mut groups: Vec<Value> = own.into_iter().collect();
        self.merge(&mut groups, &LEGACY);
        let mut group = groups.into_iter().find(|group| text(group, "/name") == name)?;
        set_preferred(&mut group);
        group["kind"] = "APIGroup".into();
        group["apiVersion"] = "v1".into();
        Some(group)
    }

    /// Adds the groups to an `APIGroupDiscoveryList`.
    pub(crate) fn add_to_discovery(&self, document: &mut Value) {
        if let Some(groups) = document.get_mut("items").and_then(Value::as_array_mut) {
            self.merge(groups, &AGGREGATED);
        }
    }

    /// All resources, each in the version with the highest priority that has it.
    pub(crate) fn resources(&self) -> Vec<AggregatedResource> {
        let mut versions: Vec<(&GroupVersion, &Arc<VersionDocuments>)> = self.versions.iter().collect();
        versions.sort_by_cached_key(|(version, _)| {
            let (_, of_version) = self.priorities(&version.group, &version.version);
            (version.group.clone(), Reverse(of_version), version_order(&version.version))
        });
        let (mut found, mut known) = (Vec::new(), BTreeSet::new());
        for (version, documents) in versions {
            for entry in &documents.resources {
                let name = entry.resource.as_deref().unwrap_or_default();
                if !known.insert((&version.group, name)) {
                    continue;
                }
                found.push(AggregatedResource {
                    collection: Collection {
                        group_version: version.clone(),
                        resource: name.to_owned().into(),
                        namespace: None,
                    },
                    kind: GroupVersionKind::new(
                        version.group.clone(),
                        version.version.clone(),
                        entry.response_kind.kind.clone(),
                    ),
                    namespaced: entry.scope.as_deref() == Some("Namespaced"),
                    verbs: entry.verbs.to_vec(),
                });
            }
        }
        found
    }
}

/// The first version of a group is the preferred one.
fn set_preferred(group: &mut Value) {
    if let Some(first) = group.pointer("/versions/0").cloned() {
        group["preferredVersion"] = first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery;
    use skep_views::FromTree as _;

    fn documents(names: &[&str]) -> Arc<VersionDocuments> {
        let entry = |name: &&str| {
            json!({"resource": name, "scope": "Namespaced", "verbs": ["list", "watch", "delete"],
                "responseKind": {"group": "g", "version": "v", "kind": "K"}})
        };
        let resources = names.iter().map(|name| Entry::from_tree(&entry(name))).collect();
        Arc::new(VersionDocuments { resources, is_current: true, ..VersionDocuments::default() })
    }

    fn peers() -> Peers {
        let versions = [
            (GroupVersion::new("metrics.k8s.io", "v1beta1"), documents(&["nodes"])),
            (GroupVersion::new("wardle.example.com", "v1alpha1"), documents(&["flunders", "fischers"])),
            (GroupVersion::new("wardle.example.com", "v1beta1"), documents(&["flunders"])),
            (GroupVersion::new("apps", "v2"), Arc::default()),
        ];
        let priorities = [
            (GroupVersion::new("metrics.k8s.io", "v1beta1"), (100, 100)),
            (GroupVersion::new("wardle.example.com", "v1alpha1"), (2000, 400)),
            (GroupVersion::new("wardle.example.com", "v1beta1"), (2000, 200)),
            (GroupVersion::new("apps", "v2"), (10, 10)),
        ];
        Peers { versions: versions.into(), priorities: priorities.into() }
    }

    fn names(list: &[Value], pointer: &str) -> Vec<String> {
        list.iter().map(|entry| text(entry, pointer).to_owned()).collect()
    }

    #[test]
    fn groups_are_sorted_by_the_priority_of_their_apiservices() {
        let table = skep_kinds::table();
        let mut list = discovery::group_list(&table);
        peers().add_to_groups(&mut list);
        let found = names(list["groups"].as_array().unwrap(), "/name");
        assert_eq!(found[..3], ["apiregistration.k8s.io", "apps", "events.k8s.io"]);
        assert_eq!(found[found.len() - 3..], ["wardle.example.com", "metrics.k8s.io", "network.skep.dev"]);

        let wardle = peers().add_to_group(None, "wardle.example.com").unwrap();
        assert_eq!(wardle["preferredVersion"]["groupVersion"], "wardle.example.com/v1alpha1");
        assert_eq!(names(wardle["versions"].as_array().unwrap(), "/version"), ["v1alpha1", "v1beta1"]);
        let apps = peers().add_to_group(discovery::one_group(&table, "apps"), "apps").unwrap();
        assert_eq!(names(apps["versions"].as_array().unwrap(), "/version"), ["v1", "v2"]);
        assert_eq!(peers().add_to_group(None, "nope"), None);
    }

    #[test]
    fn aggregated_discovery_marks_versions_that_were_not_read() {
        let mut document = discovery::aggregated(&skep_kinds::table(), false, "v2");
        peers().add_to_discovery(&mut document);
        let find = |group: &str, version: &str| {
            let groups = document["items"].as_array().unwrap();
            let found = groups.iter().find(|entry| text(entry, "/metadata/name") == group).unwrap();
            let versions = found["versions"].as_array().unwrap();
            versions.iter().find(|entry| text(entry, "/version") == version).unwrap().clone()
        };
        assert_eq!(find("wardle.example.com", "v1beta1")["resources"][0]["resource"], "flunders");
        assert_eq!(find("wardle.example.com", "v1beta1")["freshness"], "Current");
        assert_eq!(find("apps", "v2"), json!({"version": "v2", "freshness": "Stale"}));
        assert_eq!(find("apps", "v1")["freshness"], "Current");
        assert!(skep_api::protobuf::tree(&document).is_ok());
    }

    #[test]
    fn each_resource_is_listed_once_in_its_preferred_version() {
        let found: Vec<String> = peers().resources().iter().map(|found| found.collection.path()).collect();
        assert_eq!(
            found,
            [
                "/apis/metrics.k8s.io/v1beta1/nodes",
                "/apis/wardle.example.com/v1alpha1/flunders",
                "/apis/wardle.example.com/v1alpha1/fischers",
            ]
        );
    }

    #[test]
    fn a_version_that_may_store_objects_is_undiscovered_until_its_server_answers() {
        let mut peers = peers();
        peers.versions.insert(GroupVersion::new("custom.metrics.k8s.io", "v1beta2"), Arc::default());
        peers.versions.insert(GroupVersion::new("empty.example.com", "v1"), documents(&[]));
        assert_eq!(peers.undiscovered(), ["apps/v2"]);
    }
}
