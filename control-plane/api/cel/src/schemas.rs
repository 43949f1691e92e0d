//! Declarations for the schemas of served kinds, to check types. They contain no sizes.

use std::collections::HashMap;
use std::sync::Arc;

use skep_api::Schema;
use skep_api::schema::Node;

use crate::expressions::object;
use crate::names;
use crate::types::Type;
use crate::types::decl::{Decl, ListKind, MAX_REQUEST_BYTES, Scalar, Shape};

/// The declaration of a schema's values.
pub(crate) fn declare(schema: Schema<'_>) -> Arc<Decl> {
    Declarations::default().of(schema)
}

/// The declarations of structures by name. One that contains itself is unknown within itself.
#[derive(Default)]
struct Declarations(HashMap<String, Option<Arc<Decl>>>);

impl Declarations {
    fn of(&mut self, schema: Schema<'_>) -> Arc<Decl> {
        let scalar = |ty, scalar| make(ty, Shape::Scalar(scalar));
        match schema.node() {
            Node::Any | Node::Deduced | Node::AnyObject | Node::Quantity | Node::IntOrString => Decl::any(),
            Node::String => scalar(Type::String, Scalar::String),
            Node::Bytes => scalar(Type::Bytes, Scalar::Bytes),
            Node::Int32 | Node::Int64 => scalar(Type::Int, Scalar::Int),
            Node::Number => scalar(Type::Double, Scalar::Double),
            Node::Bool => scalar(Type::Bool, Scalar::Bool),
            Node::Time | Node::MicroTime => scalar(Type::Timestamp, Scalar::DateTime),
            Node::List(..) => {
                let element = schema.element().map_or_else(Decl::any, |element| self.of(element));
                make(Type::list(element.ty.clone()), Shape::List(element, ListKind::Atomic))
            }
            Node::Map(..) => {
                let value = schema.element().map_or_else(Decl::any, |value| self.of(value));
                make(Type::map(Type::String, value.ty.clone()), Shape::Map(value))
            }
            Node::Struct(_) => self.structure(schema),
        }
    }

    fn structure(&mut self, schema: Schema<'_>) -> Arc<Decl> {
        let Some(structure) = schema.structure() else { return Decl::any() };
        if let Some(known) = self.0.get(&*structure.name) {
            return known.clone().unwrap_or_else(Decl::any);
        }
        self.0.insert(structure.name.to_string(), None);
        let mut fields = Vec::with_capacity(structure.fields.len());
        for field in structure.fields.iter() {
            if let Some(name) = names::escape(&field.name) {
                fields.push((name, self.of(schema.of(field))));
            }
        }
        let decl = object(&structure.name, fields.into_iter());
        self.0.insert(structure.name.to_string(), Some(decl.clone()));
        decl
    }
}

fn make(ty: Type, shape: Shape) -> Arc<Decl> {
    Arc::new(Decl { ty, max_elements: MAX_REQUEST_BYTES, min_size: 1, nullable: true, shape })
}
