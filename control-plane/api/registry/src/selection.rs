//! Label and field selectors of lists and watches.

use crate::cache::{Property, Trigger};
use skep_api::Resource;
use skep_object::{FieldSelector, LabelSelector, Object, Status};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Field {
    Name,
    Namespace,
    /// Index among the resource's selectable fields.
    At(usize),
}

/// Whether a kind has no selectable fields of its own, so upstream's default rule and message apply.
fn uses_default_fields(row: &Resource) -> bool {
    row.selectable_fields.is_empty() && row.custom.is_none()
}

fn unknown_field(row: &Resource, path: &str) -> Status {
    Status::bad_request(if uses_default_fields(row) {
        format!("{path:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
    } else {
        format!("field label not supported: {path}")
    })
}

/// A parsed label and field selector.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    labels: LabelSelector,
    fields: Vec<(Field, String, bool)>,
}

impl Selection {
    /// Parses both selectors; 400 if one is invalid or uses an unsupported field.
    pub fn parse(row: &Resource, labels: &str, fields: &str) -> Result<Self, Status> {
        let labels = LabelSelector::parse(labels).map_err(|e| Status::bad_request(e.to_string()))?;
        let parsed = FieldSelector::parse(fields).map_err(|e| Status::bad_request(e.0))?;
        let fields = parsed
            .0
            .into_iter()
            .map(|requirement| {
                let field = match requirement.path.as_str() {
                    "metadata.name" => Field::Name,
                    "metadata.namespace" if row.namespaced() || uses_default_fields(row) => Field::Namespace,
                    path => row
                        .selectable_fields
                        .iter()
                        .position(|known| known == path)
                        .map(Field::At)
                        .ok_or_else(|| unknown_field(row, path))?,
                };
                Ok((field, requirement.value, requirement.negate))
            })
            .collect::<Result<_, Status>>()?;
        Ok(Selection { labels, fields })
    }

    /// Restricts the selection to one name.
    pub fn named(mut self, name: &str) -> Self {
        self.fields.push((Field::Name, name.to_owned(), false));
        self
    }

    /// Whether everything matches.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// The value of one field that each match has, if the cache distinguishes objects by it.
    pub(crate) fn trigger(&self, row: &Resource) -> Option<Trigger> {
        let property = |field: &Field| match field {
            // Its objects may have other names than those in the cache.
            _ if row.is_projection() => None,
            Field::Name => Some(Property::Name),
            // The fields of other versions are only known after a conversion.
            Field::At(index) if row.stored.is_none() => Some(Property::Field(*index)),
            Field::At(_) | Field::Namespace => None,
        };
        let equal = self.fields.iter().filter(|(_, _, negate)| !negate);
        let triggers = equal.filter_map(|(field, value, _)| {
            Some(Trigger { property: property(field)?, value: value.as_str().into() })
        });
        triggers.min_by_key(|trigger| trigger.property)
    }

    /// Whether an object matches.
    pub fn matches(&self, object: &Object) -> bool {
        self.fields.iter().all(|(field, value, negate)| {
            let text = match field {
                Field::Name => &*object.meta().name,
                Field::Namespace => &*object.meta().namespace,
                Field::At(index) => object.field(*index),
            };
            (text == value) != *negate
        }) && self.labels.matches(&object.meta().labels)
    }
}
