//! Programs of other tools on the interfaces of pods.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use aya::util::KernelVersion;
use common::foreign::accept_everything;
use common::world::{Node, ask, both, node, service, tcp_server};
use nix::net::if_::if_indextoname;
use skep_dataplane::ingress_programs;
use skep_dataplane::{Dataplane, Protocol, TcMode};
use skep_testing::skip;

#[test]
fn programs_that_accept_everything_do_not_keep_packets_from_the_dataplane() {
    if skip::unless(KernelVersion::current().unwrap() >= KernelVersion::new(6, 6, 0), "Linux 6.6 or later") {
        return; // filters have priorities instead of an order
    }
    both(|sandbox, p| {
        let Node { dataplane, world: _world, pods, veths } = node(sandbox, p, TcMode::Probe);
        dataplane.sync_services(&service(p, Protocol::Tcp, &[p.pods[1]])).unwrap();
        let config = dataplane.config().clone();
        drop(dataplane);
        let _accepting = veths.map(accept_everything);
        let interface = if_indextoname(veths[0]).unwrap();
        assert_eq!(ingress_programs(interface.to_str().unwrap()).unwrap(), ["", "skep_from_pod"]);
        let server = pods[1].spawn(move || tcp_server(p.pods[1], 8080, 3)).join().unwrap();
        let reach = || {
            let seen = pods[0].run(move || ask((p.vip, 80).into(), 1000));
            assert_eq!(seen, format!("{} 1000", p.pods[0]));
        };
        for loads in [true, false] {
            let dataplane = Dataplane::open(config.clone()).unwrap();
            let opened = dataplane.opened();
            assert_eq!((opened.programs_loaded != 0, opened.links_created), (loads, 0), "{opened:?}");
            assert!(dataplane.list_attached().unwrap().iter().all(|pod| pod.attached));
            reach();
        }
        let dataplane = Dataplane::open(config).unwrap();
        let mut attached = dataplane.list_attached().unwrap();
        attached.retain(|attached| attached.pod.ifindex == veths[0]);
        assert!(dataplane.detach_pod(veths[0]).unwrap());
        assert!(!dataplane.attach_pod(&attached[0].pod).unwrap());
        reach();
        server.join().unwrap();
    });
}
