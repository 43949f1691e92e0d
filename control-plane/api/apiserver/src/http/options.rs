//! Parses request options from queries and bodies.

use http::HeaderMap;
use http::header::USER_AGENT;
use serde_json::Value;
use skep_api::Resource;
use skep_api::schema::FieldValidation;
use skep_client::{DeleteOptions, Propagation};
use skep_object::{FieldError, GroupVersionKind, Status, duration};
use skep_registry::registry::{ListQuery, ReadVersion, Token, WatchQuery, WatchStart};
use skep_registry::request::{RequestInfo, is_true, param, params};
use skep_registry::selection::Selection;
use std::time::Duration;

/// Maximum length of a field manager, in bytes.
const MAX_MANAGER: usize = 128;
const NOT_OLDER: &str = "NotOlderThan";
const EXACT: &str = "Exact";
/// Minimum duration of a watch without a requested timeout, in seconds; the maximum is twice as long.
const WATCH_SECONDS: u64 = 1800;

fn invalid_options(kind: &'static str, errors: &[FieldError]) -> Status {
    Status::invalid(&GroupVersionKind::new("meta.k8s.io", "v1", kind), "", errors)
}

/// Parses a numeric parameter.
fn number(query: &str, name: &str) -> Result<Option<i64>, Status> {
    match param(query, name).filter(|text| !text.is_empty()) {
        None => Ok(None),
        Some(text) => text
            .parse()
            .map(Some)
            .map_err(|_| Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: invalid syntax"))),
    }
}

/// Error message for an invalid resource version.
fn no_revision(text: &str) -> String {
    format!("resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax")
}

/// The resource version of a list.
fn revision(text: &str) -> Result<u64, Status> {
    text.parse().map_err(|_| Status::bad_request(format!("invalid resource version: {}", no_revision(text))))
}

/// Parses the resource version of a watch or a get, whose error upstream's watch cache returns in another form.
fn cached_revision(text: &str) -> Result<u64, Status> {
    text.parse()
        .map_err(|_| Status { code: 500, ..Status::new(skep_object::Reason::Unknown, no_revision(text)) })
}

/// The timeout of a request: as requested, but at most the server's.
pub(crate) fn deadline(query: &str, longest: Duration) -> Result<Duration, Status> {
    let text = param(query, "timeout").unwrap_or_default();
    if text.is_empty() {
        return Ok(longest);
    }
    let requested = duration::parse(&text).map_err(|why| {
        Status::bad_request(format!("invalid timeout specified in the request URL - {why}"))
    })?;
    Ok(if requested.is_zero() { longest } else { requested.min(longest) })
}

fn selection(row: &Resource, query: &str) -> Result<Selection, Status> {
    let text = |name| param(query, name).unwrap_or_default();
    Selection::parse(row, &text("labelSelector"), &text("fieldSelector"))
}

/// Parses the options of a list.
pub(crate) fn list(row: &Resource, info: &RequestInfo, query: &str) -> Result<ListQuery, Status> {
    let text = |name| param(query, name).unwrap_or_default();
    let (version, matching, token) =
        (text("resourceVersion"), text("resourceVersionMatch"), text("continue"));
    let mut errors = Vec::new();
    if !matching.is_empty() {
        let path = "resourceVersionMatch";
        if version.is_empty() {
            let why = "resourceVersionMatch is forbidden unless resourceVersion is provided";
            errors.push(FieldError::forbidden(path, why));
        }
        if !token.is_empty() {
            let why = "resourceVersionMatch is forbidden when continue is provided";
            errors.push(FieldError::forbidden(path, why));
        }
        if matching != NOT_OLDER && matching != EXACT {
            errors.push(FieldError::not_supported(path, matching.clone().into(), &[EXACT, NOT_OLDER, ""]));
        }
        if matching == EXACT && version == "0" {
            let why = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            errors.push(FieldError::forbidden(path, why));
        }
    }
    if param(query, "sendInitialEvents").is_some() {
        let why = "sendInitialEvents is forbidden for list";
        errors.push(FieldError::forbidden("sendInitialEvents", why));
    }
    if !errors.is_empty() {
        return Err(invalid_options("ListOptions", &errors));
    }
    number(query, "timeoutSeconds")?;
    let mut limit = usize::try_from(number(query, "limit")?.unwrap_or(0)).unwrap_or(0);
    let token = if token.is_empty() { None } else { Some(Token::decode(&token)?) };
    if token.is_some() && !matches!(version.as_str(), "" | "0") {
        return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
    }
    let read_version = match (version.as_str(), matching.as_str()) {
        ("", _) => ReadVersion::Latest,
        ("0", _) => {
            // As in upstream's watch cache, a read from the cache ignores the limit.
            if token.is_none() {
                limit = 0;
            }
            ReadVersion::Cached
        }
        (text, EXACT) => ReadVersion::Exact(revision(text)?),
        (text, "") if limit > 0 => ReadVersion::Exact(revision(text)?),
        (text, _) => ReadVersion::NotOlderThan(revision(text)?),
    };
    Ok(ListQuery {
        namespace: info.namespace.clone(),
        selection: selection(row, query)?,
        read_version,
        limit,
        token,
    })
}

/// A random default timeout of 30 to 60 minutes, so that clients do not reconnect at the same time.
pub(crate) fn watch_timeout() -> Duration {
    let random = uuid::Uuid::new_v4().as_u128() as u64;
    Duration::from_secs(WATCH_SECONDS + random % WATCH_SECONDS)
}

/// Parses the options of a watch.
pub(crate) fn watch(row: &Resource, info: &RequestInfo, query: &str) -> Result<WatchQuery, Status> {
    let text = |name| param(query, name).unwrap_or_default();
    let (version, matching) = (text("resourceVersion"), text("resourceVersionMatch"));
    let initial = param(query, "sendInitialEvents").map(|v| is_true(&v));
    let bookmarks = param(query, "allowWatchBookmarks").is_some_and(|v| is_true(&v));
    let path = "resourceVersionMatch";
    let mut errors = Vec::new();
    if initial.is_some() && matching != NOT_OLDER {
        let why = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        errors.push(FieldError::forbidden(path, why));
    }
    if !matching.is_empty() {
        if initial.is_none() {
            let why = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            errors.push(FieldError::forbidden(path, why));
        }
        if matching != NOT_OLDER {
            errors.push(FieldError::not_supported(path, matching.clone().into(), &[NOT_OLDER]));
        }
        if !text("continue").is_empty() {
            let why = "resourceVersionMatch is forbidden when continue is provided";
            errors.push(FieldError::forbidden(path, why));
        }
    }
    if !errors.is_empty() {
        return Err(invalid_options("ListOptions", &errors));
    }
    // As upstream, a watch that begins with the current state is a streaming list.
    let initial = initial.or_else(|| matches!(version.as_str(), "" | "0").then_some(true));
    let begin = match (version.as_str(), initial) {
        ("" | "0", Some(false)) => WatchStart::Now,
        ("", _) => WatchStart::Latest,
        ("0", _) => WatchStart::Cached,
        (text, Some(true)) => WatchStart::NotOlderThan(cached_revision(text)?),
        (text, _) => WatchStart::After(cached_revision(text)?),
    };
    number(query, "limit")?;
    let timeout = match u64::try_from(number(query, "timeoutSeconds")?.unwrap_or(0)) {
        Ok(0) | Err(_) => watch_timeout(),
        Ok(seconds) => Duration::from_secs(seconds.min(24 * 3600)),
    };
    let mut selection = selection(row, query)?;
    // The deprecated path `/watch/…/NAME` watches one object.
    if !info.name.is_empty() {
        selection = selection.named(&info.name);
    }
    Ok(WatchQuery {
        namespace: info.namespace.clone(),
        selection,
        begin,
        mark_initial_end: initial == Some(true) && bookmarks,
        bookmarks,
        timeout,
    })
}

/// Parses the resource version of a get; 400 if the client expects an export, which Kubernetes no longer has.
pub(crate) fn read_version(query: &str) -> Result<ReadVersion, Status> {
    if param(query, "export").is_some_and(|value| is_true(&value)) {
        let why = "the export parameter, deprecated since v1.14, is no longer supported";
        return Err(Status::bad_request(why));
    }
    match param(query, "resourceVersion").unwrap_or_default().as_str() {
        "" => Ok(ReadVersion::Latest),
        "0" => Ok(ReadVersion::Cached),
        text => Ok(ReadVersion::NotOlderThan(cached_revision(text)?)),
    }
}

/// Parses `dryRun`; `kind` is the options kind, for error messages.
pub(crate) fn dry_run(query: &str, kind: &'static str) -> Result<bool, Status> {
    check_dry_run(&params(query, "dryRun"), kind)
}

fn check_dry_run(values: &[String], kind: &'static str) -> Result<bool, Status> {
    match values.iter().find(|v| *v != "All" && !v.is_empty()) {
        Some(_) => {
            let error = FieldError::not_supported("dryRun", values.into(), &["All"]);
            Err(invalid_options(kind, &[error]))
        }
        None => Ok(values.iter().any(|v| v == "All")),
    }
}

/// The name of the program in a user agent, cut to the length of a field manager.
fn program(agent: &[u8]) -> String {
    let agent = String::from_utf8_lossy(agent);
    let mut name = String::new();
    for c in agent.chars().take_while(|c| *c != '/').filter(|c| !c.is_control()) {
        if name.len() + c.len_utf8() > MAX_MANAGER {
            break;
        }
        name.push(c);
    }
    name
}

/// The field manager, by default the first part of the user agent.
pub(crate) fn manager(query: &str, headers: &HeaderMap, kind: &'static str) -> Result<String, Status> {
    let given = param(query, "fieldManager").unwrap_or_default();
    if given.is_empty() {
        return Ok(headers.get(USER_AGENT).map(|agent| program(agent.as_bytes())).unwrap_or_default());
    }
    if given.len() > MAX_MANAGER {
        return Err(invalid_options(kind, &[FieldError::too_long("fieldManager", MAX_MANAGER)]));
    }
    match given.char_indices().find(|(_, c)| c.is_control()) {
        Some((at, c)) => {
            let why = format!("invalid character U+{:04X} (at position {at})", u32::from(c));
            Err(invalid_options(kind, &[FieldError::invalid("fieldManager", given.into(), why)]))
        }
        None => Ok(given),
    }
}

/// Parses `force`, which only apply supports. An apply must also specify its field manager.
pub(crate) fn force(query: &str, applies: bool) -> Result<bool, Status> {
    let force = param(query, "force");
    if applies && param(query, "fieldManager").is_none_or(|name| name.is_empty()) {
        return Err(no_manager());
    }
    if !applies && force.is_some() {
        let error = FieldError::forbidden("force", "may not be specified for non-apply patch");
        return Err(invalid_options("PatchOptions", &[error]));
    }
    Ok(force.is_some_and(|v| is_true(&v)))
}

/// The error for an apply without a field manager.
pub(crate) fn no_manager() -> Status {
    let error = FieldError::required("fieldManager", "is required for apply patch");
    invalid_options("PatchOptions", &[error])
}

/// Parses `fieldValidation`.
pub(crate) fn field_validation(query: &str, kind: &'static str) -> Result<FieldValidation, Status> {
    let text = param(query, "fieldValidation").unwrap_or_default();
    FieldValidation::parse(&text).ok_or_else(|| {
        let known = ["", "Ignore", "Strict", "Warn"];
        let error = FieldError::not_supported("fieldValidation", text.clone().into(), &known);
        invalid_options(kind, &[error])
    })
}

/// What a client asks for by a deletion.
pub(crate) struct Deletion {
    /// The options.
    pub(crate) options: DeleteOptions,
    /// Whether the deprecated `orphanDependents: false` asks for the deletion of dependents. Upstream answers 202 to such clients if
    /// the object still exists, and 200 to all others.
    pub(crate) cascades: bool,
}

/// The options of a deletion as they were sent.
struct SentDeletion {
    /// Those that need no check.
    options: DeleteOptions,
    policy: Option<String>,
    orphan: Option<bool>,
    dry_run: Vec<String>,
}

/// Parses the options of a deletion. As upstream, those in the query only count if there is no body.
pub(crate) fn delete(query: &str, body: Option<&Value>) -> Result<Deletion, Status> {
    let sent = match body {
        Some(body) => SentDeletion::from_body(body)?,
        None => SentDeletion::from_query(query)?,
    };
    sent.check()
}

impl SentDeletion {
    fn from_query(query: &str) -> Result<Self, Status> {
        let grace_period_seconds = number(query, "gracePeriodSeconds")?;
        Ok(SentDeletion {
            options: DeleteOptions { grace_period_seconds, ..DeleteOptions::default() },
            policy: param(query, "propagationPolicy"),
            orphan: param(query, "orphanDependents").map(|value| is_true(&value)),
            dry_run: params(query, "dryRun"),
        })
    }

    fn from_body(body: &Value) -> Result<Self, Status> {
        let wrong = |field: &str| {
            Status::bad_request(format!(
                "DeleteOptions in version \"v1\" cannot be handled: {field} has the wrong type"
            ))
        };
        let map = body.as_object().ok_or_else(|| wrong("the body"))?;
        if !matches!(map.get("kind").and_then(Value::as_str), None | Some("" | "DeleteOptions")) {
            return Err(Status::bad_request("the body of a deletion must be a DeleteOptions object"));
        }
        let text = |value: Option<&Value>, field: &str| match value {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone())),
            Some(_) => Err(wrong(field)),
        };
        let get = |key: &str| map.get(key).filter(|value| !value.is_null());
        let condition = |key: &str| text(get("preconditions").and_then(|all| all.get(key)), "preconditions");
        let grace =
            get("gracePeriodSeconds").map(|value| value.as_i64().ok_or_else(|| wrong("gracePeriodSeconds")));
        let orphan =
            get("orphanDependents").map(|value| value.as_bool().ok_or_else(|| wrong("orphanDependents")));
        let dry_run = get("dryRun").map(|values| values.as_array().ok_or_else(|| wrong("dryRun")));
        let dry_run = dry_run.transpose()?.map(Vec::as_slice).unwrap_or_default();
        Ok(SentDeletion {
            options: DeleteOptions {
                grace_period_seconds: grace.transpose()?,
                uid: condition("uid")?,
                revision: condition("resourceVersion")?.map(|text| revision(&text)).transpose()?,
                ..DeleteOptions::default()
            },
            policy: text(get("propagationPolicy"), "propagationPolicy")?,
            orphan: orphan.transpose()?,
            dry_run: dry_run.iter().map(|value| value.as_str().unwrap_or("?").to_owned()).collect(),
        })
    }

    fn check(self) -> Result<Deletion, Status> {
        let SentDeletion { options, policy, orphan, dry_run } = self;
        let invalid = |error: FieldError| invalid_options("DeleteOptions", &[error]);
        let propagation = match (policy, orphan) {
            (None, None) => None,
            (None, Some(true)) => Some(Propagation::Orphan),
            (None, Some(false)) => Some(Propagation::Background),
            (Some(text), None) => Some(Propagation::parse(&text).ok_or_else(|| {
                let known = ["Foreground", "Background", "Orphan", "nil"];
                invalid(FieldError::not_supported("propagationPolicy", text.as_str().into(), &known))
            })?),
            (Some(text), Some(_)) => {
                let why = "orphanDependents and deletionPropagation cannot be both set";
                return Err(invalid(FieldError::invalid("propagationPolicy", text.into(), why)));
            }
        };
        let dry_run = check_dry_run(&dry_run, "DeleteOptions")?;
        let options = DeleteOptions { propagation, dry_run, ..options };
        Ok(Deletion { options, cascades: orphan == Some(false) })
    }
}

#[cfg(test)]
mod tests {
    use super::program;

    #[test]
    fn program_of_a_user_agent_fits_into_a_field_manager() {
        assert_eq!(program(b"kube\x07ctl/v1.36.0 (linux/amd64)"), "kubectl");
        let long = format!("a{}/1", "ä".repeat(100));
        assert_eq!(program(long.as_bytes()), format!("a{}", "ä".repeat(63)));
    }
}
