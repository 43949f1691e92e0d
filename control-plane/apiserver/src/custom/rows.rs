//! Builds the rows of a CustomResourceDefinition in the resource table.

use super::conditions::is_true;
use super::convert::{ConversionStrategy, VersionConverter, Versions};
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_api::custom::{Conversion, Custom, Definition, Version};
use skep_api::resource::{CustomRow, Stored};
use skep_api::{Resource, SchemaRef, Subresource, compiling};
use skep_dial::webhook::{Target, Webhooks};
use skep_object::{GroupResource, GroupVersionKind};
use std::sync::Arc;

/// The verbs of custom resources, in the order of discovery.
const VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];
const CHANGE: &[&str] = &["get", "patch", "update"];

/// The rows of a definition.
#[derive(Clone)]
pub(super) struct ServedRows {
    /// One row per served version.
    pub(super) served: Vec<Arc<Resource>>,
    /// The row of the storage version, which may not be served; used to delete objects.
    pub(super) stored: Option<Arc<Resource>>,
}

/// Whether two versions of a definition have the same rows, apart from whether they are announced and terminating. The rows are reused
/// then, and watches continue.
pub(super) fn have_same_rows(old: &Value, new: &Value) -> bool {
    ["/spec", "/status/acceptedNames"].iter().all(|part| old.pointer(part) == new.pointer(part))
}

/// Whether the resources of a definition can be served.
fn is_served(definition: &Value, read: &Definition) -> bool {
    let named =
        [&read.accepted.plural, &read.accepted.singular, &read.accepted.kind, &read.accepted.list_kind];
    (is_true(definition, "NamesAccepted") || is_true(definition, "Established"))
        && named.iter().all(|name| !name.is_empty())
}

impl ServedRows {
    /// Whether both contain the same rows.
    pub(super) fn is_same(&self, other: &ServedRows) -> bool {
        let pairs = || self.served.iter().zip(&other.served);
        self.served.len() == other.served.len() && pairs().all(|(a, b)| Arc::ptr_eq(a, b))
    }
}

/// Builds the rows of a definition, unless those of the previous version are reused. None if its names are not accepted or it is
/// invalid.
pub(super) fn served_rows(
    definition: &Value,
    reused: Option<&ServedRows>,
    compiler: &dyn Compiler,
    webhooks: &Arc<Webhooks>,
) -> Option<ServedRows> {
    let mut rows = match reused {
        Some(rows) => rows.clone(),
        None => compiling::shared(|| build(definition, compiler, webhooks))?,
    };
    let (announced, terminating) = (is_true(definition, "Established"), is_true(definition, "Terminating"));
    for row in &mut rows.served {
        let custom = row.custom.as_deref().cloned().unwrap_or_default();
        if (custom.announced, custom.terminating) != (announced, terminating) {
            let custom = Some(Arc::new(CustomRow { announced, terminating, ..custom }));
            *row = Arc::new(Resource { custom, ..Resource::clone(row) });
        }
    }
    Some(rows)
}

fn build(definition: &Value, compiler: &dyn Compiler, webhooks: &Arc<Webhooks>) -> Option<ServedRows> {
    let name = definition.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    let read = Definition::read(definition)
        .inspect_err(|why| tracing::error!(name, error = %why, "cannot serve a CustomResourceDefinition"))
        .ok()
        .filter(|read| is_served(definition, read))?;
    let storage = read.storage()?;
    let by_name = read
        .versions
        .iter()
        .filter_map(|v| Some((v.name.to_string(), Arc::new(Custom::new(&read, &v.name, compiler)?))))
        .collect();
    let strategy = match &read.conversion {
        Conversion::None => ConversionStrategy::Rename,
        Conversion::Webhook { client, review_versions } => ConversionStrategy::Webhook {
            webhooks: webhooks.clone(),
            target: Target::read(client).map_err(|e| e.to_string()),
            reviews: review_versions.clone(),
        },
    };
    let all = Arc::new(Versions { by_name, storage: read.gvk(&storage.name), strategy });
    let row = |version: &Version| row(definition, &read, version, &all);
    Some(ServedRows {
        served: read.versions.iter().filter(|v| v.served).filter_map(row).map(Arc::new).collect(),
        stored: row(storage).map(Arc::new),
    })
}

/// The schema of a version, as specified.
fn schema(definition: &Value, version: &str) -> Option<Value> {
    let versions = definition.pointer("/spec/versions")?.as_array()?;
    let this = versions.iter().find(|v| v.get("name").and_then(Value::as_str) == Some(version))?;
    this.pointer("/schema/openAPIV3Schema").cloned()
}

fn row(definition: &Value, read: &Definition, version: &Version, all: &Arc<Versions>) -> Option<Resource> {
    let custom = all.by_name.get(&*version.name)?;
    let names = &read.accepted;
    let convert = VersionConverter { all: all.clone(), served: custom.gvk.clone() };
    let mut subresources = Vec::new();
    if version.status {
        subresources.push(Subresource { name: "status".into(), kind: custom.gvk.clone(), verbs: CHANGE });
    }
    if version.scale.is_some() {
        let kind = GroupVersionKind::new("autoscaling", "v1", "Scale");
        subresources.push(Subresource { name: "scale".into(), kind, verbs: CHANGE });
    }
    let texts = |list: &[String]| list.iter().map(|text| text.clone().into()).collect();
    Some(Resource {
        gvk: custom.gvk.clone(),
        plural: names.plural.clone().into(),
        singular: names.singular.clone().into(),
        short_names: texts(&names.short_names),
        categories: texts(&names.categories),
        scope: read.scope,
        subresources,
        verbs: VERBS,
        selectable_fields: version.selectable.clone(),
        schema: SchemaRef::Own { schemas: custom.schemas.clone(), root: custom.name.clone() },
        stored: Some(Stored::new(
            GroupResource::new(read.group.clone(), names.plural.clone()),
            all.storage.clone(),
            Arc::new(convert),
        )),
        strategy: custom.strategy.clone(),
        warnings: read.deprecation(&version.name).into_iter().collect(),
        custom: Some(Arc::new(
            CustomRow {
                list_kind: names.list_kind.clone().into(),
                scale: version.scale.clone(),
                ..CustomRow::default()
            }
            .with_schema(schema(definition, &version.name)),
        )),
    })
}
