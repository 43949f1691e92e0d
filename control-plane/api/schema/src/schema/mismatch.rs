//! Messages about values of a wrong type, worded as by Go's two decoders: of JSON, and of the map that results from a strategic
//! merge patch. Those of an apply begin with the path.

use super::message::{go_name, short_name};
use super::scalar;
use super::set::{Field, Node, Schema};
use serde_json::Value;

/// A value of a wrong type and its path.
pub(super) struct Mismatch {
    what: Wrong,
    /// Fields, outermost first, without indices.
    fields: Vec<String>,
    /// The whole path, such as `.ports[0].port`.
    path: String,
    /// The innermost structure.
    within: Option<String>,
    /// Number of lists and maps between the innermost field and the value.
    elements: usize,
    /// Whether the type has its own `UnmarshalJSON`.
    has_unmarshaler: bool,
}

enum Wrong {
    Type(Box<OtherType>),
    Text(String),
}

/// A value of another type than the schema's. `expected` is Go's name of the schema's type.
struct OtherType {
    value: Value,
    node: Node,
    expected: String,
}

impl Mismatch {
    pub(super) fn new(schema: Schema<'_>, value: &Value, why: Option<scalar::Wrong>) -> Self {
        let other_type = |expected| {
            Wrong::Type(Box::new(OtherType { value: value.clone(), node: schema.node().clone(), expected }))
        };
        let what = match why {
            None => other_type(go_type(schema)),
            Some(scalar::Wrong::Type(name)) => other_type(name.to_owned()),
            Some(scalar::Wrong::Text(why)) => Wrong::Text(why),
        };
        let has_unmarshaler =
            matches!(schema.node(), Node::Quantity | Node::Time | Node::MicroTime | Node::IntOrString);
        Mismatch { what, fields: Vec::new(), path: String::new(), within: None, elements: 0, has_unmarshaler }
    }

    /// Extends the path by an index in brackets, or the key of a map.
    pub(super) fn of_element(mut self, place: &str) -> Self {
        self.path = format!("{}{place}{}", if place.starts_with('[') { "" } else { "." }, self.path);
        self.elements += usize::from(self.within.is_none());
        self
    }

    /// Extends the path by a field of a structure.
    pub(super) fn of_field(mut self, within: Schema<'_>, field: &Field) -> Self {
        self.path = format!(".{}{}", field.name, self.path);
        self.fields.insert(0, field.name.to_string());
        if let Some(embedded) = &field.inline {
            self.fields.insert(0, embedded.to_string());
        }
        if self.within.is_none() {
            self.within = within.structure().map(|t| short_name(&t.name).to_owned());
            self.name_type(field);
        }
        self
    }

    /// Uses Go's named type of the innermost field, if it has one.
    fn name_type(&mut self, field: &Field) {
        let Some(mut name) = field.go.as_deref() else { return };
        for _ in 0..self.elements {
            let rest = name.strip_prefix("[]");
            let rest = rest.or_else(|| name.strip_prefix("map[").and_then(|n| Some(n.split_once(']')?.1)));
            let Some(rest) = rest else { return };
            name = rest;
        }
        if let Wrong::Type(found) = &mut self.what {
            name.clone_into(&mut found.expected);
        }
    }

    /// The message of Go's JSON decoder.
    pub(super) fn in_json(self) -> String {
        match self.what {
            Wrong::Text(why) => why,
            Wrong::Type(other) => {
                let (found, expected) = (scalar::json_name(&other.value), other.expected);
                match self.within {
                    Some(within) => format!(
                        "json: cannot unmarshal {found} into Go struct field {within}.{} of type {expected}",
                        self.fields.join(".")
                    ),
                    None => format!("json: cannot unmarshal {found} into Go value of type {expected}"),
                }
            }
        }
    }

    /// The message of server-side apply.
    pub(super) fn in_apply(self) -> String {
        let other = match self.what {
            Wrong::Text(why) => return format!("{}: {why}", self.path),
            Wrong::Type(other) => other,
        };
        let expected = match other.node {
            Node::Struct(_) | Node::Map(..) => "map",
            Node::List(..) => "list",
            Node::Bool => "boolean",
            Node::Int32 | Node::Int64 | Node::Number if !other.value.is_number() => "numeric (int or float)",
            Node::Bytes | Node::Time | Node::MicroTime => "string",
            _ => &other.expected,
        };
        format!("{}: expected {expected}, got {}", self.path, scalar::json_name(&other.value))
    }

    /// The message of Go's map decoder (`runtime.DefaultUnstructuredConverter`). It passes types with their own `UnmarshalJSON` on
    /// to the JSON decoder.
    pub(super) fn in_map(self) -> String {
        match self.what {
            Wrong::Type(other) if !self.has_unmarshaler => unconverted(&other),
            Wrong::Text(why) if !self.has_unmarshaler => format!("error decoding from json: {why}"),
            _ => Mismatch { within: None, ..self }.in_json(),
        }
    }
}

fn unconverted(OtherType { value, node, expected }: &OtherType) -> String {
    let found = match value {
        Value::Null => "invalid",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    };
    match node {
        Node::Struct(_) => format!("cannot restore struct from: {found}"),
        Node::List(..) | Node::Bytes => format!("cannot restore slice from {found}"),
        Node::Map(..) => format!("cannot restore map from {found}"),
        // Go's decoder rejects these with another message, since the Go types are convertible.
        Node::Int32 | Node::Int64 if value.is_number() => format!("cannot convert {found} to {expected}"),
        Node::String if found == "int64" => format!("cannot convert {found} to {expected}"),
        _ => format!("unrecognized type: {}", scalar::go_type(node)),
    }
}

/// The Go type of a schema.
fn go_type(schema: Schema<'_>) -> String {
    match schema.node() {
        Node::Struct(_) => schema.structure().map(|t| go_name(&t.name).to_owned()).unwrap_or_default(),
        Node::List(..) => format!("[]{}", schema.element().map(go_type).unwrap_or_default()),
        Node::Map(..) => format!("map[string]{}", schema.element().map(go_type).unwrap_or_default()),
        Node::Quantity => "resource.Quantity".into(),
        node => scalar::go_type(node).to_owned(),
    }
}

/// The mismatch that is reported: the first one, unless a type with its own `UnmarshalJSON` fails, which ends Go's decoding.
#[derive(Default)]
pub(super) struct FirstMismatch(Option<Mismatch>);

impl FirstMismatch {
    pub(super) fn record(&mut self, found: Result<(), Mismatch>) {
        if let Err(found) = found
            && (found.has_unmarshaler || self.0.is_none())
        {
            self.0 = Some(found);
        }
    }

    /// Whether decoding ends here.
    pub(super) fn ends_decoding(&self) -> bool {
        self.0.as_ref().is_some_and(|found| found.has_unmarshaler)
    }

    pub(super) fn done(self) -> Result<(), Mismatch> {
        self.0.map_or(Ok(()), Err)
    }
}
