//! FlowSchemas, which assign requests to priority levels.

use super::conditions;
use super::fixed::fixed_spec;
use crate::columns::{AGE, Field, Int, NAME, Text, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::{At, Errors, same};

/// FlowSchemas.
#[derive(Debug, Default)]
pub struct FlowSchema;

const PRECEDENCE_MAX: i64 = 10_000;
const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

impl Strategy for FlowSchema {
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep_all_but_status(new, old);
        crate::keep_in(new, old, "metadata", &["deletionGracePeriodSeconds", "generateName"]);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let (spec, metadata) = (root.get("spec"), root.get("metadata"));
        let name = metadata.get("name").text();
        precedence(&mut errors, &spec.get("matchingPrecedence"), name);
        let method = spec.get("distinguisherMethod");
        let method_type = method.get("type");
        if method.present() && !matches!(method_type.text(), "ByNamespace" | "ByUser") {
            let known = ["ByNamespace", "ByUser"];
            errors.push(FieldError::not_supported(method_type.path(), method.json(), &known));
        }
        let level = spec.get("priorityLevelConfiguration");
        let level = level.get("name");
        if level.text().is_empty() {
            errors.required(&level, "must reference a priority level");
        }
        errors.optional_text(&level, |name| dns1123_subdomain(name, false));
        spec.get("rules").items().for_each(|rule| check_rule(&mut errors, &rule));
        if let Some(fixed) = fixed_spec("FlowSchema", name)
            && !same(spec.value(), Some(&fixed))
        {
            errors.invalid(&spec, format!("spec of '{name}' must equal the fixed value"));
        }
        conditions(&mut errors, &root.get("status"));
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        conditions(&mut errors, &At::root(new).get("status"));
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string(
        "PriorityLevel",
        "The priority level of matching requests.",
        Text("/spec/priorityLevelConfiguration/name"),
    ),
    string(
        "MatchingPrecedence",
        "Schemas with lower numbers are matched first.",
        Int("/spec/matchingPrecedence"),
    ),
    string(
        "DistinguisherMethod",
        "How requests are divided into flows.",
        Field("/spec/distinguisherMethod", method_cell),
    ),
    AGE,
    string(
        "MissingPL",
        "Whether the priority level does not exist.",
        Field("/status/conditions", dangling_cell),
    ),
];

fn method_cell(method: &At<'_, '_>) -> Value {
    if method.present() { method.get("type").text().into() } else { "<none>".into() }
}

fn dangling_cell(conditions: &At<'_, '_>) -> Value {
    let dangling = conditions.items().find(|c| c.get("type").text() == "Dangling");
    dangling.map_or("?".into(), |c| c.get("status").text().into())
}

fn precedence(errors: &mut Errors, at: &At<'_, '_>, name: &str) {
    let number = at.int().unwrap_or(0);
    if number <= 0 {
        errors.invalid(at, "must be a positive value");
    }
    if number > PRECEDENCE_MAX {
        errors.invalid(at, format!("must not be greater than {PRECEDENCE_MAX}"));
    }
    if number == 1 && name != "exempt" {
        errors.invalid(at, "only the schema named 'exempt' may have matchingPrecedence 1");
    }
}

fn check_rule(errors: &mut Errors, rule: &At<'_, '_>) {
    let (subjects, resources, paths) =
        (rule.get("subjects"), rule.get("resourceRules"), rule.get("nonResourceRules"));
    if subjects.is_empty() {
        errors.required(&subjects, "subjects must contain at least one value");
    }
    subjects.items().for_each(|subject| check_subject(errors, &subject));
    if resources.is_empty() && paths.is_empty() {
        errors.required(rule, "at least one of resourceRules and nonResourceRules has to be non-empty");
    }
    for rule in resources.items() {
        verbs(errors, &rule.get("verbs"));
        for (field, singular, plural) in
            [("apiGroups", "api group", "api groups"), ("resources", "resource", "resources")]
        {
            let list = rule.get(field);
            if list.is_empty() {
                errors.required(&list, format!("resource rules must supply at least one {singular}"));
            }
            check_wildcard(errors, &list, plural);
        }
        namespaces(errors, &rule);
    }
    for rule in paths.items() {
        verbs(errors, &rule.get("verbs"));
        let urls = rule.get("nonResourceURLs");
        if urls.is_empty() {
            errors.required(&urls, "nonResourceURLs must contain at least one value");
        } else if !check_wildcard(errors, &urls, "non-resource URLs") {
            urls.items().for_each(|url| check_path(errors, &url));
        }
    }
}

/// Returns whether the list contains `*`, and reports an error if it has other entries too.
fn check_wildcard(errors: &mut Errors, list: &At<'_, '_>, others: &str) -> bool {
    let any = list.texts().any(|text| text == "*");
    if any && list.len() > 1 {
        errors.invalid(list, format!("if '*' is present, must not specify other {others}"));
    }
    any
}

fn verbs(errors: &mut Errors, list: &At<'_, '_>) {
    if list.is_empty() {
        errors.required(list, "verbs must contain at least one value");
    } else if !check_wildcard(errors, list, "verbs") && !list.texts().all(|verb| VERBS.contains(&verb)) {
        errors.not_supported(list, VERBS);
    }
}

fn namespaces(errors: &mut Errors, rule: &At<'_, '_>) {
    let list = rule.get("namespaces");
    if list.is_empty() && !rule.get("clusterScope").is_true() {
        let why = "resource rules that are not cluster scoped must supply at least one namespace";
        errors.required(&list, why);
    } else if !check_wildcard(errors, &list, "namespaces") {
        for namespace in list.items() {
            for message in dns1123_label(namespace.text(), false) {
                let why = format!("each member of this list must be '*' or a DNS-1123 label; {message}");
                errors.invalid(&namespace, why);
            }
        }
    }
}

/// Kinds of subjects, and the field of each.
const SUBJECTS: &[(&str, &str)] =
    &[("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];

fn check_subject(errors: &mut Errors, subject: &At<'_, '_>) {
    let kind = subject.get("kind");
    if !SUBJECTS.iter().any(|(known, _)| *known == kind.text()) {
        return errors.not_supported(&kind, &["Group", "ServiceAccount", "User"]);
    }
    for (known, field) in SUBJECTS {
        let at = subject.get(field);
        if *known != kind.text() {
            if at.present() {
                let why = format!("{field} is forbidden when subject kind is not '{known}'");
                errors.forbidden(&at, why);
            }
            continue;
        }
        if !at.present() {
            errors.required(&at, format!("{field} is required when subject kind is '{known}'"));
            continue;
        }
        let (name, namespace) = (at.get("name"), at.get("namespace"));
        if name.text().is_empty() {
            errors.required(&name, "");
        }
        if *known == "ServiceAccount" {
            if name.text() != "*" {
                errors.optional_text(&name, |name| dns1123_subdomain(name, false));
            }
            if namespace.text().is_empty() {
                errors.required(&namespace, "must specify namespace for service account");
            }
            errors.optional_text(&namespace, |name| dns1123_label(name, false));
        }
    }
}

fn check_path(errors: &mut Errors, at: &At<'_, '_>) {
    let path = at.text();
    let why = if path.is_empty() {
        "must not be empty"
    } else if path == "/" {
        return;
    } else if !path.starts_with('/') {
        "must start with slash"
    } else if path.contains(' ') {
        "must not contain white-space"
    } else if path.contains("//") {
        "must not contain double slash"
    } else if path.matches('*').count() > 1 || (path.contains('*') && !path.ends_with("/*")) {
        "wildcard can only do suffix matching"
    } else {
        return;
    };
    errors.invalid(at, why);
}
