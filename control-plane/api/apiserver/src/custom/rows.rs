//! Builds the rows of a CustomResourceDefinition in the resource table.

use super::convert::{ConversionStrategy, VersionConverter, Versions};
use bytes::Bytes;
use serde_json::Value;
use skep_api::custom::{Compilation, Conversion, CustomStrategy, Definition, LazySchema, Outline, Version};
use skep_api::resource::{CustomRow, Stored};
use skep_api::{Resource, SchemaRef, Subresource};
use skep_dial::webhook::{Target, Webhooks};
use skep_object::conditions::is_true;
use skep_object::{GroupResource, GroupVersionKind};
use std::collections::HashMap;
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
    /// The schema of each version, served or not.
    schemas: Vec<Arc<LazySchema>>,
    /// The JSON of everything else that the rows depend on, apart from whether they are announced and terminating.
    basis: Vec<u8>,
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

/// The rows of a definition; none if its names are not accepted. Those of its previous version are reused if they are the same, so that
/// watches continue.
pub(super) fn served_rows(
    outline: &Outline,
    previous: Option<&ServedRows>,
    compilation: &Compilation,
    webhooks: &Arc<Webhooks>,
) -> Option<ServedRows> {
    let (definition, read) = (&outline.tree, Definition::read(&outline.tree));
    let known = previous.into_iter().flat_map(|rows| &rows.schemas);
    let mut known: HashMap<_, _> = known.map(|schema| (schema.json(), schema.clone())).collect();
    let shared = |json: &Option<Bytes>| {
        let new = || Arc::new(LazySchema::new(json.clone(), read.preserve_unknown, compilation.clone()));
        let schema = known.entry(json.clone()).or_insert_with(new);
        if !schema.adopt(json, read.preserve_unknown) {
            *schema = new();
        }
        schema.clone()
    };
    let schemas: Vec<Arc<LazySchema>> = outline.schemas.iter().map(shared).collect();
    let basis = serde_json::to_vec(&[&definition["spec"], &definition["status"]["acceptedNames"]]).ok()?;
    let is_same = |rows: &&ServedRows| {
        rows.basis == basis && rows.schemas.iter().zip(&schemas).all(|(a, b)| Arc::ptr_eq(a, b))
    };
    let mut rows = match previous.filter(is_same) {
        Some(rows) => rows.clone(),
        None if is_served(definition, &read) => build(&read, schemas, basis, webhooks)?,
        None => return None,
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

fn build(
    read: &Definition,
    schemas: Vec<Arc<LazySchema>>,
    basis: Vec<u8>,
    webhooks: &Arc<Webhooks>,
) -> Option<ServedRows> {
    let storage = read.storage()?;
    let by_name = read.versions.iter().map(|version| version.name.to_string()).zip(schemas.clone()).collect();
    let strategy = match &read.conversion {
        Conversion::None => ConversionStrategy::Rename,
        Conversion::Webhook { client, review_versions } => ConversionStrategy::Webhook {
            webhooks: webhooks.clone(),
            target: Target::read(client).map_err(|e| e.to_string()),
            reviews: review_versions.clone(),
        },
    };
    let all = Arc::new(Versions { by_name, storage: read.gvk(&storage.name), strategy });
    let row = |version: &Version| row(read, version, &all);
    Some(ServedRows {
        served: read.versions.iter().filter(|v| v.served).filter_map(row).map(Arc::new).collect(),
        stored: row(storage).map(Arc::new),
        schemas,
        basis,
    })
}

fn row(read: &Definition, version: &Version, all: &Arc<Versions>) -> Option<Resource> {
    let (schema, gvk) = (all.by_name.get(&*version.name)?, read.gvk(&version.name));
    let names = &read.accepted;
    let convert = VersionConverter { all: all.clone(), served: gvk.clone() };
    let mut subresources = Vec::new();
    if version.status {
        subresources.push(Subresource { name: "status".into(), kind: gvk.clone(), verbs: CHANGE });
    }
    if version.scale.is_some() {
        let kind = GroupVersionKind::new("autoscaling", "v1", "Scale");
        subresources.push(Subresource { name: "scale".into(), kind, verbs: CHANGE });
    }
    let texts = |list: &[String]| list.iter().map(|text| text.clone().into()).collect();
    Some(Resource {
        gvk: gvk.clone(),
        plural: names.plural.clone().into(),
        singular: names.singular.clone().into(),
        short_names: texts(&names.short_names),
        categories: texts(&names.categories),
        scope: read.scope,
        subresources,
        verbs: VERBS,
        selectable_fields: version.selectable.clone(),
        schema: SchemaRef::Own(schema.clone()),
        stored: Some(Stored::new(
            GroupResource::new(read.group.clone(), names.plural.clone()),
            all.storage.clone(),
            Arc::new(convert),
        )),
        flags: CustomStrategy::FLAGS,
        strategy: Arc::new(CustomStrategy::new(gvk, version, schema.clone())),
        warnings: read.deprecation(&version.name).into_iter().collect(),
        custom: Some(Arc::new(CustomRow {
            list_kind: names.list_kind.clone().into(),
            scale: version.scale.clone(),
            ..CustomRow::default()
        })),
    })
}
