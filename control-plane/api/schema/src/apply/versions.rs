//! Field ownership in several versions of an object.
//!
//! An entry of `managedFields` names fields as in its version. Changes are therefore computed in that version too, by comparing the
//! converted objects.

use super::managed::{Managed, Writer};
use super::set::FieldSet;
use super::typed::{self, Comparison};
use crate::schema::Schema;
use serde_json::Value;
use std::collections::BTreeMap;

/// A conversion that a call needs: the caller converts the object and then repeats the call.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingConversion {
    /// The object to convert.
    pub object: Value,
    /// The target version.
    pub api_version: String,
}

/// The other versions of an object.
pub trait Versions {
    /// Converts an object to a version; `None` if that is no longer served.
    fn convert(&self, object: &Value, api_version: &str) -> Result<Option<Value>, PendingConversion>;

    /// The schema of a version; `None` if that is no longer served.
    fn schema(&self, api_version: &str) -> Option<Schema<'_>>;
}

/// The [`Versions`] of a kind that is served in a single version.
#[derive(Clone, Copy, Debug)]
pub struct OneVersion;

impl Versions for OneVersion {
    fn convert(&self, _object: &Value, _api_version: &str) -> Result<Option<Value>, PendingConversion> {
        Ok(None)
    }

    fn schema(&self, _api_version: &str) -> Option<Schema<'_>> {
        None
    }
}

/// The changes of a write, in each version that has ownership entries.
pub(super) struct Changes {
    /// Added or changed, and removed fields, in the version that is written.
    touched: FieldSet,
    gone: FieldSet,
    /// Whether lists have items without their keys, which cannot be owned.
    pub(super) unkeyed: bool,
    /// The same for the other versions; `None` if one is no longer served.
    others: BTreeMap<String, Option<(FieldSet, FieldSet)>>,
}

impl Changes {
    /// Compares two objects in the version that is written and in the versions of the entries. Without an old object no other
    /// manager owns anything.
    pub(super) fn between(
        schema: Schema<'_>,
        (live, new): (Option<&Value>, &Value),
        writer: &Writer<'_>,
        managed: &Managed,
        versions: &dyn Versions,
    ) -> Result<Self, PendingConversion> {
        let compared = |schema: Schema<'_>, old: &Value, new: &Value| {
            let Comparison { mut touched, removed: mut gone, unkeyed } = typed::compare(schema, old, new);
            for field in writer.reset {
                touched.forget(field);
                gone.forget(field);
            }
            (touched, gone, unkeyed)
        };
        let mut others = BTreeMap::new();
        for entry in managed.0.iter().filter(|entry| entry.api_version != writer.api_version) {
            let version = &entry.api_version;
            if others.contains_key(version) {
                continue;
            }
            // Clients can name any number of versions, so only those that are served may cause conversions.
            let changes = match (versions.schema(version), live) {
                (None, _) => None,
                (Some(_), None) => continue,
                (Some(schema), Some(live)) => {
                    let both = versions.convert(live, version)?.zip(versions.convert(new, version)?);
                    both.map(|(old, new)| compared(schema, &old, &new))
                        .map(|(touched, gone, _)| (touched, gone))
                }
            };
            others.insert(version.clone(), changes);
        }
        let blank;
        let live = match live {
            Some(live) => live,
            None => {
                blank = typed::blank(schema);
                &blank
            }
        };
        let (touched, gone, unkeyed) = compared(schema, live, new);
        Ok(Changes { touched, gone, unkeyed, others })
    }

    /// Added or changed fields in the version that is written.
    pub(super) fn into_touched(self) -> FieldSet {
        self.touched
    }

    /// Removes entries of versions that are no longer served.
    pub(super) fn remove_unserved_versions(&self, managed: &mut Managed) {
        managed.0.retain(|entry| !matches!(self.others.get(&entry.api_version), Some(None)));
    }

    /// Added or changed, and removed fields in this version.
    pub(super) fn at(&self, api_version: &str) -> (&FieldSet, &FieldSet) {
        match self.others.get(api_version) {
            Some(Some((touched, gone))) => (touched, gone),
            _ => (&self.touched, &self.gone),
        }
    }
}
