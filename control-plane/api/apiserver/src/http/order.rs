//! The order of keys in discovery documents and errors: that of upstream's structures, since scripts and tests search their text.

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;

/// Keys at the start of a document.
const FIRST: &[&str] = &["kind", "apiVersion"];

/// The other keys of a `Status`.
const OF_STATUS: &[&str] = &["metadata", "status", "message", "reason", "details", "code"];
/// The keys within its details.
const OF_DETAILS: &[&str] =
    &["name", "group", "kind", "uid", "causes", "retryAfterSeconds", "reason", "message", "field"];

/// The other keys of discovery documents whose order is not alphabetical.
const KEYS: &[&str] = &[
    "metadata",
    "name",
    "singularName",
    "namespaced",
    "groupVersion",
    "group",
    "version",
    "versions",
    "preferredVersion",
    "kind",
    "resource",
    "subresource",
    "responseKind",
    "scope",
    "singularResource",
    "verbs",
    "shortNames",
    "categories",
    "storageVersionHash",
    "subresources",
    "resources",
];

/// A document, or a part of one, that is serialized in this order.
pub(crate) struct Ordered<'a> {
    value: &'a Value,
    /// The keys that come first, and those after them.
    keys: [&'static [&'static str]; 2],
    /// The keys of its parts.
    of_parts: &'static [&'static str],
}

impl<'a> Ordered<'a> {
    /// A discovery document.
    pub(crate) fn new(document: &'a Value) -> Self {
        Ordered { value: document, keys: [FIRST, KEYS], of_parts: KEYS }
    }

    /// A `Status`.
    pub(crate) fn status(status: &'a Value) -> Self {
        Ordered { value: status, keys: [FIRST, OF_STATUS], of_parts: OF_DETAILS }
    }

    fn part(&self, value: &'a Value) -> Self {
        Ordered { value, keys: [&[], self.of_parts], of_parts: self.of_parts }
    }

    fn rank(&self, key: &str) -> usize {
        self.keys.into_iter().flatten().position(|known| *known == key).unwrap_or(usize::MAX)
    }
}

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.value {
            Value::Object(map) => {
                let mut entries: Vec<(&String, &Value)> = map.iter().collect();
                entries.sort_by_key(|(key, _)| self.rank(key));
                let mut out = serializer.serialize_map(Some(entries.len()))?;
                for (key, value) in entries {
                    out.serialize_entry(key, &self.part(value))?;
                }
                out.end()
            }
            Value::Array(list) => serializer.collect_seq(list.iter().map(|value| self.part(value))),
            value => value.serialize(serializer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::{aggregated, one_group, resource_list};

    #[test]
    fn resources_can_be_found_in_the_text() {
        let table = skep_kinds::table();
        let text = |document: &Value| serde_json::to_string(&Ordered::new(document)).unwrap();
        let core = text(&resource_list(&table, "", "v1").unwrap());
        assert!(core.starts_with(
            r#"{"kind":"APIResourceList","apiVersion":"v1","groupVersion":"v1","resources":[{"name":"#
        ));
        let maps = concat!(
            r#"{"name":"configmaps","singularName":"configmap","namespaced":true,"kind":"ConfigMap","verbs":"#,
            r#"["create","delete","deletecollection","get","list","patch","update","watch"],"shortNames":["cm"],"#,
            r#""storageVersionHash":"#,
        );
        assert!(core.contains(maps), "{core}");
        let group = concat!(
            r#"{"kind":"APIGroup","apiVersion":"v1","name":"apps","versions":[{"groupVersion":"apps/v1","version":"v1"}],"#,
            r#""preferredVersion":{"groupVersion":"apps/v1","version":"v1"}}"#,
        );
        assert_eq!(text(&one_group(&table, "apps").unwrap()), group);
        let entry = concat!(
            r#"{"resource":"configmaps","responseKind":{"group":"","version":"v1","kind":"ConfigMap"},"scope":"Namespaced","#,
            r#""singularResource":"configmap","verbs":["#,
        );
        assert!(text(&aggregated(&table, true, "v2")).contains(entry));
    }

    #[test]
    fn errors_have_the_order_of_upstream() {
        let gvk = skep_object::GroupVersionKind::new("apps", "v1", "Deployment");
        let status =
            skep_object::Status::invalid(&gvk, "a", &[skep_object::FieldError::invalid("b", 1.into(), "c")]);
        assert_eq!(
            serde_json::to_string(&Ordered::status(&status.to_value())).unwrap(),
            r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"Deployment.apps \"a\" is invalid: b: Invalid value: 1: c","reason":"Invalid","details":{"name":"a","group":"apps","kind":"Deployment","causes":[{"reason":"FieldValueInvalid","message":"Invalid value: 1: c","field":"b"}]},"code":422}"#
        );
    }
}
