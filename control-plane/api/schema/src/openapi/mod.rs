//! OpenAPI documents of versions 3 and 2, generated on demand from the resource table and its schemas.
//!
//! They are used by `kubectl explain` and client-side strategic merge: components with merge keys, list types and kinds, and paths
//! with their operations. Nothing is cached; a document is written type by type, so that generating it needs little more memory
//! than its size.

mod component;
mod custom;
pub mod gnostic;
mod operation;

use crate::resource::Resource;
use crate::schema::{Schema, Schemas};
use bytes::{BufMut, Bytes, BytesMut};
use component::{Version, gvk_value};
use serde_json::{Map, Value, json};
use skep_object::{GroupVersion, GroupVersionKind};
use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

/// The media type of [`v2`] and [`v3`] documents.
pub const MEDIA_TYPE: &str = "application/json";

/// `/openapi/v3`: the document URL of each group version, with a hash of the rows and this build.
pub fn v3_index<R: Borrow<Resource>>(rows: &[R]) -> Value {
    let mut paths = Map::new();
    for gv in group_versions(rows) {
        let path = v3_path(&gv);
        let url = format!("/openapi/v3/{path}?hash={}", hash(rows, Some(&gv)));
        paths.insert(path, json!({"serverRelativeURL": url}));
    }
    json!({"paths": paths})
}

/// Path of a group version's document below `/openapi/v3/`: `api/v1`, `apis/apps/v1`.
pub fn v3_path(gv: &GroupVersion) -> String {
    operation::root(gv).trim_start_matches('/').to_owned()
}

/// Parses a path that [`v3_path`] returns.
pub fn v3_group_version(path: &str) -> Option<GroupVersion> {
    let parts: Vec<&str> = path.split('/').collect();
    match parts.as_slice() {
        ["api", version] => Some(GroupVersion::new("", (*version).to_owned())),
        ["apis", group, version] => Some(GroupVersion::new((*group).to_owned(), (*version).to_owned())),
        _ => None,
    }
}

/// An entity tag for the document of one group version, or of all for version 2.
pub fn hash<R: Borrow<Resource>>(rows: &[R], gv: Option<&GroupVersion>) -> String {
    let mut hasher = DefaultHasher::new();
    env!("CARGO_PKG_VERSION").hash(&mut hasher);
    SCHEMA_HASH.hash(&mut hasher);
    for row in rows.iter().map(Borrow::borrow) {
        if gv.is_none_or(|gv| row.gvk.group_version() == *gv) {
            (&row.gvk, &row.plural, row.verbs, row.built_in_schema(), row.namespaced()).hash(&mut hasher);
            if let Some(schema) = row.custom_schema() {
                (schema.digest(), row.list_kind(), &row.selectable_fields).hash(&mut hasher);
            }
            for sub in &row.subresources {
                (&sub.name, &sub.kind, sub.verbs).hash(&mut hasher);
            }
        }
    }
    format!("{:016X}", hasher.finish())
}

/// A hash of the built-in types, from the build script.
const SCHEMA_HASH: &str = env!("SKEP_SCHEMA_HASH");

/// `/openapi/v3/{path}`: the document of a group version as JSON; `None` if it has no rows.
pub fn v3<R: Borrow<Resource>>(rows: &[R], schemas: &Schemas, gv: &GroupVersion) -> Option<Bytes> {
    let rows: Vec<&Resource> = rows.iter().map(Borrow::borrow).collect();
    let own: Vec<&Resource> = rows.iter().copied().filter(|row| row.gvk.group_version() == *gv).collect();
    if own.is_empty() {
        return None;
    }
    let mut out = Writer::new(json!({"openapi": "3.0.0", "info": info()}));
    out.paths(&rows, &own, schemas, Version::V3);
    out.raw(",\"components\":{\"schemas\":");
    out.components(&rows, &own, schemas, Version::V3);
    out.raw(",\"securitySchemes\":");
    out.json(&security());
    out.raw("}}");
    Some(out.bytes.freeze())
}

/// `/openapi/v2`: the document of all rows as JSON.
pub fn v2<R: Borrow<Resource>>(rows: &[R], schemas: &Schemas) -> Bytes {
    let rows: Vec<&Resource> = rows.iter().map(Borrow::borrow).collect();
    let head = json!({
        "swagger": "2.0", "info": info(), "security": [{"BearerToken": []}], "securityDefinitions": security(),
    });
    let mut out = Writer::new(head);
    out.paths(&rows, &rows, schemas, Version::V2);
    out.raw(",\"definitions\":");
    out.components(&rows, &rows, schemas, Version::V2);
    out.raw("}");
    out.bytes.freeze()
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": skep_object::version::KUBELET})
}

fn security() -> Value {
    json!({"BearerToken": {
        "description": "Bearer Token authentication", "type": "apiKey", "name": "authorization", "in": "header",
    }})
}

/// The groups and versions of these rows.
pub fn group_versions<R: Borrow<Resource>>(rows: &[R]) -> BTreeSet<GroupVersion> {
    rows.iter().map(|row| row.borrow().gvk.group_version()).collect()
}

/// Writes a document incrementally.
struct Writer {
    bytes: BytesMut,
}

impl Writer {
    /// Starts with the members of `head` and leaves the object open.
    fn new(head: Value) -> Self {
        let mut writer = Writer { bytes: BytesMut::with_capacity(256 * 1024) };
        writer.json(&head);
        let open = writer.bytes.len().saturating_sub(1);
        writer.bytes.truncate(open);
        writer
    }

    fn raw(&mut self, text: &str) {
        self.bytes.put_slice(text.as_bytes());
    }

    fn json(&mut self, value: &Value) {
        // Writing to memory cannot fail.
        let _ = serde_json::to_writer((&mut self.bytes).writer(), value);
    }

    fn object(&mut self, members: impl Iterator<Item = (String, Value)>) {
        self.raw("{");
        for (at, (key, value)) in members.enumerate() {
            if at > 0 {
                self.raw(",");
            }
            self.json(&Value::String(key));
            self.raw(":");
            self.json(&value);
        }
        self.raw("}");
    }

    fn paths(&mut self, all: &[&Resource], own: &[&Resource], schemas: &Schemas, version: Version) {
        self.raw(",\"paths\":");
        let type_of = |gvk: &GroupVersionKind| type_name(all, schemas, gvk);
        let items = own.iter().flat_map(|row| operation::paths(row, version, &type_of));
        self.object(items);
    }

    fn components(&mut self, all: &[&Resource], own: &[&Resource], schemas: &Schemas, version: Version) {
        let served = kinds(all, own, schemas);
        // Clients merge the types of all documents, so each type needs its kinds in each of them.
        let built_in = all.iter().filter(|row| row.custom.is_none());
        let kinds = kinds(all, &built_in.chain(own).copied().collect::<Vec<_>>(), schemas);
        let common_types = ["DeleteOptions", "Patch", "Status", "APIResourceList", "ObjectMeta", "ListMeta"]
            .map(|name| format!("{META}.{name}"));
        let roots = served.keys().chain(&common_types).filter_map(|name| schemas.get(name));
        let types = component::reachable(schemas, roots.collect::<Vec<Schema<'_>>>());
        let none: &[Value] = &[];
        // `Patch` can be any object, so no other type refers to it.
        let patch = schemas.types().iter().filter(|t| t.name == common_types[1]);
        let scalars = schemas.types().iter().filter(|t| !matches!(t.shape, crate::schema::Node::Struct(_)));
        let known: BTreeSet<&str> = types.iter().map(|t| t.name.as_ref()).collect();
        let extra: Vec<_> = scalars.chain(patch).filter(|t| !known.contains(t.name.as_ref())).collect();
        let mut written = BTreeSet::new();
        let each =
            types.into_iter().chain(extra).filter(|t| written.insert(t.name.to_string())).map(|this| {
                let kinds = kinds.get(this.name.as_ref()).map_or(none, Vec::as_slice);
                (this.name.to_string(), component::component(schemas, this, version, kinds))
            });
        let customs =
            own.iter().filter_map(|row| Some(custom::components(row, &custom_type(row)?, schemas, version)));
        self.object(each.chain(customs.flatten()));
    }
}

/// Name of a custom kind's type.
fn custom_type(row: &Resource) -> Option<String> {
    row.custom_schema().map(|_| crate::custom::type_name(&row.gvk))
}

/// The kinds of the types that rows and their subresources use.
fn kinds(all: &[&Resource], own: &[&Resource], schemas: &Schemas) -> BTreeMap<String, Vec<Value>> {
    let mut found: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let mut add = |name: String, gvk: &GroupVersionKind| {
        let value = gvk_value(gvk);
        let known = found.entry(name).or_default();
        if !known.contains(&value) {
            known.push(value);
        }
    };
    for row in own {
        if let Some(schema) = row.built_in_schema() {
            add(schema.to_string(), &row.gvk);
            if row.verbs.contains(&"list") {
                let list = GroupVersionKind { kind: row.list_kind(), ..row.gvk.clone() };
                add(format!("{schema}List"), &list);
            }
        }
        for sub in &row.subresources {
            if let Some(name) = type_name(all, schemas, &sub.kind) {
                add(name, &sub.kind);
            }
        }
    }
    let built_in: Vec<&Resource> = all.iter().copied().filter(|row| row.custom.is_none()).collect();
    for gv in group_versions(&built_in) {
        let options = GroupVersionKind { group: gv.group, version: gv.version, kind: "DeleteOptions".into() };
        add(format!("{META}.DeleteOptions"), &options);
    }
    for kind in ["Status", "APIResourceList"] {
        add(format!("{META}.{kind}"), &GroupVersionKind::new("", "v1", kind));
    }
    found
}

/// Name of a kind's type: from its row, or else by name from the package of its group.
fn type_name(rows: &[&Resource], schemas: &Schemas, gvk: &GroupVersionKind) -> Option<String> {
    if let Some(row) = rows.iter().find(|row| row.gvk == *gvk) {
        if let Some(name) = custom_type(row) {
            return Some(name);
        }
        return row.built_in_schema().filter(|name| schemas.get(name).is_some()).map(ToString::to_string);
    }
    let package = match gvk.group.split('.').next() {
        None | Some("") => "core",
        Some(package) => package,
    };
    let name = format!("io.k8s.api.{package}.{}.{}", gvk.version, gvk.kind);
    schemas.get(&name).map(|_| name)
}
