//! How a write changes the quotas of its namespace.

use super::scope::scopes_match;
use super::usage::{is_ignored, missing_resources, tracks, usage};
use crate::device_claims::GROUP;
use crate::group::GroupResource;
use crate::json::text;
use crate::pod::amounts::{Amounts, add, amounts};
use crate::quantity::Quantity;
use serde_json::{Map, Value};
use std::borrow::Borrow;

/// A write.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The object's resource.
    pub resource: &'a GroupResource,
    /// The subresource, or empty.
    pub subresource: &'a str,
    /// The old object; `None` for a create.
    pub old: Option<&'a Value>,
    /// The new object; `None` for a delete.
    pub new: Option<&'a Value>,
    /// The [usage of a new claim](super::devices) as extended resources.
    pub extended: &'a Amounts,
    /// The current time.
    pub now: jiff::Timestamp,
}

/// A quota whose usage changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Charged {
    /// Its index in the list of quotas.
    pub index: usize,
    /// The updated quota.
    pub quota: Value,
}

/// Why a write is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Containers lack requests or limits that the quota counts.
    #[error("failed quota: {quota}: must specify {what}")]
    MissingResources {
        /// Name of the quota.
        quota: String,
        /// Resources, each with the containers that lack it.
        what: String,
    },
    /// The quota's usage has not been computed yet.
    #[error("status unknown for quota: {quota}, resources: {resources}")]
    Unknown {
        /// Name of the quota.
        quota: String,
        /// Resource names, separated by commas.
        resources: String,
    },
    /// The write exceeds the quota.
    #[error("exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {limited}")]
    Exceeded {
        /// Name of the quota.
        quota: String,
        /// The requested quantities that exceed it.
        requested: String,
        /// Their current usage.
        used: String,
        /// Their limits.
        limited: String,
    },
}

/// Names in the quota's status that apply to the resource.
fn tracked(quota: &Value, resource: &GroupResource) -> Vec<String> {
    let hard = quota.pointer("/status/hard").and_then(Value::as_object);
    hard.into_iter().flat_map(Map::keys).filter(|name| tracks(resource, name)).cloned().collect()
}

impl Change<'_> {
    /// Whether the quota must permit the write, as it may increase usage: the operations that upstream's evaluators handle.
    /// Decreases are always applied.
    fn may_refuse(&self) -> bool {
        let core = if self.resource.group.is_empty() { self.resource.resource.as_ref() } else { "" };
        match (self.old, self.new) {
            (_, None) => false,
            (None, Some(_)) => self.subresource.is_empty(),
            (Some(old), Some(new)) => match (core, self.subresource) {
                ("pods", "") => {
                    let deadline = |pod: &Value| {
                        pod.pointer("/spec/activeDeadlineSeconds").is_some_and(|d| !d.is_null())
                    };
                    deadline(old) != deadline(new)
                }
                ("pods", "resize") => true,
                ("services" | "persistentvolumeclaims", "") => true,
                _ => false,
            },
        }
    }
}

/// The quotas whose usage a write changes, or why it is rejected. Each quota is a stored object.
pub fn charge(quotas: &[Value], change: &Change<'_>) -> Result<Vec<Charged>, Refusal> {
    let mut charged = Vec::new();
    if is_ignored(change.resource) {
        return Ok(charged);
    }
    let strict = change.may_refuse();
    for (index, quota) in quotas.iter().enumerate() {
        let names = tracked(quota, change.resource);
        let in_scope = |object: &&Value| scopes_match(quota, change.resource, object);
        let (old, new) = (change.old.filter(in_scope), change.new.filter(in_scope));
        if names.is_empty() || (old.is_none() && new.is_none()) {
            continue;
        }
        if let Some(new) = new.filter(|_| strict) {
            check_preconditions(quota, &names, change, new)?;
        }
        let usage_of = |object: Option<&Value>| {
            object.map(|o| usage(change.resource, o, change.now)).unwrap_or_default()
        };
        let mut after = usage_of(new);
        add(&mut after, change.extended);
        if let Some(quota) = apply(quota, &names, &usage_of(old), &after, strict)? {
            charged.push(Charged { index, quota });
        }
    }
    Ok(charged)
}

/// Rejects pods without the requests and limits that the quota counts, and writes before the quota's usage is known.
fn check_preconditions(
    quota: &Value,
    names: &[String],
    change: &Change<'_>,
    new: &Value,
) -> Result<(), Refusal> {
    let name = || text(quota, "/metadata/name").to_owned();
    if change.resource.group.is_empty() && change.resource.resource == "pods" {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let missing = missing_resources(new, &names);
        if !missing.is_empty() {
            let each =
                |(name, containers): &(String, Vec<String>)| format!("{name} for: {}", containers.join(","));
            let what = missing.iter().map(each).collect::<Vec<_>>().join("; ");
            return Err(Refusal::MissingResources { quota: name(), what });
        }
    }
    let used = quota.pointer("/status/used").and_then(Value::as_object);
    if names.iter().any(|name| !used.is_some_and(|used| used.contains_key(name))) {
        return Err(Refusal::Unknown { quota: name(), resources: names.join(",") });
    }
    Ok(())
}

/// Adds the difference between two usages to the quota; `None` if the quota does not change.
fn apply(
    quota: &Value,
    names: &[String],
    before: &Amounts,
    after: &Amounts,
    strict: bool,
) -> Result<Option<Value>, Refusal> {
    let hard = amounts(quota.pointer("/status/hard"));
    let used = amounts(quota.pointer("/status/used"));
    let mut new_used = used.clone();
    let (mut changed, mut exceeded) = (false, Vec::new());
    for name in names {
        let had = before.get(name).copied().unwrap_or(Quantity::ZERO);
        let has = after.get(name).copied().unwrap_or(Quantity::ZERO);
        if had == has {
            continue;
        }
        let now_used = used.get(name).copied().unwrap_or(Quantity::ZERO);
        let (more, sum) = if has > had {
            let more = has.sub(&had);
            (Some(more), now_used.add(&more))
        } else {
            // Usage that was never counted is not subtracted.
            (None, now_used.sub(&had.sub(&has)).max(Quantity::ZERO))
        };
        let limit = hard.get(name).copied().unwrap_or(Quantity::ZERO);
        if let Some(more) = more.filter(|_| strict && sum > limit) {
            exceeded.push((name, more, now_used, limit));
        }
        changed |= sum != now_used || !used.contains_key(name);
        new_used.insert(name.clone(), sum);
    }
    if !exceeded.is_empty() {
        let list = |amount: fn(&(&String, Quantity, Quantity, Quantity)) -> Quantity| {
            exceeded.iter().map(|row| format!("{}={}", row.0, amount(row))).collect::<Vec<_>>().join(",")
        };
        return Err(Refusal::Exceeded {
            quota: text(quota, "/metadata/name").to_owned(),
            requested: list(|row| row.1),
            used: list(|row| row.2),
            limited: list(|row| row.3),
        });
    }
    if !changed {
        return Ok(None);
    }
    let mut quota = quota.clone();
    quota["status"]["used"] = to_json(&new_used);
    Ok(Some(quota))
}

fn to_json(amounts: &Amounts) -> Value {
    amounts
        .iter()
        .map(|(name, amount)| (name.clone(), amount.to_string().into()))
        .collect::<Map<_, _>>()
        .into()
}

/// The status that a quota should have, given all objects of its namespace: `hard` is copied from its spec, and `used` contains
/// the names in `hard` that apply to `known` resources. `extended` is the [usage of the claims](super::devices) as extended resources.
pub fn recount<'a, O: Borrow<Value>>(
    quota: &Value,
    known: &[GroupResource],
    objects: impl IntoIterator<Item = (&'a GroupResource, O)>,
    extended: &Amounts,
    now: jiff::Timestamp,
) -> Value {
    let hard = amounts(quota.pointer("/spec/hard"));
    let mut sum = Amounts::new();
    if scopes_match(quota, &GroupResource::new(GROUP, "resourceclaims"), &Value::Null) {
        add(&mut sum, extended);
    }
    for (resource, object) in objects {
        let object: &Value = object.borrow();
        if !is_ignored(resource) && scopes_match(quota, resource, object) {
            add(&mut sum, &usage(resource, object, now));
        }
    }
    let counted =
        |name: &&String| known.iter().any(|resource| !is_ignored(resource) && tracks(resource, name));
    let used = hard
        .keys()
        .filter(counted)
        .map(|name| (name.clone(), sum.get(name).copied().unwrap_or(Quantity::ZERO)));
    serde_json::json!({"hard": to_json(&hard), "used": to_json(&used.collect())})
}
