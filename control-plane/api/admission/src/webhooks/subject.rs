//! A request as webhooks and policies see it: in the version that their rules name.

use super::configuration::{Constraints, Step};
use super::matching::{self, Labels, Lookup, is_namespaces, is_scale};
use super::patch::{hide_metadata, restore_metadata};
use super::review;
use serde_json::{Map, Value};
use skep_api::Resource;
use skep_object::{Object, Status};
use skep_registry::bodies;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Operation, WriteRequest};
use skep_registry::registry::conversion::convert;
use skep_registry::registry::scale;
use std::sync::{Arc, OnceLock};

fn find_namespace(caches: &Caches, name: &str) -> Result<Arc<Object>, Status> {
    let row = caches.row("", "v1", "namespaces").ok_or_else(Status::unknown_path)?;
    let found = caches.latest(&row, "", name)?;
    found.ok_or_else(|| Status::not_found(&row.group_resource(), name))
}

/// A request that webhooks and policies may see.
pub(crate) struct Subject<'a> {
    /// The request.
    pub(crate) request: &'a WriteRequest<'a>,
    /// The object that is replaced or deleted.
    old: Option<&'a Object>,
    /// The other versions of the resource, once a rule needs them.
    versions: OnceLock<Vec<Arc<Resource>>>,
    /// The object's namespace, once a policy needs it.
    namespace: OnceLock<Value>,
}

impl<'a> Subject<'a> {
    /// A request and the object that it replaces or deletes.
    pub(crate) fn new(request: &'a WriteRequest<'a>, old: Option<&'a Object>) -> Self {
        Subject { request, old, versions: OnceLock::new(), namespace: OnceLock::new() }
    }

    /// The namespace of the object; null for cluster-scoped objects, also for a Namespace.
    pub(crate) fn namespace(&self, caches: &Caches) -> Result<&Value, Status> {
        if let Some(known) = self.namespace.get() {
            return Ok(known);
        }
        let name = self.request.namespace;
        let found = if name.is_empty() || is_namespaces(self.request) {
            Value::Null
        } else {
            find_namespace(caches, name)?.value()
        };
        Ok(self.namespace.get_or_init(|| found))
    }

    /// Converts an object to what is visible in the version of `row`: the object, its Scale, or the body of the request.
    async fn to_version(&self, row: &Resource, object: Value) -> Result<Value, Status> {
        let own = self.request.resource;
        if object.is_null() {
            return Ok(object);
        }
        if is_scale(self.request) {
            return scale::read(own, &object);
        }
        if row.gvk == own.gvk || bodies::subresource_kind(own, self.request.subresource).is_some() {
            return Ok(object);
        }
        convert(own, row, object).await
    }

    /// Whether the request creates an object that is stored.
    fn creates_object(&self) -> bool {
        self.request.operation == Operation::Create
            && self.request.subresource.is_empty()
            && self.request.resource.verbs.contains(&"get")
    }

    /// The row in whose version the request is visible under these constraints; none if it is not. `new` is null for a deletion.
    pub(crate) fn row_for(
        &self,
        constraints: &Constraints,
        new: &Value,
        caches: &Caches,
    ) -> Result<Option<Arc<Resource>>, Status> {
        let find_versions = || matching::other_versions(&caches.table(), self.request);
        let versions = || self.versions.get_or_init(find_versions).as_slice();
        let namespace_labels = |name: &str| -> Result<Labels, Status> {
            Ok(find_namespace(caches, name)?.meta().labels.clone())
        };
        let lookup = Lookup { versions: &versions, namespace_labels: &namespace_labels };
        matching::find(constraints, self.request, new, self.old, &lookup)
    }

    /// The request in the version of `row`. `new` is null for a deletion.
    pub(crate) async fn versioned(
        &self,
        row: Arc<Resource>,
        step: Step,
        new: &Value,
    ) -> Result<VersionedRequest, Status> {
        let mut new = self.to_version(&row, new.clone()).await?;
        let old = self.to_version(&row, self.old.map(Object::value).unwrap_or_default()).await?;
        let hidden = match step {
            Step::Mutating if self.creates_object() => hide_metadata(&mut new, self.request.unnamed),
            _ => Map::new(),
        };
        let attributes = review::attributes(self.request, &row, &new);
        Ok(VersionedRequest { row, new, old, attributes, hidden })
    }
}

/// A request in one version.
pub(crate) struct VersionedRequest {
    /// The row of that version.
    pub(crate) row: Arc<Resource>,
    /// The new object, or null.
    pub(crate) new: Value,
    /// The old object, or null.
    pub(crate) old: Value,
    /// The attributes of the request.
    pub(crate) attributes: Value,
    /// Metadata that is not visible.
    hidden: Map<String, Value>,
}

impl VersionedRequest {
    /// A changed object in the version of the request.
    pub(crate) async fn into_object(
        self,
        subject: &Subject<'_>,
        before: &Value,
        mut changed: Value,
    ) -> Result<Value, Status> {
        let own = subject.request.resource;
        if is_scale(subject.request) {
            return scale::write(own, before, &changed);
        }
        if subject.creates_object() {
            restore_metadata(&mut changed, self.hidden);
        }
        if self.row.gvk == own.gvk || bodies::subresource_kind(own, subject.request.subresource).is_some() {
            return Ok(changed);
        }
        convert(&self.row, own, changed).await
    }
}
