//! API machinery: what the server does with an object of any kind. Pure: no I/O, clock or async runtime.
//!
//! [`Resource`] is a row of the [`ResourceTable`]: a kind with its names, scope, schema and [`Strategy`]. The built-in rows are in
//! `skep-kinds`; those of custom resources come from [`custom`]. Patches, defaulting and validation work on [`serde_json::Value`].

pub mod apply;
pub mod compiling;
pub mod custom;
pub mod expressions;
pub mod openapi;
pub mod patch;
pub mod protobuf;
pub mod resource;
pub mod scale;
pub mod schema;
pub mod table;

pub use resource::table::ResourceTable;
pub use resource::{
    Context, Convert, Converting, CustomRow, Flag, Resource, SchemaRef, Scope, Stored, Strategy, Subresource,
};
pub use schema::{FieldValidation, Schema, Schemas};
pub use table::Column;
