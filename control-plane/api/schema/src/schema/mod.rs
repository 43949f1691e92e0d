//! Schemas of kinds, and what depends on them: decoding, validation, pruning and defaulting of objects.
//!
//! A [`Schemas`] set is a table of types. Their fields have a JSON type, a default, and merge rules for lists and maps
//! ([`ListType`], [`Merge`]). The set of the built-in kinds is generated at build time; each CustomResourceDefinition has its own.
//! Patches, server-side apply and OpenAPI use the same table.

mod availability;
mod builtin;
pub mod check;
pub mod empty;
pub use empty::is_empty;
mod defaults;
mod message;
mod mismatch;
mod scalar;
mod set;
#[cfg(test)]
mod tests;

pub use availability::{Availability, drop_unavailable};
pub(crate) use check::inspect_applied;
pub use check::{Checked, FieldValidation, Quoted, check, check_patched, inspect};
pub use defaults::{apply_defaults, apply_defaults_of, forget_empty_lists};
pub use scalar::json_name;
pub use set::{Doc, Field, ListType, Merge, Node, Normalizer, Schema, Schemas, Type};

use serde_json::Value;
use skep_object::decode::{self, Format};
use skep_object::{GroupVersionKind, Status};

/// Decodes, validates and prunes the body of a request as an object of `gvk`.
///
/// Returns the tree and warnings. Errors have code 400 and upstream's text.
pub fn read(
    schema: Schema<'_>,
    gvk: &GroupVersionKind,
    body: &[u8],
    format: Format,
    validation: FieldValidation,
) -> Result<(Value, Vec<String>), Status> {
    let decoded = decode::decode(body, format).map_err(|e| e.to_status(gvk))?;
    let mut value = decoded.value;
    let warnings = check(schema, gvk, &mut value, &decoded.duplicates, validation)?;
    Ok((value, warnings))
}
