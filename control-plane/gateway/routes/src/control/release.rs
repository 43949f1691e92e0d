//! Removes Skep's part from the status of an object that the gateway does not serve any more.

use crate::{Kind, pod};
use serde_json::{Value, json};
use skep_object::Object;
use skep_views::{FieldManagers, View};

/// The field manager of the controller's statuses in all releases. The program of that name writes none of these kinds.
pub const STATUS_MANAGER: &str = "kube-controller-manager";

/// The kinds in whose statuses the controller writes.
pub fn reported() -> impl Iterator<Item = Kind> {
    let others =
        [Kind::Ingress, Kind::GatewayClass, Kind::Gateway, Kind::ListenerSet, Kind::BackendTlsPolicy];
    Kind::followed().filter(move |kind| kind.is_route() || others.contains(kind))
}

/// The object without Skep's part of its status; none if there is no such part. Whatever another controller has written to stays.
pub fn released(object: &Object) -> Option<Value> {
    let (mut tree, managers) = (object.value(), FieldManagers::decode(object));
    let is_own = |path: &[&str]| {
        let path = [&["f:status"][..], path].concat();
        let mut owners = managers.of_field(&path).peekable();
        owners.peek().is_some() && owners.all(|entry| entry.name == STATUS_MANAGER)
    };
    let is_own_item =
        |list: &str, key: &str, item: &Value| is_own(&[list, &format!("k:{}", json!({key: item[key]}))]);
    let mut status = tree["status"].clone();
    status.as_object_mut()?.retain(|field, value| {
        let list = format!("f:{field}");
        match (&**field, value) {
            ("loadBalancer", Value::Object(fields)) if is_own(&[&list, "f:ingress"]) => fields.clear(),
            ("parents" | "ancestors", Value::Array(all)) => {
                all.retain(|one| one["controllerName"] != pod::CONTROLLER)
            }
            ("listeners", Value::Array(all)) => all.retain(|one| !is_own_item(&list, "name", one)),
            // Without the list, the object gets the default conditions of its definition, which have no generation.
            ("conditions", Value::Array(all)) if !all.is_empty() => {
                all.retain(|one| one.get("observedGeneration").is_none() || !is_own_item(&list, "type", one));
                return !all.is_empty();
            }
            ("addresses" | "attachedListenerSets" | "supportedFeatures", _) => return !is_own(&[&list]),
            _ => {}
        }
        true
    });
    (status != tree["status"]).then(|| {
        tree["status"] = status;
        tree
    })
}
