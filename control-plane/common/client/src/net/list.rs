//! Decodes list responses. Items are decoded one at a time, so that the JSON tree of the whole list is never in memory.

use crate::ObjectList;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use skep_object::{Object, Status};
use std::fmt;
use std::sync::Arc;

/// The fields of a list other than its items.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListHeader {
    kind: String,
    api_version: String,
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
    r#continue: String,
}

/// An object without `managedFields`, which informers do not need and which are a third of its size.
pub(super) fn without_managed_fields(mut object: Value) -> Result<Arc<Object>, Status> {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    Ok(Arc::new(Object::from_wire(object).map_err(Status::internal)?))
}

/// Decodes the body of a list.
pub fn parse(body: &[u8]) -> Result<ObjectList, serde_json::Error> {
    // Decoded first, because it may follow the items.
    let header: ListHeader = serde_json::from_slice(body)?;
    let mut items = Vec::new();
    let mut from = serde_json::Deserializer::from_slice(body);
    Items { header: &header, items: &mut items }.deserialize(&mut from)?;
    let token = header.metadata.r#continue;
    Ok(ObjectList {
        items,
        revision: header.metadata.resource_version.parse().unwrap_or(0),
        continue_token: (!token.is_empty()).then_some(token),
    })
}

/// Decodes the items of a list, from the list or from its `items`.
struct Items<'a> {
    header: &'a ListHeader,
    items: &'a mut Vec<Arc<Object>>,
}

impl<'de> DeserializeSeed<'de> for Items<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Items<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of objects")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            if key == "items" {
                map.next_value_seed(Items { header: self.header, items: self.items })?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(mut item) = list.next_element::<Value>()? {
            // Items of a list lack both fields; their kind is that of the list without the suffix "List".
            if let Some(map) = item.as_object_mut() {
                map.entry("apiVersion").or_insert_with(|| self.header.api_version.as_str().into());
                map.entry("kind").or_insert_with(|| self.header.kind.trim_end_matches("List").into());
            }
            self.items.push(without_managed_fields(item).map_err(A::Error::custom)?);
        }
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_get_the_kind_of_their_list() {
        let list = parse(
            br#"{"items":[{"metadata":{"name":"a","resourceVersion":"5","managedFields":[{"manager":"m"}]},"data":{"k":"v"}}],
                "kind":"ConfigMapList","apiVersion":"v1","metadata":{"resourceVersion":"9","continue":"more"}}"#,
        )
        .unwrap();
        assert_eq!((list.revision, list.continue_token.as_deref()), (9, Some("more")));
        assert_eq!(
            &*list.items[0].to_json(),
            br#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"resourceVersion":"5","name":"a"},"data":{"k":"v"}}"#
        );
        let none =
            parse(br#"{"kind":"ConfigMapList","apiVersion":"v1","metadata":{},"items":null}"#).unwrap();
        assert_eq!((none.items.len(), none.revision, none.continue_token), (0, 0, None));
        assert!(parse(br#"{"items":[3]}"#).is_err());
    }
}
