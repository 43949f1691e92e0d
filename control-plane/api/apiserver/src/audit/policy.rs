//! The audit policy: which requests are recorded, and how much of them. [`read`](super::read) decodes it. Pure: no clock or I/O.

use skep_registry::request::{RequestInfo, UserInfo};

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// Nothing.
    #[default]
    None,
    /// Who did what, when and with which result.
    Metadata,
    /// Also the request body.
    Request,
    /// Also the response body.
    RequestResponse,
}

impl Level {
    /// All levels, in ascending order.
    pub(crate) const ALL: [Level; 4] = [Level::None, Level::Metadata, Level::Request, Level::RequestResponse];

    /// The name in policies and events.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Level::None => "None",
            Level::Metadata => "Metadata",
            Level::Request => "Request",
            Level::RequestResponse => "RequestResponse",
        }
    }
}

/// The point in the handling of a request at which an event is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The user is known; nothing has been done yet.
    RequestReceived,
    /// The header of the response to a long-running request is sent, its body is not complete.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

impl Stage {
    /// All stages, in their order.
    pub(crate) const ALL: [Stage; 4] =
        [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic];

    /// The name in policies and events.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Stage::RequestReceived => "RequestReceived",
            Stage::ResponseStarted => "ResponseStarted",
            Stage::ResponseComplete => "ResponseComplete",
            Stage::Panic => "Panic",
        }
    }
}

/// A set of stages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stages(u8);

impl Stages {
    /// Adds a stage.
    pub(crate) fn insert(&mut self, stage: Stage) {
        self.0 |= 1 << stage as u8;
    }

    /// Whether the set has a stage.
    pub(crate) fn contains(self, stage: Stage) -> bool {
        self.0 & (1 << stage as u8) != 0
    }

    /// The stages of both sets.
    #[must_use]
    pub(crate) fn union(self, other: Stages) -> Stages {
        Stages(self.0 | other.0)
    }
}

/// What is recorded of one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The level.
    pub(crate) level: Level,
    /// Stages without an event.
    pub(crate) omit_stages: Stages,
    /// Whether bodies are recorded without `metadata.managedFields`.
    pub(crate) omit_managed_fields: bool,
}

/// Resources of one API group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupResources {
    /// API group; `*` for all.
    pub(super) group: String,
    /// `pods`, `pods/log`, `pods/*`, `*/scale` or `*`; empty for all.
    pub(super) resources: Vec<String>,
    /// Names of objects; empty for all.
    pub(super) names: Vec<String>,
}

/// A rule. Each list restricts it unless it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) extent: Extent,
    pub(super) users: Vec<String>,
    pub(super) groups: Vec<String>,
    pub(super) verbs: Vec<String>,
    pub(super) resources: Vec<GroupResources>,
    pub(super) namespaces: Vec<String>,
    pub(super) paths: Vec<String>,
}

/// An audit policy (`audit.k8s.io/v1` `Policy`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(super) rules: Vec<Rule>,
}

impl Policy {
    /// What is recorded of a request: the first matching rule decides, and without one nothing is recorded. The user is unknown
    /// when authentication has failed.
    pub(crate) fn extent(&self, user: Option<&UserInfo>, info: &RequestInfo) -> Extent {
        self.rules.iter().find(|rule| rule.matches(user, info)).map(|rule| rule.extent).unwrap_or_default()
    }
}

fn has(list: &[String], text: &str) -> bool {
    list.iter().any(|entry| entry == text)
}

impl Rule {
    fn matches(&self, user: Option<&UserInfo>, info: &RequestInfo) -> bool {
        let is_user = self.users.is_empty() || user.is_some_and(|user| has(&self.users, &user.name));
        let is_member = self.groups.is_empty()
            || user.is_some_and(|user| user.groups.iter().any(|group| has(&self.groups, group)));
        if !is_user || !is_member || !(self.verbs.is_empty() || has(&self.verbs, &info.verb)) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return info.is_resource
                && (self.namespaces.is_empty() || has(&self.namespaces, &info.namespace))
                && (self.resources.is_empty() || self.resources.iter().any(|entry| entry.matches(info)));
        }
        self.paths.is_empty()
            || !info.is_resource && self.paths.iter().any(|path| path_matches(path, &info.path))
    }
}

impl GroupResources {
    fn matches(&self, info: &RequestInfo) -> bool {
        if self.group != "*" && self.group != info.group {
            return false;
        }
        if self.resources.is_empty() {
            return true;
        }
        (self.names.is_empty() || has(&self.names, &info.name))
            && self.resources.iter().any(|pattern| resource_matches(pattern, info))
    }
}

fn resource_matches(pattern: &str, info: &RequestInfo) -> bool {
    match pattern.split_once('/') {
        None => pattern == "*" || info.subresource.is_empty() && pattern == info.resource,
        // As upstream, `pods/*` includes the pods themselves.
        Some((resource, "*")) => resource == info.resource,
        Some((resource, subresource)) => {
            !info.subresource.is_empty()
                && subresource == info.subresource
                && (resource == "*" || resource == info.resource)
        }
    }
}

fn path_matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => pattern == path,
    }
}
