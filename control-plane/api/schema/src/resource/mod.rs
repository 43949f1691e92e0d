//! A row of the resource table: one kind with its names, scope, schema and behaviour.

pub mod table;
pub mod update;

use crate::expressions::Expression;
use crate::patch::PatchType;
use crate::scale::Scale;
use crate::schema::{self, Availability, Checked, FieldValidation, Quoted, Schema, Schemas};
use crate::table::Column;
use serde_json::{Map, Value};
use skep_object::group::Str;
use skep_object::{FieldError, GroupResource, GroupVersionKind, Status};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Whether objects are namespaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Cluster-scoped.
    Cluster,
    /// Namespaced.
    Namespaced,
}

/// A way in which the generic code treats a kind differently from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// `metadata.generation` counts the updates for which [`Strategy::generation_changes`] holds.
    Generation,
    /// Despite [`Flag::Generation`], new objects have no generation; the first change sets it.
    NoInitialGeneration,
    /// An update may create the object (`AllowCreateOnUpdate`).
    CreateOnUpdate,
    /// An update needs a resource version (the opposite of `AllowUnconditionalUpdate`).
    ConditionalUpdate,
    /// The garbage collector does not handle dependents, so no deletion waits for it.
    NoDependents,
    /// Deletion orphans dependents by default (`DefaultGarbageCollectionPolicy`).
    OrphansDependents,
    /// Deletion returns the deleted object instead of a Status (`ReturnDeletedObject`).
    ReturnsDeleted,
    /// Validation compiles schemas, which may take long even for a small object.
    Compiles,
}

/// A subresource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// `status`, `binding`, `log`, …
    pub name: Str,
    /// Kind of its objects.
    pub kind: GroupVersionKind,
    /// Verbs in discovery: `get`, `update`, `patch`, `create`.
    pub verbs: &'static [&'static str],
}

/// Context of a request: the inputs of a strategy besides the object, since strategies are pure functions.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// Time of the request.
    pub now: jiff::Timestamp,
    /// The requesting user.
    pub user: &'a str,
}

/// The behaviour of a kind, as pure functions. The default implementations fit most kinds.
///
/// The generic registry calls them in this order: schema defaults, [`default`](Self::default), admission,
/// [`prepare_create`](Self::prepare_create) or [`prepare_update`](Self::prepare_update),
/// [`validate`](Self::validate) and [`validate_create`](Self::validate_create) or
/// [`validate_update`](Self::validate_update).
///
/// ```
/// use serde_json::{Value, json};
/// use skep_api::Strategy;
/// use skep_object::{FieldError, Path};
///
/// struct Widget;
///
/// impl Strategy for Widget {
///     fn validate(&self, object: &Value) -> Vec<FieldError> {
///         let missing = || FieldError::required(Path::new("spec").child("size"), "");
///         object["spec"]["size"].is_null().then(missing).into_iter().collect()
///     }
/// }
///
/// assert_eq!(Widget.validate(&json!({}))[0].to_string(), "spec.size: Required value");
/// ```
pub trait Strategy: Send + Sync + 'static {
    /// Defaults that depend on other fields, beyond those in the schema.
    fn default(&self, _object: &mut Value) {}

    /// Resets what a client must not set on creation (status, by default). Kinds whose schema has no status need no override,
    /// since unknown fields are removed before.
    fn prepare_create(&self, object: &mut Value, _context: &Context<'_>) {
        // Kept as an empty object, since patches may add to it.
        if let Some(status) = object.get_mut("status") {
            *status = Value::Object(Map::new());
        }
    }

    /// Restores what an update of the main resource must not change (status, by default).
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    /// Restores what an update of `status` must not change (everything else; labels are kept too).
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
    }

    /// Sets the times in an updated `status` that clients leave to the server.
    fn date_status(&self, _new: &mut Value, _old: &Value, _now: jiff::Timestamp) {}

    /// Validates an object except for its metadata.
    fn validate(&self, _object: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Further validation of new objects.
    fn validate_create(&self, _object: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Further validation of updates of the main resource.
    fn validate_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Validates updates of `status`.
    fn validate_status_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// CEL expressions that must compile for the object to be accepted; `old` is the object that it replaces.
    fn expressions(&self, _new: &Value, _old: Option<&Value>) -> Vec<Expression> {
        Vec::new()
    }

    /// Warnings for the client (`WarningsOnCreate`, `WarningsOnUpdate`); `old` is the object that it replaces.
    fn warnings(&self, _new: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }

    /// Validates a name; a DNS-1123 subdomain by default.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        skep_object::names::dns1123_subdomain(name, prefix)
    }

    /// Whether an update of the main resource increments the generation, if the kind has [`Flag::Generation`]. By default, changes
    /// outside of metadata and status do.
    fn generation_changes(&self, new: &Value, old: &Value) -> bool {
        skep_object::validation::metadata::desired_state_changed(new, old)
    }

    /// Grace period of a deletion in seconds; `None` if objects of this kind are deleted at once.
    fn graceful_deletion(&self, _object: &Value, _requested: Option<i64>) -> Option<i64> {
        None
    }

    /// Whether something other than `metadata.finalizers` delays the deletion, such as `spec.finalizers` of a Namespace.
    fn delays_deletion(&self, _object: &Value) -> bool {
        false
    }

    /// Updates an object whose deletion was requested but is delayed, such as a Namespace's phase.
    fn prepare_delete(&self, _object: &mut Value) {}

    /// The warning for a deletion that does not say what happens to dependents.
    fn default_deletion_warning(&self) -> Option<&'static str> {
        None
    }

    /// Restores what an update of a subresource other than `status` must not change; by default the status.
    fn prepare_subresource_update(&self, _subresource: &str, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    /// Validates updates of a subresource other than `status`.
    fn validate_subresource_update(&self, _subresource: &str, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Columns of `kubectl get`, starting with the name.
    fn columns(&self) -> &[Column] {
        crate::table::DEFAULT_COLUMNS
    }

    /// The cells of an object, one per column. Only a kind that shows the columns of another version overrides this, to convert
    /// the object first.
    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        self.columns().iter().map(|column| column.cell.of(object, now)).collect()
    }

    /// Reason and message if the object has run to completion, so that clients can show its row as less important.
    fn completion(&self, _object: &Value) -> Option<(&'static str, &'static str)> {
        None
    }
}

/// Copies `old[key]` to `new`, or removes it if the old object has none.
fn keep(new: &mut Value, old: &Value, key: &str) {
    if let Some(new) = new.as_object_mut() {
        set_field(new, key, old.get(key));
    }
}

/// Sets a field to a copy of `value`, or removes it.
pub fn set_field(object: &mut serde_json::Map<String, Value>, key: &str, value: Option<&Value>) {
    // The values are usually equal, and a comparison allocates nothing.
    if object.get(key) != value {
        match value {
            Some(value) => object.insert(key.to_owned(), value.clone()),
            None => object.remove(key),
        };
    }
}

/// The schema of a custom kind.
pub trait CustomSchema: Send + Sync {
    /// The types of its objects. Fails for a schema that validation would reject.
    fn root(&self) -> Result<Schema<'_>, Status>;

    /// The schema as it was specified, parsed anew.
    fn tree(&self) -> Option<Value>;

    /// A digest of its JSON, which is the same in all processes.
    fn digest(&self) -> u64;

    /// Whether any part of it has been compiled.
    fn is_compiled(&self) -> bool;
}

/// The location of a kind's schema.
#[derive(Clone)]
pub enum SchemaRef {
    /// The built-in type of this name: `io.k8s.api.core.v1.Pod`.
    BuiltIn(Str),
    /// The schema of a custom kind.
    Own(Arc<dyn CustomSchema>),
}

/// The result of a conversion: the objects in the given order.
pub type Converting<'a> = Pin<Box<dyn Future<Output = Result<Vec<Value>, Status>> + Send + 'a>>;

/// Converts objects between the stored version and a served one. It takes many objects at once, since it may call a webhook.
pub trait Convert: Send + Sync + 'static {
    /// Converts stored objects, possibly of an older version, to the served version.
    fn to_served(&self, objects: Vec<Value>) -> Converting<'_>;

    /// Converts objects of the served version to the stored one.
    fn to_stored(&self, objects: Vec<Value>) -> Converting<'_>;
}

/// Marks a row whose objects are stored in another version or below another resource.
#[derive(Clone)]
pub struct Stored {
    /// The resource whose keys and cache are shared.
    pub resource: GroupResource,
    /// The stored version.
    pub gvk: GroupVersionKind,
    /// The conversion in both directions.
    pub convert: Arc<dyn Convert>,
    /// Whether the row shows only parts of another kind's objects.
    pub is_projection: bool,
    /// Distinguishes cached results of different conversions.
    id: u64,
}

impl Stored {
    /// A stored version below `resource`.
    pub fn new(resource: GroupResource, gvk: GroupVersionKind, convert: Arc<dyn Convert>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Stored { resource, gvk, convert, is_projection: false, id: NEXT.fetch_add(1, Ordering::Relaxed) }
    }

    /// Objects of another kind, of which the row shows only the parts that `to_served` returns. Such a row is read-only, is no
    /// version of that kind, and its watches omit changes of other parts.
    pub fn projection(resource: GroupResource, gvk: GroupVersionKind, to_served: fn(Value) -> Value) -> Self {
        let convert = Arc::new(Pure { to_served, to_stored: std::convert::identity });
        Stored { is_projection: true, ..Stored::new(resource, gvk, convert) }
    }

    /// Unique per call of [`Stored::new`]; the key of cached conversions.
    pub fn id(&self) -> u64 {
        self.id
    }
}

/// A conversion by pure functions.
#[derive(Clone, Copy, Debug)]
pub struct Pure {
    /// From the stored version.
    pub to_served: fn(Value) -> Value,
    /// To the stored version.
    pub to_stored: fn(Value) -> Value,
}

impl Convert for Pure {
    fn to_served(&self, objects: Vec<Value>) -> Converting<'_> {
        Box::pin(std::future::ready(Ok(objects.into_iter().map(self.to_served).collect())))
    }

    fn to_stored(&self, objects: Vec<Value>) -> Converting<'_> {
        Box::pin(std::future::ready(Ok(objects.into_iter().map(self.to_stored).collect())))
    }
}

/// The additional data of rows of CustomResourceDefinitions.
#[derive(Clone, Debug, Default)]
pub struct CustomRow {
    /// Kind of the list; empty for the default.
    pub list_kind: Str,
    /// Whether discovery lists it (`Established`).
    pub announced: bool,
    /// Whether it is being deleted.
    pub terminating: bool,
    /// Paths for the scale subresource.
    pub scale: Option<Scale>,
}

/// One row of the resource table.
#[derive(Clone)]
pub struct Resource {
    /// Group, version and kind as served, and as stored unless [`stored`](Self::stored) is set.
    pub gvk: GroupVersionKind,
    /// Plural lower-case name: `pods`.
    pub plural: Str,
    /// Singular lower-case name: `pod`.
    pub singular: Str,
    /// Short names, such as `po`.
    pub short_names: Vec<Str>,
    /// Categories, such as `all`.
    pub categories: Vec<Str>,
    /// Whether it is namespaced.
    pub scope: Scope,
    /// Its subresources.
    pub subresources: Vec<Subresource>,
    /// Verbs of the main resource in discovery order; reviews only have `create`.
    pub verbs: &'static [&'static str],
    /// Paths for field selectors besides `metadata.name` and `metadata.namespace`.
    pub selectable_fields: Vec<Str>,
    /// The kind's schema: see [`Resource::schema`].
    pub schema: SchemaRef,
    /// Where and in which version objects are stored, if that differs. `None` for nearly all rows, whose stored JSON is served
    /// directly.
    pub stored: Option<Stored>,
    /// Its flags: see [`Resource::has`].
    pub flags: &'static [Flag],
    /// The kind's behaviour.
    pub strategy: Arc<dyn Strategy>,
    /// Set for custom kinds.
    pub custom: Option<Arc<CustomRow>>,
    /// Warnings for requests of this version.
    pub warnings: Vec<String>,
}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Resource({})", self.group_resource())
    }
}

impl Resource {
    /// Group and plural name.
    pub fn group_resource(&self) -> GroupResource {
        GroupResource { group: self.gvk.group.clone(), resource: self.plural.clone() }
    }

    /// Whether the kind has this flag.
    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// The resource below which the objects are stored and cached.
    pub fn stored_in(&self) -> GroupResource {
        match &self.stored {
            Some(stored) => stored.resource.clone(),
            None => self.group_resource(),
        }
    }

    /// The stored version.
    pub fn stored_as(&self) -> &GroupVersionKind {
        self.stored.as_ref().map_or(&self.gvk, |stored| &stored.gvk)
    }

    /// Whether it shows only parts of another kind's objects.
    pub fn is_projection(&self) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.is_projection)
    }

    /// Whether both serve the same objects in different versions.
    pub fn is_version_of(&self, other: &Resource) -> bool {
        !self.is_projection() && self.stored_in() == other.stored_in()
    }

    /// The schema of its objects.
    pub fn schema(&self) -> Result<Schema<'_>, Status> {
        match &self.schema {
            SchemaRef::BuiltIn(name) => Schemas::builtin()
                .get(name)
                .ok_or_else(|| Status::internal(format!("no schema is named {name}"))),
            SchemaRef::Own(schema) => schema.root(),
        }
    }

    /// When the kind is served. That is a row of `facts/since.txt`.
    pub fn availability(&self) -> Availability {
        let built_in = self.built_in_schema().and_then(|name| Schemas::builtin().get(name)?.structure());
        built_in.map_or(Availability::Always, |of| of.availability)
    }

    /// The schema of a custom kind.
    pub fn custom_schema(&self) -> Option<&Arc<dyn CustomSchema>> {
        match &self.schema {
            SchemaRef::BuiltIn(_) => None,
            SchemaRef::Own(schema) => Some(schema),
        }
    }

    /// Whether finalizers must be Kubernetes' own or have a domain.
    pub fn qualifies_finalizers(&self) -> bool {
        const GENERIC: [&str; 6] = [
            "admissionregistration.k8s.io",
            "apiextensions.k8s.io",
            "apiregistration.k8s.io",
            "coordination.k8s.io",
            "node.k8s.io",
            "policy",
        ];
        // Events in the core group are exempt, as upstream has it.
        let old_event = self.gvk.group.is_empty() && self.gvk.kind == "Event";
        self.built_in_schema().is_some() && !GENERIC.contains(&&*self.gvk.group) && !old_event
    }

    /// The name of the built-in type; `None` for custom kinds.
    pub fn built_in_schema(&self) -> Option<&Str> {
        match &self.schema {
            SchemaRef::BuiltIn(name) => Some(name),
            SchemaRef::Own(_) => None,
        }
    }

    /// Validates and normalizes the body of a request: see [`schema::check()`].
    pub fn check(
        &self,
        value: &mut Value,
        duplicates: &[String],
        validation: FieldValidation,
    ) -> Result<Checked, Status> {
        schema::check(self.schema()?, &self.gvk, value, duplicates, validation)
    }

    /// Validates and normalizes the result of a patch: see [`schema::check_patched`].
    pub fn check_patched(
        &self,
        value: &mut Value,
        quoted: Quoted<'_>,
        duplicates: &[String],
        validation: FieldValidation,
    ) -> Result<Checked, Status> {
        schema::check_patched(self.schema()?, &self.gvk, value, quoted, duplicates, validation)
    }

    /// Applies the schema's defaults.
    pub fn apply_defaults(&self, value: &mut Value) -> Result<(), Status> {
        schema::apply_defaults(self.schema()?, value);
        Ok(())
    }

    /// Kind of its lists.
    pub fn list_kind(&self) -> Str {
        match &self.custom {
            Some(custom) if !custom.list_kind.is_empty() => custom.list_kind.clone(),
            _ => format!("{}List", self.gvk.kind).into(),
        }
    }

    /// Accepted patch media types; custom kinds have no strategic merge patch.
    pub fn patches(&self) -> &'static [&'static str] {
        if self.custom.is_some() { &PatchType::OF_CUSTOM } else { &PatchType::MEDIA_TYPES }
    }

    /// Whether discovery lists it. Others can still be requested.
    pub fn announced(&self) -> bool {
        self.custom.as_ref().is_none_or(|custom| custom.announced)
    }

    /// Verbs in discovery.
    pub fn announced_verbs(&self) -> &'static [&'static str] {
        match &self.custom {
            Some(custom) if custom.terminating => &["delete", "deletecollection", "get", "list", "watch"],
            _ => self.verbs,
        }
    }

    /// Whether it is being deleted and accepts no new objects.
    pub fn terminating(&self) -> bool {
        self.custom.as_ref().is_some_and(|custom| custom.terminating)
    }

    /// Paths for the scale subresource.
    pub fn scale_paths(&self) -> Option<&Scale> {
        self.custom.as_ref()?.scale.as_ref()
    }

    /// Whether it is namespaced.
    pub fn namespaced(&self) -> bool {
        self.scope == Scope::Namespaced
    }

    /// The subresource with this name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|s| s.name == name)
    }

    /// Whether `status` is a subresource, which the main resource does not update.
    pub fn has_status(&self) -> bool {
        self.subresource("status").is_some()
    }
}
