//! `ConversionReview`: builds requests to conversion webhooks and checks their responses.

use serde_json::{Map, Value, json};
use skep_object::GroupVersionKind;
use skep_views::{FromTree as _, Reference, Text, views};

const GROUP: &str = "apiextensions.k8s.io";

views! {
    /// What identifies a review or an object. Lists have many objects, so their labels and annotations are not copied.
    struct Identity {
        api_version: Text = "apiVersion",
        kind: Text = "kind",
        metadata: Reference = "metadata",
    }

    struct Response {
        uid: Text = "uid",
        result: Outcome = "result",
    }

    struct Outcome {
        status: Text = "status",
        message: String = "message",
    }
}

/// Builds the request.
pub(super) fn request(version: &str, uid: &str, objects: &[Value], desired: &str) -> Value {
    json!({
        "kind": "ConversionReview", "apiVersion": format!("{GROUP}/{version}"),
        "request": {"uid": uid, "desiredAPIVersion": desired, "objects": objects},
    })
}

/// Reads the converted objects of a response; their number must match.
pub(super) fn read(
    answer: &Value,
    version: &str,
    uid: &str,
    objects: usize,
    gvk: &GroupVersionKind,
) -> Result<Vec<Value>, String> {
    let failed = |why: String| format!("conversion webhook for {gvk} failed: {why}");
    let Identity { api_version, kind, .. } = Identity::from_tree(answer);
    // Upstream checks kind and UID only in `v1`.
    let strict = version == "v1";
    let expected_gvk = format!("{GROUP}/{version}, Kind=ConversionReview");
    let got = format!("{api_version}, Kind={kind}");
    if strict && got != expected_gvk {
        return Err(failed(format!("expected webhook response of {expected_gvk}, got {got}")));
    }
    let response = answer.get("response").filter(|r| !r.is_null());
    let response = response.ok_or_else(|| failed("no response provided".into()))?;
    let Response { uid: got, result: Outcome { status, message } } = Response::from_tree(response);
    if strict && got != uid {
        return Err(failed(format!("expected response.uid={uid:?}, got {got:?}")));
    }
    if status != "Success" {
        return Err(failed(match message.is_empty() {
            false => message,
            true => format!("response.result.status was '{status}', not 'Success'"),
        }));
    }
    // A view would skip elements that are no objects, and then count wrongly.
    let converted = response.get("convertedObjects").and_then(Value::as_array).cloned().unwrap_or_default();
    if converted.len() != objects {
        let got = converted.len();
        return Err(format!("conversion webhook for {gvk} returned {got} objects, expected {objects}"));
    }
    Ok(converted)
}

/// Checks that a converted object is the same object in the desired version, and restores its metadata except for labels and
/// annotations.
pub(super) fn accept(
    original: &Value,
    mut converted: Value,
    desired: &str,
    at: usize,
    gvk: &GroupVersionKind,
) -> Result<Value, String> {
    let invalid = |why: String| {
        format!("conversion webhook for {gvk} returned invalid converted object at index {at}: {why}")
    };
    let (old, new) = (Identity::from_tree(original), Identity::from_tree(&converted));
    let got = new.api_version;
    if got != desired {
        return Err(invalid(format!("invalid groupVersion (expected {desired}, received {got})")));
    }
    let (kind, got) = (old.kind, new.kind);
    if got != kind {
        return Err(invalid(format!("invalid kind (expected {kind}, received {got})")));
    }
    let (old, new) = (old.metadata, new.metadata);
    for (name, had, has) in
        [("name", old.name, new.name), ("namespace", old.namespace, new.namespace), ("UID", old.uid, new.uid)]
    {
        if had != has {
            return Err(invalid(format!("must have the same {name}: {had} != {has}")));
        }
    }
    let metadata = restored_metadata(original, &converted).map_err(|why| {
        format!("conversion webhook for {gvk} returned invalid metadata in object at index {at}: {why}")
    })?;
    if let Some(top) = converted.as_object_mut() {
        top.insert("metadata".into(), Value::Object(metadata));
    }
    Ok(converted)
}

/// The original metadata with the labels and annotations of the converted object.
fn restored_metadata(original: &Value, converted: &Value) -> Result<Map<String, Value>, String> {
    let given = match converted.get("metadata") {
        None => return Err("missing metadata in converted object".into()),
        Some(Value::Object(given)) => given,
        Some(_) => return Err("invalid metadata in converted object".into()),
    };
    let mut kept = original.get("metadata").and_then(Value::as_object).cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        match given.get(field) {
            None | Some(Value::Null) => {
                kept.remove(field);
            }
            Some(Value::Object(map)) => {
                if let Some((key, _)) = map.iter().find(|(_, value)| !value.is_string()) {
                    return Err(format!("metadata.{field}[{key}] must be a string in converted object"));
                }
                kept.insert(field.into(), Value::Object(map.clone()));
            }
            Some(_) => return Err(format!("invalid metadata.{field} in converted object")),
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gvk() -> GroupVersionKind {
        GroupVersionKind::new("stable.example.com", "v1", "Endpoint")
    }

    fn answer(response: Value) -> Value {
        json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1", "response": response})
    }

    #[test]
    fn mismatched_webhook_responses_are_rejected() {
        let good =
            answer(json!({"uid": "u", "result": {"status": "Success"}, "convertedObjects": [{"a": 1}]}));
        assert_eq!(read(&good, "v1", "u", 1, &gvk()), Ok(vec![json!({"a": 1})]));
        for (response, want) in [
            (json!({"uid": "x", "result": {"status": "Success"}}), "expected response.uid=\"u\", got \"x\""),
            (json!({"uid": "u", "result": {"status": "Failed", "message": "no idea"}}), "failed: no idea"),
            (json!({"uid": "u", "result": {}}), "response.result.status was '', not 'Success'"),
            (json!({"uid": "u", "result": {"status": "Success"}}), "returned 0 objects, expected 1"),
            (Value::Null, "no response provided"),
        ] {
            let why = read(&answer(response), "v1", "u", 1, &gvk()).unwrap_err();
            assert!(why.contains(want), "{why}");
        }
        let other = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1"});
        assert!(read(&other, "v1", "u", 1, &gvk()).unwrap_err().contains("expected webhook response of"));
        let old = json!({"response": {"result": {"status": "Success"}, "convertedObjects": [{}]}});
        assert!(read(&old, "v1beta1", "u", 1, &gvk()).is_ok());
    }

    #[test]
    fn webhook_may_only_change_labels_and_annotations() {
        let original = json!({
            "apiVersion": "stable.example.com/v1", "kind": "Endpoint",
            "metadata": {"name": "a", "uid": "u", "labels": {"x": "y"}, "annotations": {"b": "c"}, "generation": 2},
        });
        let mut converted = json!({
            "apiVersion": "stable.example.com/v2", "kind": "Endpoint",
            "metadata": {"name": "a", "uid": "u", "labels": {"x": "z"}, "generation": 7}, "host": "h",
        });
        let desired = "stable.example.com/v2";
        let got = accept(&original, converted.clone(), desired, 0, &gvk()).unwrap();
        assert_eq!(got["metadata"], json!({"name": "a", "uid": "u", "labels": {"x": "z"}, "generation": 2}));
        assert_eq!(got["host"], "h");
        converted["metadata"]["labels"] = json!({"x": 1});
        assert!(
            accept(&original, converted.clone(), desired, 0, &gvk())
                .unwrap_err()
                .contains("must be a string")
        );
        converted["metadata"] = json!({"name": "b", "uid": "u"});
        let why = accept(&original, converted.clone(), desired, 0, &gvk()).unwrap_err();
        assert!(why.ends_with("must have the same name: a != b"), "{why}");
        let why = accept(&original, converted, "stable.example.com/v3", 0, &gvk()).unwrap_err();
        assert!(why.contains("invalid groupVersion (expected stable.example.com/v3"), "{why}");
    }
}
