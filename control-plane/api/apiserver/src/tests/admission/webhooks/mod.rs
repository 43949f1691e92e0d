//! Webhooks on a server with a real store, called over HTTPS.

mod failures;
mod libraries;
mod mutation;
mod requests;
mod reviews;

use crate::tests::https::{HttpsServer, https_server};
use crate::tests::secure::{ROOT, SecureServer, secure_with};
use base64::Engine;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_admission::AdmissionWebhooks;
use skep_admission::BuiltIn;
use std::sync::Arc;

pub(crate) const CONFIG_MAPS: &str = "/api/v1/namespaces/d/configmaps";
pub(crate) const PODS: &str = "/api/v1/namespaces/d/pods";

/// A server with the built-in plugins and webhooks.
pub(crate) async fn server() -> SecureServer {
    secure_with(|handlers, caches, rbac| {
        let (dialer, cel) = (crate::tests::dial::dialer(), Arc::new(skep_cel::Rules));
        crate::nodes::register(handlers, rbac.clone(), caches.clone(), dialer.clone());
        let built_in = Arc::new(BuiltIn::new(caches.clone(), rbac.clone()));
        Arc::new(AdmissionWebhooks::new(built_in, caches, rbac, cel, dialer))
    })
    .await
}

/// A server of webhooks, with the requests that it got.
pub(crate) struct Hooks {
    server: HttpsServer,
    /// Path and `request` of each review.
    pub(crate) seen: Arc<Mutex<Vec<(String, Value)>>>,
}

impl Hooks {
    /// Starts a server that answers with `response`, given the path and the `request` of a review.
    pub(crate) async fn start(
        response: impl Fn(&str, &Value) -> Value + Clone + Send + Sync + 'static,
    ) -> Self {
        let seen: Arc<Mutex<Vec<(String, Value)>>> = Arc::default();
        let log = seen.clone();
        let server = https_server(move |path, review| {
            let request = review["request"].clone();
            let mut response = response(&path, &request);
            response["uid"] = request["uid"].clone();
            log.lock().push((path, request));
            let answer =
                json!({"kind": review["kind"], "apiVersion": review["apiVersion"], "response": response});
            std::future::ready(answer)
        });
        Hooks { server: server.await, seen }
    }

    /// The paths of all reviews, in their order.
    pub(crate) fn paths(&self) -> Vec<String> {
        self.seen.lock().iter().map(|(path, _)| path.clone()).collect()
    }

    /// A webhook named `NAME.example.com` at the path `/NAME`, for ConfigMaps. `more` replaces fields.
    pub(crate) fn webhook(&self, name: &str, more: Value) -> Value {
        webhook(name, self.server.client_config(&format!("/{name}")), more)
    }
}

fn webhook(name: &str, client: Value, more: Value) -> Value {
    let mut webhook = json!({
        "name": format!("{name}.example.com"), "clientConfig": client, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "rules": [rule(&["*"], "", &["configmaps"])],
    });
    for (key, value) in more.as_object().unwrap() {
        webhook[key] = value.clone();
    }
    webhook
}

pub(crate) fn rule(operations: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"operations": operations, "apiGroups": [group], "apiVersions": ["*"], "resources": resources})
}

/// An answer that allows the request and patches the object.
fn patch(operations: &Value) -> Value {
    let patch = base64::engine::general_purpose::STANDARD.encode(operations.to_string());
    json!({"allowed": true, "patchType": "JSONPatch", "patch": patch})
}

/// Creates a configuration (`mutating` or `validating`) and waits until the server has noticed it.
pub(crate) async fn configure(server: &SecureServer, step: &str, name: &str, webhooks: Value) {
    let path = format!("/apis/admissionregistration.k8s.io/v1/{step}webhookconfigurations");
    server.make(&path, json!({"metadata": {"name": name}, "webhooks": webhooks})).await;
    server.server.registry().caches().fresh().await.unwrap();
}

pub(crate) fn config_map(name: &str, data: Value) -> Value {
    json!({"metadata": {"name": name}, "data": data})
}

pub(crate) fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "main", "image": "i"}]}})
}
