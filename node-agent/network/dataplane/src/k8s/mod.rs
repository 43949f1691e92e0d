//! Converts Service and EndpointSlice objects to the [`ServiceSpec`]s of a view.
//!
//! Rules of the API: the label `kubernetes.io/service-name` of a slice names its Service (discovery/v1); ports of a
//! slice and a Service belong together if their names are equal, both empty for the only port (core/v1
//! `ServicePort.name`); `ready` defaults to true, `serving` to the value of `ready`, `terminating` to false
//! (discovery/v1 `EndpointConditions`); while slices are rewritten an endpoint may be in two of them, and is ready if
//! it is in one of them (discovery/v1 `EndpointSlice`).
//!
//! The structs only have the fields that are used here, so that many slices are cheap to decode. Pure: no clock or I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::Deserialize;

use crate::model::{Endpoint, Hint, Network, PortSpec, Protocol, ServiceSpec};

/// The label of a slice with the name of its Service (discovery/v1 `LabelServiceName`).
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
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

/// The metadata fields that are used here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    /// Namespace of the object.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    #[serde(rename = "creationTimestamp")]
    creation_timestamp: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
}

/// The fields of a Service (core/v1) that are used here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Metadata.
    pub metadata: Metadata,
    spec: ServiceFields,
    status: ServiceStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancer,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Option<Vec<Ingress>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ingress {
    ip: Option<String>,
    ip_mode: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceFields {
    r#type: Option<String>,
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    ports: Option<Vec<Port>>,
    session_affinity: Option<String>,
    session_affinity_config: Option<AffinityConfig>,
    internal_traffic_policy: Option<String>,
    external_traffic_policy: Option<String>,
    #[serde(rename = "externalIPs")]
    external_ips: Option<Vec<String>>,
    load_balancer_source_ranges: Option<Vec<String>>,
    health_check_node_port: Option<i32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct AffinityConfig {
    #[serde(rename = "clientIP")]
    client_ip: Option<ClientIp>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientIp {
    timeout_seconds: Option<i64>,
}

/// A port of a Service or of a slice. Numbers are as wide as in the API, and invalid ones are ignored later, so that
/// one bad port does not affect the whole object.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Port {
    /// Name; absent or empty for the only port.
    pub name: Option<String>,
    /// `TCP`, `UDP` or `SCTP`; absent means `TCP`.
    pub protocol: Option<String>,
    /// Port number.
    pub port: Option<i32>,
    /// For a Service, its NodePort; absent or zero if there is none.
    #[serde(rename = "nodePort")]
    node_port: Option<i32>,
}

/// The fields of an EndpointSlice (discovery/v1) that are used here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EndpointSlice {
    /// Metadata.
    pub metadata: Metadata,
    address_type: Option<String>,
    endpoints: Option<Vec<SliceEndpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SliceEndpoint {
    addresses: Option<Vec<String>>,
    conditions: Option<Conditions>,
    node_name: Option<String>,
    hints: Option<Hints>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Hints {
    for_zones: Option<Vec<Named>>,
    for_nodes: Option<Vec<Named>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

impl EndpointSlice {
    /// Whether the Service's address may be translated to its endpoints.
    fn takes_traffic(&self) -> bool {
        let headless = self.metadata.labels.as_ref().is_some_and(|l| l.contains_key(HEADLESS_LABEL));
        !headless && self.address_type.as_deref() != Some("FQDN")
    }
}

impl Port {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn number(&self) -> Option<u16> {
        self.port.and_then(|p| u16::try_from(p).ok())
    }

    fn node_port(&self) -> Option<u16> {
        self.node_port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p != 0)
    }
}

/// The node that a view is made for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTopology<'a> {
    /// Name of the node.
    pub name: &'a str,
    /// The node's zone (label `topology.kubernetes.io/zone`); empty if it has none.
    pub zone: &'a str,
}

impl Service {
    /// Its ClusterIPs, the primary one first; empty if it is headless or `ExternalName`.
    pub fn addresses(&self) -> Vec<IpAddr> {
        if self.spec.r#type.as_deref() == Some("ExternalName") {
            return Vec::new();
        }
        let all = addresses(self.spec.cluster_ips.iter().flatten());
        if all.is_empty() { addresses(self.spec.cluster_ip.iter()) } else { all }
    }

    /// The addresses of its load balancer that arrive in packets, which excludes those of mode `Proxy`.
    fn load_balancer_ips(&self) -> Vec<IpAddr> {
        let ingress = self.status.load_balancer.ingress.iter().flatten();
        let vips = ingress.filter(|i| i.ip_mode.as_deref().is_none_or(|mode| mode == "VIP"));
        addresses(vips.filter_map(|i| i.ip.as_ref()))
    }

    /// The source ranges of those addresses. A range with prefix length zero allows all clients of its IP version, as
    /// no range does. An invalid one allows nobody: if it were ignored, a mistake could allow all.
    fn source_ranges(&self) -> Vec<Network> {
        let mut all: Vec<Network> = Vec::new();
        let listed = self.spec.load_balancer_source_ranges.iter().flatten();
        for text in listed.filter(|text| !text.trim().is_empty()) {
            match Network::parse(text) {
                Some(network) => all.push(network),
                None => all.extend(NO_CLIENTS),
            }
        }
        let open = |family: bool| all.iter().any(|n| n.prefix == 0 && n.addr.is_ipv4() == family);
        let (v4, v6) = (open(true), open(false));
        all.into_iter().filter(|n| if n.addr.is_ipv4() { !v4 } else { !v6 }).collect()
    }

    /// Whether it has an annotation with this value.
    fn has(&self, (key, value): (&str, &str)) -> bool {
        self.metadata.annotations.as_ref().and_then(|all| all.get(key)).is_some_and(|found| found == value)
    }

    /// Its ports.
    pub fn ports(&self) -> impl Iterator<Item = &Port> {
        self.spec.ports.iter().flatten()
    }
}

/// The spec of a Service with its slices, for a node; `None` if it has no ClusterIP (headless, `ExternalName`) or
/// belongs to another proxy. Invalid values other than source ranges are ignored: the API server does not store them, and
/// one must not affect other Services.
pub fn service_spec(
    service: &Service,
    slices: &[EndpointSlice],
    node: NodeTopology<'_>,
) -> Option<ServiceSpec> {
    let cluster_ips = service.addresses();
    let labels = service.metadata.labels.as_ref();
    if cluster_ips.is_empty() || labels.is_some_and(|l| l.contains_key(OTHER_PROXY_LABEL)) {
        return None;
    }
    let spec = &service.spec;
    let affinity_seconds = (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
        let config = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref());
        config.and_then(|c| c.timeout_seconds).and_then(|s| u32::try_from(s).ok()).unwrap_or(AFFINITY_SECONDS)
    });
    let external_ips = addresses(spec.external_ips.iter().flatten());
    let is_load_balancer = spec.r#type.as_deref() == Some("LoadBalancer");
    let is_external =
        is_load_balancer || spec.r#type.as_deref() == Some("NodePort") || !external_ips.is_empty();
    let external_local = is_external && spec.external_traffic_policy.as_deref() == Some("Local");
    Some(ServiceSpec {
        namespace: service.metadata.namespace.clone(),
        name: service.metadata.name.clone(),
        created: digits(service.metadata.creation_timestamp.as_deref().unwrap_or_default()),
        cluster_ips,
        external_ips,
        withheld: Vec::new(),
        load_balancer_ips: service.load_balancer_ips(),
        source_ranges: service.source_ranges(),
        ports: exact(
            service
                .ports()
                .filter_map(|p| port(p, slices.iter().filter(|slice| slice.takes_traffic()), node)),
        ),
        affinity_seconds,
        consistent: service.has((SELECTION_ANNOTATION, CONSISTENT_HASH)),
        keeps_unreachable: service.has(KEEP_UNREACHABLE),
        internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        external_local,
        health_check_port: spec
            .health_check_node_port
            .and_then(|p| u16::try_from(p).ok())
            .filter(|p| *p != 0 && is_load_balancer && external_local),
        is_refused: false,
    })
}

/// The spec of a headless Service; `None` for all others. It has no front end, and only tells which connections end when a node is lost.
pub fn headless_spec(
    service: &Service,
    slices: &[EndpointSlice],
    node: NodeTopology<'_>,
) -> Option<ServiceSpec> {
    (service.spec.cluster_ip.as_deref() == Some("None")).then(|| ServiceSpec {
        namespace: service.metadata.namespace.clone(),
        name: service.metadata.name.clone(),
        ports: exact(service.ports().filter_map(|p| port(p, slices.iter(), node))),
        keeps_unreachable: service.has(KEEP_UNREACHABLE),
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

fn addresses<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<IpAddr> {
    exact(texts.filter_map(|text| address(text)))
}

/// A list without unused capacity: agents keep several for each Service of the cluster, most of them with one element.
fn exact<T>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut list: Vec<T> = items.collect();
    list.shrink_to_fit();
    list
}

fn port<'a>(
    port: &Port,
    slices: impl Iterator<Item = &'a EndpointSlice>,
    node: NodeTopology<'_>,
) -> Option<PortSpec> {
    let protocol = Protocol::from_api(port.protocol.as_deref())?;
    let number = port.number()?;
    let mut found: BTreeMap<(IpAddr, u16), Endpoint> = BTreeMap::new();
    for slice in slices {
        let same = |p: &&Port| {
            p.name() == port.name() && Protocol::from_api(p.protocol.as_deref()) == Some(protocol)
        };
        for target in slice.ports.iter().flatten().filter(same).filter_map(Port::number) {
            for one in slice.endpoints.iter().flatten().filter_map(|e| endpoint(e, target, node)) {
                let known = found.entry((one.addr, one.port)).or_insert_with(|| one.clone());
                if one.ready && !known.ready {
                    *known = one;
                }
            }
        }
    }
    let mut endpoints = exact(found.into_values());
    endpoints.sort();
    let node_port = port.node_port();
    Some(PortSpec { name: port.name().to_owned(), protocol, port: number, node_port, endpoints })
}

/// Uses the first address of an endpoint only, as the API requires (discovery/v1 `Endpoint.addresses`).
fn endpoint(endpoint: &SliceEndpoint, port: u16, node: NodeTopology<'_>) -> Option<Endpoint> {
    let addr = address(endpoint.addresses.as_ref()?.first()?)?;
    let conditions = endpoint.conditions.as_ref();
    let ready = conditions.and_then(|c| c.ready).unwrap_or(true);
    Some(Endpoint {
        addr,
        port,
        ready,
        serving: conditions.and_then(|c| c.serving).unwrap_or(ready),
        terminating: conditions.and_then(|c| c.terminating).unwrap_or(false),
        local: endpoint.node_name.as_deref() == Some(node.name),
        node_hint: hint(endpoint, |hints| hints.for_nodes.as_ref(), node.name),
        zone_hint: hint(endpoint, |hints| hints.for_zones.as_ref(), node.zone),
    })
}

/// The hint of an endpoint for this node or zone; an empty list is no hint.
fn hint(endpoint: &SliceEndpoint, list: fn(&Hints) -> Option<&Vec<Named>>, here: &str) -> Hint {
    match endpoint.hints.as_ref().and_then(list) {
        Some(named) if named.iter().any(|n| n.name == here) => Hint::Match,
        Some(named) if !named.is_empty() => Hint::Mismatch,
        _ => Hint::Absent,
    }
}

#[cfg(test)]
mod tests;
