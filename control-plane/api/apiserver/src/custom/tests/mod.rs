//! CustomResourceDefinitions and their objects on a server with a real store.

mod conversion;
mod definitions;
mod delays;
mod objects;

use crate::server::ApiServer;
use crate::tests::{Answer, TestServer, test_server};
use serde_json::{Value, json};
use skep_api::custom::rules::{Compiler, NoRules};
use skep_registry::request::UserInfo;
use skep_testing::wait;
use std::sync::Arc;
use std::time::Duration;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// Serves custom resources, and maintains their definitions.
pub(crate) async fn serve(server: &Arc<ApiServer>, compiler: Arc<dyn Compiler>) {
    let definitions = super::start(server, compiler, crate::tests::dial::dialer()).await.unwrap();
    let client = server.local_client(UserInfo::new("system:apiserver", &["system:masters"]));
    tokio::spawn(definitions.maintain(client, None));
}

/// A server that serves custom resources.
async fn served() -> TestServer {
    let server = test_server().await;
    serve(&server.server, Arc::new(NoRules)).await;
    server
}

/// A version with a schema of `spec`.
fn version(name: &str, storage: bool, spec: Value) -> Value {
    json!({
        "name": name, "served": true, "storage": storage,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {
            "spec": {"type": "object", "properties": spec},
            "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        }}},
    })
}

/// A definition of `crontabs.GROUP`.
fn crontabs(group: &str, versions: Value) -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("crontabs.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced", "versions": versions,
            "names": {"plural": "crontabs", "singular": "crontab", "kind": "CronTab", "shortNames": ["ct"],
                      "categories": ["all"]},
        },
    })
}

fn crontab(group: &str, version: &str, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": format!("{group}/{version}"), "kind": "CronTab", "metadata": {"name": name}, "spec": spec,
    })
}

fn path(group: &str, version: &str, rest: &str) -> String {
    format!("/apis/{group}/{version}/namespaces/d/crontabs{rest}")
}

/// The status of a condition; empty if there is none.
fn condition(definition: &Value, kind: &str) -> String {
    let conditions = definition.pointer("/status/conditions").and_then(Value::as_array);
    let found = conditions.into_iter().flatten().find(|c| c["type"] == kind);
    found.map_or_else(String::new, |c| c["status"].as_str().unwrap().to_owned())
}

/// Polls until the response meets a condition. Prints the other responses, to explain a timeout.
async fn until(server: &TestServer, path: &str, good: impl Fn(&Answer) -> bool) -> Answer {
    let mut printed = String::new();
    wait::value(&format!("{path} meets the condition"), async || {
        let answer = server.get(path).await;
        if good(&answer) {
            return Some(answer);
        }
        let text = format!("{} {}", answer.code, answer.body);
        if text != printed {
            eprintln!("{path} is {text}");
            printed = text;
        }
        None
    })
    .await
}

/// Creates a definition and waits until it is established.
async fn define(server: &TestServer, definition: Value) -> Value {
    let name = definition["metadata"]["name"].as_str().unwrap().to_owned();
    let made = server.json("POST", DEFINITIONS, definition).await;
    assert_eq!(made.code, 201, "{}", made.body);
    established(server, &name).await
}

async fn established(server: &TestServer, name: &str) -> Value {
    let path = format!("{DEFINITIONS}/{name}");
    until(server, &path, |a| condition(&a.body, "Established") == "True").await.body
}

async fn create(server: &TestServer, group: &str, version: &str, object: Value) -> Value {
    let made = server.json("POST", &path(group, version, ""), object).await;
    assert_eq!(made.code, 201, "{}", made.body);
    made.body
}

fn warnings(answer: &Answer) -> Vec<String> {
    answer.headers.get_all("warning").iter().map(|value| value.to_str().unwrap().to_owned()).collect()
}
