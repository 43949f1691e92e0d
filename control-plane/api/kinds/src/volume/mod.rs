//! PersistentVolumes and PersistentVolumeClaims.

mod claim;
mod persistent;
mod source;
#[cfg(test)]
mod tests;

pub use claim::PersistentVolumeClaim;
pub(crate) use claim::check_spec as check_claim_spec;
pub use persistent::PersistentVolume;
pub(crate) use source::{details as source_details, iscsi_name as check_iscsi_name};

use serde_json::Value;
use skep_object::names::dns1123_subdomain;
use skep_object::validation::{At, Errors};
use std::collections::BTreeSet;

/// Access modes and their abbreviations in tables.
const MODES: &[(&str, &str)] = &[
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOnce", "RWO"),
    ("ReadWriteOncePod", "RWOP"),
];
/// The order of access modes in tables.
const MODE_ORDER: &[&str] = &["ReadWriteOnce", "ReadOnlyMany", "ReadWriteMany", "ReadWriteOncePod"];

fn access_modes(errors: &mut Errors, at: &At<'_, '_>, why: &str) {
    if at.is_empty() {
        errors.required(at, why);
    }
    let known: Vec<&str> = MODES.iter().map(|(mode, _)| *mode).collect();
    for mode in at.texts().filter(|mode| !known.contains(mode)) {
        errors.push(skep_object::FieldError::not_supported(at.path(), mode.into(), &known));
    }
    let all: BTreeSet<&str> = at.texts().filter(|mode| known.contains(mode)).collect();
    if all.contains("ReadWriteOncePod") && all.len() > 1 {
        errors.forbidden(at, "may not use ReadWriteOncePod with other access modes");
    }
}

fn class_names(errors: &mut Errors, spec: &At<'_, '_>) {
    errors.optional_text(&spec.get("storageClassName"), |name| dns1123_subdomain(name, false));
    errors.optional_text(&spec.get("volumeAttributesClassName"), |name| dns1123_subdomain(name, false));
    errors.optional_one_of(&spec.get("volumeMode"), &["Block", "Filesystem"]);
}

/// Abbreviated access modes, such as `RWO,ROX`.
fn modes_text(at: &At<'_, '_>) -> Value {
    let short = |mode: &&str| MODES.iter().find(|(long, _)| long == mode).map(|(_, short)| *short);
    let has = |mode: &&&str| at.texts().any(|text| text == **mode);
    MODE_ORDER.iter().filter(has).filter_map(short).collect::<Vec<_>>().join(",").into()
}

/// The text of a field, or `<unset>`.
fn or_unset(at: &At<'_, '_>) -> Value {
    if at.present() { at.text().into() } else { "<unset>".into() }
}

/// The phase, or `Terminating`.
fn phase(object: &Value) -> Value {
    let root = At::root(object);
    let deleting = root.get("metadata").get("deletionTimestamp").present();
    if deleting { "Terminating".into() } else { root.get("status").get("phase").text().into() }
}
