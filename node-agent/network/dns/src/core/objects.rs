//! The fields of Services and EndpointSlices that DNS needs.
//!
//! They are stored in a compact form; the views from which they are made are not kept.

use serde::{Deserialize, Serialize};
use skep_object::Object;
use skep_object::well_known::SERVICE_NAME;
use skep_views::{EndpointSlice, Text};
use std::net::IpAddr;

/// Protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP, the default.
    #[serde(rename = "TCP")]
    Tcp,
    /// UDP.
    #[serde(rename = "UDP")]
    Udp,
    /// SCTP.
    #[serde(rename = "SCTP")]
    Sctp,
}

impl Protocol {
    fn from_api(name: &str) -> Option<Self> {
        match name {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// Label in queries, without the underscore.
    pub fn label(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A port of a Service or of a slice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Name in lower case; empty for the only port.
    pub name: Box<str>,
    /// Protocol.
    pub protocol: Protocol,
    /// Number; optional in slices.
    pub number: Option<u16>,
}

/// A Service by its type of DNS records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Service {
    /// With cluster IPs.
    Cluster {
        /// Cluster IPs, the primary first.
        addresses: Box<[IpAddr]>,
        /// Its ports.
        ports: Box<[Port]>,
        /// `publishNotReadyAddresses`.
        unready: bool,
    },
    /// Headless: resolves to its endpoints.
    Headless {
        /// `publishNotReadyAddresses`.
        unready: bool,
    },
    /// `ExternalName`: an alias.
    External(Box<str>),
}

impl Service {
    /// Whether endpoints that are not ready have records.
    pub fn unready(&self) -> bool {
        match self {
            Self::Cluster { unready, .. } | Self::Headless { unready } => *unready,
            Self::External(_) => false,
        }
    }
}

/// An endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The address.
    pub address: IpAddr,
    /// Hostname in lower case; default: the address with dashes.
    pub hostname: Box<str>,
    /// Whether it is ready.
    pub ready: bool,
}

/// An EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    /// Name of its Service.
    pub service: Box<str>,
    /// Ports of all its endpoints.
    pub ports: Box<[Port]>,
    /// The endpoints.
    pub endpoints: Box<[Endpoint]>,
}

fn ports(all: &[skep_views::service::Port]) -> Box<[Port]> {
    let known = all.iter().filter_map(|port| {
        Some(Port {
            name: port.name.to_ascii_lowercase().into(),
            protocol: Protocol::from_api(port.protocol())?,
            number: port.number(),
        })
    });
    known.collect()
}

/// Default hostname of an endpoint: its address with dashes, like in CoreDNS.
fn dashed(address: IpAddr) -> String {
    let name = address.to_string().replace(['.', ':'], "-");
    // A label must not end with a dash.
    if name.ends_with('-') { name + "0" } else { name }
}

/// Decodes a Service; `None` if it has no DNS records.
///
/// # Errors
/// A field has an invalid type.
pub fn service(json: &[u8]) -> Result<Option<Service>, serde_json::Error> {
    let skep_views::Service { spec, .. } = serde_json::from_slice(json)?;
    let unready = spec.publish_not_ready_addresses;
    if spec.kind == "ExternalName" {
        let target = spec.external_name.trim_end_matches('.');
        // An IP address is not a valid CNAME target.
        let usable = !target.is_empty() && target.parse::<IpAddr>().is_err();
        return Ok(usable.then(|| Service::External(target.into())));
    }
    let listed: Box<[Text]> =
        if spec.cluster_ips.is_empty() { Box::from([spec.cluster_ip]) } else { spec.cluster_ips };
    if listed.first().is_some_and(|first| first == "None") {
        return Ok(Some(Service::Headless { unready }));
    }
    let addresses: Box<[IpAddr]> = listed.iter().filter_map(|ip| ip.parse().ok()).collect();
    let ports = ports(&spec.ports);
    Ok((!addresses.is_empty()).then_some(Service::Cluster { addresses, ports, unready }))
}

/// Decodes an EndpointSlice; `None` if it belongs to no Service.
///
/// # Errors
/// A field has an invalid type.
pub fn slice(object: &Object) -> Result<Option<Slice>, serde_json::Error> {
    let view: EndpointSlice = serde_json::from_slice(object.body())?;
    let Some(service) = object.meta().labels.get(SERVICE_NAME) else { return Ok(None) };
    let mut endpoints = Vec::new();
    for endpoint in &view.endpoints {
        let own = &endpoint.hostname;
        // Addresses of type FQDN have no records.
        for address in endpoint.ips() {
            let hostname = if own.is_empty() { dashed(address) } else { own.to_ascii_lowercase() };
            endpoints.push(Endpoint { address, hostname: hostname.into(), ready: endpoint.is_ready() });
        }
    }
    Ok(Some(Slice { service: service.clone(), ports: ports(&view.ports), endpoints: endpoints.into() }))
}
