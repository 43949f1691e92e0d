//! JSON, merge and strategic merge patches.

use super::{Call, Registry, Written};
use serde_json::Value;
use skep_api::patch::{self, PatchType};
use skep_api::schema::{FieldValidation, Quoted};
use skep_object::Status;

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

impl<'a> PatchBody<'a> {
    /// What error messages quote.
    pub(super) fn quoted(&self, kind: PatchType) -> Quoted<'a> {
        if kind == PatchType::Strategic { Quoted::Patch(self.tree) } else { Quoted::Result }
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
        let schema = call.row.schema()?;
        let patched = |old: &Value, quoted| {
            let mut new = patch::apply(kind, schema, old, patch.tree).map_err(|e| e.to_status())?;
            let new_warnings =
                call.row.check_patched(&mut new, quoted, patch.duplicates, patch.validation)?;
            Ok((new, new_warnings))
        };
        let change = |old: &Value| match patch.quoted(kind) {
            Quoted::Result => patched(old, Quoted::Nothing).or_else(|_: Status| patched(old, Quoted::Result)),
            quoted => patched(old, quoted),
        };
        self.change(call, &|_, old| change(old), warnings).await
    }
}
