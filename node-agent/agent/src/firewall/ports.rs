//! The ports at which clients outside the cluster reach Services.

use skep_client::{Change, Informer};
use skep_firewall::ServicePorts;
use skep_views::service::TargetPort;
use skep_views::{Service, View as _};
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use tokio::sync::mpsc::UnboundedReceiver;

/// Follows the Services, and decodes only those that change.
pub(super) struct ExternalPorts {
    changes: UnboundedReceiver<Change>,
    by_uid: HashMap<Box<str>, Vec<ServicePorts>>,
}

impl ExternalPorts {
    pub(super) fn follow(services: &Informer) -> Self {
        Self { changes: services.subscribe(), by_uid: HashMap::new() }
    }

    /// The current ports, for the node with this address.
    pub(super) fn all(&mut self, node: IpAddr) -> Vec<ServicePorts> {
        while let Ok(Change { old, new }) = self.changes.try_recv() {
            if let Some(old) = old {
                self.by_uid.remove(&old.meta().uid);
            }
            let ports = new.map(|new| (new.meta().uid.clone(), external_ports(&Service::decode(&new), node)));
            self.by_uid.extend(ports.filter(|(_, ports)| !ports.is_empty()));
        }
        Vec::from_iter(self.by_uid.values().flatten().copied().collect::<BTreeSet<_>>())
    }
}

/// The node ports of a Service, and its ports at external addresses.
fn external_ports(service: &Service, node: IpAddr) -> Vec<ServicePorts> {
    let external = service.ingress.iter().map(|one| &one.ip).chain(&service.spec.external_ips);
    let external = external.filter_map(|ip| Some((ip.parse().ok()?, false)));
    let ports_at = |(address, is_node): (IpAddr, bool)| {
        service.spec.ports.iter().filter_map(move |port| {
            let number = u16::try_from(if is_node { port.node_port? } else { port.port? }).ok()?;
            let given = port.protocol.as_deref().unwrap_or_default();
            let protocol = ["tcp", "udp", "sctp"].into_iter().find(|name| given.eq_ignore_ascii_case(name));
            let may_keep_port = match port.target_port {
                Some(TargetPort::Number(target @ 0..)) => target == i64::from(number),
                _ => !is_node,
            };
            Some(ServicePorts { address, protocol, ports: (number, number), may_keep_port })
        })
    };
    external.chain([(node, true)]).flat_map(ports_at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_object::Object;
    use skep_views::FromTree as _;
    use std::sync::Arc;

    #[test]
    fn external_ports_are_node_ports_and_those_of_external_addresses() {
        let service = serde_json::json!({
            "spec": {"externalIPs": ["192.0.2.2"], "ports": [{"port": 53, "nodePort": 30053, "protocol": "UDP"}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"hostname": "a"}]}}});
        let service = Service::from_tree(&service);
        let at = |host: u8, port| ServicePorts {
            address: [192, 0, 2, host].into(),
            protocol: Some("udp"),
            ports: (port, port),
            may_keep_port: port == 53,
        };
        assert_eq!(external_ports(&service, [192, 0, 2, 3].into()), [at(1, 53), at(2, 53), at(3, 30_053)]);
    }

    #[test]
    fn ports_follow_changed_replaced_and_deleted_services() {
        let (sender, changes) = tokio::sync::mpsc::unbounded_channel();
        let mut ports = ExternalPorts { changes, by_uid: HashMap::new() };
        let mut old = None;
        for version in [Some(("a", 30_001)), Some(("a", 30_002)), Some(("b", 30_003)), None] {
            let new = version.map(|(uid, port)| {
                let tree = serde_json::json!({"apiVersion": "v1", "kind": "Service",
                    "metadata": {"name": "web", "uid": uid}, "spec": {"ports": [{"nodePort": port}]}});
                Arc::new(Object::from_value(tree, 1, &[]).unwrap())
            });
            sender.send(Change { old: std::mem::replace(&mut old, new.clone()), new }).unwrap();
            let numbers: Vec<u16> = ports.all([192, 0, 2, 3].into()).iter().map(|one| one.ports.0).collect();
            assert_eq!(numbers, Vec::from_iter(version.map(|(_, port)| port)));
        }
    }
}
