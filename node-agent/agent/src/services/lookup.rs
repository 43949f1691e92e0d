//! Finds the Service at an address.

use super::{Informers, key, spec};
use skep_dataplane::k8s::{self, NodeTopology};
use skep_dataplane::trace::planned_backends;
use skep_dataplane::{Protocol, ServiceSpec};
use skep_object::Object;
use skep_reports::TraceService;
use skep_views::ServiceObject;
use std::net::SocketAddr;
use std::sync::Arc;

/// A Service and its EndpointSlices as the informers have them.
pub(crate) struct KnownService {
    /// What the dataplane of the node should have.
    pub(crate) spec: ServiceSpec,
    /// Its names and versions.
    pub(crate) versions: TraceService,
}

impl Informers {
    /// The Service with this front end, for a node. With `is_node_port`, the address is one of the node.
    pub(crate) fn service_at(
        &self,
        node: &str,
        to: SocketAddr,
        protocol: Protocol,
        is_node_port: bool,
    ) -> Option<KnownService> {
        let zone = self.zone(node);
        let topology = NodeTopology { name: node, zone: &zone };
        let has_front_end = |object: &Arc<Object>| {
            let service = ServiceObject::read(object).ok();
            // Endpoints do not matter here.
            let spec = service.and_then(|service| k8s::service_spec(&service, &[], topology));
            spec.is_some_and(|spec| planned_backends(&spec, to, protocol, is_node_port).is_some())
        };
        let object = self.services.list().into_iter().find(has_front_end)?;
        let key = key(&object);
        let (service, slices) = self.objects(&key)?;
        let spec = spec(&service, &slices, topology)?;
        let (namespace, name) = (key.0.to_string(), key.1.to_string());
        let slices = slices.iter().map(|slice| (slice.meta().name.to_string(), slice.revision())).collect();
        let versions = TraceService { namespace, name, version: object.revision(), slices };
        Some(KnownService { spec, versions })
    }
}
