//! The `scale` subresource: a common view of the number of replicas.

use super::{Call, Configuration, PatchBody, Registry, meta, schema_of};
use serde_json::{Value, json};
use skep_api::Resource;
use skep_api::patch::PatchType;
use skep_api::scale::ScaleError;
use skep_api::schema::check_patched;
use skep_kinds::scale;
use skep_object::names::dns1123_subdomain;
use skep_object::validation::metadata;
use skep_object::{GroupVersionKind, Object, Status};
use std::sync::Arc;

/// Schema of Scale objects.
const SCHEMA: &str = "io.k8s.api.autoscaling.v1.Scale";

/// Stands for a custom resource's missing number of replicas while a patch is applied, as in Kubernetes.
const UNSET: i32 = i32::MIN;

/// A change of a Scale object.
pub enum ScaleChange<'a> {
    /// Replace it.
    Replace(Value),
    /// Patch it.
    Patch(PatchType, PatchBody<'a>),
}

impl Registry {
    /// Reads the Scale of an object.
    pub async fn scale(&self, call: &Call<'_>) -> Result<Arc<Object>, Status> {
        let object = self.get(call.row, call.namespace, call.name, call.latest()).await?;
        as_object(read(call.row, &object.value())?, object.revision())
    }

    /// Changes the number of replicas through a Scale object of kind `gvk`.
    pub async fn change_scale(
        &self,
        call: &Call<'_>,
        gvk: &GroupVersionKind,
        how: &ScaleChange<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Arc<Object>, Status> {
        let change = |current: &Arc<Object>, old: &Value| {
            let (mut after, new_warnings) = match how {
                ScaleChange::Replace(body) => (body.clone(), Vec::new()),
                ScaleChange::Patch(kind, patch) => {
                    patch.applied(*kind, (schema_of(SCHEMA)?, gvk), &before(call.row, old)?)?
                }
            };
            meta::require_name(&after, call.name)?;
            if let Some(paths) = call.row.scale_paths().filter(|_| after["spec"]["replicas"] == UNSET) {
                return Err(Status::bad_request(ScaleError::Empty(paths.spec_replicas.clone()).to_string()));
            }
            check(call, gvk, &mut after)?;
            meta::check_preconditions(call.row, current, meta::text(&after, "uid"), None)?;
            let mut new = write(call.row, old, &after)?;
            // A Scale needs no version, even if an update of its object does.
            let version = meta::text(&after, "resourceVersion");
            if !version.is_empty() {
                meta::set_text(&mut new, "resourceVersion", version);
            }
            Ok((new, new_warnings))
        };
        let written = self.change(call, &change, warnings).await?;
        as_object(read(call.row, &written.object.value())?, written.object.revision())
    }

    /// Applies a Scale configuration, as a configuration of the object that only contains the number of replicas.
    pub async fn apply_scale(
        &self,
        call: &Call<'_>,
        gvk: &GroupVersionKind,
        config: Configuration<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Arc<Object>, Status> {
        let mut sent = config.tree.clone();
        let mut new_warnings = check_patched(
            schema_of(SCHEMA)?,
            gvk,
            &mut sent,
            skep_api::schema::Quoted::Result(&|| config.tree.clone()),
            config.duplicates,
            config.validation,
        )?;
        check(call, gvk, &mut sent)?;
        let mut tree = json!({
            "apiVersion": call.row.gvk.api_version(), "kind": call.row.gvk.kind, "metadata": {"name": call.name},
        });
        // Scale omits zero, but an explicit zero must be applied.
        if let Some(replicas) = config.tree.pointer("/spec/replicas").filter(|replicas| !replicas.is_null()) {
            sent["spec"]["replicas"] = replicas.clone();
            tree = write(call.row, &tree, &sent)?;
        }
        meta::set_text(&mut tree, "namespace", call.namespace);
        meta::set_text(&mut tree, "resourceVersion", meta::text(config.tree, "resourceVersion"));
        let config = Configuration { tree: &tree, duplicates: &[], ..config };
        let written = self.apply(call, config, warnings).await?;
        warnings.append(&mut new_warnings);
        as_object(read(call.row, &written.object.value())?, written.object.revision())
    }
}

/// Validates a Scale object.
fn check(call: &Call<'_>, gvk: &GroupVersionKind, view: &mut Value) -> Result<(), Status> {
    meta::check_kind(view, gvk)?;
    meta::check_namespace(view, call.namespace)?;
    meta::check_name(view, call.name)?;
    let mut errors = scale::validate(view);
    if call.row.custom.is_none() {
        // They are those of the object, and clients cannot set them here.
        skep_api::apply::take_managed(view);
        errors.extend(metadata::validate_create(view, true, dns1123_subdomain));
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(gvk, call.name, &errors)) }
}

/// Writes the values of a Scale into an object.
pub fn write(row: &Resource, object: &Value, view: &Value) -> Result<Value, Status> {
    match row.scale_paths() {
        None => Ok(scale::write(object, view)),
        Some(paths) => paths.write(object, view).map_err(|e| Status::bad_request(e.to_string())),
    }
}

/// Reads the Scale of an object.
pub fn read(row: &Resource, object: &Value) -> Result<Value, Status> {
    match row.scale_paths() {
        None => Ok(scale::read(object)),
        Some(paths) => paths.read(object).map_err(Status::internal),
    }
}

/// The Scale that a patch is applied to.
fn before(row: &Resource, object: &Value) -> Result<Value, Status> {
    let Some(paths) = row.scale_paths() else { return Ok(scale::read(object)) };
    let refused = |e: ScaleError| Status::bad_request(e.to_string());
    match paths.read(object) {
        Err(ScaleError::Missing(_)) => {
            let none = json!({"spec": {"replicas": UNSET}});
            paths.write(object, &none).and_then(|object| paths.read(&object)).map_err(refused)
        }
        read => read.map_err(refused),
    }
}

fn as_object(mut value: Value, revision: u64) -> Result<Arc<Object>, Status> {
    // Go omits zero here.
    if let Some(spec) = value.get_mut("spec").and_then(Value::as_object_mut) {
        spec.retain(|_, replicas| replicas.as_i64() != Some(0));
    }
    Object::from_value(value, revision, &[]).map(Arc::new).map_err(Status::internal)
}
