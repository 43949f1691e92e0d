//! All changes of single fields of an object, by the OpenAPI documents of kube-apiserver. Skep's own schemas could lack a field.

use super::Known;
use crate::differential::edits::{Edit, child};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// The named types of OpenAPI documents.
#[derive(Default)]
pub(super) struct Types(Map<String, Value>);

/// What a schema describes.
enum Shape<'a> {
    /// A zero, then other valid values; and values beyond the usual bounds.
    Scalar(Vec<Value>, Vec<Value>),
    List(&'a Value),
    Map(&'a Value),
    Structure(&'a str, &'a Value),
}

const INVALID_NAME: &str = "No/../name!";

impl Types {
    pub(super) fn add(&mut self, mut document: Value) {
        if let Value::Object(types) = document["components"]["schemas"].take() {
            self.0.extend(types);
        }
    }

    /// The schema of a kind, if the server has it.
    pub(super) fn of_kind(&self, object: &Value) -> Option<Value> {
        let api_version = object["apiVersion"].as_str()?;
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let wanted = json!({"group": group, "version": version, "kind": object["kind"]});
        let has = |schema: &Value| {
            schema["x-kubernetes-group-version-kind"].as_array().is_some_and(|all| all.contains(&wanted))
        };
        self.0.iter().find(|(_, schema)| has(schema)).map(|(name, _)| json!({"$ref": name}))
    }

    fn shape<'a>(&'a self, schema: &'a Value) -> Shape<'a> {
        let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str()).unwrap_or_default();
        let name = reference.rsplit('/').next().unwrap_or_default();
        let (schema, name) =
            (self.0.get(name).unwrap_or(schema), name.rsplit('.').next().unwrap_or_default());
        let list = |values: Value| values.as_array().cloned().unwrap_or_default();
        let scalar = |valid: Value, beyond: Value| Shape::Scalar(list(valid), list(beyond));
        if let Some(values) = schema["enum"].as_array() {
            return Shape::Scalar([&[json!("")][..], &values[..]].concat(), vec![json!("Unheard")]);
        }
        match (name, schema["type"].as_str().unwrap_or_default()) {
            ("Quantity", _) => scalar(json!(["0", "2"]), json!(["-2", "2500u"])),
            ("IntOrString", _) => scalar(json!([0, "", "20%", 2]), json!([-2, "120%", 70_000])),
            ("Time", _) => scalar(json!(["2024-06-07T08:09:10Z"]), json!([])),
            ("MicroTime", _) => scalar(json!(["2024-06-07T08:09:10.000011Z"]), json!([])),
            (_, "boolean") => scalar(json!([false, true]), json!([])),
            (_, "integer") => scalar(json!([0, 2]), json!([-2, 70_000, i32::MAX])),
            (_, "number") => scalar(json!([0, 2.5]), json!([-2.5])),
            (_, "string") if schema["format"] == "byte" => scalar(json!(["", "bW9yZQ=="]), json!([])),
            (_, "string") => {
                scalar(json!(["", "more"]), json!([INVALID_NAME, "n".repeat(64), "n".repeat(254)]))
            }
            (_, "array") => Shape::List(&schema["items"]),
            _ if schema["properties"].is_object() => Shape::Structure(name, schema),
            _ if schema["additionalProperties"].is_object() => Shape::Map(&schema["additionalProperties"]),
            _ => scalar(json!([{}, {"more": 0}]), json!([])),
        }
    }

    /// A small value: lists have one item, structures their required fields.
    fn example(&self, schema: &Value) -> Value {
        match self.shape(schema) {
            Shape::Scalar(mut valid, _) => valid.pop().unwrap_or_default(),
            Shape::List(item) => json!([self.example(item)]),
            Shape::Map(value) => json!({"more": self.example(value)}),
            Shape::Structure(_, schema) => {
                let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
                Value::Object(
                    required
                        .map(|name| (name.to_owned(), self.example(&schema["properties"][name])))
                        .collect(),
                )
            }
        }
    }
}

/// A change of one field.
pub(super) struct Change<'a> {
    /// The field, as `Type.field`.
    pub(super) field: &'a str,
    /// Names the change among those of the field.
    pub(super) how: &'a str,
    /// Edits that add the structures around the field.
    pub(super) before: &'a [Edit],
    pub(super) edit: Edit,
}

/// A walk over an object and the structures that it could have.
pub(super) struct Walk<'a> {
    pub(super) types: &'a Types,
    pub(super) known: &'a Known,
    pub(super) visit: &'a mut dyn FnMut(Change<'_>),
    /// Absent fields that were filled in. Each is once, which also ends recursive types.
    pub(super) filled: BTreeSet<String>,
    /// The edits that have filled in the current place.
    pub(super) before: Vec<Edit>,
}

impl Walk<'_> {
    /// Visits the changes of the value `old` at a pointer, and of all below it.
    pub(super) fn run(&mut self, schema: &Value, old: &Value, at: &str, field: &str) {
        let types = self.types;
        let shape = types.shape(schema);
        if !at.is_empty() {
            for (how, edit) in edits(types, schema, old, at) {
                (self.visit)(Change { field, how: &how, before: &self.before, edit });
            }
        }
        if matches!(shape, Shape::Scalar(..)) {
            return;
        }
        if !old.is_null() {
            self.parts(&shape, old, at, field);
        } else if self.filled.insert(field.to_owned()) {
            let example = types.example(schema);
            self.before.push(Edit::Set(at.to_owned(), example.clone()));
            self.parts(&shape, &example, at, field);
            self.before.pop();
        }
    }

    fn parts(&mut self, shape: &Shape<'_>, old: &Value, at: &str, field: &str) {
        match shape {
            Shape::Scalar(..) => {}
            Shape::List(item) => {
                for (index, old) in old.as_array().into_iter().flatten().enumerate() {
                    self.run(item, old, &format!("{at}/{index}"), &format!("{field}[]"));
                }
            }
            Shape::Map(value) => {
                for (key, old) in old.as_object().into_iter().flatten() {
                    self.run(value, old, &child(at, key), &format!("{field}[]"));
                }
            }
            Shape::Structure(name, schema) => {
                for (key, part) in schema["properties"].as_object().into_iter().flatten() {
                    let field = format!("{}.{key}", if name.is_empty() { field } else { *name });
                    let is_type = at.is_empty() && matches!(key.as_str(), "apiVersion" | "kind");
                    if !is_type && !self.known.skips(&field) {
                        self.run(part, &old[key], &child(at, key), &field);
                    }
                }
            }
        }
    }
}

/// The edits that remove, zero and change a value and put it beyond its bounds, each with a name.
fn edits(types: &Types, schema: &Value, old: &Value, at: &str) -> Vec<(String, Edit)> {
    let mut values: Vec<(String, Value)> = Vec::new();
    let mut additions: Vec<(&str, String, Value)> = Vec::new();
    match types.shape(schema) {
        Shape::Scalar(valid, beyond) => {
            values.extend(
                valid.into_iter().enumerate().map(|(number, value)| (format!("valid {number}"), value)),
            );
            values.extend(
                beyond.into_iter().enumerate().map(|(number, value)| (format!("beyond {number}"), value)),
            );
            // Unlike most other texts, this one probably has the right form.
            if let Some(start) = old.as_str().and_then(|text| text.strip_suffix(|c: char| c.is_ascii_digit()))
            {
                values.push(("near".into(), format!("{start}9").into()));
            }
        }
        Shape::List(item) => {
            values.push(("zero".into(), json!([])));
            if let Some(first) = old.get(0) {
                additions.push(("longer", format!("{at}/-"), types.example(item)));
                additions.push(("twice", format!("{at}/-"), first.clone()));
            }
        }
        Shape::Map(value) => {
            values.push(("zero".into(), json!({})));
            let example = types.example(value);
            let blank = if example == "more" { json!("") } else { example.clone() };
            for (how, key, value) in
                [("longer", "new", &example), ("blank", "new", &blank), ("key", INVALID_NAME, &example)]
            {
                match old {
                    Value::Object(_) => additions.push((how, child(at, key), value.clone())),
                    _ => values.push((how.into(), json!({key: value}))),
                }
            }
        }
        Shape::Structure(..) => values.push(("zero".into(), json!({}))),
    }
    let example = types.example(schema);
    if old.is_null() && values.iter().all(|(_, value)| *value != example) {
        values.push(("added".into(), example));
    }
    let set = values
        .into_iter()
        .filter(|(_, value)| value != old)
        .map(|(how, value)| (how, Edit::Set(at.to_owned(), value)));
    let added = additions.into_iter().map(|(how, at, value)| (how.to_owned(), Edit::Set(at, value)));
    let removed = (!old.is_null()).then(|| ("removed".to_owned(), Edit::Remove(at.to_owned())));
    set.chain(added).chain(removed).collect()
}
