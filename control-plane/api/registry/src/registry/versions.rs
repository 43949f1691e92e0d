//! Conversions for `managedFields` that were recorded in another version than the one that is written.

use super::Call;
use super::conversion::convert;
use parking_lot::Mutex;
use serde_json::Value;
use skep_api::apply::{PendingConversion, Versions};
use skep_api::schema::Schema;
use skep_api::{Resource, ResourceTable};
use skep_object::Status;
use std::sync::{Arc, OnceLock};

/// The conversions of one write. Field tracking is synchronous but conversion is not: a missing conversion is reported as an error,
/// performed by [`Conversions::fetch`], and field tracking is repeated.
pub(super) struct Conversions {
    table: ResourceTable,
    row: Arc<Resource>,
    /// The rows that share the objects of [`Self::row`], looked up on demand.
    rows: OnceLock<Vec<Arc<Resource>>>,
    converted: Mutex<Vec<Converted>>,
    pending: Mutex<Option<PendingConversion>>,
}

struct Converted {
    of: PendingConversion,
    object: Option<Value>,
}

impl Conversions {
    /// The conversions of a write to a resource of `table`.
    pub(super) fn of(call: &Call<'_>, table: ResourceTable) -> Self {
        Conversions {
            table,
            row: call.row.clone(),
            rows: OnceLock::new(),
            converted: Mutex::default(),
            pending: Mutex::default(),
        }
    }

    fn row(&self, api_version: &str) -> Option<&Arc<Resource>> {
        let find = || self.table.rows().filter(|row| row.is_version_of(&self.row)).cloned().collect();
        self.rows.get_or_init(find).iter().find(|row| row.gvk.api_version() == api_version)
    }

    /// The conversion that was missing, if any.
    pub(super) fn pending(&self) -> Option<PendingConversion> {
        self.pending.lock().take()
    }

    /// Performs a conversion.
    pub(super) async fn fetch(&self, pending: PendingConversion) -> Result<(), Status> {
        let from = pending.object.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
        let object = match (self.row(from), self.row(&pending.api_version)) {
            (Some(from), Some(to)) => Some(convert(from, to, pending.object.clone()).await?),
            _ => None,
        };
        self.converted.lock().push(Converted { of: pending, object });
        Ok(())
    }
}

impl Versions for Conversions {
    fn convert(&self, object: &Value, api_version: &str) -> Result<Option<Value>, PendingConversion> {
        if let Some(converted) =
            self.converted.lock().iter().find(|m| m.of.api_version == api_version && m.of.object == *object)
        {
            return Ok(converted.object.clone());
        }
        let pending = PendingConversion { object: object.clone(), api_version: api_version.to_owned() };
        *self.pending.lock() = Some(pending.clone());
        Err(pending)
    }

    fn schema(&self, api_version: &str) -> Option<Schema<'_>> {
        self.row(api_version)?.schema().ok()
    }
}
