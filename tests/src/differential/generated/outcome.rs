//! What is compared of a response.

use super::Known;
use crate::differential::edits::child;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The code of a request that got no response.
pub(super) const NO_RESPONSE: u16 = 599;

/// The result of a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// The status code; one for all that mean the same.
    code: u16,
    /// The fields that an invalid object is refused for, or how an accepted one differs from the unchanged object.
    details: BTreeSet<String>,
    /// The message of a refusal, which is shown but neither compared nor recorded.
    message: String,
}

impl Outcome {
    /// The outcome of a response. `unchanged` is what the server has for the object without edits; none if the body does not matter.
    pub(super) fn of(code: u16, body: &Value, unchanged: Option<&Value>, known: &Known) -> Self {
        let code = match code {
            200..=299 => 200,
            401 => 403,
            // There is no such route.
            300..=399 | 405 => 404,
            500..NO_RESPONSE => 500,
            code => code,
        };
        let details = match (code, unchanged) {
            (200, Some(unchanged)) => effects(unchanged, body, known),
            (422, _) => {
                let causes = body["details"]["causes"].as_array().into_iter().flatten();
                causes.filter_map(|cause| cause["field"].as_str()).map(str::to_owned).collect()
            }
            _ => BTreeSet::new(),
        };
        let message = body["message"].as_str().filter(|_| code != 200).unwrap_or_default();
        Outcome { code, details, message: message.chars().take(300).filter(|c| *c != '\n').collect() }
    }

    pub(super) fn to_json(&self) -> Value {
        std::iter::once(json!(self.code)).chain(self.details.iter().map(|text| json!(text))).collect()
    }

    pub(super) fn from_json(json: &Value) -> Option<Self> {
        let (code, details) = json.as_array()?.split_first()?;
        let details = details.iter().map(|text| text.as_str().map(str::to_owned)).collect::<Option<_>>()?;
        Some(Outcome { code: code.as_u64()?.try_into().ok()?, details, message: String::new() })
    }

    /// How this outcome of kube-apiserver differs from Skep's. Two refusals agree if they name a field in common, because the servers do
    /// not stop at the same error.
    pub(super) fn difference(&self, skep: &Outcome) -> Option<String> {
        let has_common_field = self.code == 422 && !self.details.is_disjoint(&skep.details);
        if self.code == skep.code && (self.details == skep.details || has_common_field) {
            return None;
        }
        let only = |own: &Outcome, other: &Outcome| {
            let details: Vec<&str> = own.details.difference(&other.details).map(String::as_str).collect();
            format!("{} {} {}", own.code, details.join(" "), own.message)
        };
        Some(format!("upstream {} | Skep {}", only(self, skep).trim_end(), only(skep, self).trim_end()))
    }
}

/// The values that a request has set, as `POINTER=VALUE`, and removed, as `-POINTER`.
fn effects(before: &Value, after: &Value, known: &Known) -> BTreeSet<String> {
    let mut leaves = [BTreeSet::new(), BTreeSet::new()];
    differing([before, after], "", known, &mut leaves);
    let [before, after] = &leaves;
    let pointer = |leaf: &str| leaf.split('=').next().unwrap_or_default().to_owned();
    let present: BTreeSet<String> = after.iter().map(|leaf| pointer(leaf)).collect();
    let removed = before.iter().map(|leaf| pointer(leaf)).filter(|at| !present.contains(at));
    after.difference(before).cloned().chain(removed.map(|at| format!("-{at}"))).collect()
}

/// Collects the leaves of two trees where these differ. Empty lists and maps are leaves; `null` is none.
fn differing(trees: [&Value; 2], at: &str, known: &Known, leaves: &mut [BTreeSet<String>; 2]) {
    if trees[0] == trees[1] {
        return;
    }
    let (mut keys, mut length) = (BTreeSet::new(), 0_usize);
    for (tree, leaves) in trees.into_iter().zip(leaves.iter_mut()) {
        match tree {
            Value::Null => {}
            Value::Object(map) if !map.is_empty() => keys.extend(map.keys()),
            Value::Array(list) if !list.is_empty() => length = length.max(list.len()),
            leaf => leaves.extend(
                Some(known.mask(&format!("{at}={leaf}")).into_owned()).filter(|leaf| !leaf.is_empty()),
            ),
        }
    }
    for key in keys {
        differing(trees.map(|tree| &tree[key]), &child(at, key), known, leaves);
    }
    for index in 0..length {
        differing(trees.map(|tree| &tree[index]), &format!("{at}/{index}"), known, leaves);
    }
}
