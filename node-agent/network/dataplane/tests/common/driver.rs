//! Runs the XDP program on test packets.

use aya::programs::Xdp;
use aya::util::KernelVersion;
use aya_obj::programs::xdp::XdpAttachType;
use skep_dataplane::LbMode;
use skep_testing::skip;

use super::node::{Node, Plan, run_in};
use super::packet::Packet;
use super::{Sandbox, wire};

/// XDP verdicts.
pub const PASS: u32 = 2;
pub const SEND: u32 = 3;
/// MAC addresses of the uplink and of the next hop.
pub const OWN: [u8; 6] = [2, 0, 0, 0, 0, 1];
pub const ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 9];

/// Runs the XDP program on a frame that arrives on the uplink.
pub fn arrive(sandbox: &Sandbox, node: &Node, packet: &Packet) -> (u32, Packet) {
    let program = Xdp::from_pin(sandbox.program("skep_from_wire"), XdpAttachType::Interface).unwrap();
    let mut context = [0_u8; 24]; // struct xdp_md
    context[4..8].copy_from_slice(&(packet.0.len() as u32).to_ne_bytes()); // data_end
    context[12..16].copy_from_slice(&node.uplink.to_ne_bytes()); // ingress_ifindex
    run_in(&program, &context, packet)
}

/// A node whose uplink has the default route; none if the kernel is older than Linux 5.15, the first that can run XDP
/// programs on test packets with an input interface.
pub fn routed(sandbox: &Sandbox, p: &Plan, lb: LbMode) -> Option<Node> {
    if skip::unless(KernelVersion::current().unwrap() >= KernelVersion::new(5, 15, 0), "Linux 5.15 or later")
    {
        return None;
    }
    wire::forward();
    let node = Node::with(sandbox, lb);
    wire::set_mac(node.uplink, OWN);
    let everywhere = if p.node.is_ipv4() { "0.0.0.0" } else { "::" };
    wire::route(node.uplink, everywhere.parse().unwrap(), 0, Some(p.neighbor));
    Some(node)
}
