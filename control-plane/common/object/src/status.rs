//! `metav1.Status`: the response to a failed request.
//!
//! Constructors follow `k8s.io/apimachinery/pkg/api/errors`, since clients match reason, code and the format of the message.

use crate::budget::{MAX_MESSAGES, TooManyValues};
use crate::field::{FieldError, StatusCause};
use crate::group::{GroupResource, GroupVersionKind};
use serde_json::{Value, json};

/// Machine-readable reason of a failure (`metav1.StatusReason`), with an HTTP code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// 400: the request is malformed.
    BadRequest,
    /// 401: the client is not authenticated.
    Unauthorized,
    /// 403: the client is not authorized.
    Forbidden,
    /// 404.
    NotFound,
    /// 405: the resource does not support this method.
    MethodNotAllowed,
    /// 406: no acceptable media type.
    NotAcceptable,
    /// 409: the name is in use.
    AlreadyExists,
    /// 409: another write came first.
    Conflict,
    /// 410: the resource version of a watch is too old.
    Gone,
    /// 410: the resource version or continue token was compacted.
    Expired,
    /// 413.
    RequestEntityTooLarge,
    /// 415.
    UnsupportedMediaType,
    /// 422: the object is invalid.
    Invalid,
    /// 429.
    TooManyRequests,
    /// 500.
    InternalError,
    /// 503.
    ServiceUnavailable,
    /// 504: not finished in time; the client may retry.
    Timeout,
    /// 500 with a hint to retry (`ServerTimeout`).
    ServerTimeout,
    /// None, or one that only another server knows: [`Status::foreign_reason`].
    Unknown,
}

/// The reasons with their wire names and HTTP codes.
const REASONS: &[(Reason, &str, u16)] = &[
    (Reason::BadRequest, "BadRequest", 400),
    (Reason::Unauthorized, "Unauthorized", 401),
    (Reason::Forbidden, "Forbidden", 403),
    (Reason::NotFound, "NotFound", 404),
    (Reason::MethodNotAllowed, "MethodNotAllowed", 405),
    (Reason::NotAcceptable, "NotAcceptable", 406),
    (Reason::AlreadyExists, "AlreadyExists", 409),
    (Reason::Conflict, "Conflict", 409),
    (Reason::Gone, "Gone", 410),
    (Reason::Expired, "Expired", 410),
    (Reason::RequestEntityTooLarge, "RequestEntityTooLarge", 413),
    (Reason::UnsupportedMediaType, "UnsupportedMediaType", 415),
    (Reason::Invalid, "Invalid", 422),
    (Reason::TooManyRequests, "TooManyRequests", 429),
    (Reason::InternalError, "InternalError", 500),
    (Reason::ServiceUnavailable, "ServiceUnavailable", 503),
    (Reason::Timeout, "Timeout", 504),
    (Reason::ServerTimeout, "ServerTimeout", 500),
    (Reason::Unknown, "", 500),
];

impl Reason {
    /// The wire name; empty for [`Reason::Unknown`].
    pub fn as_str(self) -> &'static str {
        REASONS.iter().find(|r| r.0 == self).map_or("", |r| r.1)
    }

    /// The HTTP status code.
    pub fn code(self) -> u16 {
        REASONS.iter().find(|r| r.0 == self).map_or(500, |r| r.2)
    }

    /// The reason with this wire name, or [`Reason::Unknown`].
    pub fn parse(name: &str) -> Self {
        REASONS.iter().find(|r| r.1 == name).map_or(Reason::Unknown, |r| r.0)
    }
}

/// The subject of a failed request (`metav1.StatusDetails`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusDetails {
    /// Name of the object.
    pub name: String,
    /// API group.
    pub group: String,
    /// Kind or resource name; upstream uses one or the other depending on the reason.
    pub kind: String,
    /// Uid of the object, if known.
    pub uid: String,
    /// The causes, for reasons such as [`Reason::Invalid`].
    pub causes: Vec<StatusCause>,
    /// Delay in seconds before a retry; 0 for none.
    pub retry_after_seconds: u32,
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// HTTP status code.
    pub code: u16,
    /// Machine-readable reason.
    pub reason: Reason,
    /// The reason that a webhook or another server gave, if it is none of Kubernetes' own.
    pub foreign_reason: Option<Box<str>>,
    /// The message: the cause and, if there is one, the remedy.
    pub message: String,
    /// The subject of the request.
    pub details: Option<Box<StatusDetails>>,
}

impl Status {
    /// A status with the reason's default code.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Status { code: reason.code(), reason, foreign_reason: None, message: message.into(), details: None }
    }

    /// A status about a named object of a resource.
    fn about(reason: Reason, resource: &GroupResource, name: &str, message: String) -> Self {
        let details = StatusDetails {
            name: name.to_owned(),
            group: resource.group.to_string(),
            kind: resource.resource.to_string(),
            ..StatusDetails::default()
        };
        Status { details: Some(Box::new(details)), ..Status::new(reason, message) }
    }

    /// 400.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Status::new(Reason::BadRequest, message)
    }

    /// 401 with upstream's message.
    pub fn unauthorized() -> Self {
        Status::new(Reason::Unauthorized, "Unauthorized")
    }

    /// 403: `pods "x" is forbidden: why`; without a name, `pods is forbidden: why`.
    pub fn forbidden(resource: &GroupResource, name: &str, why: impl std::fmt::Display) -> Self {
        let message = if name.is_empty() {
            format!("{resource} is forbidden: {why}")
        } else {
            format!("{resource} \"{name}\" is forbidden: {why}")
        };
        Status::about(Reason::Forbidden, resource, name, message)
    }

    /// 404 for an object.
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        Status::about(Reason::NotFound, resource, name, format!("{resource} \"{name}\" not found"))
    }

    /// 404 for an unknown path.
    pub fn unknown_path() -> Self {
        let mut status = Status::new(Reason::NotFound, "the server could not find the requested resource");
        status.details = Some(Box::default());
        status
    }

    /// 405 for a path that does not support the method.
    pub fn method_not_allowed() -> Self {
        let why = "the server does not allow this method on the requested resource";
        let mut status = Status::new(Reason::MethodNotAllowed, why);
        status.details = Some(Box::default());
        status
    }

    /// 405 for a verb that the resource does not support.
    pub fn method_not_supported(resource: &GroupResource, verb: &str) -> Self {
        let message = format!("{verb} is not supported on resources of kind \"{resource}\"");
        Status::about(Reason::MethodNotAllowed, resource, "", message)
    }

    /// 409: the name is in use.
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        Status::about(Reason::AlreadyExists, resource, name, format!("{resource} \"{name}\" already exists"))
    }

    /// 409: a name with the base `metadata.generateName` is in use. Another attempt gets another name.
    pub fn generated_name_exists(resource: &GroupResource, name: &str) -> Self {
        let mut status = Status::already_exists(resource, name);
        status.message.push_str(", the server was not able to generate a unique name for the object");
        if let Some(details) = &mut status.details {
            details.retry_after_seconds = 1;
        }
        status
    }

    /// 409: a precondition failed.
    pub fn conflict(resource: &GroupResource, name: &str, why: impl std::fmt::Display) -> Self {
        let message = format!("Operation cannot be fulfilled on {resource} \"{name}\": {why}");
        Status::about(Reason::Conflict, resource, name, message)
    }

    /// 409 for an outdated resource version.
    pub fn stale(resource: &GroupResource, name: &str) -> Self {
        Status::conflict(
            resource,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 410 `Expired`: the resource version is older than the stored history.
    pub fn expired(message: impl Into<String>) -> Self {
        Status::new(Reason::Expired, message)
    }

    /// 413.
    pub fn too_large(message: impl Into<String>) -> Self {
        Status::new(Reason::RequestEntityTooLarge, message)
    }

    /// 415 with the accepted media types.
    pub fn unsupported_media_type(accepted: &[&str]) -> Self {
        let accepted = accepted.join(", ");
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {accepted}"
        );
        Status::new(Reason::UnsupportedMediaType, message)
    }

    /// 422 with one cause per field error. Upstream's message: `Kind.group "name" is invalid: field: detail`.
    pub fn invalid(gvk: &GroupVersionKind, name: &str, errors: &[FieldError]) -> Self {
        let qualified = gvk.group_kind();
        let (errors, more) = errors.split_at(errors.len().min(MAX_MESSAGES));
        let mut joined = match errors {
            [] => String::from("unknown error"),
            [one] => one.to_string(),
            many => format!("[{}]", many.iter().map(FieldError::to_string).collect::<Vec<_>>().join(", ")),
        };
        if !more.is_empty() {
            joined.push_str(&format!("; only the first {MAX_MESSAGES} errors are shown"));
        }
        let details = StatusDetails {
            name: name.to_owned(),
            group: gvk.group.to_string(),
            kind: gvk.kind.to_string(),
            causes: errors.iter().map(FieldError::cause).collect(),
            ..StatusDetails::default()
        };
        Status {
            details: Some(Box::new(details)),
            ..Status::new(Reason::Invalid, format!("{qualified} \"{name}\" is invalid: {joined}"))
        }
    }

    /// 429 with the delay before a retry in seconds.
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        let details = StatusDetails { retry_after_seconds, ..StatusDetails::default() };
        Status { details: Some(Box::new(details)), ..Status::new(Reason::TooManyRequests, message) }
    }

    /// 500 for an internal error, which is also its only cause.
    pub fn internal(why: impl std::fmt::Display) -> Self {
        let why = why.to_string();
        let message = format!("Internal error occurred: {why}");
        let cause = StatusCause { reason: String::new(), message: why, field: String::new() };
        let details = StatusDetails { causes: vec![cause], ..StatusDetails::default() };
        Status { details: Some(Box::new(details)), ..Status::new(Reason::InternalError, message) }
    }

    /// 503.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Status::new(Reason::ServiceUnavailable, message)
    }

    /// 504.
    pub fn timeout(message: impl Into<String>) -> Self {
        Status::new(Reason::Timeout, message)
    }

    /// Whether it is a 404.
    pub fn is_not_found(&self) -> bool {
        self.reason == Reason::NotFound
    }

    /// Whether the object of this name does not exist. Another 404 may only mean that its resource is not served in this version.
    pub fn is_missing(&self, name: &str) -> bool {
        self.is_not_found() && self.details.as_ref().is_some_and(|details| details.name == name)
    }

    /// Whether a retry with the latest version may succeed.
    pub fn is_conflict(&self) -> bool {
        self.reason == Reason::Conflict
    }

    /// Whether the name is in use.
    pub fn is_already_exists(&self) -> bool {
        self.reason == Reason::AlreadyExists
    }

    /// Whether a watch or list must be restarted.
    pub fn is_expired(&self) -> bool {
        matches!(self.reason, Reason::Expired | Reason::Gone)
    }

    /// The `Status` object.
    pub fn to_value(&self) -> Value {
        let mut out = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "code": self.code,
        });
        if self.reason != Reason::Unknown {
            out["reason"] = self.reason.as_str().into();
        } else if let Some(reason) = &self.foreign_reason {
            out["reason"] = Value::from(&**reason);
        }
        if let Some(details) = &self.details {
            out["details"] = details.to_value();
        }
        out
    }

    /// Parses a `Status` object; `code` is used if it has none.
    pub fn from_value(body: &Value, code: u16) -> Self {
        let text = |v: &Value, key: &str| v.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        let details = body.get("details").filter(|d| d.is_object()).map(|d| {
            Box::new(StatusDetails {
                name: text(d, "name"),
                group: text(d, "group"),
                kind: text(d, "kind"),
                uid: text(d, "uid"),
                causes: d
                    .get("causes")
                    .and_then(|c| serde_json::from_value(c.clone()).ok())
                    .unwrap_or_default(),
                retry_after_seconds: d.get("retryAfterSeconds").and_then(Value::as_u64).unwrap_or(0) as u32,
            })
        });
        let code = body.get("code").and_then(Value::as_u64).map_or(code, |c| c as u16);
        let name = text(body, "reason");
        let reason = Reason::parse(&name);
        let foreign_reason = (reason == Reason::Unknown && !name.is_empty()).then(|| name.into());
        Status { code, reason, foreign_reason, message: text(body, "message"), details }
    }
}

impl StatusDetails {
    fn to_value(&self) -> Value {
        let mut out = serde_json::Map::new();
        for (key, text) in
            [("name", &self.name), ("group", &self.group), ("kind", &self.kind), ("uid", &self.uid)]
        {
            if !text.is_empty() {
                out.insert(key.into(), text.as_str().into());
            }
        }
        if !self.causes.is_empty() {
            out.insert("causes".into(), json!(self.causes));
        }
        if self.retry_after_seconds > 0 {
            out.insert("retryAfterSeconds".into(), self.retry_after_seconds.into());
        }
        Value::Object(out)
    }
}

impl From<TooManyValues> for Status {
    fn from(why: TooManyValues) -> Self {
        Status::too_large(why.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_survive_a_round_trip() {
        let resource = GroupResource::new("apps", "deployments");
        let status = Status::not_found(&resource, "web");
        assert_eq!(status.message, "deployments.apps \"web\" not found");
        let back = Status::from_value(&status.to_value(), 0);
        assert_eq!(back, status);
        let foreign = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": "no", "reason": "OutOfHours", "code": 403});
        assert_eq!(Status::from_value(&foreign, 0).to_value(), foreign);
    }

    #[test]
    fn internal_errors_have_a_cause_without_the_prefix() {
        let status = Status::internal("no").to_value();
        assert_eq!(status["message"], "Internal error occurred: no");
        assert_eq!(status["details"], json!({"causes": [{"message": "no"}]}));
    }

    #[test]
    fn invalid_lists_every_field() {
        let gvk = GroupVersionKind::new("apps", "v1", "Deployment");
        let errors = [
            FieldError::required("spec.selector", ""),
            FieldError::invalid("spec.replicas", (-1).into(), "must be greater than or equal to 0"),
        ];
        let status = Status::invalid(&gvk, "web", &errors);
        assert_eq!(
            status.message,
            "Deployment.apps \"web\" is invalid: [spec.selector: Required value, \
             spec.replicas: Invalid value: -1: must be greater than or equal to 0]"
        );
        assert_eq!(status.to_value()["details"]["causes"][1]["reason"], "FieldValueInvalid");
    }
}
