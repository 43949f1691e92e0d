//! Policies on a server with a real store.

mod mutating;
mod params;
mod validating;

use crate::tests::admission::webhooks::{self as webhooks, CONFIG_MAPS, PODS, config_map, pod, rule, server};
use crate::tests::secure::{ROOT, SecureServer, warnings};
use serde_json::{Value, json};
use skep_registry::annotations::AuditAnnotations;
use skep_testing::wait;
use std::sync::Arc;

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/d/deployments";

/// Creates a policy (`mutating` or `validating`) with a binding of the same name, and waits until the server has noticed them.
async fn configure(server: &SecureServer, step: &str, name: &str, spec: Value, binding: Value) {
    let policies = format!("{GROUP}/{step}admissionpolicies");
    server.make(&policies, json!({"metadata": {"name": name}, "spec": spec})).await;
    bind(server, step, (name, name), binding).await;
}

/// Creates a binding with its name and that of its policy, and waits until the server has noticed it.
async fn bind(server: &SecureServer, step: &str, (name, policy): (&str, &str), mut spec: Value) {
    spec["policyName"] = policy.into();
    let bindings = format!("{GROUP}/{step}admissionpolicybindings");
    server.make(&bindings, json!({"metadata": {"name": name}, "spec": spec})).await;
    server.server.registry().caches().fresh().await.unwrap();
}

/// The `spec` of a validating policy; `more` adds fields.
fn validating(rule: Value, expression: &str, more: Value) -> Value {
    let mut spec = json!({
        "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}],
    });
    for (key, value) in more.as_object().unwrap() {
        spec[key] = value.clone();
    }
    spec
}

fn deny() -> Value {
    json!({"validationActions": ["Deny"]})
}

fn config_maps(operations: &[&str]) -> Value {
    rule(operations, "", &["configmaps"])
}

fn deployment(name: &str, replicas: u32) -> Value {
    let labels = json!({"app": "nginx"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod("x")["spec"]});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": template});
    json!({"metadata": {"name": name, "labels": labels}, "spec": spec})
}

/// Serves a custom resource `widgets` with an integer `spec.size`.
async fn serve_widgets(server: &SecureServer) -> &'static str {
    crate::custom::tests::serve(&server.server, Arc::new(skep_cel::Rules)).await;
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    let schema = json!({"type": "object", "properties": {"spec": spec}});
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget"});
    let definition = json!({
        "metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]},
    });
    server.make("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let widgets = "/apis/example.com/v1/namespaces/d/widgets";
    wait::until("widgets are served", async || {
        server.send(ROOT, "GET", widgets, &Value::Null).await.code == 200
    })
    .await;
    widgets
}

fn widget(name: &str, size: u32) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}, "spec": {"size": size}})
}
