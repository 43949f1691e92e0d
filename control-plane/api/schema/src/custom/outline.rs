//! Reads a stored CustomResourceDefinition without parsing its schemas, which are nearly all of its text.

use bytes::Bytes;
use serde_json::Value;
use skep_object::Object;
use skep_object::json_text::{find, items};

/// A definition in two parts.
#[derive(Clone, Debug)]
pub struct Outline {
    /// The definition without its schemas and its resource version.
    pub tree: Value,
    /// The JSON of each version's schema, within the object's buffer.
    pub schemas: Vec<Option<Bytes>>,
}

impl Outline {
    /// Splits a definition.
    pub fn of(definition: &Object) -> Self {
        let body = definition.body();
        let (mut text, mut copied, mut schemas) = (Vec::new(), 0, Vec::new());
        for version in items(find(body, &["spec", "versions"]).unwrap_or_default()) {
            let schema = find(version, &["schema"]);
            let inner =
                schema.and_then(|schema| find(schema, &["openAPIV3Schema"])).filter(|json| *json != b"null");
            schemas.push(inner.map(|json| body.slice_ref(json)));
            if let Some(schema) = schema {
                let start = schema.as_ptr().addr() - body.as_ptr().addr();
                text.extend_from_slice(body.get(copied..start).unwrap_or_default());
                text.extend_from_slice(b"null");
                copied = start + schema.len();
            }
        }
        text.extend_from_slice(body.get(copied..).unwrap_or_default());
        Self { tree: serde_json::from_slice(&text).unwrap_or_default(), schemas }
    }
}
