//! Services and EndpointSlices.

use crate::decode::Field;
use crate::{Decoded, Metadata, Text, TextMap};
use skep_object::LabelSelector;
use skep_object::selector::Requirement;
use std::collections::BTreeMap;

/// A Service with its view.
pub type ServiceObject = Decoded<Service>;

views! {
    /// A Service.
    struct Service: View {
        metadata: Metadata = "metadata",
        spec: ServiceSpec = "spec",
    }

    /// The spec of a Service.
    struct ServiceSpec {
        kind: Text = "type",
        selector: Option<TextMap> = "selector",
        ports: Box<[ServicePort]> = "ports",
        cluster_ip: Text = "clusterIP",
        cluster_ips: Box<[Text]> = "clusterIPs",
        ip_families: Box<[Text]> = "ipFamilies",
        publish_not_ready_addresses: bool = "publishNotReadyAddresses",
        traffic_distribution: Option<Text> = "trafficDistribution",
    }

    /// A port of a Service.
    struct ServicePort {
        name: Text = "name",
        protocol: Text = "protocol",
        port: u16 = "port",
        target_port: Option<TargetPort> = "targetPort",
        app_protocol: Option<Text> = "appProtocol",
    }

    /// An EndpointSlice.
    struct EndpointSlice: View {
        endpoints: Box<[Endpoint]> = "endpoints",
    }

    /// An endpoint of an EndpointSlice.
    struct Endpoint {
        /// Without this condition, the endpoint counts as ready.
        ready: Option<bool> = "conditions" / "ready",
        node_name: Option<Text> = "nodeName",
    }
}

/// The port of the pods that a port of a Service leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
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
        self.spec.selector.as_ref().is_some_and(|labels| !labels.is_empty())
            && self.spec.kind != "ExternalName"
    }

    /// Whether a pod with these labels belongs to the Service's endpoints.
    pub fn selects(&self, labels: &BTreeMap<Box<str>, Box<str>>) -> bool {
        let has_label = |(key, value): (&str, &str)| labels.get(key).is_some_and(|label| **label == *value);
        self.selects_pods() && self.spec.selector.iter().flat_map(TextMap::iter).all(has_label)
    }

    /// `spec.selector`; it matches everything if the field is missing or empty.
    pub fn label_selector(&self) -> LabelSelector {
        let equal = |(key, value): (&str, &str)| Requirement::In(key.to_owned(), vec![value.to_owned()]);
        LabelSelector(self.spec.selector.iter().flat_map(TextMap::iter).map(equal).collect())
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
