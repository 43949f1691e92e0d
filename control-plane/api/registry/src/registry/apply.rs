//! Server-side apply.

use super::versions::Conversions;
use super::write::Update;
use super::{Call, Registry, Written, meta};
use serde_json::Value;
use skep_api::apply::{self, Operation};
use skep_api::schema::FieldValidation;
use skep_object::decode::{DecodeError, yaml_error};
use skep_object::{GroupVersion, Object, Status};
use std::sync::Arc;

/// An apply configuration.
#[derive(Clone, Copy, Debug)]
pub struct Configuration<'a> {
    /// The configuration, not yet validated.
    pub tree: &'a Value,
    /// Paths of duplicate keys.
    pub duplicates: &'a [String],
    /// How to report them.
    pub validation: FieldValidation,
    /// Whether to take over fields of other managers.
    pub force: bool,
}

impl Configuration<'_> {
    /// 409 if the configuration has a UID although there is no such object: it was deleted, and must not be created again.
    pub fn check_new(&self, call: &Call<'_>) -> Result<(), Status> {
        let uid = meta::text(self.tree, "uid");
        if uid.is_empty() {
            return Ok(());
        }
        let why = format!(
            "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
        );
        Err(Status::conflict(&call.row.group_resource(), call.name, why))
    }
}

impl Registry {
    /// Applies a configuration to an existing object; 404 if there is none.
    pub async fn apply(
        &self,
        call: &Call<'_>,
        config: Configuration<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let versions = Conversions::of(call, self.caches.table());
        let change = |_: &Arc<Object>, old: &Value| merge(call, config, Some(old), &versions);
        let update = Update { change: &change, by: Operation::Apply, versions: &versions };
        self.change_by(update, call, warnings).await
    }

    /// Creates an object from a configuration; 409 if it exists.
    pub async fn apply_new(
        &self,
        call: &Call<'_>,
        config: Configuration<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let (mut body, mut new_warnings) =
            merge(call, config, None, &Conversions::of(call, self.caches.table()))?;
        warnings.append(&mut new_warnings);
        // As upstream, only the UID ties a configuration to an existing object.
        meta::set_text(&mut body, "resourceVersion", "");
        self.create_by(Operation::Apply, call, body, warnings).await
    }
}

fn merge(
    call: &Call<'_>,
    config: Configuration<'_>,
    live: Option<&Value>,
    versions: &Conversions,
) -> Result<(Value, Vec<String>), Status> {
    let text = |key: &str| config.tree.get(key).and_then(Value::as_str).unwrap_or_default();
    let version = GroupVersion::parse(text("apiVersion"));
    if version != call.row.gvk.group_version() || text("kind") != call.row.gvk.kind {
        let why =
            format!("invalid object type: {}/{}, Kind={}", version.group, version.version, text("kind"));
        return Err(Status::bad_request(why));
    }
    let schema = call.schema()?;
    let now = jiff::Timestamp::now();
    let applied = || {
        call.as_writer(now, |writer| apply::apply(schema, live, config.tree, writer, config.force, versions))
    };
    let mut new = applied().map_err(|why| why.to_status())?;
    if let Some(why) = yaml_error(config.duplicates).filter(|_| config.validation == FieldValidation::Strict)
    {
        return Err(Status::bad_request(format!(
            "error strict decoding YAML: {}",
            DecodeError::Yaml(why.into())
        )));
    }
    let nulls = schema.set().normalizer().and_then(|normalizer| normalizer.applied_nulls(&new));
    let new_warnings = call.row.check_patched(
        &mut new,
        skep_api::schema::Quoted::Result(&|| applied().unwrap_or_default()),
        config.duplicates,
        config.validation,
    )?;
    restore_nulls(&mut new, &nulls.unwrap_or_default());
    Ok((new, new_warnings))
}

/// Puts the result of [`skep_api::schema::Normalizer::applied_nulls`] back.
fn restore_nulls(value: &mut Value, nulls: &Value) {
    for (key, below) in nulls.as_object().into_iter().flatten() {
        let part = match value {
            Value::Object(fields) if below.is_null() => Some(fields.entry(key).or_insert(Value::Null)),
            Value::Array(items) => key.parse().ok().and_then(|index: usize| items.get_mut(index)),
            _ => value.get_mut(key),
        };
        if let Some(part) = part {
            restore_nulls(part, below);
        }
    }
}
