//! FlowSchemas and PriorityLevelConfigurations (`flowcontrol.apiserver.k8s.io`), and the default objects.

mod fixed;
mod level;
mod schema;
#[cfg(test)]
mod tests;

pub use fixed::{AUTOUPDATE, mandatory, suggested};
pub use level::PriorityLevelConfiguration;
pub use schema::FlowSchema;

use skep_object::validation::{At, Errors};
use std::collections::BTreeSet;

/// Conditions need a type, which must be unique.
fn conditions(errors: &mut Errors, status: &At<'_, '_>) {
    let mut seen = BTreeSet::new();
    for condition in status.get("conditions").items() {
        let kind = condition.get("type");
        if !seen.insert(kind.text()) {
            errors.duplicate(&kind);
        }
        if kind.text().is_empty() {
            errors.required(&kind, "");
        }
    }
}
