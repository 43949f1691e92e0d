//! Ratcheting: which validations an update of an existing definition may skip, because it was accepted before they existed.

use super::schema::{list_items, parts};
use serde_json::Value;
use skep_api::custom::{Structural, validate_structure};
use skep_object::Path;

/// The validations that apply.
#[derive(Clone, Debug, Default)]
pub(super) struct Options {
    /// Every version needs a schema.
    pub(super) schema_required: bool,
    /// Types must be known.
    pub(super) known_types: bool,
    /// Schemas must be structural.
    pub(super) structural: bool,
    /// Defaults must not contain unknown fields.
    pub(super) pruned_defaults: bool,
    /// Items of sets must be atomic.
    pub(super) atomic_sets: bool,
    /// Keys of map lists must be required or have defaults, and items must not be nullable.
    pub(super) sound_keys: bool,
    /// A known version of ConversionReview is required.
    pub(super) known_reviews: bool,
    /// `caBundle` of webhooks must be valid.
    pub(super) certificates: bool,
    /// Scope and kind are immutable.
    pub(super) fixed_names: bool,
}

impl Options {
    /// All validations, for new definitions.
    pub(super) fn create() -> Self {
        Options {
            schema_required: true,
            known_types: true,
            structural: true,
            pruned_defaults: true,
            atomic_sets: true,
            sound_keys: true,
            known_reviews: true,
            certificates: false,
            fixed_names: false,
        }
    }

    /// The validations for an update of `old`.
    pub(super) fn update(old: &Value) -> Self {
        let any = |wrong: &dyn Fn(&Value) -> bool| schemas(old).any(|schema| has(schema, wrong));
        let established = is_established(old);
        let bundle = old.pointer("/spec/conversion/webhook/clientConfig/caBundle").and_then(Value::as_str);
        Options {
            schema_required: versions(old).all(|version| schema(version).is_some()),
            known_types: !any(&|schema| {
                let kind = schema.get("type").and_then(Value::as_str).unwrap_or_default();
                !kind.is_empty() && !super::schema::TYPES.contains(&kind)
            }),
            structural: !schemas(old).any(|tree| match Structural::parse(tree) {
                Ok(parsed) => !validate_structure(&Path::default(), &parsed).is_empty(),
                Err(_) => true,
            }),
            pruned_defaults: !schemas(old).any(has_unpruned_default),
            atomic_sets: !any(&super::schema::has_loose_set),
            sound_keys: !any(&|schema| !super::schema::unsound_keys(schema, &Path::default()).is_empty()),
            known_reviews: reviews(old).is_none_or(|list| {
                list.is_empty()
                    || list.iter().any(|v| v.as_str().is_some_and(|v| super::spec::REVIEWS.contains(&v)))
            }),
            certificates: established && bundle.is_none_or(super::spec::is_bundle),
            fixed_names: established,
        }
    }
}

pub(super) fn versions(object: &Value) -> impl Iterator<Item = &Value> {
    object.pointer("/spec/versions").and_then(Value::as_array).into_iter().flatten()
}

pub(super) fn schema(version: &Value) -> Option<&Value> {
    version.pointer("/schema/openAPIV3Schema").filter(|schema| !schema.is_null())
}

fn schemas(object: &Value) -> impl Iterator<Item = &Value> {
    versions(object).filter_map(schema)
}

fn reviews(object: &Value) -> Option<&Vec<Value>> {
    object.pointer("/spec/conversion/webhook/conversionReviewVersions")?.as_array()
}

fn is_established(object: &Value) -> bool {
    let conditions = object.pointer("/status/conditions").and_then(Value::as_array);
    let is =
        |condition: &Value, key: &str, text: &str| condition.get(key).and_then(Value::as_str) == Some(text);
    conditions.into_iter().flatten().any(|c| is(c, "type", "Established") && is(c, "status", "True"))
}

/// Whether a predicate holds for a schema or any schema within it.
pub(super) fn has(schema: &Value, wanted: &dyn Fn(&Value) -> bool) -> bool {
    wanted(schema)
        || parts(schema).any(|part| has(part, wanted))
        || list_items(schema).any(|part| has(part, wanted))
}

fn has_unpruned_default(tree: &Value) -> bool {
    let Ok(schema) = Structural::parse(tree) else { return false };
    validate_structure(&Path::default(), &schema).is_empty()
        && schema != skep_api::custom::pruned_defaults(&schema)
}
