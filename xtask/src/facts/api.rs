//! Pure: the Go packages of Kubernetes' API, and what their types are in JSON.

use std::collections::BTreeMap;

use super::go::{Body, Declaration, Field, Package, Type, Value};

/// Structures whose JSON is no object of their fields, by name, with their word in `protobuf.txt`.
const SPECIAL: &[(&str, &str)] = &[
    ("Duration", "duration"),
    ("FieldsV1", "raw"),
    ("IntOrString", "intorstring"),
    ("JSON", "raw"),
    ("JSONSchemaPropsOrArray", "schemaOrArray"),
    ("JSONSchemaPropsOrBool", "schemaOrBool"),
    ("JSONSchemaPropsOrStringArray", "schemaOrStrings"),
    ("MicroTime", "microtime"),
    ("Quantity", "quantity"),
    ("RawExtension", "raw"),
    ("Time", "time"),
    ("Timestamp", "timestamp"),
];

/// The package with UID and NodeName, which is not read.
const STRING_TYPES: &str = "k8s.io/apimachinery/pkg/types";

/// The word for a structure with a JSON form of its own.
pub(super) fn special(name: &str) -> Option<&'static str> {
    SPECIAL.iter().find(|(special, _)| *special == name).map(|(_, word)| *word)
}

/// The packages by their import paths.
#[derive(Debug, Default)]
pub(super) struct Api(pub(super) BTreeMap<String, Package>);

/// A structure of a package.
pub(super) struct Struct<'a> {
    pub(super) path: &'a str,
    pub(super) name: &'a str,
    pub(super) declaration: &'a Declaration,
    pub(super) fields: &'a [Field],
}

/// A field as JSON has it.
pub(super) struct Member<'a> {
    pub(super) field: &'a Field,
    /// The import path of the package that declares the field.
    pub(super) path: &'a str,
    /// The embedded structures that lead to the field.
    pub(super) within: Vec<&'a str>,
}

impl Api {
    /// The exported structures of a package whose JSON is an object of their fields.
    pub(super) fn structs<'a>(&'a self, path: &'a str) -> impl Iterator<Item = Struct<'a>> {
        let types = self.0.get(path).into_iter().flat_map(|package| &package.types);
        let plain = types.filter(|(name, _)| name.starts_with(char::is_uppercase) && special(name).is_none());
        plain.filter_map(move |(name, declaration)| {
            Some(Struct { path, name, declaration, fields: self.fields(declaration)? })
        })
    }

    fn fields<'a>(&'a self, declaration: &'a Declaration) -> Option<&'a [Field]> {
        match &declaration.body {
            Body::Struct(fields) => Some(fields),
            Body::Other(other) => self.fields(self.declaration(other)?),
            Body::Alias(_) => None,
        }
    }

    /// The value of a constant that is a string.
    pub(super) fn constant(&self, path: &str, name: &str) -> Option<&str> {
        match &self.0.get(path)?.constants.get(name)?.value {
            Value::Text(text) => Some(text),
            Value::Other(Type::Named(path, name)) => self.constant(path, name),
            Value::Other(Type::Basic(unexported)) => self.constant(path, unexported),
            Value::Other(_) => None,
        }
    }

    pub(super) fn declaration(&self, of: &Type) -> Option<&Declaration> {
        let Type::Named(path, name) = of else { return None };
        self.0.get(path)?.types.get(name)
    }

    /// The type without the names that are given to it. Only structures remain named.
    pub(super) fn underlying(&self, of: &Type) -> Type {
        match (of, self.declaration(of).map(|declaration| &declaration.body)) {
            (_, Some(Body::Other(inner) | Body::Alias(inner))) => self.underlying(inner),
            (Type::Named(path, _), None) if path == STRING_TYPES => Type::Basic("string".into()),
            _ => of.clone(),
        }
    }

    /// The fields of a structure together with those of the structures that it embeds.
    pub(super) fn members<'a>(&'a self, path: &'a str, fields: &'a [Field]) -> Vec<Member<'a>> {
        let of_field = |field: &'a Field| match (field.json_name(), &field.of) {
            ("-", _) => Vec::new(),
            ("", Type::Named(path, _)) => {
                let fields = self.declaration(&field.of).and_then(|embedded| self.fields(embedded));
                let mut members = self.members(path, fields.unwrap_or_default());
                members.iter_mut().for_each(|member| member.within.insert(0, &field.name));
                members
            }
            _ => vec![Member { field, path, within: Vec::new() }],
        };
        fields.iter().flat_map(of_field).collect()
    }
}

/// The type that a pointer points to, or the type itself.
pub(super) fn pointee(of: &Type) -> &Type {
    if let Type::Pointer(inner) = of { inner } else { of }
}

/// The name of a package in OpenAPI documents: `io.k8s.api.core.v1` for `k8s.io/api/core/v1`.
pub(super) fn schema_prefix(path: &str) -> String {
    path.replacen("k8s.io", "io.k8s", 1).replace('/', ".")
}
