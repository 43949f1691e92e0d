//! The Services of a Gateway. They are in its namespace, where quotas and the rules of address pools apply, and so cannot select the
//! gateway pods: their EndpointSlices are copies of those of other Services.

use super::{Cluster, MANAGED, Objects, SERVICE_NAME, is_managed, pods, slices};
use crate::gateways::gateway::{Gateway, Listener, Protocol};
use crate::ingresses::entrances;
use crate::table::Upstream;
use crate::{GATEWAY_API, Kind, Name, Plan};
use serde_json::{Value, json};
use skep_object::Object;
use skep_object::json::{list, text};
use skep_object::names::dns1035_label;
use skep_object::selector::is_label_value;
use skep_views::collections::{ENDPOINT_SLICES, SERVICES};
use skep_views::service::Port;
use skep_views::{EndpointSlice, View};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The label with the uid of the Gateway.
const GATEWAY: &str = "gateway.skep.dev/gateway";

/// One Service of a Gateway.
pub(super) struct Service<'a> {
    pub(super) name: Name,
    /// Whether it leads to the gateway pods, instead of the backends of TCPRoutes and UDPRoutes.
    pub(super) is_proxied: bool,
    /// A listener and its position for each port, by the port's name.
    ports: BTreeMap<String, (usize, &'a Listener)>,
}

fn protocol(listener: &Listener) -> &'static str {
    if listener.protocol == Some(Protocol::Udp) { "UDP" } else { "TCP" }
}

/// The Services that a Gateway needs; that of the Ingresses has no ports here.
pub(super) fn of<'a>(name: &Name, gateway: &'a Gateway) -> Vec<Service<'a>> {
    let service = |(suffix, is_proxied): (&str, bool)| {
        let own = Some(format!("{}-{suffix}", name.name)).filter(|own| dns1035_label(own, false).is_empty());
        let own = own.unwrap_or_else(|| format!("gateway-{}-{suffix}", gateway.uid));
        let listeners = gateway
            .accepted()
            .filter(|(_, listener)| listener.is_proxied() == is_proxied && !listener.is_shared);
        let port = |(at, listener): (usize, &'a Listener)| {
            (format!("{}-{}", protocol(listener).to_lowercase(), listener.port), (at, listener))
        };
        Service { name: Name::new(&name.namespace, &own), is_proxied, ports: listeners.map(port).collect() }
    };
    let services = [("skep", true), ("skep-direct", false)].into_iter().map(service);
    let shared = gateway.accepted().any(|(_, listener)| listener.is_shared);
    let shared =
        shared.then(|| Service { name: entrances::service(None), is_proxied: true, ports: BTreeMap::new() });
    shared.into_iter().chain(services.filter(|service| !service.ports.is_empty())).collect()
}

/// The Gateway for which the controller has made an object.
pub(super) fn owner(object: &Object) -> Option<Name> {
    let owner = object.meta().controller().filter(|owner| &*owner.kind == "Gateway" && is_managed(object))?;
    Some(Name::new(&object.meta().namespace, &owner.name))
}

/// The backends of a listener for TCP or UDP.
fn backends(plan: &Plan, gateway: &Name, listener: usize) -> Vec<Upstream> {
    let entry = plan.gateways.stream(gateway, listener);
    let backends = entry.iter().flat_map(|entry| &entry.rule.backends).filter(|backend| backend.weight > 0);
    backends.filter_map(|backend| backend.upstream.clone()).collect()
}

/// The Gateways that have copies of the EndpointSlices of a Service.
pub(super) fn copying<'a>(plan: &'a Plan, service: &'a Name) -> impl Iterator<Item = &'a Name> {
    let is_of_pods = *service == pods();
    let copies = move |(name, gateway): &(&Name, &Gateway)| {
        let direct = gateway.accepted().filter(|(_, listener)| !listener.is_proxied());
        is_of_pods
            || direct.flat_map(|(at, _)| backends(plan, name, at)).any(|backend| backend.service == *service)
    };
    plan.gateways.all.iter().filter(copies).map(|(name, _)| name)
}

pub(super) fn objects(plan: &Plan, name: &Name, cluster: &dyn Cluster) -> Objects {
    let mut objects = Objects::default();
    if let Some(gateway) = plan.gateways.all.get(name) {
        let services = of(name, gateway);
        let is_shared = services.iter().any(|service| !service.is_proxied);
        for service in services.iter().filter(|service| !service.ports.is_empty()) {
            let metadata = metadata(name, gateway);
            // The endpoints exist before the address does.
            for (suffix, mut slice) in copies(plan, name, service, cluster) {
                slice["metadata"] = metadata.clone();
                slice["metadata"]["labels"][SERVICE_NAME] = json!(*service.name.name);
                slice["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] = MANAGED.1.into();
                let own = Name::new(&name.namespace, &format!("{}-{suffix}", service.name.name));
                objects.want(ENDPOINT_SLICES, "EndpointSlice", &own, slice);
            }
            objects.want(SERVICES, "Service", &service.name, tree(service, gateway, metadata, is_shared));
        }
    }
    // Those of a deleted Gateway are left to the garbage collector.
    if let Some(gateway) = cluster.get(&Kind::Gateway.collection(), name) {
        for collection in [SERVICES, ENDPOINT_SLICES] {
            objects.prune(
                &collection,
                cluster.labelled(&collection, &name.namespace, (GATEWAY, &gateway.meta().uid)),
            );
        }
    }
    objects
}

fn metadata(name: &Name, gateway: &Gateway) -> Value {
    let owner = json!({
        "apiVersion": format!("{GATEWAY_API}/v1"), "kind": "Gateway", "name": *name.name, "uid": gateway.uid,
        "controller": true,
    });
    let mut metadata = json!({"ownerReferences": [owner], "labels": {GATEWAY: gateway.uid}});
    if is_label_value(&name.name) {
        metadata["labels"]["gateway.networking.k8s.io/gateway-name"] = json!(*name.name);
    }
    metadata
}

fn tree(service: &Service, gateway: &Gateway, mut metadata: Value, is_shared: bool) -> Value {
    if is_shared {
        metadata["annotations"]["metallb.io/allow-shared-ip"] = json!(gateway.uid);
    }
    if !gateway.addresses.is_empty() {
        let addresses: Vec<String> = gateway.addresses.iter().map(IpAddr::to_string).collect();
        metadata["annotations"]["metallb.io/loadBalancerIPs"] = addresses.join(",").into();
    }
    let own = &gateway.infrastructure;
    for (field, entries) in [("labels", &own.labels), ("annotations", &own.annotations)] {
        for (key, value) in entries.iter() {
            if metadata[field].get(key).is_none() {
                metadata[field][key] = value.into();
            }
        }
    }
    let port = |(name, (_, listener)): (&String, &(usize, &Listener))| {
        let target = listener.pod_port.unwrap_or(listener.port);
        json!({"name": name, "protocol": protocol(listener), "port": listener.port, "targetPort": target})
    };
    let mut spec = json!({
        "type": "LoadBalancer", "externalTrafficPolicy": if service.is_proxied { "Local" } else { "Cluster" },
        "ports": service.ports.iter().map(port).collect::<Vec<_>>(),
    });
    if gateway.addresses.is_empty() || gateway.addresses.iter().any(IpAddr::is_ipv6) {
        spec["ipFamilyPolicy"] = "PreferDualStack".into();
    }
    json!({"metadata": metadata, "spec": spec})
}

/// The EndpointSlices of a Service without their metadata, by the suffixes of their names.
fn copies(plan: &Plan, gateway: &Name, service: &Service, cluster: &dyn Cluster) -> BTreeMap<String, Value> {
    // From the tree, so that the endpoints keep all their fields.
    let copy = |source: &Object, ports: Vec<Value>| {
        let tree = source.value();
        json!({"addressType": text(&tree, "addressType"), "endpoints": list(&tree, "endpoints"), "ports": ports})
    };
    let port = |name: &str, listener: &Listener, number: u16| json!({"name": name, "protocol": protocol(listener), "port": number});
    let mut copies = BTreeMap::new();
    if service.is_proxied {
        let ports = service
            .ports
            .iter()
            .filter_map(|(name, (_, listener))| Some(port(name, listener, listener.pod_port?)));
        for source in slices(cluster, &pods()) {
            copies.insert(source.meta().uid.to_string(), copy(&source, ports.clone().collect()));
        }
        return copies;
    }
    for (name, (at, listener)) in &service.ports {
        for backend in backends(plan, gateway, *at) {
            // Copies of copies could form a cycle that grows without end.
            for source in slices(cluster, &backend.service).into_iter().filter(|source| !is_managed(source)) {
                let slice = EndpointSlice::decode(&source);
                let target = slice.ports.iter().find(|port| port.name == *backend.port);
                if let Some(number) = target.and_then(Port::number) {
                    let suffix = format!("{name}-{number}-{}", source.meta().uid);
                    copies.insert(suffix, copy(&source, vec![port(name, listener, number)]));
                }
            }
        }
    }
    copies
}
