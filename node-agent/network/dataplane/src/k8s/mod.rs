//! Converts Service and EndpointSlice objects to the [`ServiceSpec`]s of a view.
//!
//! Rules of the API: the label `kubernetes.io/service-name` of a slice names its Service (discovery/v1); ports of a
//! slice and a Service belong together if their names are equal, both empty for the only port (core/v1
//! `ServicePort.name`); `ready` defaults to true, `serving` to the value of `ready`, `terminating` to false
//! (discovery/v1 `EndpointConditions`); while slices are rewritten an endpoint may be in two of them, and is ready if
//! it is in one of them (discovery/v1 `EndpointSlice`).
//!
//! Pure: no clock or I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_views::endpoints::{self, HintTarget};
use skep_views::service::{Port, SessionAffinity, TrafficPolicy};
use skep_views::{Service, ServiceObject, SliceObject, Text};

use crate::model::{Endpoint, Hint, Network, PortSpec, Protocol, ServiceSpec};

/// The label of Services that another proxy handles (well-known labels of the API).
const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The label of slices of headless Services (core/v1 `IsHeadlessService`). Its value does not matter.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The annotation that selects the load balancing algorithm of a Service.
pub const SELECTION_ANNOTATION: &str = "skep.dev/backend-selection";
/// Its only value, consistent hashing: the client's address determines the backend, on all nodes alike.
pub const CONSISTENT_HASH: &str = "consistent-hash";
/// The annotation by which a Service keeps the backends of excluded machines, and its only value.
pub const KEEP_UNREACHABLE: (&str, &str) = ("skep.dev/unreachable-nodes", "keep");
/// The default timeout of ClientIP affinity (core/v1 `DefaultClientIPServiceAffinitySeconds`).
const AFFINITY_SECONDS: u32 = 10_800;
/// Ranges of both IP versions without any client: packets do not come from broadcast and multicast addresses.
const NO_CLIENTS: [Network; 2] = [
    Network { addr: IpAddr::V4(Ipv4Addr::BROADCAST), prefix: 32 },
    Network { addr: IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), prefix: 128 },
];

/// The node that a view is made for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTopology<'a> {
    /// Name of the node.
    pub name: &'a str,
    /// The node's zone (label `topology.kubernetes.io/zone`); empty if it has none.
    pub zone: &'a str,
}

/// The ClusterIPs of a Service, the primary one first; empty if it is headless or `ExternalName`.
pub fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    let spec = &service.spec;
    if spec.kind == "ExternalName" {
        return Vec::new();
    }
    let all = addresses(&spec.cluster_ips);
    if all.is_empty() { addresses(std::slice::from_ref(&spec.cluster_ip)) } else { all }
}

/// The addresses of a Service's load balancer that arrive in packets, which excludes those of mode `Proxy`.
fn load_balancer_ips(service: &Service) -> Vec<IpAddr> {
    let vips = service.ingress.iter().filter(|i| i.ip_mode.as_deref().is_none_or(|mode| mode == "VIP"));
    exact(vips.filter_map(|i| address(&i.ip)))
}

/// The source ranges of those addresses. A range with prefix length zero allows all clients of its IP version, as
/// no range does. An invalid one allows nobody: if it were ignored, a mistake could allow all.
fn source_ranges(service: &Service) -> Vec<Network> {
    let mut all: Vec<Network> = Vec::new();
    for text in service.spec.source_ranges.iter().filter(|text| !text.trim().is_empty()) {
        match Network::parse(text) {
            Some(network) => all.push(network),
            None => all.extend(NO_CLIENTS),
        }
    }
    let open = |family: bool| all.iter().any(|n| n.prefix == 0 && n.addr.is_ipv4() == family);
    let (v4, v6) = (open(true), open(false));
    all.into_iter().filter(|n| if n.addr.is_ipv4() { !v4 } else { !v6 }).collect()
}

/// Whether a Service has an annotation with this value.
fn has(service: &Service, (key, value): (&str, &str)) -> bool {
    service.metadata.annotation(key) == Some(value)
}

/// Whether the Service's address may be translated to the endpoints of a slice.
fn takes_traffic(slice: &SliceObject) -> bool {
    !slice.meta().labels.contains_key(HEADLESS_LABEL) && slice.address_type != "FQDN"
}

/// The number of an optional port of the nodes, for which zero means none.
fn node_port(number: Option<i32>) -> Option<u16> {
    u16::try_from(number?).ok().filter(|number| *number != 0)
}

/// The spec of a Service with its slices, for a node; `None` if it has no ClusterIP (headless, `ExternalName`) or
/// belongs to another proxy. Invalid values other than source ranges are ignored: the API server does not store them, and
/// one must not affect other Services.
pub fn service_spec(
    service: &ServiceObject,
    slices: &[SliceObject],
    node: NodeTopology<'_>,
) -> Option<ServiceSpec> {
    let (meta, spec, cluster_ips) = (service.meta(), &service.spec, cluster_ips(service));
    if cluster_ips.is_empty() || meta.labels.contains_key(OTHER_PROXY_LABEL) {
        return None;
    }
    let affinity_seconds = (spec.session_affinity == SessionAffinity::ClientIP)
        .then(|| spec.affinity_seconds.and_then(|s| u32::try_from(s).ok()).unwrap_or(AFFINITY_SECONDS));
    let external_ips = addresses(&spec.external_ips);
    let is_load_balancer = spec.kind == "LoadBalancer";
    let is_external = is_load_balancer || spec.kind == "NodePort" || !external_ips.is_empty();
    let external_local = is_external && spec.external_traffic_policy == TrafficPolicy::Local;
    let slices = slices.iter().filter(|slice| takes_traffic(slice));
    Some(ServiceSpec {
        namespace: meta.namespace.to_string(),
        name: meta.name.to_string(),
        created: service.metadata.creation_timestamp.map_or(0, |time| digits(&time.to_string())),
        cluster_ips,
        external_ips,
        withheld: Vec::new(),
        load_balancer_ips: load_balancer_ips(service),
        source_ranges: source_ranges(service),
        ports: exact(spec.ports.iter().filter_map(|p| port(p, slices.clone(), node))),
        affinity_seconds,
        consistent: has(service, (SELECTION_ANNOTATION, CONSISTENT_HASH)),
        keeps_unreachable: has(service, KEEP_UNREACHABLE),
        internal_local: spec.internal_traffic_policy == TrafficPolicy::Local,
        external_local,
        health_check_port: node_port(spec.health_check_node_port)
            .filter(|_| is_load_balancer && external_local),
        is_refused: false,
    })
}

/// The spec of a headless Service; `None` for all others. It has no front end, and only tells which connections end when a node is lost.
pub fn headless_spec(
    service: &ServiceObject,
    slices: &[SliceObject],
    node: NodeTopology<'_>,
) -> Option<ServiceSpec> {
    (service.spec.cluster_ip == "None").then(|| ServiceSpec {
        namespace: service.meta().namespace.to_string(),
        name: service.meta().name.to_string(),
        ports: exact(service.spec.ports.iter().filter_map(|p| port(p, slices.iter(), node))),
        keeps_unreachable: has(service, KEEP_UNREACHABLE),
        ..ServiceSpec::default()
    })
}

/// The digits of a time such as `2024-05-01T12:00:00Z`, all of which are in UTC, as a number.
fn digits(time: &str) -> u64 {
    let digits = time.bytes().filter(u8::is_ascii_digit).take(14);
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}

/// An address in any form that other Service proxies accept.
fn address(text: &str) -> Option<IpAddr> {
    skep_abi::cidr::address(text).map(|ip| ip.to_canonical())
}

fn addresses(texts: &[Text]) -> Vec<IpAddr> {
    exact(texts.iter().filter_map(|text| address(text)))
}

/// A list without unused capacity: agents keep several for each Service of the cluster, most of them with one element.
fn exact<T>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut list: Vec<T> = items.collect();
    list.shrink_to_fit();
    list
}

fn port<'a>(
    port: &Port,
    slices: impl Iterator<Item = &'a SliceObject>,
    node: NodeTopology<'_>,
) -> Option<PortSpec> {
    let protocol = Protocol::from_api(port.protocol.as_deref())?;
    let number = port.number()?;
    let mut found: BTreeMap<(IpAddr, u16), Endpoint> = BTreeMap::new();
    for slice in slices {
        let same = |p: &&Port| p.name == port.name && p.protocol() == port.protocol();
        for target in slice.ports.iter().filter(same).filter_map(Port::number) {
            for one in slice.endpoints.iter().filter_map(|e| endpoint(e, target, node)) {
                let known = found.entry((one.addr, one.port)).or_insert_with(|| one.clone());
                if one.ready && !known.ready {
                    *known = one;
                }
            }
        }
    }
    let mut endpoints = exact(found.into_values());
    endpoints.sort();
    let node_port = node_port(port.node_port);
    Some(PortSpec { name: port.name.as_str().to_owned(), protocol, port: number, node_port, endpoints })
}

/// Uses the first address of an endpoint only, as the API requires (discovery/v1 `Endpoint.addresses`).
fn endpoint(endpoint: &endpoints::Endpoint, port: u16, node: NodeTopology<'_>) -> Option<Endpoint> {
    let ready = endpoint.is_ready();
    Some(Endpoint {
        addr: address(endpoint.addresses.first()?)?,
        port,
        ready,
        serving: endpoint.conditions.serving.unwrap_or(ready),
        terminating: endpoint.conditions.terminating,
        local: endpoint.node_name.as_deref() == Some(node.name),
        node_hint: hint(&endpoint.hints.for_nodes, node.name),
        zone_hint: hint(&endpoint.hints.for_zones, node.zone),
    })
}

/// The hint of an endpoint for this node or zone; an empty list is no hint.
fn hint(targets: &[HintTarget], here: &str) -> Hint {
    match targets {
        [] => Hint::Absent,
        _ if targets.iter().any(|target| target.name == here) => Hint::Match,
        _ => Hint::Mismatch,
    }
}

#[cfg(test)]
mod tests;
