//! Declarations of variables: their types and maximum sizes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;
use skep_api::compiling;
use skep_api::custom::{Additional, Kind, List, Structural};
use skep_object::names::is_cel_keyword;

use crate::names;
use crate::types::Type;

/// Maximum size of a request, which limits otherwise unbounded sizes.
pub(crate) const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;
/// The variable of device selectors.
pub(crate) const DEVICE_VARIABLE: &str = "device";
/// Estimated memory of a declaration, including its entries in the object that contains it.
const DECL_BYTES: usize = 256;

/// Minimum JSON sizes of values by type, and maximum lengths of formatted strings.
mod sizes {
    pub(crate) const DURATION_MAX: u64 = 32;
    pub(crate) const DATE_TIME_MAX: u64 = 32;
    pub(crate) const DURATION_MIN: u64 = 3;
    pub(crate) const DATE: u64 = 12;
    pub(crate) const DATE_TIME_MIN: u64 = 21;
    pub(crate) const STRING_MIN: u64 = 2;
    pub(crate) const BOOL_MIN: u64 = 4;
    pub(crate) const NUMBER_MIN: u64 = 1;
}

/// An object type.
#[derive(Debug)]
pub struct Object {
    /// The type's name, which identifies it.
    pub name: String,
    /// Fields by escaped name.
    pub fields: BTreeMap<Arc<str>, Field>,
    /// Escaped names by JSON name; `None` if a name cannot be escaped, so that expressions cannot use it.
    pub(crate) by_json: BTreeMap<Arc<str>, Property>,
    /// The type with the remaining fields; `fields` takes precedence.
    base: Option<Arc<Object>>,
}

/// The identifier of a property, if it has one, and its declaration.
type Property = (Option<Arc<str>>, Arc<Decl>);

impl Object {
    /// A type without fields.
    pub(crate) fn new(name: &str) -> Self {
        Object { name: name.to_owned(), fields: BTreeMap::new(), by_json: BTreeMap::new(), base: None }
    }

    /// A copy of this type with another field, which has no JSON property. Both types share most fields, so the time to add a field hardly
    /// grows with their number.
    pub(crate) fn extended(self: &Arc<Self>, name: Arc<str>, decl: Arc<Decl>) -> Self {
        let mut fields = BTreeMap::from([(name.clone(), Field { json: name, decl })]);
        let mut base = Some(self);
        while let Some(small) = base.filter(|base| base.fields.len() < 2 * fields.len()) {
            for (name, field) in &small.fields {
                fields.entry(name.clone()).or_insert_with(|| field.clone());
            }
            base = small.base.as_ref();
        }
        Object { fields, base: base.cloned(), ..Object::new(&self.name) }
    }

    /// Looks up a field by its identifier. Properties named like a keyword are also found by their plain name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        let mut parts = std::iter::successors(Some(self), |part| part.base.as_deref());
        parts.find_map(|part| part.own_field(name))
    }

    fn own_field(&self, name: &str) -> Option<&Field> {
        let keyword = || self.fields.get(format!("__{name}__").as_str()).filter(|_| is_cel_keyword(name));
        self.fields.get(name).or_else(keyword)
    }
}

/// A field of an object.
#[derive(Clone, Debug)]
pub struct Field {
    /// The name in JSON.
    pub json: Arc<str>,
    /// Its declaration.
    pub decl: Arc<Decl>,
}

/// A declaration: the type of JSON values, how to convert them, and their maximum sizes.
#[derive(Clone, Debug)]
pub struct Decl {
    /// The type in expressions.
    pub ty: Type,
    /// Maximum number of items, entries, characters or bytes.
    pub max_elements: u64,
    /// Minimum size in JSON.
    pub min_size: u64,
    /// Whether null is allowed.
    pub nullable: bool,
    pub(crate) shape: Shape,
}

/// How JSON is converted.
#[derive(Clone, Debug)]
pub(crate) enum Shape {
    /// By its JSON type.
    Any,
    /// An int or a string.
    IntOrString,
    /// A scalar.
    Scalar(Scalar),
    /// An object with named fields.
    Object(Arc<Object>),
    /// A map with string keys.
    Map(Arc<Decl>),
    /// A list.
    List(Arc<Decl>, ListKind),
}

/// Scalar types of schemas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scalar {
    Bool,
    Int,
    Double,
    String,
    Bytes,
    Duration,
    Date,
    DateTime,
}

/// How lists are compared (`x-kubernetes-list-type`).
#[derive(Clone, Debug, PartialEq)]
pub enum ListKind {
    /// By the items in their order.
    Atomic,
    /// By the items in any order.
    Set,
    /// By the items with equal keys.
    Map(Vec<Arc<str>>),
}

impl Decl {
    /// Any JSON value, with dynamic type.
    pub fn any() -> Arc<Self> {
        let most = MAX_REQUEST_BYTES;
        Arc::new(Decl { ty: Type::Dyn, max_elements: most, min_size: 1, nullable: true, shape: Shape::Any })
    }

    /// The declaration for a structural schema; `None` if expressions cannot access it. `resource` marks the root of a resource,
    /// whose type and name are always accessible. `name` is the name of the type.
    pub fn of(schema: &Structural, resource: bool, name: &str) -> Option<Arc<Self>> {
        compiling::charge(DECL_BYTES + name.len()).ok()?;
        let limits = &schema.limits;
        let make = |ty, max_elements, min_size, shape| {
            Some(Arc::new(Decl { ty, max_elements, min_size, nullable: schema.nullable, shape }))
        };
        let bound = |limit: Option<i64>| limit.map(|limit| limit.max(0) as u64);
        let max_length = bound(limits.max_length);
        if schema.int_or_string {
            let most = max_length.map_or(MAX_REQUEST_BYTES - 2, |most| most.saturating_mul(4));
            return make(Type::Dyn, most, 1, Shape::IntOrString);
        }
        match schema.kind {
            Kind::Array => {
                let items = schema.items.as_deref()?;
                let items = Self::of(items, items.embedded, &format!("{name}.@idx"))?;
                let most = (MAX_REQUEST_BYTES - 2) / (items.min_size + 1);
                let most = bound(limits.max_items).unwrap_or(most);
                make(Type::list(items.ty.clone()), most, 2, Shape::List(items, list_kind(schema)))
            }
            Kind::Object => {
                let values = schema.additional.as_ref().and_then(Additional::schema);
                if let Some(values) = values {
                    let values = Self::of(values, values.embedded, &format!("{name}.@elem"))?;
                    let most = (MAX_REQUEST_BYTES - 2) / (values.min_size + 6);
                    let most = bound(limits.max_properties).unwrap_or(most);
                    return make(Type::map(Type::String, values.ty.clone()), most, 2, Shape::Map(values));
                }
                let (object, least) = object(schema, resource, name);
                let object = Arc::new(object);
                make(Type::Object(object.clone()), 0, least, Shape::Object(object))
            }
            Kind::String => {
                let whole = MAX_REQUEST_BYTES - 2;
                let (ty, scalar, most, least) = match limits.format.as_str() {
                    "byte" => (Type::Bytes, Scalar::Bytes, max_length.unwrap_or(whole), sizes::STRING_MIN),
                    "duration" => {
                        (Type::Duration, Scalar::Duration, sizes::DURATION_MAX, sizes::DURATION_MIN)
                    }
                    "date" => (Type::Timestamp, Scalar::Date, sizes::DATE, sizes::DATE),
                    "date-time" => {
                        (Type::Timestamp, Scalar::DateTime, sizes::DATE_TIME_MAX, sizes::DATE_TIME_MIN)
                    }
                    _ => {
                        let longest =
                            limits.enumeration.iter().map(|one| one.as_str().map_or(0, str::len) as u64);
                        let most = max_length.map(|most| most.saturating_mul(4)).or(longest.max());
                        (Type::String, Scalar::String, most.unwrap_or(whole), sizes::STRING_MIN)
                    }
                };
                make(ty, most, least, Shape::Scalar(scalar))
            }
            Kind::Boolean => make(Type::Bool, 0, sizes::BOOL_MIN, Shape::Scalar(Scalar::Bool)),
            Kind::Number => make(Type::Double, 0, sizes::NUMBER_MIN, Shape::Scalar(Scalar::Double)),
            Kind::Integer => make(Type::Int, 0, sizes::NUMBER_MIN, Shape::Scalar(Scalar::Int)),
            Kind::Any => None,
        }
    }

    /// The declaration of list items or map values.
    pub fn element(&self) -> Option<&Arc<Decl>> {
        match &self.shape {
            Shape::List(element, _) | Shape::Map(element) => Some(element),
            _ => None,
        }
    }

    /// The declaration of a field by its escaped name.
    pub fn field(&self, name: &str) -> Option<&Arc<Decl>> {
        match &self.shape {
            Shape::Object(object) => object.field(name).map(|field| &field.decl),
            _ => None,
        }
    }
}

fn list_kind(schema: &Structural) -> ListKind {
    match schema.list {
        Some(List::Set) => ListKind::Set,
        Some(List::Map) => ListKind::Map(schema.map_keys.iter().map(|key| key.as_str().into()).collect()),
        Some(List::Atomic) | None => ListKind::Atomic,
    }
}

/// The object type of a schema, and the minimum JSON size.
fn object(schema: &Structural, resource: bool, name: &str) -> (Object, u64) {
    let mut object = Object::new(name);
    let always = if resource && !has_meta(schema) { meta() } else { BTreeMap::new() };
    let own = schema.properties.iter().filter(|(field, _)| !always.contains_key(*field));
    let mut min_size = 2;
    for (field, part) in own.chain(&always).take_while(|_| compiling::charge(0).is_ok()) {
        let escaped = names::escape(field);
        let inner = format!("{name}.{}", escaped.as_deref().unwrap_or(field));
        let Some(decl) = Decl::of(part, part.embedded, &inner) else { continue };
        if schema.limits.required.contains(field) && part.default.as_ref().is_none_or(Json::is_null) {
            min_size += field.len() as u64 + decl.min_size + 4;
        }
        let json: Arc<str> = field.as_str().into();
        let escaped: Option<Arc<str>> = escaped.map(Into::into);
        if let Some(escaped) = &escaped {
            object.fields.insert(escaped.clone(), Field { json: json.clone(), decl: decl.clone() });
        }
        object.by_json.insert(json, (escaped, decl));
    }
    (object, min_size)
}

/// The fields that every resource has.
fn meta() -> BTreeMap<String, Structural> {
    let text = || Structural { kind: Kind::String, ..Structural::default() };
    let names = ["name", "generateName"].map(|name| (name.to_owned(), text()));
    let metadata = Structural { kind: Kind::Object, properties: names.into(), ..Structural::default() };
    let fields = [("kind", text()), ("apiVersion", text()), ("metadata", metadata)];
    fields.map(|(name, schema)| (name.to_owned(), schema)).into()
}

/// Whether a schema contains all fields that every resource has.
fn has_meta(schema: &Structural) -> bool {
    let is = |schema: &Structural, name: &str, wanted: Kind| {
        schema.properties.get(name).is_some_and(|field| field.kind == wanted)
    };
    is(schema, "kind", Kind::String)
        && is(schema, "apiVersion", Kind::String)
        && is(schema, "metadata", Kind::Object)
        && schema.properties.get("metadata").is_some_and(|metadata| {
            is(metadata, "name", Kind::String) && is(metadata, "generateName", Kind::String)
        })
}

/// The variables of an expression.
#[derive(Clone, Debug, Default)]
pub struct Env {
    variables: Vec<Variable>,
    /// Whether expressions can construct objects and patches.
    patches: bool,
}

/// A variable.
#[derive(Clone, Debug)]
pub struct Variable {
    /// Its name.
    pub name: Arc<str>,
    /// The declared type, or an optional of that type.
    pub ty: Type,
    /// Its declaration.
    pub decl: Arc<Decl>,
}

impl Env {
    /// An empty environment.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a variable.
    #[must_use]
    pub fn with(mut self, name: &str, decl: Arc<Decl>) -> Self {
        self.variables.push(Variable { name: name.into(), ty: decl.ty.clone(), decl });
        self
    }

    /// Adds a variable that is an optional.
    #[must_use]
    pub fn with_optional(mut self, name: &str, decl: Arc<Decl>) -> Self {
        self.variables.push(Variable { name: name.into(), ty: Type::optional(decl.ty.clone()), decl });
        self
    }

    /// Allows expressions to construct `Object{…}` and `JSONPatch{…}`.
    #[must_use]
    pub fn with_patches(mut self) -> Self {
        self.patches = true;
        self
    }

    /// Whether expressions can construct objects and patches.
    pub(crate) fn has_patches(&self) -> bool {
        self.patches
    }

    /// The variable with this name.
    pub fn variable(&self, name: &str) -> Option<&Variable> {
        self.variables.iter().find(|one| *one.name == *name)
    }

    /// All variables in order of their declaration.
    pub fn variables(&self) -> &[Variable] {
        &self.variables
    }
}

/// The declaration of values with this type.
pub(crate) fn declaration(object: Arc<Object>) -> Arc<Decl> {
    Arc::new(Decl {
        ty: Type::Object(object.clone()),
        max_elements: MAX_REQUEST_BYTES,
        min_size: 2,
        nullable: false,
        shape: Shape::Object(object),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_with_many_added_fields_has_few_parts() {
        let mut object = Arc::new(Object::new("t"));
        for number in 0..1000 {
            object = Arc::new(object.extended(format!("f{}", number % 900).into(), Decl::any()));
        }
        let shape = Shape::Any;
        let latest = Decl { ty: Type::Int, max_elements: 1, min_size: 1, nullable: false, shape };
        object = Arc::new(object.extended("f7".into(), Arc::new(latest)));
        let parts = std::iter::successors(Some(&object), |part| part.base.as_ref()).count();
        assert!(parts <= 10, "{parts} parts");
        assert!((0..900).all(|number| object.field(&format!("f{number}")).is_some()));
        assert_eq!(object.field("f7").unwrap().decl.ty, Type::Int, "the last one counts");
        assert!(object.field("f900").is_none());
    }
}
