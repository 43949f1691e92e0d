//! A Service with external addresses, and packets on the node's uplink.

use std::net::IpAddr;

use skep_dataplane::{Endpoint, PortSpec, Protocol, ServiceSpec, ServiceView};

use super::Sandbox;
use super::node::{NEXT, Node, Plan, run};
use super::packet::Packet;

pub const NODE_PORT: u16 = 30_080;

/// A Service on port 80 of [`Plan::vip`], [`Plan::balancer`] and on [`NODE_PORT`], for TCP, UDP and SCTP.
pub fn exposed(p: &Plan, backends: &[IpAddr]) -> ServiceSpec {
    let endpoint = |addr: &IpAddr| Endpoint::ready(*addr, 8080, [p.pod_a, p.pod_b].contains(addr));
    let port = |protocol| PortSpec {
        name: format!("{protocol:?}"),
        protocol,
        port: 80,
        node_port: Some(NODE_PORT),
        endpoints: backends.iter().map(endpoint).collect(),
    };
    ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![p.vip],
        load_balancer_ips: vec![p.balancer],
        ports: [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(port).to_vec(),
        ..ServiceSpec::default()
    }
}

pub fn sync(node: &Node, service: ServiceSpec) {
    let view = ServiceView::from_iter([service]);
    assert!(node.dataplane.sync_services(&view).unwrap().conflicts.is_empty());
}

/// A packet that arrives on the uplink.
pub fn inbound(sandbox: &Sandbox, node: &Node, packet: &Packet) -> Packet {
    let (verdict, out) = run(sandbox, "skep_from_net", node.uplink, packet);
    assert_eq!(verdict, NEXT, "{packet:x?}");
    out
}

/// A packet that leaves by the uplink.
pub fn outbound(sandbox: &Sandbox, node: &Node, packet: &Packet) -> Packet {
    let (verdict, out) = run(sandbox, "skep_to_net", node.uplink, packet);
    assert_eq!(verdict, NEXT, "{packet:x?}");
    out
}

/// Source and destination of a packet, each with its port.
pub fn ends(packet: &Packet) -> ((IpAddr, u16), (IpAddr, u16)) {
    let (sport, dport) = packet.ports();
    ((packet.src(), sport), (packet.dst(), dport))
}
