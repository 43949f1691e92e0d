//! Parsed schemas of custom resources.

use crate::compiling;
use crate::compiling::pattern::Pattern;
use serde_json::{Map, Value};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

/// A schema (`JSONSchemaProps`) or part of one; see [`super::validate_structure`] for whether it is structural.
///
/// Schemas in [`Limits::all_of`], `any_of`, `one_of` and `not` only constrain values. They have the same type, and the structural
/// rules ensure that their other fields are empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Structural {
    /// `type`.
    pub kind: Kind,
    /// Whether null is allowed.
    pub nullable: bool,
    /// The default value.
    pub default: Option<Value>,
    /// Whether it has a description. Texts for readers are only needed in OpenAPI documents, which are made from the JSON.
    pub has_description: bool,
    /// Whether it has a title.
    pub has_title: bool,
    /// Whether it has an example or `externalDocs`.
    pub has_further_docs: bool,
    /// `properties`: fields by name.
    pub properties: BTreeMap<String, Structural>,
    /// `additionalProperties`: all other fields.
    pub additional: Option<Additional>,
    /// `items`: the schema of list items.
    pub items: Option<Box<Structural>>,
    /// `x-kubernetes-preserve-unknown-fields`: unknown fields are not pruned.
    pub preserve_unknown: bool,
    /// `x-kubernetes-embedded-resource`: an object with `apiVersion`, `kind` and `metadata`.
    pub embedded: bool,
    /// `x-kubernetes-int-or-string`.
    pub int_or_string: bool,
    /// `x-kubernetes-list-type`.
    pub list: Option<List>,
    /// `x-kubernetes-list-map-keys`.
    pub map_keys: Vec<String>,
    /// `x-kubernetes-map-type`.
    pub map: Option<MapType>,
    /// `x-kubernetes-validations`.
    pub rules: Vec<Rule>,
    /// Further constraints on values. Most schemas have none, and share this part.
    pub limits: Arc<Limits>,
}

/// `type` of a schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// No type.
    #[default]
    Any,
    /// `object`.
    Object,
    /// `array`.
    Array,
    /// `string`.
    String,
    /// `integer`.
    Integer,
    /// `number`.
    Number,
    /// `boolean`.
    Boolean,
}

/// The types with their names.
const KINDS: &[(Kind, &str)] = &[
    (Kind::Any, ""),
    (Kind::Object, "object"),
    (Kind::Array, "array"),
    (Kind::String, "string"),
    (Kind::Integer, "integer"),
    (Kind::Number, "number"),
    (Kind::Boolean, "boolean"),
];

impl Kind {
    /// The name in schemas; empty for none.
    pub fn as_str(self) -> &'static str {
        KINDS.iter().find(|row| row.0 == self).map_or("", |row| row.1)
    }

    /// The type with this name.
    pub fn parse(name: &str) -> Option<Self> {
        KINDS.iter().find(|row| row.1 == name).map(|row| row.0)
    }
}

/// `additionalProperties`.
#[derive(Clone, Debug, PartialEq)]
pub enum Additional {
    /// `true` allows additional fields with any value, `false` allows none.
    Allowed(bool),
    /// Values of this schema.
    Schema(Box<Structural>),
}

impl Additional {
    /// The schema, if there is one.
    pub fn schema(&self) -> Option<&Structural> {
        match self {
            Additional::Schema(schema) => Some(schema),
            Additional::Allowed(_) => None,
        }
    }
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum List {
    /// The list is one value.
    Atomic,
    /// Items are unique.
    Set,
    /// Items have unique keys.
    Map,
}

/// `x-kubernetes-map-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapType {
    /// The map is one value.
    Atomic,
    /// Each entry is a separate value.
    Granular,
}

/// Constraints on values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Limits {
    /// `format`; may be empty.
    pub format: String,
    /// The greatest number.
    pub maximum: Option<f64>,
    /// Whether the value must be less than [`maximum`](Self::maximum).
    pub exclusive_maximum: bool,
    /// The smallest number.
    pub minimum: Option<f64>,
    /// Whether the value must be greater than [`minimum`](Self::minimum).
    pub exclusive_minimum: bool,
    /// The number of which the value must be a multiple.
    pub multiple_of: Option<f64>,
    /// Maximum length of a string in characters.
    pub max_length: Option<i64>,
    /// Minimum length of a string in characters.
    pub min_length: Option<i64>,
    /// Regular expression that strings must match.
    pub pattern: Option<Pattern>,
    /// Maximum number of list items.
    pub max_items: Option<i64>,
    /// Minimum number of list items.
    pub min_items: Option<i64>,
    /// Whether list items must be unique.
    pub unique_items: bool,
    /// Maximum number of fields.
    pub max_properties: Option<i64>,
    /// Minimum number of fields.
    pub min_properties: Option<i64>,
    /// Required fields.
    pub required: Vec<String>,
    /// `enum`: the allowed values.
    pub enumeration: Vec<Value>,
    /// All of these must match.
    pub all_of: Vec<Structural>,
    /// At least one of these must match.
    pub any_of: Vec<Structural>,
    /// Exactly one of these must match.
    pub one_of: Vec<Structural>,
    /// This must not match.
    pub not: Option<Box<Structural>>,
}

/// A rule of `x-kubernetes-validations`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// The CEL expression that must be true.
    pub rule: String,
    /// The error message; may be empty.
    pub message: String,
    /// A CEL expression for the error message; may be empty.
    pub message_expression: String,
    /// The error's reason; `FieldValueInvalid` by default.
    pub reason: Option<String>,
    /// Simple JSON path of the field to report; may be empty.
    pub field_path: String,
    /// Whether `oldSelf` is an optional, so that the rule is also evaluated for new values.
    pub optional_old_self: Option<bool>,
}

/// An unsupported feature of a schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// An unsupported keyword.
    #[error("OpenAPIV3Schema '{0}' is not supported")]
    Keyword(&'static str),
    /// `items` as a list.
    #[error("OpenAPIV3Schema 'items' must be a schema, but is an array")]
    Items,
    /// `x-kubernetes-preserve-unknown-fields: false`.
    #[error("internal error: 'x-kubernetes-preserve-unknown-fields' must be true or undefined")]
    Preserve,
    /// An unknown type, list type or map type.
    #[error("{0:?} is an invalid type name")]
    Type(String),
    /// Too many levels.
    #[error("the schema is nested too deeply")]
    Deep,
    /// Too many parts.
    #[error("the schema exceeds the limit of {NODES_MAX} schemas within it; describe fewer fields")]
    Large,
}

/// Unsupported keywords, with upstream's names for them.
const KEYWORDS: &[(&str, &str)] = &[
    ("id", "id"),
    ("$schema", "schema"),
    ("$ref", "$ref"),
    ("patternProperties", "patternProperties"),
    ("dependencies", "dependencies"),
    ("additionalItems", "additionalItems"),
    ("definitions", "definitions"),
];

/// Maximum nesting of schemas. Requests have at most 128 levels, of which each schema takes two.
const DEEPEST: usize = 128;
/// Maximum number of schemas within a schema. A request has room for more only if they are empty.
const NODES_MAX: usize = 50_000;

static NO_LIMITS: LazyLock<Arc<Limits>> = LazyLock::new(Arc::default);

impl Structural {
    /// Parses a schema of a CustomResourceDefinition. Patterns beyond the [budget](compiling) are invalid.
    pub fn parse(tree: &Value) -> Result<Self, Unsupported> {
        compiling::shared(|| parse(tree, 0, &Cell::new(0)))
    }

    /// The schema of a field: its own, or that of additional fields.
    pub fn field(&self, name: &str) -> Option<&Structural> {
        self.properties.get(name).or_else(|| self.additional.as_ref().and_then(Additional::schema))
    }

    /// Whether this schema or a child has rules; those only within `allOf` do not count.
    pub fn has_rules(&self) -> bool {
        !self.rules.is_empty()
            || self.items.as_deref().is_some_and(Structural::has_rules)
            || self.additional.as_ref().and_then(Additional::schema).is_some_and(Structural::has_rules)
            || self.properties.values().any(Structural::has_rules)
    }

    /// Whether this schema or any within it meets a condition.
    pub fn any(&self, wanted: &dyn Fn(&Structural) -> bool) -> bool {
        wanted(self) || self.parts().any(|part| part.any(wanted))
    }

    /// All direct subschemas.
    pub fn parts(&self) -> impl Iterator<Item = &Structural> {
        let limits = &self.limits;
        self.properties
            .values()
            .chain(self.items.as_deref())
            .chain(self.additional.as_ref().and_then(Additional::schema))
            .chain(&limits.all_of)
            .chain(&limits.any_of)
            .chain(&limits.one_of)
            .chain(limits.not.as_deref())
    }

    /// The schema as the root of a resource, with `apiVersion`, `kind` and `metadata`.
    pub(super) fn as_root(&self) -> std::borrow::Cow<'_, Structural> {
        if self.embedded {
            std::borrow::Cow::Borrowed(self)
        } else {
            std::borrow::Cow::Owned(Structural { embedded: true, ..self.clone() })
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

fn text(map: &Map<String, Value>, key: &str) -> String {
    map.get(key).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn flag(map: &Map<String, Value>, key: &str) -> bool {
    map.get(key) == Some(&Value::Bool(true))
}

fn texts(map: &Map<String, Value>, key: &str) -> Vec<String> {
    let list = map.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    list.iter().filter_map(|v| v.as_str().map(str::to_owned)).collect()
}

fn given<'a>(map: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    map.get(key).filter(|v| !v.is_null())
}

fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

fn parse(tree: &Value, depth: usize, nodes: &Cell<usize>) -> Result<Structural, Unsupported> {
    if depth > DEEPEST {
        return Err(Unsupported::Deep);
    }
    if nodes.replace(nodes.get() + 1) > NODES_MAX {
        return Err(Unsupported::Large);
    }
    let empty = Map::new();
    let map = tree.as_object().unwrap_or(&empty);
    for (key, name) in KEYWORDS {
        if map.get(*key).is_some_and(|value| !is_blank(value)) {
            return Err(Unsupported::Keyword(name));
        }
    }
    let one = |key: &str| given(map, key).map(|tree| parse(tree, depth + 1, nodes).map(Box::new)).transpose();
    let many = |key: &str| -> Result<Vec<Structural>, Unsupported> {
        let list = map.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        list.iter().map(|tree| parse(tree, depth + 1, nodes)).collect()
    };
    let whole = |key: &str| map.get(key).and_then(Value::as_i64);
    let number = |key: &str| map.get(key).and_then(Value::as_f64);
    let limits = Limits {
        format: text(map, "format"),
        maximum: number("maximum"),
        exclusive_maximum: flag(map, "exclusiveMaximum"),
        minimum: number("minimum"),
        exclusive_minimum: flag(map, "exclusiveMinimum"),
        multiple_of: number("multipleOf"),
        max_length: whole("maxLength"),
        min_length: whole("minLength"),
        pattern: Some(text(map, "pattern")).filter(|p| !p.is_empty()).map(|p| Pattern::new(&p)),
        max_items: whole("maxItems"),
        min_items: whole("minItems"),
        unique_items: flag(map, "uniqueItems"),
        max_properties: whole("maxProperties"),
        min_properties: whole("minProperties"),
        required: texts(map, "required"),
        enumeration: map.get("enum").and_then(Value::as_array).cloned().unwrap_or_default(),
        all_of: many("allOf")?,
        any_of: many("anyOf")?,
        one_of: many("oneOf")?,
        not: one("not")?,
    };
    let kind = text(map, "type");
    let items = match given(map, "items") {
        Some(Value::Array(list)) if !list.is_empty() => return Err(Unsupported::Items),
        Some(Value::Array(_)) | None => None,
        Some(tree) => Some(Box::new(parse(tree, depth + 1, nodes)?)),
    };
    let additional = match given(map, "additionalProperties") {
        None => None,
        Some(Value::Bool(allowed)) => Some(Additional::Allowed(*allowed)),
        Some(tree) => Some(Additional::Schema(Box::new(parse(tree, depth + 1, nodes)?))),
    };
    let mut properties = BTreeMap::new();
    for (name, tree) in map.get("properties").and_then(Value::as_object).into_iter().flatten() {
        properties.insert(name.clone(), parse(tree, depth + 1, nodes)?);
    }
    // A stored schema is parsed even beyond the budget, so that its objects can be read and deleted.
    let room = if properties.is_empty() { 1 } else { 11 };
    let _ = compiling::charge(room * size_of::<Structural>() + size_of::<Limits>());
    let preserve_unknown = match map.get("x-kubernetes-preserve-unknown-fields") {
        Some(Value::Bool(false)) => return Err(Unsupported::Preserve),
        Some(Value::Bool(true)) => true,
        _ => false,
    };
    let list = match text(map, "x-kubernetes-list-type").as_str() {
        "" => None,
        "atomic" => Some(List::Atomic),
        "set" => Some(List::Set),
        "map" => Some(List::Map),
        other => return Err(Unsupported::Type(other.to_owned())),
    };
    let map_type = match text(map, "x-kubernetes-map-type").as_str() {
        "" => None,
        "atomic" => Some(MapType::Atomic),
        "granular" => Some(MapType::Granular),
        other => return Err(Unsupported::Type(other.to_owned())),
    };
    let rules = map.get("x-kubernetes-validations").and_then(Value::as_array);
    let has_text = |key: &str| map.get(key).and_then(Value::as_str).is_some_and(|text| !text.is_empty());
    Ok(Structural {
        kind: Kind::parse(&kind).ok_or(Unsupported::Type(kind))?,
        nullable: flag(map, "nullable"),
        default: given(map, "default").cloned(),
        has_description: has_text("description"),
        has_title: has_text("title"),
        has_further_docs: given(map, "example").or(given(map, "externalDocs")).is_some(),
        properties,
        additional,
        items,
        preserve_unknown,
        embedded: flag(map, "x-kubernetes-embedded-resource"),
        int_or_string: flag(map, "x-kubernetes-int-or-string"),
        list,
        map_keys: texts(map, "x-kubernetes-list-map-keys"),
        map: map_type,
        rules: rules.into_iter().flatten().map(Rule::parse).collect(),
        limits: if limits == **NO_LIMITS { NO_LIMITS.clone() } else { Arc::new(limits) },
    })
}

impl Rule {
    /// Parses a rule.
    pub fn parse(tree: &Value) -> Self {
        let empty = Map::new();
        let map = tree.as_object().unwrap_or(&empty);
        Rule {
            rule: text(map, "rule"),
            message: text(map, "message"),
            message_expression: text(map, "messageExpression"),
            reason: map.get("reason").and_then(Value::as_str).map(str::to_owned),
            field_path: text(map, "fieldPath"),
            optional_old_self: map.get("optionalOldSelf").and_then(Value::as_bool),
        }
    }
}
