//! The Secrets in which the controller keeps certificates and accounts.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_object::well_known::GATEWAY_MANAGED;
use skep_routes::Name;
use skep_views::Secret;

pub(super) fn decoded(secret: &Secret, key: &str) -> Vec<u8> {
    STANDARD.decode(secret.data.get(key).unwrap_or_default()).unwrap_or_default()
}

pub(super) fn new_secret(name: &Name, kind: &str, data: Value) -> Value {
    let labels = json!({GATEWAY_MANAGED.0: GATEWAY_MANAGED.1});
    let metadata = json!({"namespace": *name.namespace, "name": *name.name, "labels": labels});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "data": data})
}
