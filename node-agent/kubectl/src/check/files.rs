//! The objects of files that the gateway's plan reads.

use super::verdict::Objects;
use crate::manifests::Manifests;
use serde_json::Value;
use skep_routes::Kind;

/// Objects without a namespace are in `namespace`.
pub(super) fn objects(manifests: Manifests, namespace: &str) -> Objects {
    let mut objects = Objects::default();
    objects.notes = manifests.notes;
    manifests.objects.into_iter().for_each(|tree| add(tree, namespace, &mut objects));
    objects
}

fn add(mut tree: Value, namespace: &str, objects: &mut Objects) {
    let Some(kind) = Kind::named(tree["kind"].as_str().unwrap_or_default())
        .filter(|_| tree["metadata"]["name"].is_string())
    else {
        return;
    };
    if tree["apiVersion"] != kind.collection().group_version.to_string() {
        let note = format!(
            "The Ingress {} has the version {}, which Kubernetes has removed.",
            tree["metadata"]["name"], tree["apiVersion"]
        );
        return objects.notes.extend((kind == Kind::Ingress).then_some(note));
    }
    if kind != Kind::IngressClass && tree["metadata"]["namespace"].as_str().is_none_or(str::is_empty) {
        tree["metadata"]["namespace"] = namespace.into();
    }
    // In a repository, the values of a Secret are usually encrypted.
    if matches!(kind, Kind::Ingress | Kind::IngressClass | Kind::Service | Kind::Middleware) {
        objects.add(kind, tree);
    }
}
