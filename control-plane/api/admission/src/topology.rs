//! PodTopologyLabels: a pod gets the labels of its node that name zone and region, so that its containers can read them by the
//! downward API.

use super::{is, text};
use serde_json::{Map, Value};
use skep_object::{Object, well_known};
use skep_registry::hooks::{Operation, WriteRequest};
use skep_registry::registry::meta;

const LABELS: [&str; 2] = [well_known::REGION, well_known::ZONE];

/// The node of a pod that is created or bound; none for other writes.
pub(crate) fn node<'a>(request: &WriteRequest<'_>, new: &'a Value) -> Option<&'a str> {
    let path = match request.operation {
        Operation::Create if is(request, "", "pods") => "/spec/nodeName",
        Operation::Create if is(request, "", "pods/binding") && text(new, "/target/kind") == "Node" => {
            "/target/name"
        }
        _ => return None,
    };
    Some(text(new, path)).filter(|node| !node.is_empty())
}

/// Copies the labels to the pod, or to the binding, whose labels the pod gets.
pub(crate) fn label(new: &mut Value, node: &Object) {
    let Some(metadata) = meta::metadata(new) else { return };
    for key in LABELS {
        let Some(value) = node.meta().labels.get(key) else { continue };
        let labels = metadata.entry("labels").or_insert(Value::Null);
        if labels.is_null() {
            *labels = Map::new().into();
        }
        if let Some(labels) = labels.as_object_mut() {
            labels.insert(key.to_owned(), Value::from(&**value));
        }
    }
}
