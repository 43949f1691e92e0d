//! Decodes audit policies: every mistake is reported with its place. Pure: no clock or I/O.

use super::policy::{Extent, GroupResources, Level, Policy, Rule, Stage, Stages};
use skep_auth::document::{self, Node, UNKNOWN};
use skep_auth::text;
use skep_object::decode::{Format, decode};
use skep_object::field::FieldErrorKind;
use skep_object::{FieldError, names};

const API_VERSION: &str = "audit.k8s.io/v1";

const POLICY_FIELDS: &[&str] =
    &["apiVersion", "kind", "metadata", "omitManagedFields", "omitStages", "rules"];
const RULE_FIELDS: &[&str] = &[
    "level",
    "namespaces",
    "nonResourceURLs",
    "omitManagedFields",
    "omitStages",
    "resources",
    "userGroups",
    "users",
    "verbs",
];
const RESOURCE_FIELDS: &[&str] = &["group", "resourceNames", "resources"];

/// Decodes a policy in YAML or JSON. With it come the mistakes that, as in upstream, do not prevent its use: unknown fields are
/// ignored, and of repeated ones the last counts.
///
/// # Errors
/// All mistakes, one a line, each with the place.
pub(super) fn policy(text: &[u8]) -> Result<(Policy, Vec<String>), String> {
    let decoded =
        decode(text::document(text)?.as_bytes(), Format::Yaml).map_err(|error| error.to_string())?;
    let (policy, errors) = document::inspect(&decoded.value, read);
    let mut mistakes = decoded.duplicates;
    mistakes.extend(errors.iter().map(message));
    // Only unknown fields are forbidden.
    let is_usable = errors.iter().all(|error| error.kind == FieldErrorKind::Forbidden);
    if is_usable { Ok((policy, mistakes)) } else { Err(mistakes.join("\n")) }
}

fn message(error: &FieldError) -> String {
    match (error.path.as_str(), error.detail.strip_prefix(UNKNOWN)) {
        ("", _) => format!("the policy{error}"),
        (path, Some(known)) => format!("unknown field {path:?}: {known}"),
        (_, None) => error.to_string(),
    }
}

fn read(root: &Node<'_>) -> Policy {
    let Some(root) = root.object(POLICY_FIELDS) else { return Policy::default() };
    for (key, expected) in [("apiVersion", API_VERSION), ("kind", "Policy")] {
        let field = root.field(key);
        let text = field.text();
        if text != expected {
            field.report(FieldError::not_supported(&field.path, text.into(), &[expected]));
        }
    }
    let defaults = Extent {
        level: Level::None,
        omit_stages: stages(&root.field("omitStages")),
        omit_managed_fields: root.field("omitManagedFields").flag().unwrap_or_default(),
    };
    let rules = root.field("rules");
    let items = rules.items();
    if items.is_empty() {
        rules.report(FieldError::required(&rules.path, "a policy without rules records nothing"));
    }
    Policy { rules: items.iter().filter_map(|item| rule(item, defaults)).collect() }
}

fn stages(list: &Node<'_>) -> Stages {
    let mut stages = Stages::default();
    for item in list.items() {
        match Stage::ALL.into_iter().find(|stage| item.value.as_str() == Some(stage.as_str())) {
            Some(stage) => stages.insert(stage),
            None => {
                item.invalid(format!("allowed stages are {}", Stage::ALL.map(Stage::as_str).join(",")));
            }
        }
    }
    stages
}

fn level(node: &Node<'_>) -> Level {
    let text = node.text();
    let level = Level::ALL.into_iter().find(|level| level.as_str() == text);
    if level.is_none() {
        let supported = Level::ALL.map(Level::as_str);
        node.report(match text.as_str() {
            "" => FieldError::required(&node.path, format!("use one of {}", supported.join(", "))),
            text => FieldError::not_supported(&node.path, text.into(), &supported),
        });
    }
    level.unwrap_or_default()
}

fn rule(node: &Node<'_>, defaults: Extent) -> Option<Rule> {
    let node = node.object(RULE_FIELDS)?;
    let extent = Extent {
        level: level(&node.field("level")),
        omit_stages: stages(&node.field("omitStages")).union(defaults.omit_stages),
        omit_managed_fields: node.field("omitManagedFields").flag().unwrap_or(defaults.omit_managed_fields),
    };
    let texts = |field: &str| node.field(field).texts();
    let rule = Rule {
        extent,
        resources: node.field("resources").items().iter().filter_map(resources).collect(),
        users: texts("users"),
        groups: texts("userGroups"),
        verbs: texts("verbs"),
        namespaces: texts("namespaces"),
        paths: texts("nonResourceURLs"),
    };
    check_paths(&rule, &node.field("nonResourceURLs"));
    Some(rule)
}

fn check_paths(rule: &Rule, list: &Node<'_>) {
    for (at, url) in rule.paths.iter().enumerate().filter(|(_, url)| *url != "*") {
        let wrong =
            |why: &str| list.report(FieldError::invalid(list.path.index(at), url.as_str().into(), why));
        if !url.starts_with('/') {
            wrong("non-resource URL rules must begin with a '/' character");
        }
        if url.strip_suffix('*').unwrap_or(url).contains('*') {
            wrong("non-resource URL wildcards '*' must be the final character of the rule");
        }
    }
    if !rule.paths.is_empty() && (!rule.resources.is_empty() || !rule.namespaces.is_empty()) {
        list.invalid("rules cannot apply to both regular resources and non-resource URLs");
    }
}

fn resources(node: &Node<'_>) -> Option<GroupResources> {
    let node = node.object(RESOURCE_FIELDS)?;
    let (group, objects) = (node.field("group"), node.field("resourceNames"));
    let entry = GroupResources {
        group: group.text(),
        resources: node.field("resources").texts(),
        names: objects.texts(),
    };
    if !matches!(entry.group.as_str(), "" | "*") {
        let wrong = names::dns1123_subdomain(&entry.group, false);
        if !wrong.is_empty() {
            group.invalid(wrong.join(","));
        }
    }
    if !entry.names.is_empty() && entry.resources.is_empty() {
        objects.invalid("using resourceNames requires at least one resource");
    }
    Some(entry)
}
