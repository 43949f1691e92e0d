//! Extended resources that DeviceClasses provide (KEP-5004): pods request them like those of device plugins. On nodes without such a
//! plugin they get a ResourceClaim.

use super::request::{Alternative, ClaimRequest, Definitions};
use crate::core::model::Node;
use serde_json::{Value, json};
use skep_object::device_claims::{CLASS_RESOURCE, EXTENDED, EXTENDED_CLAIM, GROUP};
use skep_object::validation::resources::is_extended;
use skep_object::{Meta, Quantity};
use skep_views::{FromTree, Text, views};
use std::collections::BTreeMap;

/// Maximum length of the name to which the API server adds random characters.
const PREFIX_MAX: usize = 57;

views! {
    /// The spec of a pod.
    struct Containers {
        init: Box<[Container]> = "initContainers",
        others: Box<[Container]> = "containers",
    }

    struct Container {
        name: String = "name",
        restart_policy: Text = "restartPolicy",
        requests: BTreeMap<Text, Quantity> = "resources" / "requests",
    }
}

/// A container's request for an extended resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerRequest {
    container: String,
    /// Whether the container ends before the next one starts.
    is_brief: bool,
    /// The extended resource.
    pub resource: String,
    /// Name of the request in a claim.
    name: String,
    count: i64,
}

/// The extended resources that the containers of a pod request, in the order of the containers.
pub fn container_requests(spec: &Value) -> Vec<ContainerRequest> {
    let Containers { init, others } = Containers::from_tree(spec);
    let init = init.iter().map(|container| (container, container.restart_policy != "Always"));
    let others = others.iter().map(|container| (container, false));
    let mut all = Vec::new();
    for (number, (container, is_brief)) in init.chain(others).enumerate() {
        for (position, (resource, amount)) in container.requests.iter().enumerate() {
            let count = amount.value();
            if count > 0 && (is_extended(resource) || resource.starts_with(CLASS_RESOURCE)) {
                all.push(ContainerRequest {
                    container: container.name.clone(),
                    is_brief,
                    resource: resource.to_string(),
                    name: format!("container-{number}-request-{position}"),
                    count,
                });
            }
        }
    }
    all
}

/// Requests with their number of devices, and pairs of a container and a request whose devices it gets.
type Distribution<'r> = (Vec<(&'r str, i64)>, Vec<(&'r str, &'r str)>);

/// Distributes devices of one resource. Containers that end before others start use the devices of those first.
fn distribute<'r>(all: &[&'r ContainerRequest]) -> Distribution<'r> {
    let lasting = || all.iter().filter(|one| !one.is_brief);
    let mut requests: Vec<(&str, i64)> = lasting().map(|one| (one.name.as_str(), one.count)).collect();
    let mut uses: Vec<(&str, &str)> =
        lasting().map(|one| (one.container.as_str(), one.name.as_str())).collect();
    // Brief containers run one after the other, so that they share the devices that the others do not have.
    let (mut more, mut sharing): (Option<(&str, i64)>, Vec<&str>) = (None, Vec::new());
    for (position, one) in all.iter().enumerate().filter(|(_, one)| one.is_brief) {
        let mut missing = one.count;
        for later in all.iter().skip(position).filter(|later| !later.is_brief) {
            if missing > 0 {
                uses.push((one.container.as_str(), later.name.as_str()));
                missing -= later.count;
            }
        }
        if missing > 0 {
            sharing.push(one.container.as_str());
            more = more.filter(|(_, count)| *count >= missing).or(Some((one.name.as_str(), missing)));
        }
    }
    if let Some((name, count)) = more {
        requests.push((name, count));
        uses.extend(sharing.into_iter().map(|container| (container, name)));
    }
    (requests, uses)
}

/// An extended resource of a pod that a DeviceClass provides.
#[derive(Debug)]
pub struct ExtendedResource {
    /// Its name.
    pub(super) name: String,
    /// A claim for its devices, or why there cannot be one. That matters only on nodes without a plugin.
    request: Result<ClaimRequest, String>,
    parts: ExtendedClaim,
}

/// The parts of a claim for extended resources that depend on the node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExtendedClaim {
    /// The requests in its spec.
    requests: Vec<Value>,
    /// Which container of the pod gets the devices of which request, for the status of the pod.
    pub mappings: Vec<Value>,
}

impl ExtendedResource {
    /// Reads what the pod with this uid requests of a resource. `class` is the name of the DeviceClass.
    pub fn read(
        pod: &str,
        resource: &str,
        class: &str,
        containers: &[ContainerRequest],
        definitions: &Definitions<'_>,
    ) -> Self {
        let own: Vec<&ContainerRequest> = containers.iter().filter(|one| one.resource == resource).collect();
        let (requests, uses) = distribute(&own);
        let request = |(name, count): &(&str, i64)| {
            let exactly = json!({"deviceClassName": class, "allocationMode": "ExactCount", "count": count});
            json!({"name": name, "exactly": exactly})
        };
        let mapping = |(container, request): (&str, &str)| json!({"containerName": container, "resourceName": resource, "requestName": request});
        let parts = ExtendedClaim {
            requests: requests.iter().map(request).collect(),
            mappings: uses.into_iter().map(mapping).collect(),
        };
        // Until the claim exists, the uid of the pod stands for its own.
        let claim = json!({"metadata": {"name": EXTENDED, "uid": pod}, "spec": {"devices": {"requests": parts.requests}}});
        ExtendedResource {
            name: resource.to_owned(),
            request: ClaimRequest::read(&claim, definitions),
            parts,
        }
    }

    /// One of its requests, which all select the devices of its class.
    pub(super) fn any_request(&self) -> Option<&Alternative> {
        self.request.as_ref().ok()?.requests.first()?.first()
    }
}

/// The claim that a pod needs for its extended resources on a node; none if the node has plugins for them.
pub(super) fn claim_on(
    all: &[ExtendedResource],
    node: &Node,
) -> Result<Option<(ClaimRequest, ExtendedClaim)>, String> {
    let mut merged: Option<(ClaimRequest, ExtendedClaim)> = None;
    for resource in all.iter().filter(|resource| node.allocatable.get(&resource.name) == 0) {
        let request = resource.request.as_ref().map_err(Clone::clone)?;
        let (claim, parts) = merged.get_or_insert_with(|| {
            let empty = ClaimRequest {
                name: request.name.clone(),
                uid: request.uid.clone(),
                requests: Vec::new(),
                constraints: Vec::new(),
                config: Vec::new(),
            };
            (empty, ExtendedClaim::default())
        });
        claim.requests.extend(request.requests.iter().cloned());
        parts.requests.extend(resource.parts.requests.iter().cloned());
        parts.mappings.extend(resource.parts.mappings.iter().cloned());
    }
    Ok(merged)
}

impl ExtendedClaim {
    /// The claim to create for a pod.
    pub fn object(&self, pod: &Meta) -> Value {
        let suffix = "-extended-resources-";
        let name: String = pod.name.chars().take(PREFIX_MAX - suffix.len()).collect();
        json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "ResourceClaim",
            "metadata": {
                "generateName": format!("{name}{suffix}"), "namespace": pod.namespace,
                "annotations": {EXTENDED_CLAIM: "true"},
                "ownerReferences": [
                    {"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid, "controller": true}],
            },
            "spec": {"devices": {"requests": self.requests}},
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_object::device_claims::is_extended_claim;

    #[test]
    fn brief_containers_use_the_devices_of_later_ones() {
        let container = |name: &str, count: i64, policy: Value| {
            let requests = json!({"cpu": "1", "example.com/gpu": count.to_string()});
            json!({"name": name, "restartPolicy": policy, "resources": {"requests": requests}})
        };
        let requests = container_requests(&json!({
            "initContainers": [
                container("small", 2, Value::Null),
                container("sidecar", 1, "Always".into()),
                container("large", 5, Value::Null),
                container("other", 4, Value::Null),
            ],
            "containers": [container("main", 2, Value::Null), {"name": "plain"}],
        }));
        let (counts, mut uses) = distribute(&requests.iter().collect::<Vec<_>>());
        let (sidecar, main, more) =
            ("container-1-request-1", "container-4-request-1", "container-2-request-1");
        assert_eq!(counts, [(sidecar, 1), (main, 2), (more, 3)]);
        uses.sort_unstable();
        assert_eq!(
            uses,
            [
                ("large", more),
                ("large", main),
                ("main", main),
                ("other", more),
                ("other", main),
                ("sidecar", sidecar),
                ("small", sidecar),
                ("small", main),
            ]
        );
    }

    #[test]
    fn the_name_of_a_claim_is_short_enough_for_any_pod() {
        let pod = Meta { name: "p".repeat(200).into(), uid: "u".into(), ..Meta::default() };
        let claim = ExtendedClaim::default().object(&pod);
        assert_eq!(claim["metadata"]["generateName"].as_str().unwrap().len(), PREFIX_MAX);
        assert!(is_extended_claim(&claim) && !is_extended_claim(&json!({"metadata": {}})));
    }
}
