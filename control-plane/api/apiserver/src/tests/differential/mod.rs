//! Compares the responses to creates, patches, applies and invalid requests with those of a kube-apiserver.
//!
//! Requests and recorded responses are in `tests/fixtures/differential`, one line per case; the program `record-differential`
//! records them. Values that differ between any two servers (UIDs, times, allocated addresses) are normalized before the comparison
//! ([`normal`]); known differences are in a list ([`known`]). Webhooks answer as they did then ([`webhooks`]).
//!
//! If `SKEP_DIFFERENCES` is set to a folder, all differences are written to files in it, including the known ones.

mod known;
mod normal;
mod webhooks;

use super::Answer;
use super::recorded::check_recorded_version;
use super::secure::{SecureServer, secure, secure_with};
use crate::aggregation::Aggregator;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use skep_admission::{AdmissionWebhooks, BuiltIn};
use skep_cel::Rules;
use skep_registry::hooks::full;
use skep_registry::request::UserInfo;
use skep_testing::wait;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use webhooks::Webhooks;

/// The user of the recorded requests.
const USER: &str = "admin+system:masters";
/// Maximum number of differences that are printed per file.
const MAX_PRINTED: usize = 40;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/differential")
}

/// A server that gets the recorded requests.
struct Replica {
    cluster: SecureServer,
    /// The webhooks that it calls, if the file has any.
    webhooks: Option<Webhooks>,
}

/// The lines of a file; the first one contains what all cases have in common.
fn read(name: &str) -> (Value, Vec<Value>) {
    let path = folder().join(format!("{name}.jsonl"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let head = lines.next().unwrap();
    check_recorded_version(&head["version"]).unwrap();
    (head, lines.collect())
}

async fn send(replica: &Replica, step: &Value) -> (Answer, Vec<String>) {
    let text = |key: &str| step[key].as_str().unwrap();
    let request = Request::builder().method(text("method")).uri(text("path")).header("as", USER);
    let mut body = step["body"].to_string();
    if let Some(webhooks) = &replica.webhooks {
        body = webhooks.to_request(body);
    }
    let request = request.header("content-type", text("type")).body(full(body)).unwrap();
    let (parts, body) = replica.cluster.server.clone().answer_to(request).await.into_parts();
    let bytes = body.collect().await.unwrap().to_bytes();
    let warnings = parts.headers.get_all("warning").iter().map(|value| value.to_str().unwrap().to_owned());
    let warnings = warnings.collect();
    let mut body = String::from_utf8_lossy(&bytes).into_owned();
    if let Some(webhooks) = &replica.webhooks {
        body = webhooks.to_record(body);
    }
    let body = serde_json::from_str(&body).unwrap_or_default();
    (Answer { code: parts.status.as_u16(), headers: parts.headers, body }, warnings)
}

/// A server with the built-in admission plugins, webhooks and policies.
async fn with_admission() -> SecureServer {
    secure_with(|_, caches, rbac| {
        let built_in = Arc::new(BuiltIn::new(caches.clone(), rbac.clone()));
        let dialer = crate::tests::dial::dialer();
        Arc::new(AdmissionWebhooks::new(built_in, caches, rbac, Arc::new(Rules), dialer))
    })
    .await
}

/// A server with the objects that all cases of a file need.
async fn start_server(head: &Value, name: &str) -> Replica {
    let webhooks = match head.get("webhooks") {
        Some(recorded) => Some(Webhooks::start(recorded).await),
        None => None,
    };
    let cluster = if webhooks.is_some() { with_admission().await } else { secure().await };
    crate::custom::tests::serve(&cluster.server, Arc::new(Rules)).await;
    // Patches were recorded after controllers had updated the object's status, other requests before.
    if name.starts_with("patch") {
        let client = cluster.server.local_client(UserInfo::new("system:apiserver", &["system:masters"]));
        tokio::spawn(crate::flowcontrol::maintain_conditions(client.clone()));
        tokio::spawn(crate::bootstrap::maintain_flow_control(client.clone()));
        let dir = tempfile::tempdir().unwrap();
        let (_, certificates) = crate::aggregation::tests::certificates(dir.path());
        let caches = cluster.server.registry().caches().clone();
        let aggregator = Aggregator::new(caches, crate::tests::dial::dialer(), &certificates);
        tokio::spawn(crate::aggregation::availability::run(client, aggregator));
    }
    let replica = Replica { cluster, webhooks };
    for step in head["before"].as_array().unwrap() {
        let (answer, _) = send(&replica, step).await;
        assert!([200, 201, 409].contains(&answer.code), "{}", answer.body);
    }
    let ready = json!({"method": "GET", "path": head["ready"], "type": "application/json", "body": ""});
    wait::until("the server is ready", async || send(&replica, &ready).await.0.code == 200).await;
    // Webhooks and policies are in force when the responses to these requests have their texts.
    for marker in head["markers"].as_array().into_iter().flatten() {
        let text = marker["text"].as_str().unwrap();
        wait::until(text, async || send(&replica, marker).await.0.body.to_string().contains(text)).await;
    }
    replica
}

/// A kind, the last condition that controllers of the server set on a new object, and its possible values.
type ExpectedCondition = (&'static str, &'static str, &'static [&'static str]);

/// Conditions that controllers set on new objects.
const EXPECTED_CONDITIONS: &[ExpectedCondition] = &[
    ("CustomResourceDefinition", "Established", &["True"]),
    ("FlowSchema", "Dangling", &["True", "False"]),
    ("APIService", "Available", &["True", "False"]),
];

/// Waits until the controller of a new object's kind has set its condition, which the following recorded responses contain.
async fn wait_for_condition(
    replica: &Replica,
    step: &Value,
    answer: &Answer,
    expected_conditions: &[ExpectedCondition],
) {
    let Some((_, last, values)) = expected_conditions.iter().find(|(kind, ..)| answer.body["kind"] == *kind)
    else {
        return;
    };
    if step["method"] != "POST" {
        return;
    }
    let path = step["path"].as_str().unwrap().split('?').next().unwrap();
    let path = format!("{path}/{}", answer.body["metadata"]["name"].as_str().unwrap());
    let read = json!({"method": "GET", "path": path, "type": "application/json", "body": ""});
    wait::until(&format!("{path} has the condition {last}"), async || {
        let conditions = send(replica, &read).await.0.body["status"]["conditions"].clone();
        let all = conditions.as_array().map(Vec::as_slice).unwrap_or_default();
        all.iter().any(|condition| {
            condition["type"] == *last && values.iter().any(|value| condition["status"] == *value)
        })
    })
    .await;
}

/// The differences between two trees: path, our value, upstream's value.
fn differences(ours: &Value, theirs: &Value, at: &str, out: &mut Vec<(String, Value, Value)>) {
    match (ours, theirs) {
        (Value::Object(a), Value::Object(b)) => {
            for key in a.keys().chain(b.keys().filter(|key| !a.contains_key(*key))) {
                let (a, b) = (a.get(key), b.get(key));
                let path = format!("{at}/{}", key.replace('~', "~0").replace('/', "~1"));
                match (a, b) {
                    (Some(a), Some(b)) => differences(a, b, &path, out),
                    (a, b) => out.push((path, json!(a), json!(b))),
                }
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (index, (a, b)) in a.iter().zip(b).enumerate() {
                differences(a, b, &format!("{at}/{index}"), out);
            }
        }
        (a, b) if a == b => {}
        (a, b) => out.push((at.to_owned(), a.clone(), b.clone())),
    }
}

/// Describes the difference between a response and the recorded one; empty if they are equal.
fn difference(step: &Value, answer: &Answer, warnings: &[String]) -> Option<String> {
    let ours = normal::answer(step, answer.code, &answer.body, &json!(warnings));
    let recorded = step.get("warnings").cloned().unwrap_or_else(|| json!([]));
    let code = u16::try_from(step["code"].as_u64().unwrap()).unwrap();
    let theirs = normal::answer(step, code, &step["answer"], &recorded);
    let mut found = Vec::new();
    differences(&ours, &theirs, "", &mut found);
    let found = found
        .iter()
        .map(|(at, ours, theirs)| format!("  {at}\n    ours:   {ours}\n    theirs: {theirs}"))
        .collect::<Vec<_>>();
    (!found.is_empty()).then(|| found.join("\n"))
}

async fn replay(name: &str) {
    let (head, cases) = read(name);
    let replica = start_server(&head, name).await;
    let mut open = known::open(name);
    let expected_conditions = EXPECTED_CONDITIONS
        .iter()
        .filter(|(kind, ..)| *kind == "CustomResourceDefinition" || name.starts_with("patch"));
    let expected_conditions: Vec<_> = expected_conditions.copied().collect();
    let (mut wrong, mut differ, mut answers) = (Vec::new(), Vec::new(), 0);
    for case in &cases {
        let title = case["case"].as_str().unwrap();
        for step in case["before"].as_array().into_iter().flatten() {
            let (answer, _) = send(&replica, step).await;
            assert_eq!(json!(answer.code), step["code"], "{title}, before: {}", answer.body);
            wait_for_condition(&replica, step, &answer, &expected_conditions).await;
        }
        for (index, step) in case["steps"].as_array().unwrap().iter().enumerate() {
            answers += 1;
            let (answer, warnings) = send(&replica, step).await;
            let found = difference(step, &answer, &warnings);
            let known = open.remove(&(title.to_owned(), index));
            let (method, path, body) = (&step["method"], &step["path"], &step["body"]);
            let shown =
                |found: String| format!("{title} [{index}] {method} {path}\n  request: {body}\n{found}");
            match (found, known) {
                (None, false) => {}
                (None, true) => {
                    wrong.push(format!("{title} [{index}] no longer differs: remove its row from open.txt"))
                }
                (Some(found), known) => {
                    let text = shown(found);
                    differ.push((format!("{name}\t{title}\t{index}"), text.clone()));
                    if !known {
                        wrong.push(text);
                    }
                }
            }
        }
    }
    wrong.extend(open.iter().map(|(title, index)| format!("{title} [{index}] in open.txt does not exist")));
    if let Some(folder) = std::env::var_os("SKEP_DIFFERENCES") {
        let write = |kind: &str, lines: Vec<&str>| {
            std::fs::write(Path::new(&folder).join(format!("{name}.{kind}")), lines.join("\n")).unwrap();
        };
        write("txt", differ.iter().map(|(_, text)| text.as_str()).collect());
        write("open", differ.iter().map(|(row, _)| row.as_str()).collect());
    }
    let shown = wrong.iter().take(MAX_PRINTED).cloned().collect::<Vec<_>>().join("\n");
    assert!(
        wrong.is_empty(),
        "{} unexpected results in the {answers} responses of {name}:\n{shown}",
        wrong.len()
    );
}

/// One test per file.
macro_rules! files {
    ($($test:ident $name:literal)*) => {
        const FILES: &[&str] = &[$($name),*];
        $(
            #[tokio::test]
            async fn $test() {
                replay($name).await;
            }
        )*
    };
}

files! {
    created_pods "create-pods"
    created_workloads "create-workloads"
    created_network "create-network"
    created_storage "create-storage"
    created_small "create-small"
    created_custom "create-custom"
    patched_pods "patch-pods"
    patched_workloads "patch-workloads"
    patched_network "patch-network"
    patched_storage "patch-storage"
    patched_small "patch-small"
    patched_custom "patch-custom"
    applied_pods "apply-pods"
    applied_workloads "apply-workloads"
    applied_network "apply-network"
    applied_storage "apply-storage"
    applied_small "apply-small"
    applied_custom "apply-custom"
    seen_by_policies "admission-policies"
    seen_by_webhooks "admission-webhooks"
}

#[test]
fn every_fixture_file_is_used() {
    let found: BTreeSet<String> = std::fs::read_dir(folder())
        .unwrap()
        .map(|entry| entry.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned())
        .collect();
    let expected: BTreeSet<String> = FILES.iter().map(|name| (*name).to_owned()).collect();
    assert_eq!(found, expected);
    let answers: usize =
        found.iter().flat_map(|name| read(name).1).map(|case| case["steps"].as_array().unwrap().len()).sum();
    assert!(answers >= 3_000, "{answers} answers");
}
