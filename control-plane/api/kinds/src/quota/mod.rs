//! ResourceQuotas. What objects use of them is in [`skep_object::quota`], which the server and its controllers share.

#[cfg(test)]
mod tests;

use super::columns::{AGE, Field, NAME, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::budget::MAX_MESSAGES;
use skep_object::validation::resources::{amount, is_quota_resource, quantity, resource_name};
use skep_object::validation::{At, Errors, IMMUTABLE};
use std::collections::{BTreeMap, BTreeSet};

/// ResourceQuotas.
#[derive(Debug, Default)]
pub struct ResourceQuota;

const SCOPES: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
/// Scopes that a selector can only test for existence.
const PLAIN: &[&str] =
    &["BestEffort", "CrossNamespacePodAffinity", "NotBestEffort", "NotTerminating", "Terminating"];
/// Scopes that exclude each other.
const CONFLICTS: &[[&str; 2]] = &[["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];

/// Validates the names and quantities in `hard` or `used`.
fn check_amounts(errors: &mut Errors, map: &At<'_, '_>) {
    for (name, value) in map.entries() {
        resource_name(errors, &value, name);
        if !is_quota_resource(name) {
            let why = "must be a standard resource for quota";
            errors.push(FieldError::invalid(value.path(), name.into(), why));
        }
        amount(errors, &value, name);
    }
}

/// Whether a scope applies to a resource.
fn fits(scope: &str, resource: &str) -> bool {
    let compute = ["cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"]
        .contains(&resource);
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => matches!(resource, "persistentvolumeclaims" | "requests.storage"),
        _ if SCOPES.contains(&scope) => resource == "pods" || compute,
        _ => true,
    }
}

/// Number of the quota's resources that a scope does not apply to. Invalid names are reported elsewhere.
fn misfits<'v>(known: &mut BTreeMap<&'v str, usize>, hard: &At<'_, '_>, scope: &'v str) -> usize {
    if !SCOPES.contains(&scope) {
        return 0;
    }
    // Object counts and extended resources are not standard resources.
    let is_misfit = |name: &str| !name.contains('/') && is_quota_resource(name) && !fits(scope, name);
    let count = || hard.entries().filter(|(name, _)| is_misfit(name)).take(MAX_MESSAGES + 1).count();
    *known.entry(scope).or_insert_with(count)
}

fn check_scopes(errors: &mut Errors, spec: &At<'_, '_>) {
    let (scopes, hard) = (spec.get("scopes"), spec.get("hard"));
    let mut known = BTreeMap::new();
    for scope in scopes.texts() {
        if !SCOPES.contains(&scope) {
            errors.invalid(&scopes, "unsupported scope");
        }
        for _ in 0..misfits(&mut known, &hard, scope) {
            errors.invalid(&scopes, "unsupported scope applied to resource");
        }
    }
    let all: BTreeSet<&str> = scopes.texts().collect();
    for _ in CONFLICTS.iter().filter(|pair| pair.iter().all(|scope| all.contains(scope))) {
        errors.invalid(&scopes, "conflicting scopes");
    }
}

fn check_selector(errors: &mut Errors, spec: &At<'_, '_>) {
    let (selector, hard) = (spec.get("scopeSelector"), spec.get("hard"));
    let expressions = selector.get("matchExpressions");
    let (mut all, mut known) = (BTreeSet::new(), BTreeMap::new());
    for requirement in expressions.items() {
        let (scope, operator, values) =
            (requirement.get("scopeName"), requirement.get("operator"), requirement.get("values"));
        // Upstream reports the list, not its entry.
        let mut invalid = |field: &'static str, value: Value, why: &str| {
            errors.push(FieldError::invalid(expressions.get(field).path(), value, why));
        };
        if !SCOPES.contains(&scope.text()) {
            invalid("scopeName", scope.json(), "unsupported scope");
        }
        if PLAIN.contains(&scope.text()) && operator.text() != "Exists" {
            invalid(
                "operator",
                operator.json(),
                "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, \
                 ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity",
            );
        }
        match (operator.text(), values.is_empty()) {
            ("In" | "NotIn", true) => {
                let why = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                errors.push(FieldError::required(expressions.get("values").path(), why));
            }
            ("Exists" | "DoesNotExist", false) => {
                let why = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
                invalid("values", values.json(), why);
            }
            ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
            _ => invalid("operator", operator.json(), "not a valid selector operator"),
        }
        for _ in 0..misfits(&mut known, &hard, scope.text()) {
            let why = "unsupported scope applied to resource";
            errors.add(|| FieldError::invalid(expressions.path(), selector.shown(), why));
        }
        all.insert(scope.text());
    }
    for _ in CONFLICTS.iter().filter(|pair| pair.iter().all(|scope| all.contains(scope))) {
        let why = "conflicting scopes";
        errors.push(FieldError::invalid(expressions.path(), spec.get("scopes").json(), why));
    }
}

fn check_status(errors: &mut Errors, object: &Value) {
    let root = At::root(object);
    let status = root.get("status");
    for field in ["hard", "used"] {
        check_amounts(errors, &status.get(field));
    }
}

impl Strategy for ResourceQuota {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        check_amounts(&mut errors, &spec.get("hard"));
        check_scopes(&mut errors, &spec);
        check_selector(&mut errors, &spec);
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let (new, old) = (new.get("spec"), old.get("spec"));
        let (scopes, before) = (new.get("scopes"), old.get("scopes"));
        if scopes.texts().collect::<BTreeSet<_>>() != before.texts().collect::<BTreeSet<_>>() {
            errors.invalid(&scopes, IMMUTABLE);
        }
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        check_status(&mut errors, new);
        errors.done()
    }

    /// Warns about a new quota that allows more requests than limits.
    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let Some(hard) = new.pointer("/spec/hard").filter(|_| old.is_none()) else { return Vec::new() };
        let find = |key: String| quantity(hard.get(&key)).map(|most| (key, most));
        let exceeding = |resource: &str| {
            let has_short_name = matches!(resource, "cpu" | "memory");
            let short = find(resource.to_owned()).filter(|_| has_short_name);
            let (requests, requested) = find(format!("requests.{resource}")).or(short)?;
            let (limits, limit) = find(format!("limits.{resource}"))?;
            (requested > limit).then(|| {
                format!("ResourceQuota {requests} ({requested}) should be less than {limits} ({limit})")
            })
        };
        ["cpu", "memory", "storage", "ephemeral-storage"].into_iter().filter_map(exceeding).collect()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string(
        "Request",
        "Used and allowed requests and object counts.",
        Field("status", |s| usage_cell(s, false)),
    ),
    string("Limit", "Used and allowed limits.", Field("status", |s| usage_cell(s, true))),
    AGE,
];

/// The used and the allowed amount of the limits, or of all other resources.
fn usage_cell(status: &At<'_, '_>, of_limits: bool) -> Value {
    let (used, hard) = (status.get("used"), status.get("hard"));
    let text = |value: Option<&Value>| {
        skep_object::validation::resources::quantity(value)
            .map_or("0".to_owned(), |amount| amount.to_string())
    };
    let chosen = hard.entries().filter(|(name, _)| name.starts_with("limits.") == of_limits);
    let shown =
        chosen.map(|(name, hard)| format!("{name}: {}/{}", text(used.key(name).value()), text(hard.value())));
    shown.collect::<Vec<_>>().join(", ").into()
}
