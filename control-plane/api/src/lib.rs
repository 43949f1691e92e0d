//! The object model of the Kubernetes API; pure: no I/O, clock or async runtime.
//!
//! [`Object`] is an immutable version of an object, shared by the store and the watch cache.
//! [`Resource`] is a row of the resource table: a kind with its names, scope, schema and [`Strategy`].
//! [`Status`] is the response to a failed request, and [`FieldError`] one of its causes.
//! Patches, defaulting and validation work on [`serde_json::Value`].

pub mod apply;
pub mod budget;
pub mod custom;
pub mod declared_features;
pub mod device_claims;
pub mod domain;
pub mod expressions;
pub mod field;
pub mod go;
pub mod kinds;
pub mod load_balancer;
pub mod local_volumes;
pub mod meta;
pub mod names;
pub mod object;
pub mod openapi;
pub mod patch;
pub mod podsecurity;
pub mod protobuf;
pub mod quantity;
pub mod resource;
pub mod scheduling;
pub mod schema;
pub mod selector;
pub mod status;
pub mod table;
pub mod taint;
pub mod validation;
pub mod yaml;

pub use field::{FieldError, Path};
pub use meta::Meta;
pub use object::{Object, ObjectError};
pub use quantity::Quantity;
pub use resource::{
    Column, Context, Convert, Converting, CustomRow, GroupResource, GroupVersion, GroupVersionKind, Resource,
    SchemaRef, Scope, Stored, Strategy, Subresource,
};
pub use schema::{FieldValidation, Schema, Schemas};
pub use selector::{FieldSelector, LabelSelector, SelectorError};
pub use status::{Reason, Status, StatusCause};
