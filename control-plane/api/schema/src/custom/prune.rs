//! Pruning of unknown fields.

use super::structural::{Additional, Structural};
use serde_json::{Map, Value};
use skep_object::budget::{MAX_MESSAGES, MAX_PATH, cut, cut_owned};

/// Fields of every object, whether its schema has them or not.
pub(super) const META: [&str; 3] = ["apiVersion", "kind", "metadata"];

pub(super) fn is_meta(name: &str) -> bool {
    META.contains(&name)
}

/// Removes fields that the schema does not have, and returns the sorted paths of the first ones. With `root`, the object's own `apiVersion`, `kind`
/// and `metadata` are kept, like those of embedded resources always are.
pub fn prune(schema: &Structural, value: &mut Value, root: bool) -> Vec<String> {
    let mut pruner = Pruner::default();
    pruner.node(Some(schema), root || schema.embedded, value);
    pruner.dropped.sort();
    pruner.dropped
}

#[derive(Default)]
struct Pruner {
    path: Vec<Step>,
    dropped: Vec<String>,
}

enum Step {
    Key(String),
    Index(usize),
}

/// What to do with a field.
enum FieldSchema<'a> {
    Meta,
    Named(&'a Structural),
    Additional(Option<&'a Structural>),
    Unknown,
}

fn field_schema<'a>(schema: &'a Structural, embedded: bool, name: &str) -> FieldSchema<'a> {
    if embedded && is_meta(name) {
        return FieldSchema::Meta;
    }
    match (schema.properties.get(name), &schema.additional) {
        (Some(field), _) => FieldSchema::Named(field),
        (None, Some(Additional::Schema(schema))) => FieldSchema::Additional(Some(schema)),
        (None, Some(Additional::Allowed(_))) => FieldSchema::Additional(None),
        (None, None) => FieldSchema::Unknown,
    }
}

impl Pruner {
    fn node(&mut self, schema: Option<&Structural>, embedded: bool, value: &mut Value) {
        match value {
            Value::Object(map) => match schema {
                None => self.all(map),
                Some(schema) => self.fields(schema, embedded, schema.preserve_unknown, map),
            },
            Value::Array(list) => {
                let preserve = schema.is_some_and(|s| s.preserve_unknown);
                let items = schema.and_then(|s| s.items.as_deref());
                for (at, value) in list.iter_mut().enumerate() {
                    self.path.push(Step::Index(at));
                    match (preserve, items) {
                        // Items inherit the preservation of unknown fields even without a schema.
                        (true, Some(items)) => self.kept(items, value),
                        (true, None) => {}
                        (false, items) => self.node(items, items.is_some_and(|s| s.embedded), value),
                    }
                    self.path.pop();
                }
            }
            _ => {}
        }
    }

    /// Items of a list that preserves unknown fields.
    fn kept(&mut self, schema: &Structural, value: &mut Value) {
        match value {
            Value::Object(map) => self.fields(schema, schema.embedded, true, map),
            Value::Array(list) => {
                let Some(items) = schema.items.as_deref() else { return };
                for (at, value) in list.iter_mut().enumerate() {
                    self.path.push(Step::Index(at));
                    self.kept(items, value);
                    self.path.pop();
                }
            }
            _ => {}
        }
    }

    fn fields(&mut self, schema: &Structural, embedded: bool, preserve: bool, map: &mut Map<String, Value>) {
        map.retain(|name, value| {
            match field_schema(schema, embedded, name) {
                FieldSchema::Meta => {}
                FieldSchema::Named(field) => self.below(name, Some(field), value),
                FieldSchema::Additional(field) => self.below(name, field, value),
                FieldSchema::Unknown if preserve => {}
                FieldSchema::Unknown => {
                    self.drop(name);
                    return false;
                }
            }
            true
        });
    }

    fn below(&mut self, name: &str, schema: Option<&Structural>, value: &mut Value) {
        if !matches!(value, Value::Object(_) | Value::Array(_)) {
            return;
        }
        self.path.push(Step::Key(cut(name, MAX_PATH).into_owned()));
        self.node(schema, schema.is_some_and(|s| s.embedded), value);
        self.path.pop();
    }

    /// Without a schema, no field is kept.
    fn all(&mut self, map: &mut Map<String, Value>) {
        map.keys().for_each(|name| self.report(name));
        map.clear();
    }

    fn drop(&mut self, name: &str) {
        // The root's type and metadata are not reported, since the caller restores them.
        if !is_meta(name) || !self.path.is_empty() {
            self.report(name);
        }
    }

    fn report(&mut self, name: &str) {
        if self.dropped.len() < MAX_MESSAGES {
            self.dropped.push(cut_owned(self.path_of(name), MAX_PATH));
        }
    }

    fn path_of(&self, name: &str) -> String {
        let mut out = String::new();
        for step in &self.path {
            match step {
                Step::Key(key) => {
                    if !out.is_empty() {
                        out.push('.');
                    }
                    out.push_str(key);
                }
                Step::Index(at) => out.push_str(&format!("[{at}]")),
            }
        }
        if !out.is_empty() {
            out.push('.');
        }
        out.push_str(name);
        out
    }
}
