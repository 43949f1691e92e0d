//! Failover: the rule for requests that a server has not answered, without I/O.
//!
//! Another server gets such a request at once if the first one has certainly not received it, or if it does no harm twice:
//!
//! - A read.
//! - An update or a patch that names the resource version. The first execution changes the version, so the second one is refused as a
//!   conflict, which its author has to expect anyway.
//! - A deletion with a UID or a resource version as its precondition: it never deletes another object.
//! - A request for a token or for a review, of which the API server stores nothing.
//!
//! All others fail, since only their author can find out whether they were executed. Pure: no clock or I/O.

use http::Method;
use serde_json::Value;
use skep_object::{Reason, Status};
use skep_views::{FromTree as _, Header, Text, views};

/// Paths of the groups that only consist of reviews.
const REVIEWS: [&str; 2] = ["/apis/authentication.k8s.io/", "/apis/authorization.k8s.io/"];

/// Why a server has not answered a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// There was no connection, so the server has not received the request.
    NotSent,
    /// The connection ended before the answer did.
    ConnectionLost,
    /// The server cannot serve at present. A write may have been executed nevertheless.
    OutOfService,
}

/// Whether an answer says that the server cannot serve, because it is stopping or has no quorum. An aggregated API server that is
/// unavailable has the same code but an answer in plain text, which says nothing about the server that forwards.
pub(super) fn is_out_of_service(answer: &Status) -> bool {
    answer.code == Reason::ServiceUnavailable.code() && answer.reason == Reason::ServiceUnavailable
}

/// Whether another server may get a request after this failure.
pub(super) fn may_repeat(failure: Failure, method: &Method, path: &str, body: &[u8]) -> bool {
    failure == Failure::NotSent || is_harmless_twice(method, path, body)
}

fn is_harmless_twice(method: &Method, path: &str, body: &[u8]) -> bool {
    let parsed = || serde_json::from_slice::<Value>(body).unwrap_or_default();
    if method == Method::PUT || method == Method::PATCH {
        return names_version(&parsed());
    }
    if method == Method::DELETE {
        return has_precondition(&parsed());
    }
    method == Method::GET || (method == Method::POST && stores_nothing(path))
}

views! {
    /// A step of a JSON patch.
    struct Step {
        op: Text = "op",
        path: Text = "path",
    }

    /// The options of a deletion.
    struct Deletion {
        preconditions: Preconditions = "preconditions",
    }

    struct Preconditions {
        uid: Option<Text> = "uid",
        resource_version: Option<Text> = "resourceVersion",
    }
}

/// Whether an object or a patch is only valid for one resource version.
fn names_version(body: &Value) -> bool {
    let tests_version = |step: Step| step.op == "test" && step.path == "/metadata/resourceVersion";
    match body {
        Value::Array(steps) => steps.iter().map(Step::from_tree).any(tests_version),
        object => !Header::from_tree(object).metadata.resource_version.is_empty(),
    }
}

/// Whether the options of a deletion restrict it to one object.
fn has_precondition(options: &Value) -> bool {
    Deletion::from_tree(options).preconditions != Preconditions::default()
}

/// Whether the API server only answers what is posted to this path.
fn stores_nothing(path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    let is_token = path.contains("/serviceaccounts/") && path.ends_with("/token");
    is_token || REVIEWS.iter().any(|group| path.starts_with(*group))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn repeats(method: Method, path: &str, body: Value) -> bool {
        let body = body.to_string();
        assert!(may_repeat(Failure::NotSent, &method, path, body.as_bytes()));
        let lost = may_repeat(Failure::ConnectionLost, &method, path, body.as_bytes());
        assert_eq!(lost, may_repeat(Failure::OutOfService, &method, path, body.as_bytes()));
        lost
    }

    #[test]
    fn writes_are_repeated_only_with_a_precondition() {
        let pod = "/api/v1/namespaces/d/pods/a";
        assert!(repeats(Method::GET, pod, Value::Null));
        for method in [Method::PUT, Method::PATCH] {
            assert!(repeats(method.clone(), pod, json!({"metadata": {"resourceVersion": "5"}})));
            assert!(!repeats(method.clone(), pod, json!({"metadata": {"resourceVersion": ""}})));
            assert!(!repeats(method, pod, json!({"metadata": {"name": "a"}})));
        }
        let step = |op: &str| json!([{"op": op, "path": "/metadata/resourceVersion", "value": "5"}]);
        assert!(repeats(Method::PATCH, pod, step("test")));
        assert!(!repeats(Method::PATCH, pod, step("replace")));
        assert!(repeats(Method::DELETE, pod, json!({"preconditions": {"uid": "u"}})));
        assert!(repeats(Method::DELETE, pod, json!({"preconditions": {"resourceVersion": "5"}})));
        assert!(!repeats(Method::DELETE, pod, json!({"kind": "DeleteOptions"})));
    }

    #[test]
    fn of_creations_only_tokens_and_reviews_are_repeated() {
        let create = |path: &str| repeats(Method::POST, path, json!({}));
        assert!(create("/api/v1/namespaces/d/serviceaccounts/a/token"));
        assert!(create("/apis/authentication.k8s.io/v1/tokenreviews?dryRun=All"));
        assert!(create("/apis/authorization.k8s.io/v1/subjectaccessreviews"));
        assert!(!create("/api/v1/namespaces/d/serviceaccounts"));
        assert!(!create("/api/v1/namespaces/d/pods/token/eviction"));
    }

    #[test]
    fn an_unavailable_aggregated_server_is_no_failure_of_the_api_server() {
        assert!(is_out_of_service(&Status::unavailable("the store is shut down")));
        assert!(!is_out_of_service(&crate::net::response::error_status(503, b"service unavailable\n")));
        assert!(!is_out_of_service(&Status::too_many_requests("later", 1)));
    }
}
