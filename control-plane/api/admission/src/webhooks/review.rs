//! AdmissionReviews: builds requests to webhooks, and reads their answers. Pure: no clock or I/O.

use super::configuration::Step;
use super::matching::namespace_of;
use crate::text;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_api::Resource;
use skep_client::DeleteOptions;
use skep_object::{GroupVersionKind, Status};
use skep_registry::bodies;
use skep_registry::hooks::{Operation, Origin, WriteRequest};
use skep_registry::request::{param, user_value};
use skep_views::{FromTree as _, Header};
use std::collections::BTreeMap;

const GROUP: &str = "admission.k8s.io";

fn kind_value(gvk: &GroupVersionKind) -> Value {
    json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})
}

fn resource_value(row: &Resource) -> Value {
    json!({"group": row.gvk.group, "version": row.gvk.version, "resource": row.plural})
}

/// The options of a request as its client sent them.
fn options(request: &WriteRequest<'_>) -> Value {
    let kind = match request.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };
    let mut options = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
    if request.dry_run {
        options["dryRun"] = json!(["All"]);
    }
    if let Some(deletion) = request.deletion {
        add_deletion(&mut options, deletion);
    } else if let Origin::Client(query) = request.origin {
        for name in ["fieldManager", "fieldValidation"] {
            if let Some(value) = param(query, name).filter(|value| !value.is_empty()) {
                options[name] = value.into();
            }
        }
    }
    options
}

fn add_deletion(options: &mut Value, deletion: &DeleteOptions) {
    if let Some(seconds) = deletion.grace_period_seconds {
        options["gracePeriodSeconds"] = seconds.into();
    }
    if let Some(policy) = deletion.propagation {
        options["propagationPolicy"] = policy.as_str().into();
    }
    if let Some(uid) = &deletion.uid {
        options["preconditions"]["uid"] = uid.as_str().into();
    }
    if let Some(revision) = deletion.revision {
        options["preconditions"]["resourceVersion"] = revision.to_string().into();
    }
}

/// An AdmissionRequest without UID and objects, as match conditions see it. `object` is the new object or null, and `row` that of
/// the version in which the webhook sees it.
pub(crate) fn attributes(request: &WriteRequest<'_>, row: &Resource, object: &Value) -> Value {
    let own = request.resource;
    let kind =
        |row: &Resource| kind_value(bodies::subresource_kind(row, request.subresource).unwrap_or(&row.gvk));
    // Mutating webhooks do not see a generated name, and none sees that of an object in a deleted collection.
    let from_object = request.unnamed || request.name.is_empty();
    let name = if from_object { text(object, "/metadata/name") } else { request.name };
    let mut attributes = json!({
        "kind": kind(row), "resource": resource_value(row),
        "requestKind": kind(own), "requestResource": resource_value(own),
        "operation": request.operation.as_str(), "userInfo": user_value(request.user),
        "dryRun": request.dry_run, "options": options(request),
    });
    for (key, text) in [
        ("subResource", request.subresource),
        ("requestSubResource", request.subresource),
        ("name", name),
        ("namespace", namespace_of(request)),
    ] {
        if !text.is_empty() {
            attributes[key] = text.into();
        }
    }
    attributes
}

/// Builds a review; `request` are its [`attributes`].
pub(crate) fn review(version: &str, uid: &str, request: &Value, new: &Value, old: &Value) -> Value {
    let mut request = request.clone();
    for (key, value) in [("uid", &Value::from(uid)), ("object", new), ("oldObject", old)] {
        request[key] = value.clone();
    }
    json!({"kind": "AdmissionReview", "apiVersion": format!("{GROUP}/{version}"), "request": request})
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Value>,
    patch: Option<EncodedBytes>,
    patch_type: Option<String>,
    warnings: Option<Vec<String>>,
    audit_annotations: Option<BTreeMap<String, String>>,
}

/// Bytes as Kubernetes reads them: base64 text, or a list of numbers, which kube-rs sends.
#[derive(Deserialize)]
#[serde(untagged)]
enum EncodedBytes {
    Base64(String),
    Numbers(Vec<u8>),
}

/// A webhook's answer.
#[derive(Debug, PartialEq)]
pub(crate) struct Answer {
    /// Whether the request is allowed.
    pub(crate) allowed: bool,
    /// The reason of a denial: a `Status`, or null.
    pub(crate) status: Value,
    /// The patch as text; empty if there is none.
    pub(crate) patch: Vec<u8>,
    /// The type of the patch, `JSONPatch` if there is one.
    pub(crate) patch_type: String,
    /// Warnings for the client.
    pub(crate) warnings: Vec<String>,
    /// Annotations for the audit log, without the webhook's name.
    pub(crate) audit_annotations: BTreeMap<String, String>,
}

impl Answer {
    /// Whether its patch has no operations. Go writes an empty list as `null`.
    pub(crate) fn changes_nothing(&self) -> bool {
        self.patch.is_empty() || serde_json::from_slice::<Option<[(); 0]>>(&self.patch).is_ok()
    }
}

/// Reads an answer; an error has upstream's words.
pub(crate) fn read(answer: &Value, version: &str, uid: &str, step: Step) -> Result<Answer, String> {
    let response = answer.get("response").filter(|response| !response.is_null());
    let response = response.ok_or("webhook response was absent")?;
    let response = Response::deserialize(response).map_err(|why| why.to_string())?;
    let patch = match response.patch {
        Some(EncodedBytes::Base64(text)) => skep_object::go::base64(&text).map_err(|why| why.to_string())?,
        Some(EncodedBytes::Numbers(bytes)) => bytes,
        None => Vec::new(),
    };
    let patch_type = if version == "v1" {
        let given = response.uid.unwrap_or_default();
        if given != uid {
            return Err(format!("expected response.uid={uid:?}, got {given:?}"));
        }
        check_type(answer)?;
        check_patch(step, &patch, response.patch_type.as_deref())?;
        response.patch_type.unwrap_or_default()
    } else {
        // In `v1beta1`, upstream checks neither UID nor types.
        "JSONPatch".to_owned()
    };
    Ok(Answer {
        allowed: response.allowed.unwrap_or_default(),
        status: response.status.unwrap_or_default(),
        patch: if step == Step::Mutating { patch } else { Vec::new() },
        patch_type,
        warnings: response.warnings.unwrap_or_default(),
        audit_annotations: response.audit_annotations.unwrap_or_default(),
    })
}

/// Checks that an answer is an AdmissionReview of `v1`.
fn check_type(answer: &Value) -> Result<(), String> {
    let expected = format!("{GROUP}/v1, Kind=AdmissionReview");
    let Header { api_version, kind, .. } = Header::from_tree(answer);
    let version = if api_version.is_empty() { "/" } else { &api_version };
    let given = format!("{version}, Kind={kind}");
    if given == expected {
        return Ok(());
    }
    Err(format!("expected webhook response of {expected}, got {given}"))
}

/// Checks that patch and type come together, and only from mutating webhooks.
fn check_patch(step: Step, patch: &[u8], patch_type: Option<&str>) -> Result<(), String> {
    let why = match (step, patch.is_empty(), patch_type) {
        (Step::Mutating, false, None) => "webhook returned response.patch but not response.patchType",
        (Step::Mutating, true, Some(_)) => "webhook returned response.patchType but not response.patch",
        (Step::Mutating, _, Some("")) => "webhook returned invalid response.patchType of \"\"",
        (Step::Validating, false, _) => "validating webhook may not return response.patch",
        (Step::Validating, _, Some(_)) => "validating webhook may not return response.patchType",
        _ => return Ok(()),
    };
    Err(why.to_owned())
}

/// The error for a denied request: the webhook's status with upstream's message.
pub(crate) fn denial(webhook: &str, status: &Value) -> Status {
    let mut denial = Status::from_value(status, 0);
    // Other codes are no errors, or cannot be sent.
    if !(400..=999).contains(&denial.code) {
        denial.code = 400;
    }
    let prefix = format!("admission webhook {webhook:?} denied the request");
    denial.message = match (denial.message.as_str(), text(status, "/reason")) {
        ("", "") => format!("{prefix} without explanation"),
        ("", why) | (why, _) => format!("{prefix}: {why}"),
    };
    denial
}

/// The error for a dry run that a webhook does not support.
pub(crate) fn no_dry_run(webhook: &str) -> Status {
    Status::bad_request(format!("admission webhook {webhook:?} does not support dry run"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_registry::request::UserInfo;

    fn answer(response: Value) -> Value {
        json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response})
    }

    #[test]
    fn attributes_describe_the_request_and_its_options() {
        let (table, user) = (skep_kinds::table(), UserInfo::new("jane", &["g"]));
        let resource = table.get("apps", "v1", "deployments").unwrap();
        let request = WriteRequest {
            user: &user,
            resource,
            subresource: "scale",
            operation: Operation::Update,
            namespace: "d",
            name: "web",
            path_name: "web",
            dry_run: true,
            origin: Origin::Client("fieldManager=me&dryRun=All"),
            unnamed: false,
            deletion: None,
        };
        let scale = json!({"group": "autoscaling", "version": "v1", "kind": "Scale"});
        let deployments = json!({"group": "apps", "version": "v1", "resource": "deployments"});
        let mut expected = json!({
            "kind": scale, "requestKind": scale, "resource": deployments, "requestResource": deployments,
            "subResource": "scale", "requestSubResource": "scale", "name": "web", "namespace": "d",
            "operation": "UPDATE", "dryRun": true,
            "userInfo": {"username": "jane", "groups": ["g", "system:authenticated"]},
            "options": {
                "kind": "UpdateOptions", "apiVersion": "meta.k8s.io/v1", "dryRun": ["All"], "fieldManager": "me",
            },
        });
        assert_eq!(attributes(&request, resource, &Value::Null), expected);

        let deletion = DeleteOptions {
            grace_period_seconds: Some(5),
            uid: Some("u".into()),
            revision: Some(7),
            ..DeleteOptions::default()
        };
        let operation = Operation::Delete;
        let request = WriteRequest { operation, dry_run: false, deletion: Some(&deletion), ..request };
        expected["operation"] = "DELETE".into();
        expected["dryRun"] = false.into();
        expected["options"] = json!({
            "kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1", "gracePeriodSeconds": 5,
            "preconditions": {"uid": "u", "resourceVersion": "7"},
        });
        assert_eq!(attributes(&request, resource, &Value::Null), expected);
    }

    #[test]
    fn answers_with_a_patch_are_read() {
        let patched = answer(json!({
            "uid": "u", "allowed": true, "patch": "W10=", "patchType": "JSONPatch", "warnings": ["careful"],
            "auditAnnotations": {"key": "value"},
        }));
        let expected = Answer {
            allowed: true,
            status: Value::Null,
            patch: b"[]".to_vec(),
            patch_type: "JSONPatch".into(),
            warnings: vec!["careful".into()],
            audit_annotations: [("key".into(), "value".into())].into(),
        };
        assert_eq!(read(&patched, "v1", "u", Step::Mutating), Ok(expected));
    }

    #[test]
    fn invalid_answers_are_refused_in_upstreams_words() {
        use Step::{Mutating, Validating};
        for (response, step, wanted) in [
            (Value::Null, Mutating, "webhook response was absent"),
            (json!({"uid": "x"}), Mutating, "expected response.uid=\"u\", got \"x\""),
            (
                json!({"uid": "u", "patch": "W10="}),
                Mutating,
                "webhook returned response.patch but not response.patchType",
            ),
            (
                json!({"uid": "u", "patchType": "JSONPatch"}),
                Mutating,
                "webhook returned response.patchType but not response.patch",
            ),
            (
                json!({"uid": "u", "patch": "W10="}),
                Validating,
                "validating webhook may not return response.patch",
            ),
            (
                json!({"uid": "u", "patchType": "JSONPatch"}),
                Validating,
                "validating webhook may not return response.patchType",
            ),
        ] {
            assert_eq!(read(&answer(response), "v1", "u", step), Err(wanted.to_owned()));
        }
        let bare = json!({"response": {"uid": "u", "allowed": true}});
        assert_eq!(
            read(&bare, "v1", "u", Validating).unwrap_err(),
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind="
        );
        assert!(read(&bare, "v1beta1", "other", Validating).unwrap().allowed);
    }

    #[test]
    fn denials_keep_the_webhooks_code_reason_and_message() {
        let own = json!({"code": 403, "message": "no", "reason": "OutOfHours"});
        assert_eq!(denial("w", &own).to_value()["reason"], "OutOfHours");
        for (status, code, message) in [
            (Value::Null, 400, "admission webhook \"w\" denied the request without explanation"),
            (json!({"reason": "Later"}), 400, "admission webhook \"w\" denied the request: Later"),
            (
                json!({"code": 403, "message": "no", "reason": "Forbidden"}),
                403,
                "admission webhook \"w\" denied the request: no",
            ),
            (json!({"code": 200, "message": "no"}), 400, "admission webhook \"w\" denied the request: no"),
        ] {
            let denial = denial("w", &status);
            assert_eq!((denial.code, denial.message.as_str()), (code, message), "{status}");
        }
    }
}
