//! The desired initial objects.

use super::Config;
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::well_known;
use skep_object::well_known::SERVICE_NAME;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// System namespaces.
pub(super) const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
/// The Service of the API servers.
pub(super) const SERVICE: &str = "kubernetes";
const PORT_NAME: &str = "https";
/// The ConfigMap with the settings that all machines share.
pub(super) const SETTINGS: &str = "skep-config";

pub(super) fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

/// `scheduling.k8s.io/v1` SystemPriorityClasses.
pub(super) fn priority_classes() -> Vec<Value> {
    const ROWS: [(&str, i64, &str); 2] = [
        ("system-node-critical", 2_000_001_000, "For pods that a node cannot do without."),
        (
            "system-cluster-critical",
            2_000_000_000,
            "For pods that the cluster cannot do without, on whichever node.",
        ),
    ];
    let class = |(name, value, description): &(&str, i64, &str)| {
        json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value,
            "description": description, "preemptionPolicy": "PreemptLowerPriority"})
    };
    ROWS.iter().map(class).collect()
}

/// The ServiceCIDR object.
pub(super) fn service_range(cidrs: &[String]) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "spec": {"cidrs": cidrs},
        "metadata": {"name": SERVICE, "finalizers": [well_known::SERVICE_CIDR_FINALIZER]},
    })
}

/// The `Ready` condition of the ServiceCIDR.
pub(super) fn range_ready(now: &str) -> Value {
    json!([{
        "type": "Ready", "status": "True", "reason": "", "message": "Kubernetes default Service CIDR is ready",
        "lastTransitionTime": now,
    }])
}

/// The collection of a flow control object.
pub(super) fn flow_collection(object: &Value) -> Collection {
    let level = object["kind"] == "PriorityLevelConfiguration";
    let resource = if level { "prioritylevelconfigurations" } else { "flowschemas" };
    Collection::of("flowcontrol.apiserver.k8s.io", "v1", resource)
}

/// The `kubernetes` Service, the client CA for aggregated API servers, and the ConfigMaps for joining nodes.
pub(super) fn kubernetes(config: &Config) -> Vec<(Collection, Value)> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": SERVICE, "namespace": "default", "labels": {"component": "apiserver", "provider": SERVICE},
        },
        "spec": {
            "type": "ClusterIP", "clusterIP": config.service_ip.to_string(), "sessionAffinity": "None",
            "ports": [{"name": PORT_NAME, "port": 443, "protocol": "TCP", "targetPort": config.port}],
        },
    });
    let authentication = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
        "data": {"client-ca-file": config.ca_pem},
    });
    let information = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "cluster-info", "namespace": "kube-public"},
        "data": {"kubeconfig": cluster_info(config)},
    });
    let settings = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": SETTINGS, "namespace": "kube-system"},
        "data": config.settings,
    });
    let configuration = Collection::core("configmaps");
    vec![
        (Collection::core("services"), service),
        (configuration.clone(), authentication),
        (configuration.clone(), information),
        (configuration, settings),
    ]
}

/// The endpoints of the `kubernetes` Service: Endpoints, and an EndpointSlice for each port of the servers.
pub(super) fn endpoints(servers: &BTreeSet<SocketAddr>) -> Vec<(Collection, Value)> {
    let mut by_port: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for server in servers {
        by_port.entry(server.port()).or_default().push(server.ip());
    }
    let ports = |port: &u16| json!([{"name": PORT_NAME, "port": port, "protocol": "TCP"}]);
    let subset = |(port, ips): (&u16, &Vec<IpAddr>)| {
        let addresses: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
        json!({"addresses": addresses, "ports": ports(port)})
    };
    let subsets: Vec<Value> = by_port.iter().map(subset).collect();
    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints", "subsets": subsets,
        "metadata": {
            "name": SERVICE, "namespace": "default", "labels": {well_known::SKIP_MIRROR: "true"},
        },
    });
    let slice = |(at, (port, ips)): (usize, (&u16, &Vec<IpAddr>))| {
        let endpoint = |ip: &IpAddr| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}});
        let endpoints: Vec<Value> = ips.iter().map(endpoint).collect();
        let name = if at == 0 { SERVICE.to_owned() } else { format!("{SERVICE}-{port}") };
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": "default", "labels": {SERVICE_NAME: SERVICE}},
            "addressType": if ips.iter().all(IpAddr::is_ipv4) { "IPv4" } else { "IPv6" },
            "endpoints": endpoints, "ports": ports(port),
        });
        (Collection::of("discovery.k8s.io", "v1", "endpointslices"), slice)
    };
    let slices = by_port.iter().enumerate().map(slice);
    std::iter::once((Collection::core("endpoints"), endpoints)).chain(slices).collect()
}

/// Whether [`endpoints`] may have made an EndpointSlice with this name for a port that no server has any more.
pub(super) fn is_for_port(name: &str) -> bool {
    let port = name.strip_prefix(SERVICE).and_then(|rest| rest.strip_prefix('-'));
    port.is_some_and(|port| port.parse::<u16>().is_ok())
}

/// Server URL and CA for joining machines, which verify the signature of this text with their bootstrap token.
fn cluster_info(config: &Config) -> String {
    let server = std::net::SocketAddr::new(config.advertise, config.port);
    let authority = STANDARD.encode(&config.ca_pem);
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: \"\"\n  cluster:\n    certificate-authority-data: {authority}\n    \
         server: https://{server}\ncontexts: []\ncurrent-context: \"\"\nusers: []\n"
    )
}
