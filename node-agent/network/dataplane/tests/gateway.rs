//! The gateway of pods answers ARP and Neighbor Discovery, although no interface has its addresses.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use crate::udp::{Fragments, Peer};
use common::node::{NEXT, Node, run};
use common::packet::{Ip, Packet};
use common::policies::{Policies, all, enforce};
use common::wire;
use common::world::{V4, both};
use skep_abi::policy::ANY_CLASS;

#[test]
fn guest_without_neighbour_entries_finds_the_gateway() {
    both(|sandbox, p| {
        wire::forward();
        let (node, mac) = (Node::new(sandbox), [2, 0, 0, 0, 0, 5]);
        node.far[1].run(move || {
            let index = wire::index("eth0");
            wire::set_mac(index, mac);
            wire::address(index, p.pods[0], p.bits);
            wire::route(index, p.any, 0, Some(p.gateway));
        });
        // The host's end as the agent configures it. The host has no default route.
        std::fs::write("/proc/sys/net/ipv6/conf/vetha/disable_ipv6", "0").unwrap();
        for (address, bits) in [(V4.pods[0], V4.bits), (p.pods[0], p.bits)]
            .into_iter()
            .collect::<std::collections::BTreeSet<_>>()
        {
            wire::route(node.a, address, bits, None);
            wire::neighbor(node.a, address, mac);
        }
        enforce(
            &node.dataplane,
            &Policies::of(&node.dataplane).pod(node.a, Some(&[]), Some(&[all(ANY_CLASS)])),
        );
        let (guest, server) = (Peer::new(&node.far[1], p.pods[0], 0), Peer::here(p.node, 53));
        guest.ask((p.node, 53).into(), &server, 10, Fragments::ByKernel);

        // Questions for other addresses are left to the host.
        let mut other = Packet::arp();
        other.0[14..22].copy_from_slice(&[0, 1, 8, 0, 6, 4, 0, 1]);
        if p.bits == 128 {
            other = Packet::neighbor_solicitation(Ip::new(p.pods[0], p.node), p.node);
        }
        assert_eq!(run(sandbox, "skep_from_pod", node.a, &other), (NEXT, other));
    });
}
