//! AlwaysPullImages: a pod cannot use an image just because another one has pulled it to the node.

use super::{at, forbidden, is, list};
use serde_json::Value;
use skep_object::well_known::GATEWAY_IMAGE;
use skep_object::{Object, Status};
use skep_registry::hooks::WriteRequest;
use std::collections::HashSet;

const CONTAINERS: [&str; 3] = ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"];
const ALWAYS: &str = "Always";

fn images(pod: &Value) -> HashSet<&str> {
    CONTAINERS
        .iter()
        .flat_map(|path| list(pod, path))
        .filter_map(|container| container["image"].as_str())
        .collect()
}

/// Whether a write gives a pod an image that it did not have.
pub(crate) fn applies_to(request: &WriteRequest<'_>, new: &Value, old: Option<&Object>) -> bool {
    is(request, "", "pods") && old.is_none_or(|old| !images(new).is_subset(&images(&old.value())))
}

/// Whether a container runs the gateway of any version. Its image cannot be pulled, and is no secret.
fn is_gateway(container: &Value) -> bool {
    let repository = GATEWAY_IMAGE.trim_end_matches(|c| c != ':');
    let tag = container["image"].as_str().and_then(|image| image.strip_prefix(repository));
    // A digest may be that of any image on the node.
    tag.is_some_and(|tag| !tag.contains('@'))
}

/// The places of a pod's pull policies: the path of the object, and the field in it.
fn policies(pod: &Value) -> Vec<(String, &'static str)> {
    let containers = CONTAINERS.iter().flat_map(|path| {
        let pulled = list(pod, path).iter().enumerate().filter(|(_, container)| !is_gateway(container));
        pulled.map(move |(n, _)| format!("{path}/{n}"))
    });
    let volumes =
        list(pod, "/spec/volumes").iter().enumerate().filter(|(_, volume)| at(volume, "/image").is_some());
    let volumes = volumes.map(|(n, _)| (format!("/spec/volumes/{n}/image"), "pullPolicy"));
    containers.map(|path| (path, "imagePullPolicy")).chain(volumes).collect()
}

/// Sets all pull policies of a pod.
pub(crate) fn admit(pod: &mut Value) {
    for (path, field) in policies(pod) {
        if let Some(Value::Object(object)) = pod.pointer_mut(&path) {
            object.insert(field.to_owned(), ALWAYS.into());
        }
    }
}

/// Rejects another policy, which a webhook may have set.
pub(crate) fn check(request: &WriteRequest<'_>, pod: &Value) -> Result<(), Status> {
    let is_other =
        |(path, field): &(String, &str)| pod.pointer(path).is_some_and(|object| object[field] != ALWAYS);
    match policies(pod).into_iter().find(is_other) {
        Some((path, field)) => Err(forbidden(
            request,
            format!("{path}/{field} must be {ALWAYS}, since the plugin AlwaysPullImages is on"),
        )),
        None => Ok(()),
    }
}
