//! EndpointSlices.
//!
//! Nodes get slices from compact watches, so a field that they need must also be among those that `skep-client` keeps for them.

use crate::service::Port;
use crate::{Decoded, Text};
use std::net::IpAddr;

/// An EndpointSlice with its view.
pub type SliceObject = Decoded<EndpointSlice>;

views! {
    /// An EndpointSlice.
    pub struct EndpointSlice: View {
        address_type: Text = "addressType",
        endpoints: Box<[Endpoint]> = "endpoints",
        ports: Box<[Port]> = "ports",
    }

    /// An endpoint of an EndpointSlice.
    pub struct Endpoint {
        addresses: Box<[Text]> = "addresses",
        conditions: Conditions = "conditions",
        hostname: Text = "hostname",
        node_name: Option<Text> = "nodeName",
        target: TargetReference = "targetRef",
        hints: Hints = "hints",
    }

    /// The state of an endpoint.
    pub struct Conditions {
        ready: Option<bool> = "ready",
        serving: Option<bool> = "serving",
        terminating: bool = "terminating",
    }

    /// The pod or node of an endpoint.
    pub struct TargetReference {
        kind: Text = "kind",
        name: Text = "name",
        uid: Option<Text> = "uid",
    }

    /// Who should use an endpoint. An empty list is no hint.
    pub struct Hints {
        for_zones: Box<[HintTarget]> = "forZones",
        for_nodes: Box<[HintTarget]> = "forNodes",
    }

    /// A zone or node in a hint.
    pub struct HintTarget {
        name: Text = "name",
    }
}

impl EndpointSlice {
    /// Whether a port has a number outside the range of ports.
    pub fn has_invalid_port(&self) -> bool {
        self.ports.iter().any(|port| port.port.is_some() && port.number().is_none())
    }

    /// All IP addresses of all endpoints, whether they are ready or not.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.endpoints.iter().flat_map(Endpoint::ips)
    }
}

impl Endpoint {
    /// Its first address, if that is an IP address. No other one gets traffic (discovery/v1 `Endpoint.addresses`).
    pub fn ip(&self) -> Option<IpAddr> {
        self.addresses.first()?.parse().ok()
    }

    /// All its IP addresses.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter_map(|address| address.parse().ok())
    }

    /// Whether it is ready. An absent condition means unknown, which counts as ready.
    pub fn is_ready(&self) -> bool {
        self.conditions.ready != Some(false)
    }

    /// Whether it is terminating, and says that it still accepts connections.
    pub fn still_serves(&self) -> bool {
        self.conditions.terminating && self.conditions.serving == Some(true)
    }
}
