//! The table of types that decoding, validation, defaulting, patches, server-side apply and OpenAPI documents use.

use super::Availability;
use serde_json::Value;
use skep_object::group::Str;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// A set of types. The built-in one is static: it needs neither heap nor start-up time.
#[derive(Debug)]
pub struct Schemas {
    /// Sorted by name.
    types: Cow<'static, [Type]>,
    /// Types of list items and map values, referred to by index.
    nodes: Cow<'static, [Node]>,
    /// The text that [`Doc`] refers to.
    docs: Str,
    /// The parts of a custom resource's schema beyond its types; the root type is the first.
    normalizer: Option<Arc<dyn Normalizer>>,
}

/// A description within the text of [`Schemas`], used only by OpenAPI documents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Doc {
    /// Offset in bytes.
    pub start: u32,
    /// Length in bytes.
    pub len: u32,
}

/// A named type.
#[derive(Clone, Debug)]
pub struct Type {
    /// `io.k8s.api.core.v1.PodSpec`.
    pub name: Str,
    /// Its description.
    pub doc: Doc,
    /// The type of its values. [`Node::Struct`] with its own index is a structure with [`fields`](Self::fields).
    pub shape: Node,
    /// Fields, sorted by name.
    pub fields: Cow<'static, [Field]>,
    /// Whether server-side apply treats it as one value (`x-kubernetes-map-type: atomic`).
    pub atomic: bool,
    /// Whether unknown fields are kept (`x-kubernetes-preserve-unknown-fields`).
    pub open: bool,
    /// `x-kubernetes-unions` as JSON text.
    pub unions: Option<Str>,
    /// When the kind of this type is served.
    pub availability: Availability,
}

/// A field of a structure.
#[derive(Clone, Debug)]
pub struct Field {
    /// Its JSON name.
    pub name: Str,
    /// Its description.
    pub doc: Doc,
    /// The type of its values.
    pub node: Node,
    /// Whether it is required: it has no `omitempty`, so it is never dropped when empty.
    pub required: bool,
    /// Whether it is not a pointer in Go: a zero scalar equals absent.
    pub value: bool,
    /// The default that defaulting sets, as JSON text.
    pub default: Option<Str>,
    /// The zero value that Go writes if the field is absent, as JSON text; for fields that are neither pointers nor `omitempty`.
    pub zero: Option<Str>,
    /// The default in OpenAPI version 3, as JSON text. It stands for a missing key of a list item.
    pub published: Option<Str>,
    /// The values that OpenAPI lists for a string or for the strings of a list, separated by commas.
    pub values: Option<Str>,
    /// How strategic merge patch treats it.
    pub merge: Merge,
    /// The named Go type, as `v1.Protocol`, if it has one; used in messages.
    pub go: Option<Str>,
    /// The embedded Go structure that the field belongs to; part of the paths in messages.
    pub inline: Option<Str>,
    /// Whether the structure's fields have separate owners in server-side apply although its type is atomic.
    pub granular: bool,
    /// When writes keep it.
    pub availability: Availability,
}

/// How strategic merge patch treats a field (`x-kubernetes-patch-strategy`, `-merge-key`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Merge {
    /// Lists are merged instead of replaced.
    pub merge: bool,
    /// The field that identifies the items of a merged list; `None` for a list of scalars.
    pub key: Option<Str>,
    /// `$retainKeys` may remove fields that a patch does not contain.
    pub retain_keys: bool,
    /// Replaced as a whole, even if it is a structure.
    pub replace: bool,
}

/// How server-side apply treats a list (`x-kubernetes-list-type`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// One value with one owner.
    #[default]
    Atomic,
    /// Scalars, each with its own owners.
    Set,
    /// Items identified by these fields.
    Map(Cow<'static, [Str]>),
}

/// The type of the values of a field, list item or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    /// Any JSON value, owned as a whole.
    Any,
    /// Any JSON value; objects are owned field by field.
    Deduced,
    /// Any JSON object (`RawExtension`, `FieldsV1`).
    AnyObject,
    /// A string.
    String,
    /// Bytes as base64.
    Bytes,
    /// A 32-bit integer.
    Int32,
    /// A 64-bit integer.
    Int64,
    /// A floating point number.
    Number,
    /// A boolean.
    Bool,
    /// A timestamp with seconds (`metav1.Time`).
    Time,
    /// A timestamp with microseconds (`metav1.MicroTime`).
    MicroTime,
    /// `resource.Quantity`.
    Quantity,
    /// `intstr.IntOrString`.
    IntOrString,
    /// A list whose items are the node at this index.
    List(u32, ListType),
    /// A map whose values are the node at this index, and whether server-side apply treats it as one value.
    Map(u32, bool),
    /// The type at this index.
    Struct(u32),
}

/// A node within its set: the argument of all functions on schemas.
#[derive(Clone, Copy, Debug)]
pub struct Schema<'a> {
    set: &'a Schemas,
    node: &'a Node,
    granular: bool,
}

impl Schemas {
    /// Creates a set. `types` need not be sorted since nodes refer to them by index, but [`Schemas::get`] is a linear search then.
    pub fn new(types: Vec<Type>, nodes: Vec<Node>, docs: String) -> Self {
        Schemas { types: types.into(), nodes: nodes.into(), docs: docs.into(), normalizer: None }
    }

    /// The set of a custom resource, whose objects are validated and defaulted by the normalizer.
    pub(crate) fn custom(types: Vec<Type>, nodes: Vec<Node>, normalizer: Arc<dyn Normalizer>) -> Self {
        Schemas { normalizer: Some(normalizer), ..Schemas::new(types, nodes, String::new()) }
    }

    /// The parts of a custom resource's schema beyond its types; `None` for built-in kinds.
    pub fn normalizer(&self) -> Option<&dyn Normalizer> {
        self.normalizer.as_deref()
    }

    /// The types of the built-in kinds.
    pub fn builtin() -> &'static Schemas {
        &super::builtin::SCHEMAS
    }

    /// A static set; `types` are sorted by name.
    pub(crate) const fn fixed(types: &'static [Type], nodes: &'static [Node], docs: &'static str) -> Self {
        let (types, nodes) = (Cow::Borrowed(types), Cow::Borrowed(nodes));
        Schemas { types, nodes, docs: Cow::Borrowed(docs), normalizer: None }
    }

    /// The type with this name.
    pub fn get(&self, name: &str) -> Option<Schema<'_>> {
        let found = match self.types.binary_search_by(|t| (*t.name).cmp(name)) {
            Ok(at) => self.types.get(at),
            Err(_) => self.types.iter().find(|t| t.name == name),
        };
        found.map(|t| Schema { set: self, node: &t.shape, granular: false })
    }

    /// All types.
    pub fn types(&self) -> &[Type] {
        &self.types
    }

    /// The type that a [`Node::Struct`] refers to.
    pub fn type_at(&self, index: u32) -> Option<&Type> {
        self.types.get(index as usize)
    }

    /// The node that a [`Node::List`] or [`Node::Map`] refers to.
    pub fn node_at(&self, index: u32) -> Option<&Node> {
        self.nodes.get(index as usize)
    }

    /// The text of a description.
    pub fn doc(&self, doc: Doc) -> &str {
        let start = doc.start as usize;
        self.docs.get(start..start + doc.len as usize).unwrap_or_default()
    }
}

impl<'a> Schema<'a> {
    /// The type of the values. Named types that are not structures are resolved.
    pub fn node(self) -> &'a Node {
        match self.node {
            Node::Struct(index) => self.set.type_at(*index).map_or(self.node, |t| &t.shape),
            node => node,
        }
    }

    /// The set it belongs to.
    pub fn set(self) -> &'a Schemas {
        self.set
    }

    /// The structure's type, if it is one.
    pub fn structure(self) -> Option<&'a Type> {
        match self.node() {
            Node::Struct(index) => self.set.type_at(*index),
            _ => None,
        }
    }

    /// Whether it is a structure that server-side apply treats as one value.
    pub fn atomic(self) -> bool {
        !self.granular && self.structure().is_some_and(|t| t.atomic)
    }

    /// A field of a structure and its schema.
    pub fn field(self, name: &str) -> Option<(&'a Field, Schema<'a>)> {
        let fields = &self.structure()?.fields;
        // The first byte decides most comparisons, which saves a call of `memcmp` each.
        let first = |name: &str| name.as_bytes().first().copied();
        let order = |f: &Field| first(&f.name).cmp(&first(name)).then_with(|| (*f.name).cmp(name));
        let at = fields.binary_search_by(order).ok()?;
        fields.get(at).map(|f| (f, self.of(f)))
    }

    /// The schema of fields without a name in the schema (`additionalProperties`); `None` if they are not allowed.
    pub fn additional_properties(self) -> Option<Schema<'a>> {
        let further = match self.node() {
            Node::Deduced => true,
            Node::Struct(_) => self.structure().is_some_and(|t| t.open),
            _ => false,
        };
        further.then_some(Schema { set: self.set, node: &Node::Deduced, granular: false })
    }

    /// The schema of a field of this set.
    pub fn of(self, field: &'a Field) -> Schema<'a> {
        Schema { set: self.set, node: &field.node, granular: field.granular }
    }

    /// The schema of a list's items or a map's values.
    pub fn element(self) -> Option<Schema<'a>> {
        match self.node() {
            Node::List(index, _) | Node::Map(index, _) => {
                self.set.node_at(*index).map(|node| Schema { set: self.set, node, granular: false })
            }
            _ => None,
        }
    }

    /// How server-side apply treats the list; atomic for other types.
    pub fn list_type(self) -> &'a ListType {
        match self.node() {
            Node::List(_, list) => list,
            _ => &ListType::Atomic,
        }
    }

    /// The schema at a dotted path below this one, as `spec.template.spec.containers.name`: lists and maps are resolved to their
    /// items.
    pub fn at(self, path: &str) -> Option<Schema<'a>> {
        let mut here = self;
        for name in path.split('.') {
            while let Some(element) = here.element() {
                here = element;
            }
            here = here.field(name)?.1;
        }
        Some(here)
    }
}

/// Prunes and defaults the objects of a custom resource.
pub trait Normalizer: fmt::Debug + Send + Sync {
    /// Normalizes an object for storage: canonical metadata, without unknown fields and invalid nulls. Returns the paths of removed
    /// fields. Fails for metadata of a wrong type, with Go's message.
    fn clean(&self, value: &mut Value) -> Result<Vec<String>, String>;

    /// The nulls that [`Self::clean`] drops, but that upstream validates in an apply: it refuses them in fields with a type, and accepts
    /// them in required fields without one. The result has only the paths to those nulls, with lists as objects by index.
    fn applied_nulls(&self, value: &Value) -> Option<Value>;

    /// Sets the schema's defaults.
    fn apply_defaults(&self, value: &mut Value);

    /// Prepares a stored or converted object for this version: prunes it, sets defaults and a generation, and removes invalid
    /// metadata. The stored object may follow an older schema.
    fn read(&self, value: &mut Value);
}
