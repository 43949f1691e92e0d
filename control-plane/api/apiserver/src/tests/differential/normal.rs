//! Normalizes responses: replaces values that differ between any two servers.

use serde_json::{Value, json};

/// Prefix of the names of token volumes, followed by five random characters.
const TOKEN_VOLUME: &str = "kube-api-access-";

/// Extra field of users with a client certificate.
const CREDENTIAL: &str = "authentication.kubernetes.io/credential-id";

/// Text before the UID in the error for a label that must contain it, and the length of the UID with its closing quote.
const UID_WANTED: &str = ": must be '";
const UID_LENGTH: usize = 37;

/// Start of a Go diff in a message.
const DUMP: char = '\n';

/// Normalizes a response for the comparison.
pub(super) fn answer(step: &Value, code: u16, body: &Value, warnings: &Value) -> Value {
    let mut body = body.clone();
    let uid = body["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
    let sent = step["body"].to_string();
    if let Some(metadata) = body.get_mut("metadata").and_then(Value::as_object_mut) {
        for key in ["uid", "resourceVersion", "creationTimestamp"] {
            if let Some(value) = metadata.get_mut(key) {
                *value = json!("some");
            }
        }
        if let Some(entries) = metadata.get_mut("managedFields").and_then(Value::as_array_mut) {
            entries.iter_mut().for_each(|entry| entry["time"] = json!("some"));
            // Their order depends on the second in which each was written.
            let key = |entry: &Value| {
                ["operation", "manager", "apiVersion", "subresource"].map(|key| entry[key].to_string())
            };
            entries.sort_by_key(key);
        }
    }
    // The UID of a deleted object.
    if let Some(value) = body.pointer_mut("/details/uid") {
        *value = json!("some");
    }
    // Identifies the client certificate.
    if let Some(spec) = body.get_mut("spec").and_then(Value::as_object_mut) {
        spec.retain(|key, value| key != "extra" || value.get(CREDENTIAL).is_none());
    }
    walk(&mut body, &mut |key, value| {
        let Value::String(text) = value else {
            // Allocated ports.
            let allocated =
                matches!(key, "nodePort" | "healthCheckNodePort") && !sent.contains(&value.to_string());
            if allocated {
                *value = json!("some");
            }
            return;
        };
        if !uid.is_empty() && text.contains(&uid) {
            *text = text.replace(&uid, "UID");
        }
        let address = matches!(key, "clusterIP" | "clusterIPs") && text != "None" && !sent.contains(&*text);
        let moment = matches!(key, "lastTransitionTime" | "lastUpdateTime" | "lastPhaseTransitionTime")
            && !sent.contains(&*text);
        let named =
            text.strip_prefix(TOKEN_VOLUME).is_some_and(|rest| rest.len() == 5) && !sent.contains(&*text);
        if address || moment || named {
            *text = "some".into();
        }
    });
    // OpenShift adds a source to token volumes.
    for volume in body.pointer_mut("/spec/volumes").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(sources) = volume.pointer_mut("/projected/sources").and_then(Value::as_array_mut) {
            sources.retain(|source| source["configMap"]["name"] != "openshift-service-ca.crt");
        }
    }
    without_newer_fields(&mut body);
    causes(&mut body);
    json!({"code": code, "body": body, "warnings": warnings})
}

/// Removes what Kubernetes 1.37 adds to every object of a kind, since the recorded server is older.
fn without_newer_fields(body: &mut Value) {
    let remove = |map: Option<&mut Value>, key: &str| map.and_then(|map| map.as_object_mut()?.remove(key));
    if body["kind"] == "HorizontalPodAutoscaler" {
        remove(body.get_mut("metadata"), "generation");
    } else if body["kind"] == "CSIDriver" {
        remove(body.get_mut("spec"), "preventPodSchedulingIfMissing");
        let entries = body.pointer_mut("/metadata/managedFields").and_then(Value::as_array_mut);
        for entry in entries.into_iter().flatten() {
            remove(entry.pointer_mut("/fieldsV1/f:spec"), "f:preventPodSchedulingIfMissing");
        }
    }
}

/// Sorts validation errors and removes duplicates, because upstream validates some kinds twice. The message repeats them, so only its
/// start is kept.
fn causes(body: &mut Value) {
    let Some(causes) = body.pointer_mut("/details/causes").and_then(Value::as_array_mut) else { return };
    // Only the first line of the message: a diff in Go syntax follows.
    for message in causes.iter_mut().filter_map(|cause| cause.get_mut("message")) {
        if let Some((line, _)) = message.as_str().and_then(|text| text.split_once(DUMP)) {
            *message = line.into();
        }
        if let Some(text) = message.as_str().and_then(without_value) {
            *message = text.into();
        }
        if let Some((what, rest)) = message.as_str().and_then(|text| text.split_once(UID_WANTED))
            && rest.len() == UID_LENGTH
        {
            *message = format!("{what}{UID_WANTED}UID'").into();
        }
    }
    causes.sort_by_key(Value::to_string);
    causes.dedup();
    if let Some((what, _)) = body["message"].as_str().and_then(|text| text.split_once(" is invalid: ")) {
        body["message"] = what.into();
    }
}

/// A message without the invalid value, if that is a structure or list: upstream prints its internal types, which differ from the
/// API's, with another order of fields.
fn without_value(message: &str) -> Option<String> {
    let (what, rest) = message
        .split_once(" value: ")
        .filter(|(_, rest)| rest.starts_with(['{', '[']) || rest.starts_with("\"{"))?;
    let mut values = serde_json::Deserializer::from_str(rest).into_iter::<Value>();
    values.next()?.ok()?;
    Some(format!("{what} value: …{}", rest.get(values.byte_offset()..)?))
}

/// Calls `visit` for every scalar with its key; elements of lists have the key of their list.
fn walk(value: &mut Value, visit: &mut impl FnMut(&str, &mut Value)) {
    fn below(key: &str, value: &mut Value, visit: &mut impl FnMut(&str, &mut Value)) {
        match value {
            Value::Object(map) => map.iter_mut().for_each(|(key, value)| below(key, value, visit)),
            Value::Array(list) => list.iter_mut().for_each(|value| below(key, value, visit)),
            value => visit(key, value),
        }
    }
    below("", value, visit);
}
