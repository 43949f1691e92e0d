//! Removes duplicate owner references (`dedupOwnerReferences`).

use serde_json::Value;
use std::collections::HashSet;

/// What added the duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The body of the request.
    Request,
    /// Admission, or a patch.
    Admission,
}

/// Removes owner references of an object that equal an earlier one, with a warning that names their UIDs.
pub(super) fn remove_duplicates(object: &mut Value, cause: Cause, warnings: &mut Vec<String>) {
    let owners = object.get_mut("metadata").and_then(|meta| meta.get_mut("ownerReferences")?.as_array_mut());
    let Some(owners) = owners.filter(|owners| owners.len() > 1) else { return };
    let (mut known, mut removed) = (HashSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_new = known.insert(owner.to_string());
        if !is_new {
            removed.push(owner.get("uid").and_then(Value::as_str).unwrap_or_default().to_owned());
        }
        is_new
    });
    if removed.is_empty() {
        return;
    }
    let when = match cause {
        Cause::Request => "",
        Cause::Admission => " after mutating admission happens",
    };
    warnings.push(format!(
        ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may reject \
         such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
        removed.join(", ")
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_equal_owner_references_are_removed() {
        let owner =
            |uid: &str, name: &str| json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let (one, renamed, two) = (owner("1", "a"), owner("1", "b"), owner("2", "c"));
        let mut object = json!({"metadata": {"ownerReferences": [one, two, one, renamed, two, one]}});
        let mut warnings = Vec::new();
        remove_duplicates(&mut object, Cause::Request, &mut warnings);
        assert_eq!(object["metadata"]["ownerReferences"], json!([one, two, renamed]));
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert!(warning.starts_with(".metadata.ownerReferences contains duplicate entries; API server"));
        assert!(warning.ends_with("duplicate UID(s) observed: 1, 2, 1"), "{warning}");

        remove_duplicates(&mut object, Cause::Admission, &mut warnings);
        for mut other in [json!({}), json!({"metadata": {"ownerReferences": "x"}})] {
            remove_duplicates(&mut other, Cause::Admission, &mut warnings);
        }
        assert_eq!(warnings.len(), 1);
    }
}
