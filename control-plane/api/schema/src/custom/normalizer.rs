//! Prunes and defaults custom resources.

use super::meta::{Malformed, coerce_embedded, coerce_metadata};
use super::structural::{Additional, Structural};
use super::{apply_defaults, drop_nulls, numbers, prune};
use crate::schema::Normalizer;
use serde_json::{Map, Value, json};
use skep_object::GroupVersionKind;

/// How objects of a custom resource are pruned and defaulted.
#[derive(Debug)]
pub(super) struct ByStructure {
    /// The schema with pruned defaults; `None` if the definition has none.
    pub(super) schema: Option<Structural>,
    /// Whether unknown fields are preserved.
    pub(super) preserve: bool,
}

impl ByStructure {
    fn cleaned(&self, value: &mut Value, malformed: Malformed) -> Result<Vec<String>, String> {
        let mut dropped = Vec::new();
        if let Some(meta) = value.get_mut("metadata") {
            let unknown = coerce_metadata(meta, malformed)?;
            dropped.extend(unknown.into_iter().map(|path| format!("metadata.{path}")));
        }
        // The root's metadata was normalized before and is not subject to the schema.
        let meta = value.as_object_mut().and_then(|map| map.remove("metadata"));
        let nothing = Structural::default();
        let schema = self.schema.as_ref();
        if !self.preserve {
            dropped.append(&mut prune(schema.unwrap_or(&nothing), value, true));
            drop_nulls(schema, value);
        }
        numbers::canonical(value);
        let embedded = coerce_embedded(schema.unwrap_or(&nothing), value, false, malformed);
        if let (Some(meta), Some(map)) = (meta, value.as_object_mut()) {
            map.insert("metadata".into(), meta);
        }
        dropped.append(&mut embedded.map_err(|error| error.to_string())?);
        Ok(dropped)
    }
}

impl Normalizer for ByStructure {
    fn clean(&self, value: &mut Value) -> Result<Vec<String>, String> {
        self.cleaned(value, Malformed::Refuse)
    }

    fn applied_nulls(&self, value: &Value) -> Option<Value> {
        let mut nulls = super::defaults::applied_nulls(self.schema.as_ref()?, value)?;
        nulls.as_object_mut()?.remove("metadata");
        Some(nulls)
    }

    fn apply_defaults(&self, value: &mut Value) {
        if let Some(schema) = &self.schema {
            apply_defaults(schema, value);
        }
    }

    fn read(&self, value: &mut Value) {
        // Invalid fields are removed, so this fails only if `metadata` is not an object.
        if self.cleaned(value, Malformed::Drop).is_err() {
            return;
        }
        self.apply_defaults(value);
        if let Some(meta) = value.get_mut("metadata").and_then(Value::as_object_mut)
            && meta.get("generation").and_then(Value::as_i64).unwrap_or(0) == 0
        {
            meta.insert("generation".into(), 1.into());
        }
    }
}

/// Name of a kind's type in OpenAPI documents: `com.example.stable.v1.CronTab`.
pub fn type_name(gvk: &GroupVersionKind) -> String {
    let parts: Vec<&str> = gvk.group.rsplit('.').collect();
    format!("{}.{}.{}", parts.join("."), gvk.version, gvk.kind)
}

/// The schema with pruned defaults.
pub fn pruned_defaults(schema: &Structural) -> Structural {
    let mut out = schema.clone();
    prune_below(&mut out, schema, &mut Vec::new());
    out
}

/// A step of the path to a default.
enum Step {
    Field(String),
    Item,
}

fn prune_below(schema: &mut Structural, root: &Structural, path: &mut Vec<Step>) {
    if let Some(default) = schema.default.take() {
        schema.default = pruned(default, root, path);
    }
    for (name, field) in &mut schema.properties {
        path.push(Step::Field(name.clone()));
        prune_below(field, root, path);
        path.pop();
    }
    if let Some(items) = schema.items.as_deref_mut() {
        path.push(Step::Item);
        prune_below(items, root, path);
        path.pop();
    }
    if let Some(Additional::Schema(further)) = &mut schema.additional {
        path.push(Step::Field("*".into()));
        prune_below(further, root, path);
        path.pop();
    }
}

/// Prunes a default within an otherwise empty object; none if its own field is pruned, as an unknown one in metadata is.
fn pruned(default: Value, root: &Structural, path: &[Step]) -> Option<Value> {
    let mut object = default.clone();
    for step in path.iter().rev() {
        object = match step {
            Step::Field(name) => Value::Object(Map::from_iter([(name.clone(), object)])),
            Step::Item => json!([object]),
        };
    }
    if coerce_embedded(root, &mut object, true, Malformed::Drop).is_err() {
        return Some(default);
    }
    prune(root, &mut object, true);
    let mut here = &object;
    for step in path {
        here = match step {
            Step::Field(name) => here.get(name)?,
            Step::Item => here.get(0)?,
        };
    }
    Some(here.clone())
}
