//! Services, and the ranges of their addresses.

use crate::decode::Field;
use crate::{Condition, Decoded, Metadata, ObjectMeta, Text, TextMap};
use skep_object::LabelSelector;
use skep_object::selector::Requirement;
use std::collections::BTreeMap;

/// A Service with its view.
pub type ServiceObject = Decoded<Service>;

views! {
    /// A Service.
    pub struct Service: View {
        metadata: Metadata = "metadata",
        spec: ServiceSpec = "spec",
        ingress: Box<[Ingress]> = "status" / "loadBalancer" / "ingress",
    }

    /// A Service with all its metadata, for readers that keep no view.
    pub struct ServiceDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: ServiceSpec = "spec",
        ingress: Box<[Ingress]> = "status" / "loadBalancer" / "ingress",
    }

    /// The spec of a Service.
    pub struct ServiceSpec {
        kind: Text = "type",
        selector: Option<TextMap> = "selector",
        ports: Box<[Port]> = "ports",
        cluster_ip: Text = "clusterIP",
        cluster_ips: Box<[Text]> = "clusterIPs",
        ip_families: Box<[Text]> = "ipFamilies",
        ip_family_policy: Text = "ipFamilyPolicy",
        publish_not_ready_addresses: bool = "publishNotReadyAddresses",
        traffic_distribution: Option<Text> = "trafficDistribution",
        external_name: Text = "externalName",
        external_ips: Box<[Text]> = "externalIPs",
        class: Option<Text> = "loadBalancerClass",
        load_balancer_ip: Text = "loadBalancerIP",
        source_ranges: Box<[Text]> = "loadBalancerSourceRanges",
        health_check_node_port: Option<i32> = "healthCheckNodePort",
        internal_traffic_policy: TrafficPolicy = "internalTrafficPolicy",
        external_traffic_policy: TrafficPolicy = "externalTrafficPolicy",
        session_affinity: SessionAffinity = "sessionAffinity",
        affinity_seconds: Option<i64> = "sessionAffinityConfig" / "clientIP" / "timeoutSeconds",
    }

    /// A port of a Service or of an EndpointSlice. Numbers are as wide as in the API, so that an invalid one affects no other port.
    #[derive(Hash)]
    pub struct Port {
        /// Empty for the only port.
        name: Text = "name",
        /// Without it, the protocol is TCP.
        protocol: Option<Text> = "protocol",
        port: Option<i32> = "port",
        app_protocol: Option<Text> = "appProtocol",
        /// Only for Services.
        target_port: Option<TargetPort> = "targetPort",
        /// Only for Services.
        node_port: Option<i32> = "nodePort",
    }

    /// An address of a Service's load balancer.
    pub struct Ingress {
        ip: Text = "ip",
        ip_mode: Option<Text> = "ipMode",
        hostname: Option<Text> = "hostname",
    }

    /// A ServiceCIDR.
    pub struct ServiceCidr: View {
        metadata: ObjectMeta = "metadata",
        cidrs: Box<[Text]> = "spec" / "cidrs",
        conditions: Box<[Condition]> = "status" / "conditions",
    }
}

strings! {
    /// Which endpoints a node uses for a Service.
    pub enum TrafficPolicy { Cluster, Local }
}

strings! {
    /// What keeps the connections of a client at one endpoint.
    pub enum SessionAffinity { ClientIP }
}

impl ServiceCidr {
    /// Its ranges, as they are written.
    pub fn cidrs(&self) -> impl Iterator<Item = &str> {
        self.cidrs.iter().map(Text::as_str)
    }
}

impl Port {
    /// Its number, if it has a valid one.
    pub fn number(&self) -> Option<u16> {
        self.port?.try_into().ok()
    }

    /// Its protocol, which is TCP by default.
    pub fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("TCP")
    }

    /// Its `targetPort`, if that is a name.
    pub fn target_name(&self) -> Option<&str> {
        match &self.target_port {
            Some(TargetPort::Name(name)) => Some(name),
            _ => None,
        }
    }
}

impl ServiceSpec {
    /// Keys and values of the selector.
    pub fn selector_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.selector.iter().flat_map(TextMap::iter)
    }

    /// Whether there is a selector that is not empty.
    pub fn has_selector(&self) -> bool {
        self.selector_labels().next().is_some()
    }

    /// Whether there is a selector, and these labels match it.
    pub fn matches(&self, labels: &TextMap) -> bool {
        self.has_selector() && self.selector_labels().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// The selector as kubectl and the API take it.
    pub fn selector_text(&self) -> String {
        Vec::from_iter(self.selector_labels().map(|(key, value)| format!("{key}={value}"))).join(",")
    }
}

/// The port of the pods that a port of a Service leads to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TargetPort {
    /// Its number; 0 for the number of the Service's port.
    Number(i64),
    /// The name of a container port.
    Name(Text),
}

impl Field for TargetPort {
    fn from_integer(number: i64) -> Option<Self> {
        Some(TargetPort::Number(number))
    }

    fn from_text(name: &str) -> Option<Self> {
        Some(TargetPort::Name(name.into()))
    }
}

impl Service {
    /// Whether the controllers manage the Service's endpoints by its selector.
    pub fn selects_pods(&self) -> bool {
        self.spec.has_selector() && self.spec.kind != "ExternalName"
    }

    /// Whether a pod with these labels belongs to the Service's endpoints.
    pub fn selects(&self, labels: &BTreeMap<Box<str>, Box<str>>) -> bool {
        let has_label = |(key, value): (&str, &str)| labels.get(key).is_some_and(|label| **label == *value);
        self.selects_pods() && self.spec.selector_labels().all(has_label)
    }

    /// `spec.selector`; it matches everything if the field is missing or empty.
    pub fn label_selector(&self) -> LabelSelector {
        let equal = |(key, value): (&str, &str)| Requirement::In(key.to_owned(), vec![value.to_owned()]);
        LabelSelector(self.spec.selector_labels().map(equal).collect())
    }

    /// The first IP family, or else that of the cluster IP.
    pub fn family(&self) -> &str {
        let by_address = || if self.spec.cluster_ip.contains(':') { "IPv6" } else { "IPv4" };
        self.spec.ip_families.first().map_or_else(by_address, Text::as_str)
    }

    /// Whether the Service has no cluster IP.
    pub fn headless(&self) -> bool {
        self.spec.cluster_ip.is_empty() || self.spec.cluster_ip == "None"
    }
}
