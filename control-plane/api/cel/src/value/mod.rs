//! Values at run time. JSON from objects is converted when it is read.

pub(crate) mod authz;
mod compare;
mod json;
pub(crate) mod named;
pub(crate) mod net;
pub(crate) mod patch;
pub(crate) mod pattern;
pub(crate) mod semver;
pub(crate) mod time;
pub(crate) mod url;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use serde_json::Value as Json;
use skep_base::cidr::IpNet;
use skep_object::Quantity;

use crate::ast::Literal;
use crate::types::Kube;
use crate::types::decl::{Decl, ListKind};
use crate::value::named::Format;

use authz::Authorization;
pub(crate) use compare::{contains, equal, find_keyed, order};
use patch::PatchObject;
use semver::Semver;
use time::Moment;
use url::Url;

/// Why an evaluation has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// An evaluation error, which `&&`, `||` and comprehensions may ignore.
    #[error("{0}")]
    Error(Arc<str>),
    /// The cost limit is exceeded.
    #[error("operation cancelled: actual cost limit exceeded")]
    Limit,
}

impl Failure {
    pub(crate) fn new(message: impl Into<Arc<str>>) -> Self {
        Failure::Error(message.into())
    }

    /// No overload matches the types at run time.
    pub(crate) fn overload() -> Self {
        Failure::new("no such overload")
    }
}

pub(crate) type Outcome<T> = Result<T, Failure>;

/// Limits work that the cost does not include: comparisons, compiled regular expressions, created bytes.
#[derive(Debug)]
pub(crate) struct Meter {
    left: Cell<u64>,
}

/// Maximum number of steps in one evaluation: compared parts or created bytes.
const MAX_STEPS: u64 = 200_000_000;

impl Meter {
    pub(crate) fn new() -> Self {
        Meter { left: Cell::new(MAX_STEPS) }
    }

    /// Uses steps; fails if none are left.
    pub(crate) fn spend(&self, steps: u64) -> Outcome<()> {
        let left = self.left.get().checked_sub(steps).ok_or(Failure::Limit)?;
        self.left.set(left);
        Ok(())
    }
}

/// A string.
#[derive(Clone, Debug)]
pub enum Text<'v> {
    /// From an object.
    Borrowed(&'v str),
    /// Computed.
    Shared(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Borrowed(text) => text,
            Text::Shared(text) => text,
        }
    }
}

/// A value.
#[derive(Clone, Debug)]
pub enum Value<'v> {
    /// `null`
    Null,
    /// `bool`
    Bool(bool),
    /// `int`
    Int(i64),
    /// `uint`
    Uint(u64),
    /// `double`
    Double(f64),
    /// `string`
    String(Text<'v>),
    /// `bytes`
    Bytes(Arc<[u8]>),
    /// `google.protobuf.Timestamp`
    Timestamp(Moment),
    /// `google.protobuf.Duration`, in nanoseconds
    Duration(i64),
    /// `list`
    List(List<'v>),
    /// `map`, or an object
    Map(Map<'v>),
    /// An object that a mutation constructs
    Patch(Arc<PatchObject<'v>>),
    /// A type, by name
    Type(Arc<str>),
    /// `optional_type`
    Optional(Option<Arc<Value<'v>>>),
    /// `kubernetes.Quantity`
    Quantity(Quantity),
    /// `kubernetes.URL`
    Url(Arc<Url>),
    /// `net.IP`
    Ip(IpAddr),
    /// `net.CIDR`
    Cidr(IpNet),
    /// `kubernetes.NamedFormat`
    Format(&'static Format),
    /// `kubernetes.Semver`
    Semver(Arc<Semver>),
    /// `kubernetes.authorization.*`
    Authorization(Authorization<'v>),
}

/// A list.
#[derive(Clone, Debug)]
pub enum List<'v> {
    /// From an object.
    Json {
        /// Its items.
        items: &'v [Json],
        /// The declaration of its items.
        element: &'v Decl,
        /// How it is compared.
        kind: &'v ListKind,
    },
    /// Computed. The list type is that of the left operand of an addition.
    Computed(Arc<Vec<Value<'v>>>, Option<&'v ListKind>),
}

/// A map or an object.
#[derive(Clone, Debug)]
pub enum Map<'v> {
    /// From an object.
    Json(&'v serde_json::Map<String, Json>, &'v Decl),
    /// Computed.
    Computed(Arc<Entries<'v>>),
}

/// The entries of a computed map, sorted by key.
pub type Entries<'v> = BTreeMap<Key, (Value<'v>, Value<'v>)>;

/// A map key; numbers of different types are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A boolean.
    Bool(bool),
    /// An integer.
    Number(i128),
    /// A string.
    Text(Arc<str>),
}

impl<'v> Value<'v> {
    /// A computed string.
    pub fn text(text: impl Into<Arc<str>>) -> Self {
        Value::String(Text::Shared(text.into()))
    }

    /// A computed list.
    pub fn list(items: Vec<Value<'v>>) -> Self {
        Value::List(List::Computed(Arc::new(items), None))
    }

    /// An optional with a value.
    pub fn some(value: Value<'v>) -> Self {
        Value::Optional(Some(Arc::new(value)))
    }

    /// The value of a literal.
    pub(crate) fn literal(literal: &Literal) -> Self {
        match literal {
            Literal::Null => Value::Null,
            Literal::Bool(value) => Value::Bool(*value),
            Literal::Int(value) => Value::Int(*value),
            Literal::Uint(value) => Value::Uint(*value),
            Literal::Double(value) => Value::Double(*value),
            Literal::String(value) => Value::String(Text::Shared(value.clone())),
            Literal::Bytes(value) => Value::Bytes(value.clone()),
        }
    }

    /// The name of its type.
    pub(crate) fn type_name(&self) -> &str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::String(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::List(_) => "list",
            Value::Map(_) => "map",
            Value::Patch(object) => &object.name,
            Value::Type(_) => "type",
            Value::Optional(_) => "optional_type",
            Value::Quantity(_) => Kube::Quantity.name(),
            Value::Url(_) => Kube::Url.name(),
            Value::Ip(_) => Kube::Ip.name(),
            Value::Cidr(_) => Kube::Cidr.name(),
            Value::Format(_) => Kube::Format.name(),
            Value::Semver(_) => Kube::Semver.name(),
            Value::Authorization(step) => step.kind().name(),
        }
    }

    /// The size for cost calculation: characters, bytes or items; 1 for other types.
    pub(crate) fn size(&self) -> u64 {
        let size = match self {
            Value::String(text) => text.chars().count(),
            Value::Bytes(bytes) => bytes.len(),
            Value::List(list) => list.len(),
            Value::Map(map) => map.len(),
            Value::Url(url) => url.text.len(),
            Value::Ip(IpAddr::V4(_)) => 4,
            Value::Ip(IpAddr::V6(_)) => 16,
            Value::Cidr(cidr) => usize::from(cidr.prefix_len().div_ceil(8)),
            _ => 1,
        };
        size as u64
    }

    /// Converts the value to a map key.
    pub(crate) fn key(&self) -> Option<Key> {
        Some(match self {
            Value::Bool(value) => Key::Bool(*value),
            Value::Int(value) => Key::Number(i128::from(*value)),
            Value::Uint(value) => Key::Number(i128::from(*value)),
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 1.8e19 => {
                Key::Number(*value as i128)
            }
            Value::String(Text::Shared(text)) => Key::Text(text.clone()),
            Value::String(Text::Borrowed(text)) => Key::Text((*text).into()),
            _ => return None,
        })
    }

    /// Whether it is the zero value of its type: null, zero or empty.
    pub(crate) fn is_zero(&self) -> bool {
        match self {
            Value::Null | Value::Optional(None) => true,
            Value::Bool(value) => !value,
            Value::Int(value) | Value::Duration(value) => *value == 0,
            Value::Uint(value) => *value == 0,
            Value::Double(value) => *value == 0.0,
            Value::String(text) => text.is_empty(),
            Value::Bytes(bytes) => bytes.is_empty(),
            Value::List(list) => list.is_empty(),
            Value::Map(map) => map.is_empty(),
            Value::Patch(object) => object.fields.is_empty(),
            Value::Timestamp(time) => time.is_first(),
            _ => false,
        }
    }

    /// The value as errors show it.
    pub(crate) fn describe(&self) -> String {
        match self {
            Value::String(text) => text.to_string(),
            Value::Int(value) => value.to_string(),
            Value::Uint(value) => value.to_string(),
            Value::Double(value) => time::format_double(*value),
            Value::Bool(value) => value.to_string(),
            Value::Null => "null".to_owned(),
            other => other.type_name().to_owned(),
        }
    }
}

impl<'v> List<'v> {
    /// Number of items.
    pub fn len(&self) -> usize {
        match self {
            List::Json { items, .. } => items.len(),
            List::Computed(items, _) => items.len(),
        }
    }

    /// Whether it is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// An item; `None` after the end.
    pub(crate) fn get(&self, index: usize) -> Option<Outcome<Value<'v>>> {
        match self {
            List::Json { items, element, .. } => items.get(index).map(|item| Value::of_json(item, element)),
            List::Computed(items, _) => items.get(index).cloned().map(Ok),
        }
    }

    /// All items.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Outcome<Value<'v>>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    /// All items, converted.
    pub(crate) fn values(&self, meter: &Meter) -> Outcome<Vec<Value<'v>>> {
        meter.spend(self.len() as u64)?;
        self.iter().collect()
    }

    pub(crate) fn kind(&self) -> Option<&'v ListKind> {
        match self {
            List::Json { kind, .. } => Some(kind),
            List::Computed(_, kind) => *kind,
        }
    }
}

impl<'v> Map<'v> {
    /// Number of entries.
    pub fn len(&self) -> usize {
        match self {
            Map::Json(map, _) => map.len(),
            Map::Computed(entries) => entries.len(),
        }
    }

    /// Whether it is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value for a key, if it exists.
    pub(crate) fn get(&self, key: &Value<'_>) -> Option<Outcome<Value<'v>>> {
        match (self, key) {
            (Map::Json(map, decl), Value::String(name)) => json::field(map, decl, name),
            (Map::Json(..), _) => None,
            (Map::Computed(entries), key) => entries.get(&key.key()?).map(|(_, value)| Ok(value.clone())),
        }
    }

    /// The value of a field.
    pub(crate) fn field(&self, name: &Arc<str>) -> Option<Outcome<Value<'v>>> {
        match self {
            Map::Json(map, decl) => json::field(map, decl, name),
            Map::Computed(entries) => {
                entries.get(&Key::Text(name.clone())).map(|(_, value)| Ok(value.clone()))
            }
        }
    }

    /// All keys.
    pub(crate) fn keys(&self) -> Vec<Value<'v>> {
        match self {
            Map::Json(map, decl) => json::keys(map, decl),
            Map::Computed(entries) => entries.values().map(|(key, _)| key.clone()).collect(),
        }
    }
}
