//! Reads the discovery documents of aggregated servers, in both formats.

use serde_json::{Map, Value, json};
use skep_object::GroupVersion;
pub(super) use skep_object::json::text;

/// The elements of the list at a JSON pointer.
pub(super) fn items<'a>(tree: &'a Value, pointer: &str) -> std::slice::Iter<'a, Value> {
    tree.pointer(pointer).and_then(Value::as_array).map(|list| list.iter()).unwrap_or_default()
}

/// Whether a document is an `APIGroupDiscoveryList`, which older servers do not have.
pub(super) fn is_aggregated(document: &Value) -> bool {
    text(document, "/kind") == "APIGroupDiscoveryList"
}

/// The resources of a version in an `APIGroupDiscoveryList`; empty if it lacks the version. Only known fields of the right type are
/// kept.
pub(super) fn resources(document: &Value, version: &GroupVersion) -> Vec<Value> {
    let mut found = Vec::new();
    for group in items(document, "/items") {
        for listed in items(group, "/versions") {
            if text(group, "/metadata/name") == &*version.group
                && text(listed, "/version") == &*version.version
            {
                found.extend(items(listed, "/resources").filter_map(resource));
            }
        }
    }
    found
}

fn resource(entry: &Value) -> Option<Value> {
    let mut out = fields(entry, "resource", &["scope", "singularResource"])?;
    let subresources: Vec<Value> = items(entry, "/subresources")
        .filter_map(|sub| fields(sub, "subresource", &[]))
        .map(Value::Object)
        .collect();
    if !subresources.is_empty() {
        out.insert("subresources".into(), subresources.into());
    }
    Some(Value::Object(out))
}

/// The fields that resources and subresources share, and the additional `texts`; none without a name.
fn fields(entry: &Value, name: &str, texts: &[&str]) -> Option<Map<String, Value>> {
    let mut out = Map::new();
    out.insert(name.to_owned(), entry.get(name)?.as_str()?.into());
    for key in texts {
        if let Some(text) = entry.get(*key).and_then(Value::as_str) {
            out.insert((*key).to_owned(), text.into());
        }
    }
    for key in ["verbs", "shortNames", "categories"] {
        let list: Vec<&str> = items(entry, &format!("/{key}")).filter_map(Value::as_str).collect();
        if key == "verbs" || !list.is_empty() {
            out.insert(key.to_owned(), list.into());
        }
    }
    // Some clients fail without a kind.
    let kind = |key: &str| text(entry, &format!("/responseKind/{key}")).to_owned();
    let response = json!({"group": kind("group"), "version": kind("version"), "kind": kind("kind")});
    out.insert("responseKind".into(), response);
    Some(out)
}

/// The resources in an `APIResourceList`, in the form of aggregated discovery.
pub(super) fn legacy_resources(document: &Value, version: &GroupVersion) -> Vec<Value> {
    let kind = |entry: &Value| {
        // Without a group and version, the kind is of the list's version.
        let (group, own_version) = match (text(entry, "/group"), text(entry, "/version")) {
            ("", "") => (&*version.group, &*version.version),
            other => other,
        };
        json!({"group": group, "version": own_version, "kind": text(entry, "/kind")})
    };
    let scope = |entry: &Value| {
        let is_namespaced = entry.get("namespaced") == Some(&Value::Bool(true));
        if is_namespaced { "Namespaced" } else { "Cluster" }
    };
    let mut found: Vec<Value> = Vec::new();
    let all = items(document, "/resources");
    for entry in all.clone() {
        let name = text(entry, "/name");
        if name.is_empty() || name.contains('/') {
            continue;
        }
        let mut converted = entry.clone();
        converted["resource"] = name.into();
        converted["singularResource"] = text(entry, "/singularName").into();
        converted["scope"] = scope(entry).into();
        converted["responseKind"] = kind(entry);
        found.extend(resource(&converted));
    }
    for entry in all {
        let Some((parent, name)) = text(entry, "/name").split_once('/') else { continue };
        let subresource = json!({
            "subresource": name, "verbs": items(entry, "/verbs").collect::<Vec<_>>(), "responseKind": kind(entry),
        });
        let at = found.iter().position(|resource| text(resource, "/resource") == parent);
        let at = at.unwrap_or_else(|| {
            found.push(json!({
                "resource": parent, "scope": scope(entry), "verbs": [],
                "responseKind": {"group": "", "version": "", "kind": ""},
            }));
            found.len() - 1
        });
        if let (Some(new), Some(resource)) = (fields(&subresource, "subresource", &[]), found.get_mut(at)) {
            match resource.get_mut("subresources").and_then(Value::as_array_mut) {
                Some(list) => list.push(Value::Object(new)),
                None => resource["subresources"] = json!([new]),
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(
            (&found[0]["resource"], &found[0]["subresources"][0]["subresource"]),
            (&json!("a"), &json!("b"))
        );
        let incomplete = json!({"items": [{"metadata": {"name": "wardle.example.com"}, "versions": [
            {"version": "v1alpha1", "resources": [{"resource": "a", "verbs": "all"}]}]}]});
        let found = resources(&incomplete, &version());
        assert_eq!((&found[0]["verbs"], &found[0]["responseKind"]["kind"]), (&json!([]), &json!("")));
    }
}
