//! Keeps stored objects updatable, although the rules and the stored form differ between versions of the server.

use crate::resource::Resource;
use crate::schema::inspect;
use serde_json::Value;
use skep_object::FieldError;

/// With more errors than this, none of a stored object's is excused: a list that was cut off could hide a new one.
const MAX_EXCUSED: usize = 32;

/// The errors of an update that the client has caused. `validate` gets the new and the old object.
///
/// Comparisons are exact, so they also find what the server itself has stored in another form than a client would send it: a missing
/// default, or an empty map. And an earlier version may have accepted what is now an error, even in an immutable field; nobody could
/// then remove the object's finalizers. A valid update pays for neither case.
pub fn update_errors(
    row: &Resource,
    new: &Value,
    old: &Value,
    validate: impl Fn(&Value, &Value) -> Vec<FieldError>,
) -> Vec<FieldError> {
    let mut errors = validate(new, old);
    // The schema of a custom resource says which errors may stay.
    if errors.is_empty() || row.custom.is_some() {
        return errors;
    }
    let (Some(new), Some(old)) = (as_sent(row, new), as_sent(row, old)) else { return errors };
    let mut remaining = validate(&new, &old);
    let stored = row.strategy.validate(&old);
    if stored.len() <= MAX_EXCUSED {
        for excused in &stored {
            if let Some(at) = remaining.iter().position(|error| error == excused) {
                remaining.remove(at);
            }
        }
    }
    if remaining.len() < errors.len() {
        errors = remaining;
    }
    errors
}

/// The object as it is validated when a client sends it back.
pub fn as_sent(row: &Resource, object: &Value) -> Option<Value> {
    let mut object = object.clone();
    inspect(row.schema().ok()?, &mut object).ok()?;
    row.apply_defaults(&mut object).ok()?;
    row.strategy.default(&mut object);
    Some(object)
}
