//! Paths, queries and bodies of requests.

use super::JSON;
use crate::{Collection, DeleteOptions, ListOptions, Request, WatchOptions, WriteOptions};
use http::Method;
use serde_json::{Value, json};
use std::borrow::Cow;

/// A [`Request`] in the terms of HTTP.
pub struct HttpRequest<'a> {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: String,
    /// The media type of the body.
    pub content_type: &'static str,
    /// The body; reads have none.
    pub body: Option<Cow<'a, Value>>,
}

impl<'a> HttpRequest<'a> {
    /// Puts the options of a request into the query or, for a deletion, into the body.
    pub fn of(request: &'a Request<'_>) -> Self {
        let (path, body) = match request {
            Request::Get(target) => (target.path(), None),
            Request::List(collection, options) => (list_path(collection, options), None),
            Request::Watch(collection, options) => (watch_path(collection, options), None),
            Request::Create(_, body, options)
            | Request::CreateSubresource(_, body, options)
            | Request::Update(_, body, options) => {
                (write_path(request.path(), options), Some(Cow::Borrowed(body)))
            }
            Request::Patch(target, patch, options) => {
                (write_path(target.path(), options), Some(Cow::Borrowed(patch.body())))
            }
            Request::Delete(target, options) => (target.path(), Some(Cow::Owned(delete_body(options)))),
            Request::DeleteCollection(collection, selectors, options) => {
                (list_path(collection, selectors), Some(Cow::Owned(delete_body(options))))
            }
        };
        let content_type =
            if let Request::Patch(_, patch, _) = request { patch.content_type() } else { JSON };
        HttpRequest { method: request.method(), path, content_type, body }
    }
}

/// Percent-encodes a query value, or a segment of a path.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(byte as char),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

/// Appends the query parameters that are not empty to a path.
fn with_query(path: &str, pairs: &[(&str, String)]) -> String {
    let query: Vec<String> =
        pairs.iter().filter(|(_, v)| !v.is_empty()).map(|(k, v)| format!("{k}={}", quote(v))).collect();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{}", query.join("&")) }
}

fn flag(name: &'static str, on: bool) -> (&'static str, String) {
    (name, if on { "true".into() } else { String::new() })
}

fn optional<T: ToString>(value: Option<T>) -> String {
    value.map(|v| v.to_string()).unwrap_or_default()
}

/// Path and query of a list, and of the deletion of a collection.
pub fn list_path(collection: &Collection, options: &ListOptions) -> String {
    let limit = if options.limit == 0 { String::new() } else { options.limit.to_string() };
    let pairs = [
        ("labelSelector", options.label_selector.clone()),
        ("fieldSelector", options.field_selector.clone()),
        ("limit", limit),
        ("continue", options.continue_token.clone().unwrap_or_default()),
        ("resourceVersion", optional(options.revision)),
        ("metricLabelSelector", options.metric_label_selector.clone()),
    ];
    with_query(&collection.path(), &pairs)
}

/// Path and query of a watch.
pub fn watch_path(collection: &Collection, options: &WatchOptions) -> String {
    let initial = options.send_initial_events;
    let pairs = [
        flag("watch", true),
        ("labelSelector", options.label_selector.clone()),
        ("fieldSelector", options.field_selector.clone()),
        ("resourceVersion", optional(options.revision)),
        flag("sendInitialEvents", initial),
        ("resourceVersionMatch", if initial { "NotOlderThan".into() } else { String::new() }),
        flag("allowWatchBookmarks", options.bookmarks || initial),
        ("timeoutSeconds", optional(options.timeout_seconds)),
    ];
    with_query(&collection.path(), &pairs)
}

/// The path of a write with the query for its options.
fn write_path(path: String, options: &WriteOptions) -> String {
    let pairs = [
        ("dryRun", if options.dry_run { "All".into() } else { String::new() }),
        ("fieldManager", options.field_manager.clone().unwrap_or_default()),
        flag("force", options.force),
    ];
    with_query(&path, &pairs)
}

/// The body of a deletion.
fn delete_body(options: &DeleteOptions) -> Value {
    let mut body = json!({"kind": "DeleteOptions", "apiVersion": "v1"});
    if let Some(seconds) = options.grace_period_seconds {
        body["gracePeriodSeconds"] = seconds.into();
    }
    if let Some(uid) = &options.uid {
        body["preconditions"]["uid"] = uid.as_str().into();
    }
    if let Some(revision) = options.revision {
        body["preconditions"]["resourceVersion"] = revision.to_string().into();
    }
    if let Some(policy) = options.propagation {
        body["propagationPolicy"] = policy.as_str().into();
    }
    if options.dry_run {
        body["dryRun"] = json!(["All"]);
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_values_are_percent_encoded() {
        let pods = Collection::core("pods").within("d");
        let options = ListOptions { limit: 5, ..ListOptions::labels("app in (a, b)") };
        assert_eq!(
            list_path(&pods, &options),
            "/api/v1/namespaces/d/pods?labelSelector=app%20in%20%28a%2C%20b%29&limit=5"
        );
        let metrics = Collection::of("custom.metrics.k8s.io", "v1beta2", "metrics/m").within("d");
        let options = ListOptions { metric_label_selector: "a=b".into(), ..ListOptions::default() };
        assert_eq!(
            list_path(&metrics, &options),
            "/apis/custom.metrics.k8s.io/v1beta2/namespaces/d/metrics/m?metricLabelSelector=a%3Db"
        );
        let watch = WatchOptions { revision: Some(7), bookmarks: true, ..WatchOptions::default() };
        assert_eq!(
            watch_path(&pods, &watch),
            "/api/v1/namespaces/d/pods?watch=true&resourceVersion=7&allowWatchBookmarks=true"
        );
        assert_eq!(write_path("/x".into(), &WriteOptions::default()), "/x");
    }

    #[test]
    fn delete_options_are_encoded() {
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: Some("u".into()),
            propagation: Some(crate::Propagation::Foreground),
            ..DeleteOptions::default()
        };
        assert_eq!(
            delete_body(&options),
            json!({"kind": "DeleteOptions", "apiVersion": "v1", "gracePeriodSeconds": 0,
                   "preconditions": {"uid": "u"}, "propagationPolicy": "Foreground"})
        );
    }
}
