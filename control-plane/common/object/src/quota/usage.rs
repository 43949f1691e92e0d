//! The usage of objects that quotas count (`pkg/quota/v1/evaluator/core`).

use crate::device_claims::{CLASS_RESOURCE, GROUP, requested_devices};
use crate::group::GroupResource;
use crate::pod::amounts::{Amounts, Part, effective};
use crate::quantity::{Quantity, QuantityFormat};
use crate::validation::At;
use crate::validation::resources::{is_extended, quantity};
use serde_json::Value;

/// Separates a storage class from the name of a resource that is counted for it.
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
/// Ends the name of a resource that is counted for the DeviceClass before it.
const OF_DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
const COMPUTE: &[&str] = &["cpu", "memory", "ephemeral-storage"];

pub(super) fn count(number: i64) -> Quantity {
    Quantity::new(number, QuantityFormat::DecimalSi)
}

/// `count/pods`, `count/deployments.apps`.
fn count_name(resource: &GroupResource) -> String {
    format!("count/{resource}")
}

/// The plural name of a resource in the core group; empty for other groups.
fn core(resource: &GroupResource) -> &str {
    if resource.group.is_empty() { &resource.resource } else { "" }
}

/// Whether objects of a resource ask for devices.
pub fn has_devices(resource: &GroupResource) -> bool {
    resource.group == GROUP && resource.resource == "resourceclaims"
}

/// Whether an entry of a quota limits an extended resource, which may have the name of a DeviceClass.
pub fn limits_extended(name: &str) -> bool {
    name.strip_prefix("requests.").is_some_and(is_device)
}

fn is_device(resource: &str) -> bool {
    resource.starts_with(CLASS_RESOURCE) || is_extended(resource)
}

/// Whether quotas do not apply to a resource.
pub fn is_ignored(resource: &GroupResource) -> bool {
    core(resource) == "events"
}

/// Whether an entry of a quota applies to objects of a resource.
pub fn tracks(resource: &GroupResource, name: &str) -> bool {
    if name == count_name(resource) {
        return true;
    }
    if has_devices(resource) {
        return name.ends_with(OF_DEVICE_CLASS) || limits_extended(name);
    }
    match core(resource) {
        "pods" => {
            let compute = |name: &str| COMPUTE.contains(&name);
            let prefixed =
                ["requests.", "limits."].iter().any(|prefix| name.strip_prefix(prefix).is_some_and(compute));
            let pages = name.starts_with("hugepages-") || name.starts_with("requests.hugepages-");
            name == "pods" || compute(name) || prefixed || limits_extended(name) || pages
        }
        "services" => matches!(name, "services" | "services.nodeports" | "services.loadbalancers"),
        "persistentvolumeclaims" => {
            let of_claims = |name: &str| matches!(name, "persistentvolumeclaims" | "requests.storage");
            of_claims(name) || name.split_once(OF_CLASS).is_some_and(|(_, rest)| of_claims(rest))
        }
        plural @ ("configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas") => name == plural,
        _ => false,
    }
}

/// Whether the usage of an object depends on its fields. All others only count as stored objects.
pub fn depends_on_fields(resource: &GroupResource) -> bool {
    has_devices(resource) || matches!(core(resource), "pods" | "services" | "persistentvolumeclaims")
}

/// The usage of an object. Pods that have terminated, or whose grace period is over, only count as stored objects.
pub fn usage(resource: &GroupResource, object: &Value, now: jiff::Timestamp) -> Amounts {
    let mut used = Amounts::from([(count_name(resource), count(1))]);
    if has_devices(resource) {
        let devices = requested_devices(object).into_iter();
        used.extend(devices.map(|(class, number)| (format!("{class}{OF_DEVICE_CLASS}"), count(number))));
    }
    match core(resource) {
        "pods" => pod(&mut used, object, now),
        "services" => service(&mut used, object),
        "persistentvolumeclaims" => claim(&mut used, object),
        plural @ ("configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas") => {
            used.insert(plural.to_owned(), count(1));
        }
        _ => {}
    }
    used
}

/// Whether a pod counts.
fn is_alive(pod: &At<'_, '_>, now: jiff::Timestamp) -> bool {
    let (metadata, status) = (pod.get("metadata"), pod.get("status"));
    if matches!(status.get("phase").text(), "Failed" | "Succeeded") {
        return false;
    }
    let deleted = metadata.get("deletionTimestamp").text().parse::<jiff::Timestamp>();
    match (deleted, metadata.get("deletionGracePeriodSeconds").int()) {
        (Ok(at), Some(grace)) => now.as_second() <= at.as_second().saturating_add(grace),
        _ => true,
    }
}

fn pod(used: &mut Amounts, object: &Value, now: jiff::Timestamp) {
    if !is_alive(&At::root(object), now) {
        return;
    }
    used.extend(compute(&effective(object, Part::Requests), &effective(object, Part::Limits)));
}

/// Requests and limits under their names in quotas.
fn compute(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut used = Amounts::from([("pods".to_owned(), count(1))]);
    for (name, amount) in requests {
        let plain = COMPUTE.contains(&name.as_str()) || name.starts_with("hugepages-");
        if plain {
            used.insert(name.clone(), *amount);
        }
        if plain || is_device(name) {
            used.insert(format!("requests.{name}"), *amount);
        }
    }
    let limited = limits.iter().filter(|(name, _)| COMPUTE.contains(&name.as_str()));
    used.extend(limited.map(|(name, amount)| (format!("limits.{name}"), *amount)));
    used
}

/// The resources that containers must set because a quota counts them, with the containers that lack them. Upstream keeps this
/// rule for compatibility. Pods with pod-level resources are exempt.
pub fn missing_resources(pod: &Value, tracked: &[&str]) -> Vec<(String, Vec<String>)> {
    let root = At::root(pod);
    let spec = root.get("spec");
    let whole = spec.get("resources");
    if !whole.get("requests").is_empty() || !whole.get("limits").is_empty() {
        return Vec::new();
    }
    let mut missing = Vec::new();
    for name in ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"] {
        if !tracked.contains(&name) {
            continue;
        }
        let (part, resource) = match name.split_once('.') {
            Some((part, resource)) => (part, resource),
            None => ("requests", name),
        };
        let lists = [spec.get("containers"), spec.get("initContainers")];
        let lacking = lists.iter().flat_map(|list| list.items()).filter(|container| {
            let resources = container.get("resources");
            !resources.get(part).get(resource).present()
        });
        let mut containers: Vec<String> = lacking.map(|c| c.get("name").text().to_owned()).collect();
        containers.sort();
        containers.dedup();
        if !containers.is_empty() {
            missing.push((name.to_owned(), containers));
        }
    }
    missing
}

fn service(used: &mut Amounts, object: &Value) {
    let root = At::root(object);
    let spec = root.get("spec");
    let ports = spec.get("ports");
    let allocate = spec.get("allocateLoadBalancerNodePorts");
    let (node_ports, balancers) = match spec.get("type").text() {
        "NodePort" => (ports.len(), 0),
        "LoadBalancer" if allocate.present() && !allocate.is_true() => {
            (ports.items().filter(|port| !port.get("nodePort").is_empty()).count(), 1)
        }
        "LoadBalancer" => (ports.len(), 1),
        _ => (0, 0),
    };
    used.insert("services".into(), count(1));
    used.insert("services.nodeports".into(), count(node_ports as i64));
    used.insert("services.loadbalancers".into(), count(balancers));
}

fn claim(used: &mut Amounts, object: &Value) {
    let root = At::root(object);
    let class = crate::volume::class_of(object);
    let mut put = |name: &str, amount: Quantity| {
        used.insert(name.to_owned(), amount);
        if !class.is_empty() {
            used.insert(format!("{class}{OF_CLASS}{name}"), amount);
        }
    };
    put("persistentvolumeclaims", count(1));
    let (spec, status) = (root.get("spec"), root.get("status"));
    let resources = spec.get("resources");
    let requested = quantity(resources.get("requests").get("storage").value());
    let allocated = quantity(status.get("allocatedResources").get("storage").value());
    // A claim whose expansion was cancelled still uses the allocated size.
    if let Some(requested) = requested {
        let size = allocated.map_or(requested, |allocated| requested.max(allocated));
        // Quotas count whole bytes.
        put("requests.storage", Quantity::new(size.value(), size.format()));
    }
}
