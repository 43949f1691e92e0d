//! The largest object that is stored.

use super::meta;
use serde_json::Value;
use skep_object::Status;
use skep_object::budget::{MAX_BYTES, MAX_VALUES, TooManyValues, bytes, values};

/// Up to this number of values, an object is below [`MAX_BYTES`] even if all its characters are escaped.
const FEW_VALUES: usize = 1900;
/// Maximum size in bytes of the status of an object that is too large and being deleted.
const LAST_STATUS: usize = 64 << 10;

/// Rejects an object that is too large, unless it is no larger than the one that it replaces.
pub(super) fn check(new: &Value, old: Option<&Value>) -> Result<(), Status> {
    let count = values(new);
    if count <= FEW_VALUES {
        return Ok(());
    }
    let exceeds = |measure: fn(&Value) -> usize, size: usize, limit: usize| {
        size > limit
            && old.is_none_or(|old| size - progress(new, measure) > measure(old) - progress(old, measure))
    };
    if exceeds(values, count, MAX_VALUES) {
        return Err(TooManyValues.into());
    }
    let size = bytes(new);
    if exceeds(bytes, size, MAX_BYTES) {
        return Err(Status::too_large(format!(
            "the object would have {size} bytes as JSON, which exceeds the limit of {MAX_BYTES} bytes; split it into several objects"
        )));
    }
    Ok(())
}

/// The size of the status in which controllers report the progress of a deletion, which must be possible for every object.
fn progress(object: &Value, measure: fn(&Value) -> usize) -> usize {
    let status = object.get("status").filter(|_| !meta::text(object, "deletionTimestamp").is_empty());
    status.filter(|status| bytes(status) <= LAST_STATUS).map_or(0, measure)
}
