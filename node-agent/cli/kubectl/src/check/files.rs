//! The objects of files that the check reads.

use super::verdict::Objects;
use crate::manifests::Manifests;

/// Objects without a namespace are in `namespace`.
pub(super) fn objects(manifests: Manifests, namespace: &str) -> Objects {
    let mut objects = Objects::default();
    objects.unchecked = manifests.unread;
    for mut tree in manifests.objects {
        if !tree["metadata"]["name"].is_string() {
            let note = "An Ingress has no metadata.name; give it one.";
            objects.unchecked.extend((tree["kind"] == "Ingress").then(|| note.to_owned()));
            continue;
        }
        if tree["kind"] != "IngressClass" && tree["metadata"]["namespace"].as_str().is_none_or(str::is_empty)
        {
            tree["metadata"]["namespace"] = namespace.into();
        }
        objects.take(tree);
    }
    objects.former.settle(false);
    objects.assume_backends();
    objects
}
