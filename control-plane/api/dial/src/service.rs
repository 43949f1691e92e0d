//! Resolves a Service to one of its endpoints, for proxies and webhooks.

use super::target::{ProxyName, Security, Target, relay};
use skep_object::well_known::SERVICE_NAME;
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::Caches;
use skep_views::service::Port;
use skep_views::{EndpointSlice, NodeDetails, PodDetails, Service, Text, View as _};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A backend of a Service port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Backend {
    address: IpAddr,
    port: u16,
    /// None if the backend is not a pod.
    pod: Option<PodReference>,
}

/// A pod, as an EndpointSlice names it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PodReference {
    name: String,
    uid: String,
}

/// An endpoint of a Service, or another host.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    host: String,
    port: u16,
    namespace: String,
    pod: Option<PodReference>,
}

impl Endpoint {
    /// A host that belongs to no Service.
    pub(crate) fn other(host: String, port: u16) -> Self {
        Endpoint { host, port, namespace: String::new(), pod: None }
    }

    fn of(namespace: &str, backend: Backend) -> Self {
        let Backend { address, port, pod } = backend;
        Endpoint { host: address.to_string(), port, namespace: namespace.to_owned(), pod }
    }
}

/// The name of the Service port with this number.
fn port_name(service: &Service, port: u16) -> Option<&str> {
    Some(service.spec.ports.iter().find(|p| p.number() == Some(port))?.name.as_str())
}

fn no_such_port(port: u16, service: &str) -> Status {
    Status::unavailable(format!("no service port {port} found for service {service:?}"))
}

fn no_endpoints(service: &str) -> Status {
    Status::unavailable(format!("no endpoints available for service {service:?}"))
}

/// The ready backends of a Service port; those of the Service's first IP family come first.
fn backends(service: &Service, slices: &[EndpointSlice], port: &str) -> Vec<Backend> {
    let family = service.spec.ip_families.first().map_or("", Text::as_str);
    let mut sorted: Vec<&EndpointSlice> = slices.iter().collect();
    sorted.sort_by_key(|slice| slice.address_type != family);
    let mut found = Vec::new();
    for slice in sorted {
        for number in slice.ports.iter().filter(|p| p.name == port).filter_map(Port::number) {
            for endpoint in slice.endpoints.iter().filter(|endpoint| endpoint.is_ready()) {
                let Some(address) = endpoint.ip() else { continue };
                let target = &endpoint.target;
                let is_pod = target.kind == "Pod" && !target.name.is_empty();
                let uid = || target.uid.as_deref().unwrap_or_default().to_owned();
                let pod = is_pod.then(|| PodReference { name: target.name.to_string(), uid: uid() });
                found.push(Backend { address, port: number, pod });
            }
        }
    }
    found
}

/// Resolves Services.
pub struct Services {
    caches: Arc<Caches>,
    /// Round-robin counter.
    next: AtomicUsize,
}

impl Services {
    /// Looks up Services and EndpointSlices in the watch caches.
    pub fn new(caches: Arc<Caches>) -> Self {
        Services { caches, next: AtomicUsize::new(0) }
    }

    fn service(&self, namespace: &str, name: &str) -> Option<Service> {
        let service = self.caches.peek(&GroupResource::new("", "services"), namespace, name)?;
        Some(Service::decode(&service))
    }

    fn slices(&self, namespace: &str, name: &str) -> Vec<EndpointSlice> {
        let resource = GroupResource::new("discovery.k8s.io", "endpointslices");
        let all = self.caches.peek_all(&resource, Some(namespace));
        let of = |o: &&Arc<Object>| o.meta().labels.get(SERVICE_NAME).is_some_and(|v| **v == *name);
        all.iter().filter(of).map(|o| EndpointSlice::decode(o)).collect()
    }

    fn choose(&self, mut found: Vec<Backend>) -> Option<Backend> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        (!found.is_empty()).then(|| found.swap_remove(next % found.len()))
    }

    /// An endpoint of a Service port, for webhooks and aggregated API servers; they use TLS and verify the name `NAME.NAMESPACE.svc`. An
    /// ExternalName Service leads to the host that it names.
    ///
    /// 404 without the Service; 503 without the port or a ready endpoint.
    pub fn endpoint(&self, namespace: &str, name: &str, port: u16) -> Result<Endpoint, Status> {
        let service = self
            .service(namespace, name)
            // As upstream: the message names `service`.
            .ok_or_else(|| Status::not_found(&GroupResource::new("", "service"), name))?;
        if service.spec.kind == "ExternalName" {
            return Ok(Endpoint::other(service.spec.external_name.to_string(), port));
        }
        let port = port_name(&service, port).ok_or_else(|| no_such_port(port, name))?;
        let found = backends(&service, &self.slices(namespace, name), port);
        let chosen = self.choose(found).ok_or_else(|| no_endpoints(name))?;
        Ok(Endpoint::of(namespace, chosen))
    }

    /// The target of `services/ID/proxy`: a ready endpoint that is a pod of the namespace. `id` is `NAME`, `NAME:PORT` or
    /// `SCHEME:NAME:PORT`, with the name or number of a port.
    ///
    /// 400 for another format, 404 without the Service or any object with its endpoints, 503 without the port or a ready endpoint.
    pub fn target(&self, namespace: &str, id: &str) -> Result<Target, Status> {
        let requested = ProxyName::parse(id, "service")?;
        let number = requested.port.parse::<u16>().ok();
        let Some(service) = self.service(namespace, requested.name) else {
            // As upstream: the message names `services` for a port number and `endpoints` for a port name.
            let what = if number.is_some() { "services" } else { "endpoints" };
            return Err(Status::not_found(&GroupResource::new("", what), requested.name));
        };
        let port = match number {
            Some(number) => {
                port_name(&service, number).ok_or_else(|| no_such_port(number, requested.name))?
            }
            None => requested.port,
        };
        let slices = self.slices(namespace, requested.name);
        let endpoints = GroupResource::new("", "endpoints");
        if slices.is_empty() && self.caches.peek(&endpoints, namespace, requested.name).is_none() {
            return Err(Status::not_found(&endpoints, requested.name));
        }
        let has_no_endpoints = slices.iter().all(|slice| slice.endpoints.is_empty());
        if has_no_endpoints {
            return Err(no_endpoints(requested.name));
        }
        let mut found = backends(&service, &slices, port);
        found.retain(|backend| self.is_pod(namespace, backend));
        let chosen = self.choose(found).ok_or_else(|| no_endpoints(id))?;
        let security = if requested.secure { Security::Unverified } else { Security::Plain };
        Ok(Target { security, ..self.target_of(&Endpoint::of(namespace, chosen)) })
    }

    /// The target of a connection to an endpoint; pods are reached through the agent of their node.
    pub fn target_of(&self, endpoint: &Endpoint) -> Target {
        let pod = endpoint.pod.as_ref().and_then(|pod| self.pod(&endpoint.namespace, &pod.name));
        let relay = pod.and_then(|pod| self.agent_of(&pod));
        Target { host: endpoint.host.clone(), port: endpoint.port, security: Security::Plain, relay }
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<PodDetails> {
        let pod = self.caches.peek(&GroupResource::new("", "pods"), namespace, name)?;
        Some(PodDetails::decode(&pod))
    }

    /// The agent that relays connections to a pod.
    pub fn agent_of(&self, pod: &PodDetails) -> Option<Box<Target>> {
        let node = self.caches.peek(&GroupResource::new("", "nodes"), "", &pod.spec.node_name)?;
        relay(pod, &NodeDetails::decode(&node))
    }

    /// Whether a backend's address really belongs to its pod. Users who may write EndpointSlices must not be able to redirect
    /// the server's requests to other addresses.
    fn is_pod(&self, namespace: &str, backend: &Backend) -> bool {
        let pod = backend.pod.as_ref().and_then(|pod| self.pod(namespace, &pod.name));
        pod.is_some_and(|pod| pod.status.pod_ips.iter().any(|one| one.ip.parse() == Ok(backend.address)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    fn service() -> Service {
        Service::from_tree(&json!({"metadata": {"name": "s"}, "spec": {"ipFamilies": ["IPv4", "IPv6"],
            "ports": [{"name": "web", "port": 80}, {"name": "tls", "port": 443}]}}))
    }

    #[test]
    fn service_ports_are_found_by_number() {
        assert_eq!(port_name(&service(), 443), Some("tls"));
        assert_eq!(port_name(&service(), 81), None);
        assert_eq!(port_name(&Service::from_tree(&json!({"spec": {"ports": [{"port": 80}]}})), 80), Some(""));
    }

    #[test]
    fn only_ready_backends_of_the_port_are_used() {
        let slices = [
            json!({"addressType": "IPv6", "ports": [{"name": "web", "port": 8080}],
                "endpoints": [{"addresses": ["fd00::9"]}]}),
            json!({"addressType": "IPv4", "ports": [{"name": "web", "port": 8080}, {"name": "tls", "port": 8443}],
                "endpoints": [
                    {"addresses": ["10.0.0.1"], "conditions": {"ready": true}, "targetRef": {"kind": "Pod", "name": "a"}},
                    {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                    {"addresses": ["10.0.0.3"], "conditions": {}}]}),
        ];
        let slices = slices.each_ref().map(EndpointSlice::from_tree);
        let found = backends(&service(), &slices, "web");
        let found_backends: Vec<String> = found.iter().map(|b| format!("{} {}", b.address, b.port)).collect();
        assert_eq!(found_backends, ["10.0.0.1 8080", "10.0.0.3 8080", "fd00::9 8080"]);
        assert_eq!(found[0].pod.as_ref().unwrap().name, "a");
        assert_eq!(backends(&service(), &slices, "tls")[0].port, 8443);
        assert!(backends(&service(), &slices, "").is_empty());
    }

    #[test]
    fn another_pod_with_the_same_address_is_another_endpoint() {
        let endpoint = |uid: &str| {
            let pod = json!({"kind": "Pod", "name": "a", "uid": uid});
            let slice = json!({"ports": [{"name": "web", "port": 8080}],
                "endpoints": [{"addresses": ["10.0.0.1"], "targetRef": pod}]});
            Endpoint::of("d", backends(&service(), &[EndpointSlice::from_tree(&slice)], "web").remove(0))
        };
        assert_eq!(endpoint("1"), endpoint("1"));
        assert_ne!(endpoint("1"), endpoint("2"));
    }
}
