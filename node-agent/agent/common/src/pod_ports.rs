//! The named ports of pods. Pure: no clock or I/O.

use crate::pod_view::PodView;
use serde::Deserialize;
use skep_dataplane::Protocol;
use skep_object::Object;
use skep_policy::NamedPort;
use std::sync::Arc;

/// The part of a pod's spec with its ports.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    /// Whether the pod uses the node's network.
    pub host_network: Option<bool>,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    restart_policy: Option<Box<str>>,
    ports: Option<Vec<Port>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    name: Option<Box<str>>,
    container_port: i32,
    protocol: Option<Box<str>>,
}

impl Spec {
    /// The named ports of containers, and of init containers that keep running.
    pub fn named_ports(self) -> Arc<[NamedPort]> {
        let sidecars = self.init_containers.into_iter().flatten();
        let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let containers = self.containers.into_iter().flatten().chain(sidecars);
        let mut ports: Vec<NamedPort> =
            containers.filter_map(|container| container.ports).flatten().filter_map(Port::named).collect();
        ports.sort();
        ports.dedup();
        ports.into()
    }
}

/// The named ports of a pod.
pub fn named_ports(pod: &Object) -> Arc<[NamedPort]> {
    pod.read::<PodView<Spec>>().unwrap_or_default().spec.named_ports()
}

impl Port {
    fn named(self) -> Option<NamedPort> {
        Some(NamedPort {
            name: self.name.filter(|name| !name.is_empty())?,
            protocol: Protocol::from_api(self.protocol.as_deref())?.number(),
            port: self.container_port.try_into().ok()?,
        })
    }
}
