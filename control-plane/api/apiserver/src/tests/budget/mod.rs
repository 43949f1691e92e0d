//! What requests cost. The server runs on the test's thread, whose allocations are counted.

mod growth;
mod limits;
mod sites;
mod stored;

use super::{TestServer, test_server};
use bytes::Bytes;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_allocations::{Meter, Usage};
use skep_api::Resource;
use skep_object::Object;
use skep_registry::cache::store_key;
use skep_registry::hooks::full;
use skep_store::{Op, Txn, TxnOutcome};
use skep_testing::run::is_long;
use std::sync::Arc;

/// The most memory that a request may need.
const MEMORY: usize = 256 << 20;
/// Maximum size of a request.
const BODY: usize = 3 << 20;

const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

const MAPS: &str = "/api/v1/namespaces/d/configmaps";
const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/d/resourceclaims";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/d/widgets";

/// A definition whose objects have a `spec` with this schema.
fn definition(kind: &str, spec: Value) -> Value {
    let singular = kind.to_lowercase();
    let plural = format!("{singular}s");
    let names =
        json!({"plural": plural, "singular": singular, "kind": kind, "listKind": format!("{kind}List")});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "conversion": {"strategy": "None"},
                 "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]},
        "status": {"acceptedNames": names, "storedVersions": ["v1"], "conditions": [
            {"type": "NamesAccepted", "status": "True"}, {"type": "Established", "status": "True"},
        ]},
    })
}

/// A definition with every type of list and map.
fn widgets() -> Value {
    let text = json!({"type": "string", "pattern": "^b", "maxLength": 64});
    let item = json!({"type": "object", "required": ["name"], "properties": {
        "name": {"type": "string"}, "mode": {"type": "string", "default": "on", "enum": ["on", "off"]},
    }});
    let mut ruled = text.clone();
    ruled["x-kubernetes-validations"] = json!([{"rule": "self == 'b'"}]);
    let free = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut embedded = free.clone();
    embedded["x-kubernetes-embedded-resource"] = true.into();
    let properties = json!({
        "atomic": {"type": "array", "items": text},
        "ruled": {"type": "array", "items": ruled, "maxItems": 100_000},
        "set": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
        "keyed": {"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
        "nested": {"type": "object", "additionalProperties": {"type": "object", "additionalProperties": item}},
        "embedded": {"type": "array", "items": embedded},
        "free": free,
    });
    definition("Widget", json!({"type": "object", "properties": properties}))
}

/// A server that compiles expressions and serves [`widgets`].
async fn server() -> TestServer {
    let server = test_server().await;
    server.plant(&server.row("customresourcedefinitions"), widgets()).await;
    let (rules, dialer) = (Arc::new(skep_cel::Rules), crate::tests::dial::dialer());
    crate::custom::start(&server.server, rules, dialer).await.unwrap();
    server
}

/// The response to a request, and its cost.
struct Cost {
    code: u16,
    text: String,
    usage: Usage,
}

impl Cost {
    /// Asserts the code, a part of the response, and the limit of memory.
    #[track_caller]
    fn is(&self, code: u16, part: &str) {
        let start: String = self.text.chars().take(1000).collect();
        assert!(self.code == code && self.text.contains(part), "{} {start}", self.code);
        assert!(self.usage.peak <= MEMORY, "{} MiB for {start}", self.usage.peak >> 20);
    }
}

fn collection(row: &Resource) -> String {
    let prefix = if row.gvk.group.is_empty() { "api" } else { "apis" };
    let namespace = if row.namespaced() { "namespaces/d/" } else { "" };
    format!("/{prefix}/{}/{namespace}{}", row.gvk.api_version(), row.plural)
}

impl TestServer {
    fn row(&self, plural: &str) -> Arc<Resource> {
        self.server.registry().caches().table().rows().find(|row| row.plural == plural).unwrap().clone()
    }

    /// Writes an object to the store without any check, and returns its revision.
    async fn plant(&self, row: &Resource, mut object: Value) -> u64 {
        let namespace = if row.namespaced() { "d" } else { "" };
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        object["apiVersion"] = row.gvk.api_version().into();
        object["kind"] = row.gvk.kind.as_ref().into();
        skep_registry::registry::meta::set_text(&mut object, "namespace", namespace);
        object["metadata"]["uid"] = "u".into();
        let key = store_key(&row.stored_in(), namespace, &name).into();
        let ops = vec![Op::Put { key, value: Object::canonical(object).unwrap() }];
        let outcome = self.store.txn(Txn { compare: Vec::new(), ops }).await.unwrap();
        let TxnOutcome::Committed { revision } = outcome else { panic!("a conflict without conditions") };
        // It waits until the cache has the object, which is no cost of the next request.
        self.get(&format!("{}?labelSelector=none", collection(row))).await;
        revision
    }

    /// Sends a request. Four times [`MEMORY`] abort the test.
    async fn cost(&self, method: &str, path: &str, media_type: &str, body: impl Into<Bytes>) -> Cost {
        let request = http::Request::builder().method(method).uri(path).header("content-type", media_type);
        let request = request.body(full(body)).unwrap();
        let meter = Meter::start(4 * MEMORY);
        let (parts, body) = self.raw(request).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let usage = meter.stop();
        Cost { code: parts.status.as_u16(), text: String::from_utf8_lossy(&body).into_owned(), usage }
    }
}

/// `count` different names of the same length.
fn names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(name)
}

fn name(number: usize) -> String {
    format!("a{number:06}")
}

/// An object with a field for each of `count` names.
fn fields(count: usize, value: &Value) -> Value {
    names(count).map(|name| (name, value.clone())).collect()
}

/// An entry of `managedFields`.
fn ownership(manager: &str, operation: &str, api_version: &str, fields: Value) -> Value {
    json!({"manager": manager, "operation": operation, "apiVersion": api_version, "fieldsType": "FieldsV1", "fieldsV1": fields})
}

/// A claim with these selectors.
fn claim(selectors: &[String]) -> Value {
    let selectors: Vec<Value> = selectors.iter().map(|text| json!({"cel": {"expression": text}})).collect();
    let request = json!({"name": "r", "exactly": {
        "deviceClassName": "c", "selectors": selectors, "allocationMode": "ExactCount", "count": 1,
    }});
    json!({"metadata": {"name": "x"}, "spec": {"devices": {"requests": [request]}}})
}

/// Different regular expressions, of which a thousand exceed the budget. In a long run each needs megabytes, which takes seconds.
fn patterns(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("{number}{}", if is_long() { r"\pL{100}" } else { "" }))
}

/// Selectors with more regular expressions than the budget has room for.
fn costly_selectors() -> Vec<String> {
    let calls: Vec<String> = patterns(1200).map(|text| format!("''.matches(r'{text}')")).collect();
    calls.chunks(200).map(|calls| calls.join("||")).collect()
}
