//! Keeps `externalIPs` and the addresses in a status from taking the ports by which the cluster's machines are reached. Whoever may write a Service chooses these
//! addresses, and this node would redirect the connections of its pods and programs to them.

use skep_client::Informer;
use skep_dataplane::{PortSpec, ServiceSpec};
use skep_object::load_balancer::{RESERVED, port_name};
use skep_views::{NodeDetails, View as _};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// The addresses of the cluster's machines.
#[derive(Debug, Default)]
pub(super) struct Machines {
    addresses: BTreeSet<IpAddr>,
    /// Ports of the API servers, which need not be the default.
    ports: BTreeSet<String>,
}

fn name(port: &PortSpec, number: u16) -> String {
    port_name(number.into(), &format!("{:?}", port.protocol).to_uppercase())
}

impl Machines {
    /// Those of all Node objects, of this node's interfaces, and the endpoints of `api`, the Service of the API servers.
    pub(super) fn find(nodes: &Informer, api: Option<&ServiceSpec>) -> Self {
        let listed =
            nodes.list().into_iter().flat_map(|node| Vec::from_iter(NodeDetails::decode(&node).ips()));
        let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|one| one.address);
        let own = interfaces.filter_map(|address| {
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
            v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
        });
        Self::new(listed.chain(own).collect(), api)
    }

    fn new(mut addresses: BTreeSet<IpAddr>, api: Option<&ServiceSpec>) -> Self {
        let mut ports = BTreeSet::new();
        for port in api.into_iter().flat_map(|api| &api.ports) {
            addresses.extend(port.endpoints.iter().map(|endpoint| endpoint.addr));
            ports.extend(port.endpoints.iter().map(|endpoint| name(port, endpoint.port)));
        }
        Self { addresses, ports }
    }

    /// Sets [`ServiceSpec::withheld`]; returns whether that changed it.
    pub(super) fn withhold(&self, service: &mut Arc<ServiceSpec>) -> bool {
        let is_reserved = |port: &&PortSpec| {
            let name = name(port, port.port);
            RESERVED.contains(&name.as_str()) || self.ports.contains(&name)
        };
        let mut withheld = Vec::new();
        for ip in service
            .external_ips
            .iter()
            .chain(&service.load_balancer_ips)
            .filter(|ip| self.addresses.contains(ip))
        {
            withheld
                .extend(service.ports.iter().filter(is_reserved).map(|port| (*ip, port.port, port.protocol)));
        }
        let differs = withheld != service.withheld;
        if differs {
            Arc::make_mut(service).withheld = withheld;
        }
        differs
    }
}

/// A message for each port that a Service does not get.
pub(super) fn explain(service: &ServiceSpec) -> impl Iterator<Item = String> {
    service.withheld.iter().map(|(ip, port, protocol)| {
        format!(
            "address conflict: {}/{} {ip}:{port} {protocol:?} is reserved for the machine with that address; use another port, or \
             remove the address from externalIPs or the status",
            service.namespace, service.name
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_dataplane::{Endpoint, Protocol};

    fn port(protocol: Protocol, port: u16, endpoints: Vec<Endpoint>) -> PortSpec {
        PortSpec { name: String::new(), protocol, port, node_port: None, endpoints }
    }

    #[test]
    fn only_reserved_ports_of_machines_are_withheld() {
        let [node, server, other] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
        let ports = vec![port(Protocol::Tcp, 443, vec![Endpoint::ready(server, 8443, false)])];
        let machines = Machines::new([node].into(), Some(&ServiceSpec { ports, ..ServiceSpec::default() }));
        let reserved = [(Protocol::Tcp, 22), (Protocol::Tcp, 8443), (Protocol::Udp, 4789)];
        let free = [(Protocol::Tcp, 443), (Protocol::Udp, 22), (Protocol::Tcp, 4789)];
        let mut service = Arc::new(ServiceSpec {
            external_ips: vec![node],
            load_balancer_ips: vec![server, other],
            ports: reserved
                .iter()
                .chain(&free)
                .map(|(protocol, number)| port(*protocol, *number, Vec::new()))
                .collect(),
            ..ServiceSpec::default()
        });
        assert!(machines.withhold(&mut service) && !machines.withhold(&mut service));
        let expected = [node, server].map(|ip| reserved.map(|(protocol, number)| (ip, number, protocol)));
        assert_eq!(service.withheld, expected.concat());
        assert!(explain(&service).next().unwrap().contains("192.0.2.1:22 Tcp is reserved"));
        assert!(
            Machines::default().withhold(&mut service) && service.withheld.is_empty(),
            "the machines are gone"
        );
    }
}
