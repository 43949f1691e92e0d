//! Revision numbers and names; pure functions.

use super::Owner;
use crate::deployment::template_hash;
use crate::objects::{ObjectMeta, controller_reference};
use serde_json::{Value, json};
use skep_views::{FromTree, Header, views};
use std::collections::BTreeMap;

/// Maximum length of the name's part before the hash.
const PREFIX_MAX: usize = 223;

views! {
    /// A ControllerRevision.
    pub(crate) struct Revision: View {
        metadata: ObjectMeta = "metadata",
        /// The patch that restores its template.
        data: Value = "data",
        /// Its number; the highest is the current one.
        revision: i64 = "revision",
    }
}

impl Revision {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.metadata.labels.get(key).map(|label| &**label)
    }

    /// The template of the revision.
    pub(crate) fn template(&self) -> Value {
        let mut template = self.data.pointer("/spec/template").cloned().unwrap_or_default();
        if let Some(map) = template.as_object_mut() {
            map.remove("$patch");
        }
        template
    }
}

/// The data of a revision: a strategic merge patch that replaces the template.
pub(crate) fn data(template: &Value) -> Value {
    let mut template = template.clone();
    if let Some(map) = template.as_object_mut() {
        map.insert("$patch".into(), "replace".into());
    }
    json!({"spec": {"template": template}})
}

/// Sorts by revision number, then age, then name.
pub(super) fn sort(revisions: &mut [Revision]) {
    let rank = |r: &Revision| (r.revision, r.metadata.creation_timestamp, r.name().to_owned());
    revisions.sort_by_cached_key(rank);
}

/// The current template's place in the history.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Latest {
    /// It has the highest number already.
    Known(usize),
    /// An earlier revision has it and must get this new number.
    Renumber(usize, i64),
    /// No revision has it; create one with this number.
    Missing(i64),
}

/// Looks up the current template in a sorted history.
pub(super) fn latest(revisions: &[Revision], data: &Value) -> Latest {
    let next = revisions.last().map_or(1, |last| last.revision + 1);
    match revisions.iter().rposition(|r| r.data == *data) {
        Some(at) if at + 1 == revisions.len() => Latest::Known(at),
        Some(at) => Latest::Renumber(at, next),
        None => Latest::Missing(next),
    }
}

/// The ControllerRevision to create.
pub(super) fn new_revision(owner: &Owner<'_>, number: i64, collisions: i64) -> Value {
    let meta = owner.object.meta();
    let hash = template_hash(owner.template, collisions);
    let labels = Header::from_tree(owner.template).metadata.labels;
    let labels: BTreeMap<&str, &str> = labels.iter().chain([(owner.hash_label, &*hash)]).collect();
    let mut end = meta.name.len().min(PREFIX_MAX);
    while !meta.name.is_char_boundary(end) {
        end -= 1;
    }
    let reference = controller_reference(owner.api_version, owner.kind, &meta.name, &meta.uid);
    let mut metadata = json!({
        "name": format!("{}-{hash}", &meta.name[..end]), "labels": labels, "ownerReferences": [reference],
    });
    let tree = owner.object.value();
    if let Some(annotations) = tree.pointer("/metadata/annotations") {
        metadata["annotations"] = annotations.clone();
    }
    json!({
        "apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": metadata,
        "data": data(owner.template), "revision": number,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_object::{LabelSelector, Object};

    fn template(image: &str) -> Value {
        json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
    }

    fn revision(name: &str, number: i64, image: &str) -> Revision {
        let metadata = json!({"name": name, "creationTimestamp": format!("2026-01-01T00:00:0{number}Z")});
        let value = json!({"metadata": metadata, "data": data(&template(image)), "revision": number});
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn the_current_template_gets_the_highest_revision() {
        assert_eq!(latest(&[], &data(&template("web:1"))), Latest::Missing(1));
        let mut all = vec![revision("b", 2, "web:2"), revision("a", 1, "web:1")];
        sort(&mut all);
        assert_eq!(all[0].name(), "a");
        assert_eq!(latest(&all, &data(&template("web:2"))), Latest::Known(1));
        assert_eq!(latest(&all, &data(&template("web:1"))), Latest::Renumber(0, 3));
        assert_eq!(latest(&all, &data(&template("web:3"))), Latest::Missing(3));
        assert_eq!(all[0].template(), template("web:1"));
    }

    #[test]
    fn a_field_that_is_set_to_false_is_a_change() {
        let mut changed = template("web:1");
        changed["spec"]["containers"][0]["securityContext"] = json!({"allowPrivilegeEscalation": false});
        assert_eq!(latest(&[revision("a", 1, "web:1")], &data(&changed)), Latest::Missing(2));
    }

    #[test]
    fn revisions_have_the_labels_and_annotations_of_their_owner() {
        let object = Object::from_value(
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata":
                {"name": "web", "namespace": "d", "uid": "u", "annotations": {"note": "x"}}}),
            7,
            &[],
        )
        .unwrap();
        let selector = LabelSelector::parse("app=web").unwrap();
        let owner = Owner {
            api_version: "apps/v1",
            kind: "StatefulSet",
            object: &object,
            hash_label: "controller.kubernetes.io/hash",
            selector: &selector,
            template: &template("web:1"),
            collisions: 0,
        };
        let first = new_revision(&owner, 4, 0);
        let hash = first["metadata"]["labels"]["controller.kubernetes.io/hash"].as_str().unwrap();
        assert_eq!(first["metadata"]["name"], format!("web-{hash}"));
        assert_eq!(first["metadata"]["labels"]["app"], "web");
        assert_eq!(first["metadata"]["annotations"]["note"], "x");
        assert_eq!(first["metadata"]["ownerReferences"][0]["uid"], "u");
        assert_eq!(first["revision"], 4);
        assert_ne!(new_revision(&owner, 4, 1)["metadata"]["name"], first["metadata"]["name"]);
    }
}
