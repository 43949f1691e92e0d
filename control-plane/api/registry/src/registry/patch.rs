//! JSON, merge and strategic merge patches.

use super::{Call, Registry, Written};
use serde_json::Value;
use skep_api::patch::{self, PatchType};
use skep_api::schema::{FieldValidation, Quoted, Schema, check_patched};
use skep_object::{GroupVersionKind, Status};

/// A decoded patch.
#[derive(Clone, Copy, Debug)]
pub struct PatchBody<'a> {
    /// The patch.
    pub tree: &'a Value,
    /// Descriptions of duplicate keys.
    pub duplicates: &'a [String],
    /// How to report duplicate keys and unknown fields.
    pub validation: FieldValidation,
}

impl PatchBody<'_> {
    /// Applies the patch to an object of this kind, and checks the result. Returns it with warnings.
    pub(super) fn applied(
        &self,
        kind: PatchType,
        (schema, gvk): (Schema<'_>, &GroupVersionKind),
        old: &Value,
    ) -> Result<(Value, Vec<String>), Status> {
        let apply = || patch::apply(kind, schema, old, self.tree);
        let again = || apply().unwrap_or_default();
        let quoted =
            if kind == PatchType::Strategic { Quoted::Patch(self.tree) } else { Quoted::Result(&again) };
        let mut new = apply().map_err(|error| error.to_status())?;
        let warnings = check_patched(schema, gvk, &mut new, quoted, self.duplicates, self.validation)?;
        Ok((new, warnings))
    }
}

impl Registry {
    /// Applies a patch to the latest version; retried after conflicts.
    pub async fn patch(
        &self,
        call: &Call<'_>,
        kind: PatchType,
        patch: PatchBody<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Written, Status> {
        let of = (call.row.schema()?, &call.row.gvk);
        self.change(call, &|_, old| patch.applied(kind, of, old), warnings).await
    }
}
