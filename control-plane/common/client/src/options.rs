//! Options of requests.

use serde_json::Value;

/// Options of a list request.
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// Label selector, as text.
    pub label_selector: String,
    /// Field selector, as text.
    pub field_selector: String,
    /// Maximum number of objects in a page; 0 for all.
    pub limit: usize,
    /// The continue token of the previous page.
    pub continue_token: Option<String>,
    /// Minimum revision; none for the latest state, 0 for any cached state.
    pub revision: Option<u64>,
    /// Selector for the labels of metrics, as text; only for `custom.metrics.k8s.io`.
    pub metric_label_selector: String,
}

impl ListOptions {
    /// All objects whose labels match.
    pub fn labels(selector: impl Into<String>) -> Self {
        ListOptions { label_selector: selector.into(), ..ListOptions::default() }
    }

    /// All objects whose fields match.
    pub fn fields(selector: impl Into<String>) -> Self {
        ListOptions { field_selector: selector.into(), ..ListOptions::default() }
    }
}

/// Options of a watch request.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// Label selector, as text.
    pub label_selector: String,
    /// Field selector, as text.
    pub field_selector: String,
    /// Events after this revision; none starts with the current state.
    pub revision: Option<u64>,
    /// Start with the current state as `ADDED` events followed by a bookmark (streaming list, KEP-3157).
    pub send_initial_events: bool,
    /// Request bookmarks.
    pub bookmarks: bool,
    /// End the watch after this many seconds.
    pub timeout_seconds: Option<u32>,
}

/// Options of a write request.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// Do everything except storing the result.
    pub dry_run: bool,
    /// The field manager in `managedFields`.
    pub field_manager: Option<String>,
    /// Server-side apply: take over fields that other managers own.
    pub force: bool,
}

/// A patch in one of the API's formats.
#[derive(Clone, Debug)]
pub enum Patch {
    /// RFC 6902.
    Json(Value),
    /// RFC 7386.
    Merge(Value),
    /// Strategic merge patch.
    Strategic(Value),
    /// Server-side apply.
    Apply(Value),
}

impl Patch {
    /// The media type of the body.
    pub fn content_type(&self) -> &'static str {
        match self {
            Patch::Json(_) => "application/json-patch+json",
            Patch::Merge(_) => "application/merge-patch+json",
            Patch::Strategic(_) => "application/strategic-merge-patch+json",
            Patch::Apply(_) => "application/apply-patch+yaml",
        }
    }

    /// The body.
    pub fn body(&self) -> &Value {
        match self {
            Patch::Json(body) | Patch::Merge(body) | Patch::Strategic(body) | Patch::Apply(body) => body,
        }
    }
}

/// What happens to the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// They are kept, without the owner reference.
    Orphan,
    /// They are deleted after the owner.
    Background,
    /// They are deleted before the owner.
    Foreground,
}

impl Propagation {
    /// The wire name.
    pub fn as_str(self) -> &'static str {
        match self {
            Propagation::Orphan => "Orphan",
            Propagation::Background => "Background",
            Propagation::Foreground => "Foreground",
        }
    }

    /// The policy of a wire name.
    pub fn parse(text: &str) -> Option<Self> {
        [Propagation::Orphan, Propagation::Background, Propagation::Foreground]
            .into_iter()
            .find(|p| p.as_str() == text)
    }
}

/// Options of a delete request.
#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    /// Grace period in seconds; none for the object's default.
    pub grace_period_seconds: Option<i64>,
    /// Precondition: the object has this UID.
    pub uid: Option<String>,
    /// Precondition: the object has this resource version.
    pub revision: Option<u64>,
    /// What happens to dependents; none for the kind's default.
    pub propagation: Option<Propagation>,
    /// Do everything except storing the result.
    pub dry_run: bool,
}
