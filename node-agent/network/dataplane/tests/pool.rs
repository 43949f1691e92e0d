//! Tests that take over loaded programs begin like all others.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use common::exposed::{exposed, inbound, sync};
use common::node::{Node, V4};
use common::packet::{Ip, Packet};
use common::sandboxed;
use skep_dataplane::{Config, Dataplane};

/// The number of entries of each map.
fn entries(dataplane: &Dataplane) -> Vec<(String, u64)> {
    dataplane.status().unwrap().maps.into_iter().map(|map| (map.name, map.entries)).collect()
}

#[test]
fn only_programs_are_left_of_an_earlier_test() {
    sandboxed(|sandbox| {
        let node = Node::new(sandbox);
        sync(&node, exposed(&V4, &[V4.pod_b]));
        let packet = Packet::tcp(Ip::new(V4.outside, V4.balancer), 50_000, 80, 0x02);
        assert_ne!(inbound(sandbox, &node, &packet), packet);
        let used = entries(&node.dataplane);
        let Node { dataplane, far: _far, .. } = node;
        drop(dataplane);

        sandbox.clear();
        let another = Config { node: "n2.example.org".into(), ..sandbox.config() };
        let (cleared, new) = (sandbox.open(), Dataplane::open(another).unwrap());
        assert_eq!((cleared.opened().programs_loaded, cleared.opened().maps_created), (0, 0));
        assert_eq!(cleared.opened().links_adopted, 0);
        assert_eq!(cleared.list_attached().unwrap(), []);
        assert_eq!(entries(&cleared), entries(&new));
        assert_ne!(entries(&new), used);
    });
}
