//! The Services at whose addresses Ingresses are served.

use super::{Cluster, Objects, services};
use crate::class::{self, ClassInput};
use crate::ingresses::entrances::{class_of, recorded, service};
use crate::json::list;
use crate::{Kind, Plan, Problem, pod};
use serde_json::{Value, json};
use skep_object::names::{dns1035_label, dns1123_subdomain};
use skep_pools::POOLS_ONLY;
use skep_views::collections::SERVICES;
use skep_views::{Service, View};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

fn tree(pod_port: u16, is_balanced: bool) -> Value {
    let [http, https] = pod::ingress_ports(pod_port);
    let mut spec = json!({
        "ipFamilyPolicy": "PreferDualStack", "selector": {pod::LABEL: pod::NAME},
        "ports": [
            {"name": "http", "protocol": "TCP", "port": 80, "targetPort": http},
            {"name": "https", "protocol": "TCP", "port": 443, "targetPort": https},
        ],
    });
    if is_balanced {
        spec["type"] = "LoadBalancer".into();
        spec["externalTrafficPolicy"] = "Local".into();
    }
    json!({"spec": spec})
}

/// Why a class that must not have the shared address gets no Service either.
fn refusal(name: &str, class: &ClassInput) -> Option<String> {
    if class.spec.ingress_controller != pod::SEPARATE_CONTROLLER {
        let (controller, key) = (pod::SEPARATE_CONTROLLER, pod::ADDRESS);
        let shared = pod::SHARED_ADDRESS;
        return Some(match class.annotations.get(key) {
            Some(_) => {
                format!("create it again with the controller {controller}, or replace {key} by {shared}=true")
            }
            None => format!(
                "annotate it with {shared}=true if any client of the shared address may reach its sites, or else create it again \
                 with the controller {controller} and the annotation {key}"
            ),
        });
    }
    (!dns1035_label(&service(Some(name)).name, false).is_empty())
        .then(|| "give it a name of at most 50 characters without dots".to_owned())
}

/// The annotations by which the Service of a class requests its address.
fn request(class: &ClassInput) -> Option<Value> {
    let text = class.annotations.text(pod::ADDRESS).trim();
    let addresses: Result<Vec<IpAddr>, _> = list(text).map(str::parse).collect();
    let is_numeric = text.bytes().all(|byte| byte == b'.' || byte.is_ascii_digit());
    let addresses = match addresses.as_deref() {
        Ok([one]) => one.to_string(),
        Ok([one, other]) if one.is_ipv4() != other.is_ipv4() => format!("{one},{other}"),
        _ if is_numeric || !dns1123_subdomain(text, false).is_empty() => return None,
        _ => return Some(json!({"metallb.io/address-pool": text})),
    };
    Some(json!({"metallb.io/loadBalancerIPs": addresses}))
}

/// The mistake in an IngressClass for which its Ingresses have no address.
pub(super) fn problem(plan: &Plan, name: &str, cluster: &dyn Cluster) -> Option<Problem> {
    let input: ClassInput = plan.inputs.get(&Kind::IngressClass.key("", name))?;
    let controller = input.spec.ingress_controller.as_str();
    let remedy = if class::is_separate(name, &input, &plan.inputs.earlier) {
        // An administrator may have given the Service to another load balancer, which an update cannot undo.
        let own = service(Some(name));
        let spec = cluster.get(&SERVICES, &own).map(|one| Service::decode(&one).spec).unwrap_or_default();
        let is_given = spec.kind == "LoadBalancer" && spec.class.as_deref() != Some(POOLS_ONLY);
        refusal(name, &input).or_else(|| match (request(&input), is_given) {
            (None, false) => Some(format!(
                "set its annotation {} to an AddressPool, or to an address in one",
                pod::ADDRESS
            )),
            (Some(_), true) => Some(format!("delete the Service {own}, whose type was changed by hand")),
            _ => None,
        })
    } else {
        (controller.starts_with("skep.dev/") && controller != pod::CONTROLLER).then(|| {
            format!("create it again with the controller {} or {}", pod::CONTROLLER, pod::SEPARATE_CONTROLLER)
        })
    }?;
    Some(Problem::new("NoAddress", format!("The IngressClass {name} does not get its address; {remedy}")))
}

/// The ports for HTTP in the order in which a class tries them. The start depends on the name, so that a new class is unlikely to get the
/// ports of a Service that has just been deleted, and that a node may still know.
fn candidates(class: &str) -> impl Iterator<Item = u16> {
    let all = pod::CLASS_PORTS.step_by(2);
    let start = BuildHasherDefault::<DefaultHasher>::new().hash_one(class) as usize % all.len();
    all.clone().skip(start).chain(all.take(start))
}

pub(super) fn add(plan: &Plan, cluster: &dyn Cluster, objects: &mut Objects) {
    // The shared Service takes no address before the first Ingress, and keeps its address after the last one.
    if plan.ingresses.at(None).next().is_some() || plan.gateways.shared().next().is_some() {
        objects.want(SERVICES, "Service", &service(None), tree(pod::HTTP_PORT, true));
    }
    let mut taken = recorded(&plan.inputs);
    for (name, entrance) in &plan.ingresses.entrances.0 {
        let Some(name) = name.as_deref() else { continue };
        let class = plan.inputs.get(&Kind::IngressClass.key("", name)).unwrap_or_default();
        let port = entrance.pod_port.or_else(|| candidates(name).find(|port| !taken.contains_key(port)));
        let (Some(port), None) = (port, refusal(name, &class)) else { continue };
        taken.insert(port, Some(name));
        let request = request(&class);
        let mut tree = tree(port, request.is_some());
        if let Some(annotations) = request {
            tree["metadata"]["annotations"] = annotations;
            tree["spec"]["loadBalancerClass"] = POOLS_ONLY.into();
            // Node ports would serve the class at the addresses of all nodes.
            tree["spec"]["allocateLoadBalancerNodePorts"] = false.into();
        }
        objects.want(SERVICES, "Service", &service(Some(name)), tree);
    }
    let names = plan.inputs.keys(Kind::Service, Some(pod::NAMESPACE)).map(|key| &key.name);
    let existing =
        names.filter(|name| class_of(name).is_some()).filter_map(|name| cluster.get(&SERVICES, name));
    objects.prune(&SERVICES, existing.filter(|service| services::owner(service).is_none()));
}
