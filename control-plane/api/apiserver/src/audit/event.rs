//! Audit events (`audit.k8s.io/v1` `Event`) and their text. Pure: no clock or I/O.

use super::encoded::{Encoded, List};
use super::policy::{Level, Stage};
use bytes::Bytes;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;
use skep_registry::request::UserInfo;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Write;
use std::net::IpAddr;

const API_VERSION: &str = "audit.k8s.io/v1";
/// Annotation of events whose bodies were left out because of their size.
const TRUNCATED: &str = "audit.k8s.io/truncated";

/// Annotations of an event.
pub(crate) type Annotations = BTreeMap<Cow<'static, str>, Cow<'static, str>>;

/// What a request is about.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectReference {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) subresource: String,
}

#[derive(Clone, Debug, Default, Serialize)]
struct ListMeta {}

/// The result of a request: its code, and for a response of the kind `Status` also its other fields.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ResponseStatus {
    metadata: ListMeta,
    #[serde(skip_serializing_if = "String::is_empty")]
    status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    details: Option<Value>,
    pub(super) code: u16,
}

impl ResponseStatus {
    /// Reads a response; none if its kind is not `Status`.
    pub(super) fn read(response: &Value) -> Option<Self> {
        let text = |key: &str| response.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        (response.get("kind")? == "Status").then(|| ResponseStatus {
            metadata: ListMeta {},
            status: text("status"),
            message: text("message"),
            reason: text("reason"),
            details: response.get("details").cloned(),
            code: response
                .get("code")
                .and_then(Value::as_u64)
                .and_then(|code| code.try_into().ok())
                .unwrap_or(0),
        })
    }

    /// The result of a request whose client did not wait for the response.
    pub(super) fn abandoned() -> Self {
        ResponseStatus {
            status: "Success".into(),
            message: "Connection closed early".into(),
            code: 200,
            ..ResponseStatus::default()
        }
    }

    /// The result of a request whose handler panicked.
    pub(super) fn panicked(why: &str) -> Self {
        ResponseStatus {
            status: "Failure".into(),
            message: format!("APIServer panic'd: {why}"),
            reason: "InternalError".into(),
            code: 500,
            ..ResponseStatus::default()
        }
    }
}

/// What is known about a request at one stage.
#[derive(Clone)]
pub(crate) struct Event {
    pub(super) level: Level,
    pub(super) id: String,
    pub(super) stage: Stage,
    pub(super) uri: String,
    pub(super) verb: String,
    pub(super) user: UserInfo,
    pub(super) impersonated_user: Option<UserInfo>,
    /// The verb that allows the impersonation in some requests only, or empty.
    pub(super) impersonation_constraint: String,
    pub(super) source_ips: Vec<IpAddr>,
    pub(super) user_agent: String,
    pub(super) object: Option<ObjectReference>,
    pub(super) status: Option<ResponseStatus>,
    /// The request body as JSON on one line.
    pub(super) request: Option<Bytes>,
    pub(super) response: Option<ResponseBody>,
    pub(super) received: Timestamp,
    /// When the stage was reached.
    pub(super) reached: Timestamp,
    pub(super) annotations: Annotations,
}

/// The body of a response, as JSON on one line.
#[derive(Clone)]
pub(super) enum ResponseBody {
    Whole(Bytes),
    List(List),
}

/// `authentication.k8s.io/v1` `UserInfo`.
#[derive(Serialize)]
struct User<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    username: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    groups: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    extra: &'a BTreeMap<String, Vec<String>>,
}

impl<'a> From<&'a UserInfo> for User<'a> {
    fn from(user: &'a UserInfo) -> Self {
        User { username: &user.name, uid: &user.uid, groups: &user.groups, extra: &user.extra }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AuthenticationMetadata<'a> {
    impersonation_constraint: &'a str,
}

/// The fields before the bodies.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Head<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    api_version: Option<&'a str>,
    level: &'a str,
    #[serde(rename = "auditID")]
    id: &'a str,
    stage: &'a str,
    #[serde(rename = "requestURI")]
    uri: &'a str,
    verb: &'a str,
    user: User<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<User<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authentication_metadata: Option<AuthenticationMetadata<'a>>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "<[IpAddr]>::is_empty")]
    source_ips: &'a [IpAddr],
    #[serde(skip_serializing_if = "str::is_empty")]
    user_agent: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    object_ref: Option<&'a ObjectReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_status: Option<&'a ResponseStatus>,
}

/// The fields after the bodies.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Tail<'a> {
    request_received_timestamp: String,
    stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: &'a Annotations,
}

/// `metav1.MicroTime`.
fn micro_time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

impl Event {
    /// Appends the event as JSON on one line. An item of a list has neither `kind` nor `apiVersion`.
    pub(super) fn write_json(&self, is_item: bool, encoded: &mut Encoded) {
        let own_type = |text| if is_item { None } else { Some(text) };
        let constraint = self.impersonation_constraint.as_str();
        let metadata = AuthenticationMetadata { impersonation_constraint: constraint };
        let head = Head {
            kind: own_type("Event"),
            api_version: own_type(API_VERSION),
            level: self.level.as_str(),
            id: &self.id,
            stage: self.stage.as_str(),
            uri: &self.uri,
            verb: &self.verb,
            user: (&self.user).into(),
            impersonated_user: self.impersonated_user.as_ref().map(User::from),
            authentication_metadata: (!constraint.is_empty()).then_some(metadata),
            source_ips: &self.source_ips,
            user_agent: &self.user_agent,
            object_ref: self.object.as_ref(),
            response_status: self.status.as_ref(),
        };
        let tail = Tail {
            request_received_timestamp: micro_time(self.received),
            stage_timestamp: micro_time(self.reached),
            annotations: &self.annotations,
        };
        let out = &mut encoded.text;
        // Writing texts into memory does not fail.
        let _ = serde_json::to_writer(&mut *out, &head);
        out.pop();
        if let Some(body) = &self.request {
            out.extend_from_slice(b",\"requestObject\":");
            out.extend_from_slice(body);
        }
        if let Some(body) = &self.response {
            out.extend_from_slice(b",\"responseObject\":");
            match body {
                ResponseBody::Whole(json) => out.extend_from_slice(json),
                ResponseBody::List(list) => encoded.push_list(list),
            }
        }
        // The brace that begins the tail becomes a comma.
        let out = &mut encoded.text;
        let join = out.len();
        let _ = serde_json::to_writer(&mut *out, &tail);
        if let Some(brace) = out.get_mut(join) {
            *brace = b',';
        }
    }

    /// Appends the event in the `legacy` format: selected fields as `name="value"`.
    pub(super) fn write_legacy(&self, out: &mut Vec<u8>) {
        let quoted =
            |list: &[String]| list.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(",");
        let or =
            |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
        let groups = if self.user.name.is_empty() { String::new() } else { quoted(&self.user.groups) };
        let (acting, acting_groups) = match &self.impersonated_user {
            Some(user) => (user.name.clone(), quoted(&user.groups)),
            None => ("<self>".to_owned(), "<lookup>".to_owned()),
        };
        let address = self.source_ips.first().map_or_else(|| "<unknown>".to_owned(), ToString::to_string);
        let namespace = self.object.as_ref().map_or("", |object| object.namespace.as_str());
        let response = self.status.as_ref().map_or_else(|| "<deferred>".to_owned(), |s| s.code.to_string());
        let _ = write!(
            out,
            "{} AUDIT: id={:?} stage={:?} ip={address:?} method={:?} user={:?} groups={:?} as={acting:?} \
             asgroups={acting_groups:?} user-agent={:?} namespace={:?} uri={:?} response=\"{response}\"",
            self.received,
            self.id,
            self.stage.as_str(),
            self.verb,
            or(&self.user.name, "<none>"),
            or(&groups, "<none>"),
            self.user_agent,
            or(namespace, "<none>"),
            self.uri,
        );
    }

    /// The event without bodies, for a place that cannot take them.
    pub(super) fn without_bodies(&self) -> Event {
        let mut event = Event { request: None, response: None, ..self.clone() };
        event.annotations.insert(TRUNCATED.into(), "true".into());
        event
    }
}

/// Removes `metadata.managedFields` from an object.
pub(super) fn remove_own_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

/// Removes them from an object, the items of a list and the objects in a table.
pub(super) fn remove_managed_fields(body: &mut Value) {
    remove_own_managed_fields(body);
    for item in body.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
        remove_own_managed_fields(item);
    }
    for row in body.get_mut("rows").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(object) = row.get_mut("object") {
            remove_own_managed_fields(object);
        }
    }
}
