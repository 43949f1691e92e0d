//! Writes lists and tables as JSON or YAML, a chunk at a time.

use super::accept::{Accept, Form, Media};
use super::indented;
use super::response::{PIECE, Shape, text};
use super::table::{self, Columns, partial, table, write_partial};
use bytes::{BufMut, Bytes, BytesMut};
use serde_json::{Value, json};
use skep_api::{Resource, Strategy, protobuf};
use skep_object::Object;
use skep_registry::registry::Listing;
use std::sync::Arc;

/// The `apiVersion` and `kind` of a list that is no table.
pub(super) fn list_kind(accept: &Accept, row: &Resource) -> (String, String) {
    match accept.form {
        Form::Partial | Form::PartialList => {
            (accept.meta_version().to_owned(), "PartialObjectMetadataList".to_owned())
        }
        Form::Object | Form::Table => (row.gvk.api_version(), row.list_kind().into_owned()),
    }
}

fn metadata(listing: &Listing) -> Value {
    let mut metadata = json!({});
    if listing.revision > 0 {
        metadata["resourceVersion"] = listing.revision.to_string().into();
    }
    if let Some(token) = &listing.token {
        metadata["continue"] = token.encode().into();
        if let Some(remaining) = listing.remaining {
            metadata["remainingItemCount"] = remaining.into();
        }
    }
    metadata
}

/// What a list has of each object.
#[derive(Clone)]
enum Items {
    Whole,
    /// All but `apiVersion` and `kind`, which kube-apiserver omits in the lists of its own kinds.
    Untyped,
    /// Its partial metadata, with this version of the meta group.
    Partial(&'static str),
    /// Its row of a table.
    Rows(Arc<dyn Strategy>, Columns, jiff::Timestamp),
}

impl Items {
    /// The field that has them.
    fn key(&self) -> &'static str {
        if matches!(self, Items::Rows(..)) { "rows" } else { "items" }
    }

    fn tree(&self, object: &Arc<Object>) -> Value {
        match self {
            Items::Whole => object.value(),
            Items::Untyped => {
                let mut tree = object.value();
                if let Some(fields) = tree.as_object_mut() {
                    fields.retain(|name, _| name != "apiVersion" && name != "kind");
                }
                tree
            }
            Items::Partial(api_version) => partial(api_version, object),
            Items::Rows(strategy, columns, now) => table::row(&**strategy, object, *columns, *now),
        }
    }
}

/// Appends an object as [`Items::Untyped`], copied from its bytes.
fn write_untyped(object: &Object, out: &mut BytesMut) {
    let (_, tail) = object.parts();
    out.put_slice(b"{\"metadata\":{");
    if object.revision() > 0 {
        out.put_slice(b"\"resourceVersion\":\"");
        out.put_slice(object.revision().to_string().as_bytes());
        out.put_slice(if tail.starts_with(b"}") { b"\"" } else { b"\"," });
    }
    out.put_slice(tail);
}

/// A list or table in chunks of JSON or YAML. Clones share the objects, and yield the same chunks.
#[derive(Clone)]
pub(crate) struct ListPieces {
    accept: Accept,
    head: Option<String>,
    tail: String,
    objects: std::vec::IntoIter<Arc<Object>>,
    first: bool,
    items: Items,
    edit: Option<fn(&mut Value)>,
}

impl ListPieces {
    /// The chunks of a listing in the negotiated form.
    pub(crate) fn new(accept: &Accept, shape: Shape<'_>, listing: Listing) -> Self {
        let (row, metadata) = (shape.row, metadata(&listing));
        let (api_version, kind) = list_kind(accept, row);
        let (columns, now) = (shape.columns(accept, true), jiff::Timestamp::now());
        let items = match accept.form {
            Form::Table => Items::Rows(row.strategy.clone(), columns, now),
            // Only the kinds of kube-apiserver have a protobuf encoding.
            Form::Object if protobuf::is_known(&api_version, &row.gvk.kind) => Items::Untyped,
            Form::Object => Items::Whole,
            Form::Partial | Form::PartialList => Items::Partial(accept.meta_version()),
        };
        let (head, tail) = match (accept.form, accept.is_line()) {
            (Form::Table, true) => {
                let (version, definitions) =
                    (accept.meta_version(), table::definitions(&*row.strategy, columns));
                let head = format!(
                    "{{\"kind\":\"Table\",\"apiVersion\":\"{version}\",\"metadata\":{metadata},\"columnDefinitions\":{definitions},\"rows\":["
                );
                (head, "]}\n".to_owned())
            }
            (_, true) => {
                let head = format!(
                    "{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\",\"metadata\":{metadata},\"items\":["
                );
                (head, "]}\n".to_owned())
            }
            (form, false) => {
                let empty = match form {
                    Form::Table => table(shape.strategy(), &[], metadata, columns, now),
                    _ => json!({"kind": kind, "apiVersion": api_version, "metadata": metadata, "items": []}),
                };
                let empty = text(accept, &empty);
                match listing.items.is_empty() {
                    true => (String::from_utf8_lossy(&empty).into_owned(), String::new()),
                    false => indented::around(accept, &empty, items.key()),
                }
            }
        };
        let objects = listing.items.into_iter();
        ListPieces { accept: *accept, head: Some(head), tail, objects, first: true, items, edit: None }
    }

    /// The same, with each object changed before it is written.
    pub(crate) fn edited(self, edit: Option<fn(&mut Value)>) -> Self {
        ListPieces { edit, ..self }
    }

    /// Whether the last chunk was taken.
    pub(super) fn is_complete(&self) -> bool {
        self.head.is_none() && self.objects.as_slice().is_empty()
    }

    fn tree(&self, object: &Arc<Object>) -> Value {
        let mut item = self.items.tree(object);
        let object =
            if matches!(self.items, Items::Rows(..)) { item.get_mut("object") } else { Some(&mut item) };
        if let Some((edit, object)) = self.edit.zip(object) {
            edit(object);
        }
        item
    }

    fn write(&self, object: &Arc<Object>, out: &mut BytesMut) {
        if !self.accept.is_line() {
            let key = self.items.key();
            let alone = text(&self.accept, &json!({key: [self.tree(object)]}));
            return out.put_slice(indented::item(&self.accept, &alone, key));
        }
        match (&self.items, self.edit) {
            (Items::Whole, None) => object.write_json(out),
            (Items::Untyped, None) => write_untyped(object, out),
            (Items::Partial(api_version), None) => write_partial(api_version, object, out),
            _ => out.put_slice(self.tree(object).to_string().as_bytes()),
        }
    }
}

impl Iterator for ListPieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if self.is_complete() {
            return None;
        }
        let mut out = BytesMut::new();
        match self.head.take() {
            Some(head) => out.put_slice(head.as_bytes()),
            None => out.reserve(PIECE + (PIECE >> 2)),
        }
        while let Some(object) = self.objects.next() {
            if !std::mem::take(&mut self.first) && self.accept.media != Media::Yaml {
                out.put_u8(b',');
            }
            self.write(&object, &mut out);
            if out.len() >= PIECE {
                break;
            }
        }
        if self.is_complete() {
            out.put_slice(self.tail.as_bytes());
        }
        Some(out.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::table::IncludeObject;

    fn list(row: &Resource, objects: &[Value], edit: Option<fn(&mut Value)>) -> Value {
        let object = |(revision, value): (u64, &Value)| {
            Arc::new(Object::from_value(value.clone(), revision, &[]).unwrap())
        };
        let items = (0..).zip(objects).map(object).collect();
        let listing = Listing { items, revision: 60, token: None, remaining: None };
        let shape = Shape { row, subresource: "", include: IncludeObject::default() };
        let chunks = Vec::from_iter(ListPieces::new(&Accept::default(), shape, listing).edited(edit));
        serde_json::from_slice(&chunks.concat()).unwrap()
    }

    #[test]
    fn chunks_form_valid_json_and_copied_items_equal_decoded_ones() {
        let table = skep_kinds::table();
        let row = table.get("", "v1", "configmaps").unwrap();
        let body = |n: usize| {
            let metadata = if n % 3 == 2 { json!({}) } else { json!({"name": format!("n{n}")}) };
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"kind": "x".repeat(3000)}})
        };
        for count in [0, 1, 2, 60] {
            let objects = Vec::from_iter((0..count).map(body));
            let copied = list(row, &objects, None);
            assert_eq!(copied["items"].as_array().unwrap().len(), count);
            assert_eq!(copied, list(row, &objects, Some(|_| {})));
        }
    }

    #[test]
    fn only_items_of_the_kinds_of_kube_apiserver_lack_their_kind() {
        for row in skep_kinds::table().rows().filter(|row| row.verbs.contains(&"list")) {
            let object =
                json!({"apiVersion": row.gvk.api_version(), "kind": row.gvk.kind, "metadata": {"name": "n"}});
            let item = list(row, &[object], None)["items"][0].take();
            let is_own = row.gvk.group.ends_with("skep.dev") || row.gvk.group == "metrics.k8s.io";
            assert_eq!(["apiVersion", "kind"].map(|name| item.get(name).is_some()), [is_own; 2], "{row:?}");
            assert_eq!(item["metadata"]["name"], "n");
        }
    }
}
