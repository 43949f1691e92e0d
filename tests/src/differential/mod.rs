//! Generated requests to compare Skep with kube-apiserver: creations, objects with one invalid field, patches, and sequences of
//! server-side apply by several field managers.
//!
//! The same seed gives the same requests. The program `record-differential` sends them to a server; the recorded
//! responses of kube-apiserver are in `tests/fixtures/differential`.

pub mod admission;
mod apply;
mod catalog;
mod edits;
pub mod generated;
mod patches;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};
use skep_testing::Random;

pub use catalog::{Example, examples};

/// Namespace of all objects except limits and quotas.
pub const NAMESPACE: &str = "differential";
/// Namespace of limits and quotas, which would affect other objects.
pub const LIMITED: &str = "differential-limited";

/// Media type of plain JSON.
pub const JSON: &str = "application/json";
/// Media type of JSON merge patches.
pub const MERGE: &str = "application/merge-patch+json";
/// Media type of strategic merge patches.
pub const STRATEGIC: &str = "application/strategic-merge-patch+json";
/// Media type of JSON patches.
pub const JSON_PATCH: &str = "application/json-patch+json";
/// Media type of server-side apply.
pub const APPLY: &str = "application/apply-patch+yaml";

/// A request.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// HTTP method.
    pub method: &'static str,
    /// Path and query.
    pub path: String,
    /// Media type of the body.
    pub media: &'static str,
    /// The body.
    pub body: Value,
}

impl Step {
    /// A creation.
    fn post(path: &str, query: &str, body: Value) -> Self {
        Step { method: "POST", path: format!("{path}?{query}"), media: JSON, body }
    }

    /// A patch of this media type.
    fn patch(path: &str, query: &str, media: &'static str, body: Value) -> Self {
        Step { method: "PATCH", path: format!("{path}?{query}"), media, body }
    }
}

/// A sequence of requests. Cases are independent of each other.
#[derive(Clone, Debug, PartialEq)]
pub struct Case {
    /// Description.
    pub name: String,
    /// Requests that create the initial objects. Their responses are not compared.
    pub before: Vec<Step>,
    /// Requests whose responses are compared.
    pub steps: Vec<Step>,
}

/// The cases of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// Name of the file without its extension.
    pub name: String,
    /// Its cases.
    pub cases: Vec<Case>,
}

/// All cases, by group.
///
/// # Errors
/// When the examples cannot be read.
pub fn groups(seed: u64) -> anyhow::Result<Vec<Group>> {
    let examples = examples()?;
    let mut groups: Vec<Group> = Vec::new();
    let mut number = 0;
    let mut add = |verb: &str, example: &Example, cases: Vec<Case>| {
        let name = format!("{verb}-{}", example.file);
        match groups.iter_mut().find(|group| group.name == name) {
            Some(group) => group.cases.extend(cases),
            None => groups.push(Group { name, cases }),
        }
    };
    for example in &examples {
        // A separate seed for each example and verb, so that a new example does not change the cases of others.
        let random = |verb: &str| Random::named(seed, &format!("{verb} {}", example.name));
        let mut creations = vec![Case {
            name: example.name.clone(),
            before: Vec::new(),
            steps: vec![Step::post(
                &example.collection(),
                "dryRun=All&fieldManager=maker",
                example.object.clone(),
            )],
        }];
        creations.extend(edits::creations(example, &mut random("create")));
        add("create", example, creations);
        number += 1;
        let mut changes = edits::changes(example, number, &mut random("change"));
        number += 1;
        changes.extend(patches::cases(example, number, &mut random("patch")));
        add("patch", example, changes);
        for round in 0..apply::rounds(example) {
            number += 1;
            let mut random = random(&format!("apply {round}"));
            add("apply", example, vec![apply::case(example, number, round, &mut random)]);
        }
    }
    Ok(groups)
}

/// Requests that create common objects, before all cases. The response may be 409 if an object already exists.
///
/// # Errors
/// When the definition of the custom resource cannot be read.
pub fn prelude() -> anyhow::Result<Vec<Step>> {
    let mut steps = Vec::new();
    for namespace in [NAMESPACE, LIMITED] {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        steps.push(Step::post("/api/v1/namespaces", "", json!({"metadata": {"name": namespace}})));
        // Otherwise every pod would get a volume with a token.
        let account = json!({"metadata": {"name": "default"}, "automountServiceAccountToken": false});
        steps.push(Step::post(&path, "", account));
    }
    let class = json!({"metadata": {"name": "differential-high"}, "value": 1000});
    steps.push(Step::post("/apis/scheduling.k8s.io/v1/priorityclasses", "", class));
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    steps.push(Step::post(definitions, "", catalog::thing()?));
    Ok(steps)
}

/// A path that exists as soon as the custom resource of the prelude is served.
pub fn ready() -> String {
    format!("/apis/{}/v1/namespaces/{NAMESPACE}/things", catalog::GROUP)
}
