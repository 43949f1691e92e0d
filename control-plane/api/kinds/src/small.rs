//! Kinds with few rules: ServiceAccount, Event, Lease, PriorityClass, and Binding.

use super::columns::{
    AGE, Field, Int, IsTrue, NAME, NAME_AND_AGE, Raw, Text, Timed, Whole, boolean, integer, string,
};
use serde_json::Value;
use skep_api::table::since;
use skep_api::{Column, Context, Strategy};
use skep_object::names::dns1123_subdomain;
use skep_object::validation::{At, Errors, text};
use skep_object::{FieldError, Path, json};

/// ServiceAccounts.
#[derive(Debug, Default)]
pub struct ServiceAccount;

/// Removes all fields except for the name from references to Secrets.
fn keep_only_secret_names(object: &mut Value) {
    let list = object.get_mut("secrets").and_then(Value::as_array_mut);
    for secret in list.into_iter().flatten().filter_map(Value::as_object_mut) {
        secret.retain(|key, _| key == "name");
    }
}

impl Strategy for ServiceAccount {
    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        keep_only_secret_names(object);
    }

    fn prepare_update(&self, new: &mut Value, _old: &Value) {
        keep_only_secret_names(new);
    }

    /// Only the write that adds the deprecated annotation gets a warning.
    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        const LIMITS_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
        let has = |account: &Value| skep_object::json::annotation(account, LIMITS_SECRETS).is_some();
        if !has(new) || old.is_some_and(has) {
            return Vec::new();
        }
        let why = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
        vec![format!("metadata.annotations[{LIMITS_SECRETS}]: {why}")]
    }

    fn columns(&self) -> &[Column] {
        NAME_AND_AGE
    }
}

/// `Binding`, created in a namespace by old clients; equivalent to `pods/binding`.
#[derive(Debug, Default)]
pub struct Binding;

impl Strategy for Binding {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        super::pod::validate_binding(object)
    }
}

/// Events of the core group.
#[derive(Debug, Default)]
pub struct Event;

/// Maximum length of a reason, action and reporting instance, and of a message, in events with `eventTime`.
const WORD_MAX: usize = 128;
const MESSAGE_MAX: usize = 1024;

impl Strategy for Event {
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        skep_object::names::path_segment(name, prefix)
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let namespace = root.get("metadata").get("namespace").text();
        let about = root.get("involvedObject");
        let object_namespace = about.get("namespace");
        let mismatch = |is_match: bool| {
            let why = "does not match event.namespace";
            (!is_match)
                .then(|| FieldError::invalid(object_namespace.path(), object_namespace.text().into(), why))
        };
        let cluster_scoped = object_namespace.text().is_empty();
        if root.get("eventTime").present() {
            errors.extend(mismatch(!cluster_scoped || matches!(namespace, "default" | "kube-system")));
            let reporter = root.get("reportingComponent");
            if reporter.text().is_empty() {
                errors.required(&reporter, "");
            }
            errors.text(&reporter, text::qualified_name(reporter.text()));
            for (field, most, needed) in [
                ("reportingInstance", WORD_MAX, true),
                ("action", WORD_MAX, true),
                ("reason", WORD_MAX, true),
                ("message", MESSAGE_MAX, false),
            ] {
                let at = root.get(field);
                if needed && at.text().is_empty() {
                    errors.required(&at, "");
                }
                if at.text().len() > most {
                    let why = format!("can have at most {most} characters");
                    errors.push(FieldError::invalid(at.path(), "".into(), why));
                }
            }
        } else if cluster_scoped {
            errors.extend(mismatch(matches!(namespace, "" | "default")));
        } else {
            errors.extend(mismatch(namespace == object_namespace.text()));
        }
        for message in dns1123_subdomain(namespace, false) {
            errors.push(FieldError::invalid(Path::new("namespace"), namespace.into(), message));
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        EVENT_COLUMNS
    }
}

const EVENT_COLUMNS: &[Column] = &[
    string("Last Seen", "When the event last occurred.", Timed(last_seen_cell)),
    string("Type", "Normal or Warning.", Text("type")),
    string("Reason", "The reason.", Text("reason")),
    string("Object", "The object of the event.", Field("involvedObject", object_cell)),
    string("Subobject", "The part of the object.", Text("/involvedObject/fieldPath")).wide(),
    string("Source", "The reporting component.", Whole(source_cell)).wide(),
    string("Message", "The message.", Field("message", |message| message.text().trim().into())),
    string("First Seen", "When the event first occurred.", Timed(first_seen_cell)).wide(),
    string("Count", "Number of occurrences.", Whole(count_cell)).wide(),
    NAME.wide(),
];

/// The first of these fields that has a text.
fn first_text<'a>(event: &'a Value, paths: &[&str]) -> Option<&'a str> {
    paths.iter().map(|path| json::text(event, path)).find(|text| !text.is_empty())
}

fn first_seen_cell(event: &Value, now: jiff::Timestamp) -> Value {
    since(first_text(event, &["firstTimestamp", "eventTime"]), now).into()
}

fn last_seen_cell(event: &Value, now: jiff::Timestamp) -> Value {
    let paths: &[&str] = match At::root(event).get("series").present() {
        true => &["/series/lastObservedTime"],
        false => &["lastTimestamp", "firstTimestamp", "eventTime"],
    };
    since(first_text(event, paths), now).into()
}

fn count_cell(event: &Value) -> Value {
    let root = At::root(event);
    let series = root.get("series");
    match series.present() {
        true => series.get("count").int().unwrap_or(0).into(),
        false => root.get("count").int().filter(|count| *count != 0).unwrap_or(1).into(),
    }
}

fn object_cell(about: &At<'_, '_>) -> Value {
    let kind = about.get("kind").text().to_lowercase();
    match about.get("name").text() {
        "" => kind.into(),
        name => format!("{kind}/{name}").into(),
    }
}

fn source_cell(event: &Value) -> Value {
    let component = first_text(event, &["/source/component", "reportingComponent"]).unwrap_or_default();
    match first_text(event, &["/source/host", "reportingInstance"]) {
        None => component.into(),
        Some(instance) => format!("{component}, {instance}").into(),
    }
}

/// Leases.
#[derive(Debug, Default)]
pub struct Lease;

impl Strategy for Lease {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let seconds = spec.get("leaseDurationSeconds");
        if seconds.int().is_some_and(|s| s <= 0) {
            errors.invalid(&seconds, "must be greater than 0");
        }
        errors.not_negative(&spec.get("leaseTransitions"));
        let preferred = spec.get("preferredHolder");
        if !preferred.text().is_empty() && spec.get("strategy").text().is_empty() {
            errors.forbidden(&preferred, "may only be specified if `strategy` is defined");
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        LEASE_COLUMNS
    }
}

const LEASE_COLUMNS: &[Column] =
    &[NAME, string("Holder", "The holder of the lease.", Raw("/spec/holderIdentity")), AGE];

/// PriorityClasses.
#[derive(Debug, Default)]
pub struct PriorityClass;

/// Maximum priority of user-defined classes.
const PRIORITY_MAX: i64 = 1_000_000_000;
/// The system classes: name and priority.
pub const SYSTEM_PRIORITIES: &[(&str, i64)] =
    &[("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

impl Strategy for PriorityClass {
    /// The generation never changes.
    fn generation_changes(&self, _new: &Value, _old: &Value) -> bool {
        false
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let metadata = root.get("metadata");
        let (name, value) = (metadata.get("name"), root.get("value"));
        if name.text().starts_with("system-") {
            let known = SYSTEM_PRIORITIES.iter().find(|(system, _)| *system == name.text());
            let why = match known {
                None => Some(format!("{} is not a known system priority class", name.text())),
                Some((_, priority)) if value.int().unwrap_or(0) != *priority => {
                    Some(format!("value of {} PriorityClass must be {priority}", name.text()))
                }
                Some(_) if root.get("globalDefault").is_true() => {
                    Some(format!("globalDefault of {} PriorityClass must be false", name.text()))
                }
                Some(_) => None,
            };
            if let Some(why) = why {
                let reserved =
                    "priority class names with 'system-' prefix are reserved for system use only. error: ";
                errors.forbidden(&name, format!("{reserved}{why}"));
            }
        } else if value.int().is_some_and(|v| v > PRIORITY_MAX) {
            let why = format!("maximum allowed value of a user defined priority is {PRIORITY_MAX}");
            errors.forbidden(&value, why);
        }
        let policy = root.get("preemptionPolicy");
        if policy.present() {
            errors.one_of(&policy, &["PreemptLowerPriority", "Never"]);
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let value = new.get("value");
        if value.int().unwrap_or(0) != old.get("value").int().unwrap_or(0) {
            errors.forbidden(&value, "may not be changed in an update.");
        }
        errors.immutable(&new.get("preemptionPolicy"), &old.get("preemptionPolicy"));
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        PRIORITY_COLUMNS
    }
}

const PRIORITY_COLUMNS: &[Column] = &[
    NAME,
    integer("Value", "Pods with a higher value are scheduled first.", Int("value")),
    boolean("Global-Default", "Whether this is the default class.", IsTrue("globalDefault")),
    AGE,
    string("PreemptionPolicy", "Whether pods of the class can preempt others.", Text("preemptionPolicy")),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{messages, now};
    use serde_json::json;

    fn event() -> Value {
        json!({
            "metadata": {"name": "web.1", "namespace": "d"},
            "involvedObject": {"kind": "Pod", "name": "web", "namespace": "d", "fieldPath": "spec.containers{c}"},
            "reason": "Started", "message": " Started it\n", "type": "Normal", "count": 3,
            "source": {"component": "kubelet", "host": "n1"},
            "firstTimestamp": "2026-05-01T11:00:00Z", "lastTimestamp": "2026-05-01T11:59:50Z",
        })
    }

    #[test]
    fn invalid_events_are_rejected() {
        assert_eq!(Event.validate(&event()), []);
        assert_eq!(
            Event.cells(&event(), now()),
            [
                json!("10s"),
                json!("Normal"),
                json!("Started"),
                json!("pod/web"),
                json!("spec.containers{c}"),
                json!("kubelet, n1"),
                json!("Started it"),
                json!("60m"),
                json!(3),
                json!("web.1")
            ]
        );
        assert_eq!(Event.columns().len(), 10);
        let mut new = json!({
            "metadata": {"name": "e", "namespace": "d"}, "eventTime": "2026-05-01T11:59:00.000000Z",
            "involvedObject": {"kind": "Pod", "name": "web", "namespace": "d"}, "reason": "Killing",
            "action": "Killing", "reportingComponent": "skep.dev/agent", "reportingInstance": "n1",
        });
        assert_eq!(Event.validate(&new), []);
        assert_eq!(Event.cells(&new, now())[..3], [json!("60s"), json!(""), json!("Killing")]);
        for (field, value, wrong) in [
            ("action", json!(""), "action: Required value"),
            ("reportingComponent", json!("a b"), "reportingComponent: Invalid value: \"a b\""),
            (
                "reportingInstance",
                json!("x".repeat(129)),
                "reportingInstance: Invalid value: \"\": can have at most 128",
            ),
            (
                "message",
                json!("x".repeat(1025)),
                "message: Invalid value: \"\": can have at most 1024 characters",
            ),
        ] {
            let before = new[field].take();
            new[field] = value;
            let text = messages(&Event.validate(&new));
            assert!(text.starts_with(wrong), "{text}");
            new[field] = before;
        }
        let mut elsewhere = event();
        elsewhere["involvedObject"]["namespace"] = "x".into();
        assert!(
            messages(&Event.validate(&elsewhere))
                .starts_with("involvedObject.namespace: Invalid value: \"x\": does not")
        );
        elsewhere["involvedObject"]["namespace"] = "".into();
        assert!(!Event.validate(&elsewhere).is_empty());
        elsewhere["metadata"]["namespace"] = "default".into();
        assert_eq!(Event.validate(&elsewhere), []);
    }

    #[test]
    fn invalid_leases_and_priority_classes_are_rejected() {
        for (spec, wrong) in [
            (json!({"leaseDurationSeconds": 40, "leaseTransitions": 0}), ""),
            (
                json!({"leaseDurationSeconds": 0}),
                "spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0",
            ),
            (
                json!({"leaseTransitions": -1}),
                "spec.leaseTransitions: Invalid value: -1: must be greater than or equal",
            ),
            (
                json!({"preferredHolder": "a"}),
                "spec.preferredHolder: Forbidden: may only be specified if `strategy`",
            ),
        ] {
            let text = messages(&Lease.validate(&json!({"spec": spec})));
            assert!(text.starts_with(wrong) && text.is_empty() == wrong.is_empty(), "{text}");
        }
        let class = |name: &str, value: i64| json!({"metadata": {"name": name}, "value": value});
        for (object, wrong) in [
            (class("high", 1000), ""),
            (class("system-node-critical", 2_000_001_000), ""),
            (
                class("high", 1_000_000_001),
                "value: Forbidden: maximum allowed value of a user defined priority",
            ),
            (class("system-mine", 1), "metadata.name: Forbidden: priority class names with 'system-' prefix"),
            (class("system-node-critical", 1), "metadata.name: Forbidden"),
        ] {
            let text = messages(&PriorityClass.validate_create(&object));
            assert!(text.starts_with(wrong) && text.is_empty() == wrong.is_empty(), "{text}");
        }
        let text = messages(&PriorityClass.validate_update(&class("high", 2), &class("high", 1)));
        assert_eq!(text, "value: Forbidden: may not be changed in an update.");
    }

    #[test]
    fn service_account_references_keep_only_names() {
        let mut account = json!({"secrets": [{"name": "a", "namespace": "b", "uid": "c"}]});
        ServiceAccount.prepare_update(&mut account, &json!({}));
        assert_eq!(account["secrets"], json!([{"name": "a"}]));
    }

    #[test]
    fn adding_the_annotation_for_mountable_secrets_causes_a_warning() {
        let with = json!({"metadata": {"annotations": {"kubernetes.io/enforce-mountable-secrets": "false"}}});
        let without = json!({"metadata": {}});
        for (new, old, count) in
            [(&with, None, 1), (&with, Some(&without), 1), (&with, Some(&with), 0), (&without, None, 0)]
        {
            assert_eq!(ServiceAccount.warnings(new, old).len(), count, "{old:?} to {new}");
        }
    }
}
