//! JSON, merge and strategic merge patches.

use super::{Call, Registry, Written};
use serde_json::Value;
use skep_api::patch::{self, PatchType};
use skep_api::schema::FieldValidation;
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
    /// The patch if it is a strategic merge: error messages quote it; for other types they quote the result.
    pub(super) fn merged(&self, kind: PatchType) -> Option<&'a Value> {
        (kind == PatchType::Strategic).then_some(self.tree)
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
        self.change(
            call,
            &|_, old| {
                let mut new = patch::apply(kind, schema, old, patch.tree).map_err(|e| e.to_status())?;
                let merged = patch.merged(kind);
                let new_warnings =
                    call.row.check_patched(&mut new, merged, patch.duplicates, patch.validation)?;
                Ok((new, new_warnings))
            },
            warnings,
        )
        .await
    }
}
