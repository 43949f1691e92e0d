//! Adoption and release of objects by their controller, like client-go's `ControllerRefManager`.

use serde_json::{Value, json};
use skep_object::Meta;

/// Objects that a controller owns or may own.
#[derive(Debug, PartialEq)]
pub(crate) struct Claims<T> {
    /// Its objects.
    pub(crate) owned: Vec<T>,
    /// Matching objects without a controller, to adopt.
    pub(crate) adopt: Vec<T>,
    /// Its objects that no longer match, to release.
    pub(crate) release: Vec<T>,
}

/// Sorts `objects` by whether `owner` controls them and whether they match its selector; those of other controllers are left out.
/// An owner that is being deleted keeps what it has.
pub(crate) fn claim<T>(
    owner: &Meta,
    objects: impl IntoIterator<Item = T>,
    meta: impl Fn(&T) -> &Meta,
    matches: impl Fn(&Meta) -> bool,
) -> Claims<T> {
    let mut claims = Claims { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in objects {
        let found = meta(&object);
        let list = match found.controller() {
            Some(controller) if controller.uid != owner.uid => continue,
            Some(_) if owner.deleting() || matches(found) => &mut claims.owned,
            Some(_) => &mut claims.release,
            None if !owner.deleting() && !found.deleting() && matches(found) => &mut claims.adopt,
            None => continue,
        };
        list.push(object);
    }
    claims
}

/// The patch that adopts an object; `reference` names its new controller.
pub(crate) fn adoption(object: &Meta, reference: Value) -> Value {
    json!({"metadata": {"uid": object.uid, "ownerReferences": [reference]}})
}

/// The patch that releases an object of `owner`.
pub(crate) fn release(owner: &Meta) -> Value {
    json!({"metadata": {"ownerReferences": [{"$patch": "delete", "uid": owner.uid}]}})
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_object::meta::OwnerReference;

    fn object(name: &str, label: &str, controller: &str) -> Meta {
        let owner =
            OwnerReference { uid: controller.into(), controller: Some(true), ..OwnerReference::default() };
        Meta {
            name: name.into(),
            labels: [("app".into(), label.into())].into(),
            owner_references: if controller.is_empty() { Vec::new() } else { vec![owner] },
            ..Meta::default()
        }
    }

    fn names(list: &[&Meta]) -> String {
        list.iter().map(|meta| &*meta.name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn objects_are_adopted_and_released_by_selector_unless_the_owner_is_being_deleted() {
        let mut terminating = object("terminating", "web", "");
        terminating.deletion_timestamp = Some("2026-01-01T00:00:00Z".into());
        let objects = [
            object("own", "web", "u"),
            object("misfit", "other", "u"),
            object("orphan", "web", ""),
            object("unrelated", "other", ""),
            object("stranger", "web", "x"),
            terminating,
        ];
        let mut owner = Meta { uid: "u".into(), ..Meta::default() };
        let sorted = |owner: &Meta| {
            let claims = claim(owner, &objects, |meta| meta, |meta| &*meta.labels["app"] == "web");
            (names(&claims.owned), names(&claims.adopt), names(&claims.release))
        };
        assert_eq!(sorted(&owner), ("own".into(), "orphan".into(), "misfit".into()));
        owner.deletion_timestamp = Some("2026-01-01T00:00:00Z".into());
        assert_eq!(sorted(&owner), ("own misfit".into(), String::new(), String::new()));
    }
}
