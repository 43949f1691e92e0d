//! Validates the defaults of a schema (`apiserver/schema/defaulting/validation.go`).

use super::evaluate::Rules;
use super::meta::{Malformed, coerce_embedded, validate_embedded};
use super::prune::{is_meta, prune};
use super::rules::{BUDGET, Compiler};
use super::structural::Structural;
use super::validate_value;
use serde_json::{Map, Value, json};
use skep_object::validation::Errors;
use skep_object::{FieldError, Path};

/// Errors in the defaults of a resource's schema at `path`. With `pruned`, defaults must not have unknown fields.
pub fn validate_defaults(
    path: &Path,
    schema: &Structural,
    compiler: &dyn Compiler,
    pruned: bool,
) -> Vec<FieldError> {
    let root = schema.as_root();
    let mut checker = Checker { compiler, pruned, budget: Some(BUDGET), errors: Errors::new() };
    let enclosing = EnclosingObject { root: &root, steps: Vec::new(), inside_meta: false };
    checker.node(&root, path, &enclosing);
    checker.errors.done()
}

/// The object that contains a schema's values.
#[derive(Clone)]
struct EnclosingObject<'a> {
    /// The schema of the resource, or of the embedded one.
    root: &'a Structural,
    /// The path from `root` to the values.
    steps: Vec<Step<'a>>,
    /// Whether the values are part of `apiVersion`, `kind` or `metadata`.
    inside_meta: bool,
}

#[derive(Clone)]
enum Step<'a> {
    Field(&'a str),
    Item,
}

struct Checker<'a> {
    compiler: &'a dyn Compiler,
    pruned: bool,
    /// The remaining cost budget; `None` once it is exhausted.
    budget: Option<u64>,
    errors: Errors,
}

impl Checker<'_> {
    fn node(&mut self, schema: &Structural, path: &Path, enclosing: &EnclosingObject<'_>) {
        if self.budget.is_none() || self.errors.is_full() {
            return;
        }
        let embedded = EnclosingObject { root: schema, steps: Vec::new(), inside_meta: false };
        let enclosing = if schema.embedded { &embedded } else { enclosing };
        if let Some(default) = &schema.default {
            let found = self.default(schema, default, &path.child("default"), enclosing);
            self.errors.extend(found);
        }
        // `additionalProperties` have no defaults.
        if let Some(items) = schema.items.as_deref() {
            let mut enclosing = enclosing.clone();
            enclosing.steps.push(Step::Item);
            self.node(items, &path.child("items"), &enclosing);
        }
        for (name, field) in &schema.properties {
            let mut enclosing = enclosing.clone();
            enclosing.steps.push(Step::Field(name));
            enclosing.inside_meta |= schema.embedded && is_meta(name);
            self.node(field, &path.child("properties").key(name), &enclosing);
        }
    }

    fn default(
        &mut self,
        schema: &Structural,
        default: &Value,
        path: &Path,
        enclosing: &EnclosingObject<'_>,
    ) -> Vec<FieldError> {
        let mut errors = Vec::new();
        if enclosing.inside_meta {
            let invalid = |why: String| {
                let why = format!("must result in valid metadata: {why}");
                vec![FieldError::invalid(path, default.clone(), why)]
            };
            let mut object = wrap_default(default, enclosing);
            let nowhere = Path::default();
            if let Err(why) = coerce_embedded(enclosing.root, &mut object, true, Malformed::Refuse) {
                return invalid(why.to_string());
            }
            let found = validate_embedded(enclosing.root, &object, true, &nowhere);
            if !found.is_empty() {
                let found: Vec<String> = found.iter().map(FieldError::to_string).collect();
                return invalid(found.join(", "));
            }
        } else {
            if self.pruned {
                let mut object = default.clone();
                prune(schema, &mut object, schema.embedded);
                if object != *default {
                    errors.push(FieldError::invalid(path, default.clone(), "must not have unknown fields"));
                }
            }
            let mut object = default.clone();
            if let Err(why) = coerce_embedded(schema, &mut object, schema.embedded, Malformed::Refuse) {
                let path = Path::from(format!("{path}.{}", why.path).as_str());
                errors.push(FieldError { path, ..why });
                return errors;
            }
            let found = validate_embedded(schema, &object, schema.embedded, path);
            if !found.is_empty() {
                errors.extend(found);
                return errors;
            }
        }
        let found = validate_value(schema, default, Some(path), None);
        if !found.is_empty() {
            errors.extend(found);
            return errors;
        }
        errors.extend(self.rules(schema, default, path, std::ptr::eq(schema, enclosing.root)));
        errors
    }

    /// Evaluates the rules for the default as an unchanged and as a new value.
    fn rules(&mut self, schema: &Structural, default: &Value, path: &Path, root: bool) -> Vec<FieldError> {
        let (Some(rules), Some(budget)) = (Rules::compile(self.compiler, schema, root), self.budget) else {
            return Vec::new();
        };
        let (kept, left) = rules.evaluate_fresh(schema, default, Some(default), path, budget);
        self.budget = left;
        if !kept.is_empty() {
            return kept;
        }
        let (new, other) = rules.evaluate_fresh(schema, default, None, path, budget);
        self.budget = left.zip(other).map(|(a, b)| a.min(b));
        new
    }
}

/// The enclosing object with only the default, and with the `apiVersion` and `kind` that validation requires.
fn wrap_default(default: &Value, enclosing: &EnclosingObject<'_>) -> Value {
    let mut object = default.clone();
    for step in enclosing.steps.iter().rev() {
        object = match step {
            Step::Field(name) => Value::Object(Map::from_iter([((*name).to_owned(), object)])),
            Step::Item => json!([object]),
        };
    }
    if let Some(map) = object.as_object_mut() {
        map.entry("kind").or_insert_with(|| "Validation".into());
        map.entry("apiVersion").or_insert_with(|| "validation/v1".into());
    }
    object
}
