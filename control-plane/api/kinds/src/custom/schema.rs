//! Validation of schemas beyond their structure: keywords, extensions and CEL rules
//! (`ValidateCustomResourceDefinitionOpenAPISchema`).

use super::cost::{Cardinality, Total, exceeds, of_parts};
use super::old::Options;
use serde_json::{Value, json};
use skep_api::compiling;
use skep_api::custom::rules::{Compiled, Compiler, ESTIMATE};
use skep_api::custom::{Additional, Rule, Structural, field_path};
use skep_object::budget::shown;
use skep_object::json::{list, text};
use skep_object::validation::Errors;
use skep_object::{FieldError, Path};
use std::collections::HashSet;

/// Valid types, sorted.
pub(super) const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];
/// Valid reasons of rules, sorted.
const REASONS: &[&str] =
    &["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Errors of the schema, and of rules, which are only checked if the schema is valid.
#[derive(Default)]
pub(super) struct SchemaErrors {
    pub(super) schema: Errors,
    pub(super) rules: Errors,
}

impl SchemaErrors {
    fn extend(&mut self, other: SchemaErrors) {
        self.schema.extend(other.schema.done());
        self.rules.extend(other.rules.done());
    }

    fn forbidden(&mut self, path: Path, why: impl Into<String>) {
        self.schema.push(FieldError::forbidden(path, why));
    }

    fn required(&mut self, path: Path, why: &str) {
        self.schema.push(FieldError::required(path, why));
    }

    fn invalid(&mut self, path: Path, value: Value, why: &str) {
        self.schema.push(FieldError::invalid(path, value, why));
    }
}

/// Properties inherited from the parent schemas.
#[derive(Clone, Default)]
struct Inherited {
    /// Why defaults are not allowed here.
    no_defaults: Option<String>,
    /// Whether the schema is part of an object's type or metadata.
    inside_meta: bool,
    /// The outermost schema whose values cannot be correlated with old values.
    uncorrelatable: Option<Path>,
}

impl Inherited {
    fn uncorrelated(mut self, path: &Path) -> Self {
        self.uncorrelatable.get_or_insert_with(|| path.clone());
        self
    }
}

/// A schema and its position, as validation rules need them.
#[derive(Clone, Copy)]
struct SchemaPosition<'a> {
    schema: &'a Structural,
    cardinality: Cardinality,
    root: bool,
}

impl<'a> SchemaPosition<'a> {
    fn below(self, schema: Option<&'a Structural>) -> Option<SchemaPosition<'a>> {
        let schema = schema?;
        Some(SchemaPosition {
            schema,
            cardinality: of_parts(self.schema, self.cardinality),
            root: schema.embedded,
        })
    }
}

pub(super) struct Checker<'a> {
    pub(super) options: &'a Options,
    pub(super) compiler: &'a dyn Compiler,
    /// Whether the old definition had the same schema: its rules may then exceed the cost limits.
    pub(super) unchanged: bool,
    pub(super) total: Total,
}

fn non_null<'v>(schema: &'v Value, key: &str) -> Option<&'v Value> {
    schema.get(key).filter(|value| !value.is_null())
}

fn is_true(schema: &Value, key: &str) -> bool {
    schema.get(key) == Some(&Value::Bool(true))
}

fn map<'v>(schema: &'v Value, key: &str) -> impl Iterator<Item = (&'v String, &'v Value)> + use<'v> {
    schema.get(key).and_then(Value::as_object).into_iter().flatten()
}

/// The schema of all items of a list.
fn items(schema: &Value) -> Option<&Value> {
    non_null(schema, "items").filter(|items| items.is_object())
}

/// The schemas of a list's items if `items` is a list of schemas.
pub(super) fn list_items(schema: &Value) -> impl Iterator<Item = &Value> {
    list(schema, "items").iter()
}

/// All child schemas.
pub(super) fn parts(schema: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(move |key| list(schema, key));
    let maps = ["properties", "patternProperties", "definitions", "dependencies"];
    let maps = maps.into_iter().flat_map(move |key| map(schema, key).map(|(_, inner)| inner));
    let single =
        ["not", "additionalProperties", "additionalItems"].into_iter().filter_map(|key| schema.get(key));
    lists.chain(maps).chain(single).chain(items(schema)).filter(|inner| inner.is_object())
}

/// Whether it is a set whose items are not atomic.
pub(super) fn has_loose_set(schema: &Value) -> bool {
    text(schema, "x-kubernetes-list-type") == "set"
        && items(schema).is_some_and(|items| loose(items).is_some())
}

/// The extension that must declare the items of a set atomic, if it is missing.
fn loose(items: &Value) -> Option<&'static str> {
    let list = non_null(items, "x-kubernetes-list-type").and_then(Value::as_str);
    match text(items, "type") {
        "array" if list.is_some_and(|list| list != "atomic") => Some("x-kubernetes-list-type"),
        "object" if text(items, "x-kubernetes-map-type") != "atomic" => Some("x-kubernetes-map-type"),
        _ => None,
    }
}

/// Validates the keys of a map list, and that its items are not nullable.
pub(super) fn unsound_keys(schema: &Value, path: &Path) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let kind = text(schema, "x-kubernetes-list-type");
    let Some(items) = items(schema).filter(|_| matches!(kind, "set" | "map")) else { return Vec::new() };
    let position = path.child("items");
    if is_true(items, "nullable") {
        let why = format!("cannot be nullable when x-kubernetes-list-type is {kind}");
        errors.push(FieldError::forbidden(position.child("nullable"), why));
    }
    if kind == "set" {
        return errors.done();
    }
    let required: HashSet<&str> = list(items, "required").iter().filter_map(Value::as_str).collect();
    for key in list(schema, "x-kubernetes-list-map-keys").iter().filter_map(Value::as_str) {
        let Some(field) = items.get("properties").and_then(|p| p.get(key)) else { continue };
        let position = position.child("properties").key(key);
        if !required.contains(key) && non_null(field, "default").is_none() {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.push(FieldError::required(position.child("default"), why));
        }
        if is_true(field, "nullable") {
            let why = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.push(FieldError::forbidden(position.child("nullable"), why));
        }
    }
    errors.done()
}

impl Checker<'_> {
    /// Validates a root schema. Its rules are checked only with `structural`, the parsed schema.
    pub(super) fn root(
        &mut self,
        tree: &Value,
        structural: Option<&Structural>,
        path: &Path,
    ) -> SchemaErrors {
        let position = structural.map(|schema| SchemaPosition { schema, cardinality: Some(1), root: true });
        self.schema(tree, path, &Inherited::default(), true, position)
    }

    fn schema(
        &mut self,
        tree: &Value,
        path: &Path,
        inherited: &Inherited,
        root: bool,
        position: Option<SchemaPosition<'_>>,
    ) -> SchemaErrors {
        let mut errors = SchemaErrors::default();
        if !tree.is_object() {
            return errors;
        }
        self.keywords(&mut errors, tree, path, inherited);
        if is_true(tree, "uniqueItems") {
            let why = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
            errors.forbidden(path.child("uniqueItems"), why);
        }
        self.fields(&mut errors, tree, path, inherited, root, position);
        for (key, list) in [("allOf", true), ("oneOf", true), ("anyOf", true), ("definitions", false)] {
            if list {
                for (at, inner) in self::list(tree, key).iter().enumerate() {
                    errors.extend(self.schema(inner, &path.child(key).index(at), inherited, false, None));
                }
            } else {
                for (name, inner) in map(tree, key) {
                    errors.extend(self.schema(inner, &path.child(key).key(name), inherited, false, None));
                }
            }
        }
        if let Some(not) = non_null(tree, "not") {
            errors.extend(self.schema(not, &path.child("not"), inherited, false, None));
        }
        if let Some(items) = non_null(tree, "items") {
            let inherited = match text(tree, "x-kubernetes-list-type") {
                "map" => inherited.clone(),
                _ => inherited.clone().uncorrelated(path),
            };
            let inner = position.and_then(|position| position.below(position.schema.items.as_deref()));
            let here = path.child("items");
            match items {
                Value::Array(list) => {
                    for (at, items) in list.iter().enumerate() {
                        errors.extend(self.schema(items, &here.index(at), &inherited, false, None));
                    }
                }
                items => errors.extend(self.schema(items, &here, &inherited, false, inner)),
            }
        }
        self.extensions(&mut errors, tree, path);
        if self.options.sound_keys {
            errors.schema.extend(unsound_keys(tree, path));
        }
        self.rules(&mut errors, tree, path, inherited, position);
        errors
    }

    /// Rejects keywords that custom resources do not support.
    fn keywords(&self, errors: &mut SchemaErrors, tree: &Value, path: &Path, inherited: &Inherited) {
        let kind = text(tree, "type");
        if self.options.known_types && !kind.is_empty() && !TYPES.contains(&kind) {
            errors.schema.push(FieldError::not_supported(path.child("type"), kind.into(), TYPES));
        }
        if non_null(tree, "default").is_some()
            && let Some(why) = &inherited.no_defaults
        {
            errors.forbidden(path.child("default"), format!("must not be set {why}"));
        }
        if !text(tree, "id").is_empty() {
            errors.forbidden(path.child("id"), "id is not supported");
        }
        for key in ["additionalItems", "patternProperties", "definitions", "dependencies", "$ref"] {
            let set = match non_null(tree, key) {
                Some(Value::Object(map)) if key != "additionalItems" && key != "dependencies" => {
                    !map.is_empty()
                }
                set => set.is_some(),
            };
            if set {
                errors.forbidden(path.child(key), format!("{key} is not supported"));
            }
        }
        if kind == "null" {
            errors
                .forbidden(path.child("type"), "type cannot be set to null, use nullable as an alternative");
        }
        if !list(tree, "items").is_empty() {
            errors.forbidden(path.child("items"), "items must be a schema object and not an array");
        }
        if inherited.inside_meta && is_true(tree, "x-kubernetes-embedded-resource") {
            errors.forbidden(
                path.child("x-kubernetes-embedded-resource"),
                "must not be used inside of resource meta",
            );
        }
    }

    fn fields(
        &mut self,
        errors: &mut SchemaErrors,
        tree: &Value,
        path: &Path,
        inherited: &Inherited,
        root: bool,
        position: Option<SchemaPosition<'_>>,
    ) {
        if let Some(additional) = non_null(tree, "additionalProperties") {
            let here = path.child("additionalProperties");
            if map(tree, "properties").next().is_some() && *additional != Value::Bool(true) {
                errors.forbidden(here.clone(), "additionalProperties and properties are mutual exclusive");
            }
            let mut inherited = inherited.clone();
            if inherited.inside_meta {
                inherited.no_defaults =
                    Some("inside additionalProperties applying to object metadata".into());
            }
            let inner =
                position.and_then(|p| p.below(p.schema.additional.as_ref().and_then(Additional::schema)));
            errors.extend(self.schema(additional, &here, &inherited, false, inner));
        }
        let embedded = is_true(tree, "x-kubernetes-embedded-resource");
        for (name, field) in map(tree, "properties") {
            let mut inherited = inherited.clone();
            let correlated = matches!(text(tree, "x-kubernetes-map-type"), "" | "granular" | "atomic");
            if !correlated {
                inherited = inherited.uncorrelated(path);
            }
            if (root || embedded) && matches!(name.as_str(), "metadata" | "kind" | "apiVersion") {
                inherited.inside_meta = true;
                if root {
                    inherited.no_defaults = Some(format!("in top-level {name}"));
                }
            }
            let inner = position.and_then(|position| position.below(position.schema.properties.get(name)));
            let here = path.child("properties").key(name);
            errors.extend(self.schema(field, &here, &inherited, false, inner));
        }
    }

    fn extensions(&self, errors: &mut SchemaErrors, tree: &Value, path: &Path) {
        let kind = text(tree, "type");
        if tree.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
            let position = path.child("x-kubernetes-preserve-unknown-fields");
            errors.invalid(position, false.into(), "must be true or undefined");
        }
        let typed = |errors: &mut SchemaErrors, extension: &str, wanted: &str| {
            let why = format!("must be {wanted} if {extension} is specified");
            match kind {
                "" => errors.required(path.child("type"), &why),
                kind => errors.invalid(path.child("type"), kind.into(), &why),
            }
        };
        let (map_key, list_key, keys_key) =
            ("x-kubernetes-map-type", "x-kubernetes-list-type", "x-kubernetes-list-map-keys");
        if let Some(map) = non_null(tree, map_key) {
            if kind != "object" {
                typed(errors, map_key, "object");
            }
            if !matches!(map.as_str(), Some("atomic" | "granular")) {
                let known = &["atomic", "granular"];
                errors.schema.push(FieldError::not_supported(path.child(map_key), map.clone(), known));
            }
        }
        let list_type = non_null(tree, list_key);
        if let Some(list) = list_type {
            if kind != "array" {
                typed(errors, list_key, "array");
            } else if self.options.atomic_sets
                && text(tree, list_key) == "set"
                && let Some(extension) = items(tree).and_then(loose)
            {
                let given = items(tree).and_then(|items| items.get(list_key)).cloned().unwrap_or_default();
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                errors.invalid(path.child("items").child(extension), given, why);
            }
            if !matches!(list.as_str(), Some("atomic" | "set" | "map")) {
                let known = &["atomic", "set", "map"];
                errors.schema.push(FieldError::not_supported(path.child(list_key), list.clone(), known));
            }
        }
        let keys = list(tree, keys_key);
        if !keys.is_empty() {
            let why = "must be map if x-kubernetes-list-map-keys is non-empty";
            match list_type {
                None => errors.required(path.child(list_key), why),
                Some(other) if other.as_str() != Some("map") => {
                    errors.invalid(path.child(list_key), other.clone(), why);
                }
                Some(_) => {}
            }
        }
        if text(tree, list_key) == "map" {
            self.keyed(errors, tree, path, keys);
        }
    }

    /// Validates a map list: its items are objects with these keys.
    fn keyed(&self, errors: &mut SchemaErrors, tree: &Value, path: &Path, keys: &[Value]) {
        let keys_at = path.child("x-kubernetes-list-map-keys");
        if keys.is_empty() {
            errors.required(keys_at.clone(), "must not be empty if x-kubernetes-list-type is map");
        }
        let here = path.child("items");
        let items = match non_null(tree, "items") {
            None => return errors.required(here, "must have a schema if x-kubernetes-list-type is map"),
            Some(list @ Value::Array(_)) => {
                let why = "must only have a single schema if x-kubernetes-list-type is map";
                return errors.invalid(here, list.clone(), why);
            }
            Some(items) => items,
        };
        let kind = text(items, "type");
        if kind != "object" {
            let why = "must be object if parent array's x-kubernetes-list-type is map";
            return errors.invalid(here.child("type"), kind.into(), why);
        }
        let (mut seen, all) = (HashSet::new(), shown(&json!(keys)));
        for key in keys {
            if errors.schema.is_full() {
                return;
            }
            let name = key.as_str().unwrap_or_default();
            match items.get("properties").and_then(|p| p.get(name)) {
                Some(field) if matches!(text(field, "type"), "array" | "object") => {
                    let position = here.child("properties").key(name).child("type");
                    let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
                    errors.invalid(position, kind.into(), why);
                }
                Some(_) => {}
                None => {
                    errors.invalid(
                        keys_at.clone(),
                        all.clone(),
                        "entries must all be names of item properties",
                    );
                }
            }
            if !seen.insert(name) {
                errors.invalid(keys_at.clone(), all.clone(), "must not contain duplicate entries");
            }
        }
    }

    fn rules(
        &mut self,
        errors: &mut SchemaErrors,
        tree: &Value,
        path: &Path,
        inherited: &Inherited,
        position: Option<SchemaPosition<'_>>,
    ) {
        let list = list(tree, "x-kubernetes-validations");
        if list.is_empty() {
            return;
        }
        let rules: Vec<Rule> = list.iter().map(Rule::parse).collect();
        let needs_schema = position.is_none() && rules.iter().any(|rule| !rule.field_path.is_empty());
        let parsed =
            (needs_schema && compiling::charge(0).is_ok()).then(|| Structural::parse(tree).ok()).flatten();
        let schema = position.map(|position| position.schema).or(parsed.as_ref());
        for (at, rule) in rules.iter().enumerate() {
            self.rule(errors, rule, schema, &path.child("x-kubernetes-validations").index(at));
        }
        // Rules of an invalid schema would only cause misleading errors.
        let Some(position) = position.filter(|_| errors.schema.is_empty()) else { return };
        match self.compiler.compile(position.schema, &rules, position.root) {
            Ok(compiled) => {
                for (at, (rule, compiled)) in rules.iter().zip(compiled).enumerate() {
                    let here = path.child("x-kubernetes-validations").index(at);
                    self.compiled(errors, rule, &compiled, &here, inherited, position);
                }
            }
            Err(why) => {
                let why = format!(
                    "internal error: failed to construct type information for x-kubernetes-validations rules: {why}"
                );
                errors.rules.push(FieldError::invalid(
                    path.child("x-kubernetes-validations"),
                    Value::Null,
                    why,
                ));
            }
        }
    }

    fn rule(&self, errors: &mut SchemaErrors, rule: &Rule, schema: Option<&Structural>, path: &Path) {
        let has_line_break = |text: &str| text.contains(['\n', '\r']);
        let (text, message) = (rule.rule.trim(), rule.message.trim());
        let given = || Value::from(rule.message.as_str());
        if text.is_empty() {
            errors.required(path.child("rule"), "rule is not specified");
        } else if !rule.message.is_empty() && message.is_empty() {
            errors.invalid(path.child("message"), given(), "must be non-empty if specified");
        } else if has_line_break(message) {
            errors.invalid(path.child("message"), given(), "must not contain line breaks");
        } else if has_line_break(text) && message.is_empty() {
            errors.required(path.child("message"), "message must be specified if rule contains line breaks");
        }
        if !rule.message_expression.is_empty() && rule.message_expression.trim().is_empty() {
            let why = "messageExpression must be non-empty if specified";
            errors.required(path.child("messageExpression"), why);
        }
        if let Some(reason) = rule.reason.as_deref().filter(|reason| !REASONS.contains(reason)) {
            errors.schema.push(FieldError::not_supported(path.child("reason"), reason.into(), REASONS));
        }
        if rule.field_path.is_empty() {
            return;
        }
        let position = path.child("fieldPath");
        let given = || Value::from(rule.field_path.as_str());
        if rule.field_path.trim().is_empty() {
            errors.invalid(position.clone(), given(), "must be non-empty if specified");
        }
        if has_line_break(&rule.field_path) {
            errors.invalid(position.clone(), given(), "must not contain line breaks");
        }
        if schema.is_some_and(|schema| field_path(&rule.field_path, schema).is_err()) {
            errors.invalid(position, given(), "must be a valid path");
        }
    }

    fn compiled(
        &mut self,
        errors: &mut SchemaErrors,
        rule: &Rule,
        compiled: &Compiled,
        path: &Path,
        inherited: &Inherited,
        position: SchemaPosition<'_>,
    ) {
        let (at_rule, at_message) = (path.child("rule"), path.child("messageExpression"));
        let cost = compiled.max_cost.saturating_mul(position.cardinality.unwrap_or(compiled.max_cardinality));
        if !self.unchanged && cost > ESTIMATE {
            let why = exceeds("estimated rule cost", cost, ESTIMATE);
            errors.rules.push(FieldError::forbidden(at_rule.clone(), why));
        }
        self.total.add(&at_rule, cost);
        if let Some(Err(why)) = &compiled.rule {
            errors.rules.push(FieldError::invalid(at_rule.clone(), internal_form(rule), why.detail.clone()));
        }
        match &compiled.message {
            Some(Err(why)) => {
                errors.rules.push(FieldError::invalid(at_message, internal_form(rule), why.detail.clone()));
            }
            Some(Ok(_)) => {
                let cost = compiled.message_max_cost;
                if !self.unchanged && cost > ESTIMATE {
                    let why = exceeds("estimated messageExpression cost", cost, ESTIMATE);
                    errors.rules.push(FieldError::forbidden(at_message.clone(), why));
                }
                self.total.add(&at_message, cost);
            }
            None => {}
        }
        if compiled.uses_old_self {
            if let Some(outer) = &inherited.uncorrelatable {
                let why = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {outer}"
                );
                errors.rules.push(FieldError::invalid(at_rule, rule.rule.as_str().into(), why));
            }
        } else if let Some(optional) = rule.optional_old_self {
            let why = "may not be set if oldSelf is not used in rule";
            errors.rules.push(FieldError::invalid(path.child("optionalOldSelf"), optional.into(), why));
        }
    }
}

/// A rule in upstream's internal form, for errors.
fn internal_form(rule: &Rule) -> Value {
    json!({
        "Rule": rule.rule, "Message": rule.message, "MessageExpression": rule.message_expression,
        "Reason": rule.reason, "FieldPath": rule.field_path, "OptionalOldSelf": rule.optional_old_self,
    })
}
