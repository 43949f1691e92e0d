//! The largest maps start small, and grow while connections are open.

#![allow(clippy::unwrap_used)] // helpers of tests

use std::fs;
use std::net::Ipv4Addr;

use aya::maps::MapInfo;
use skep_abi::limits;
use skep_dataplane::{Config, Dataplane, Endpoint, ServiceSpec, ServiceView, Shortage, Uplinks};
use skep_testing::wait;

use crate::common::connected::{self, Connected};
use crate::common::node::{Node, V4};
use crate::common::packet::{Ip, Packet};
use crate::common::policies::{Policies, all, enforce, sent};
use crate::common::{Netns, Sandbox, sandboxed, wire};

const GROWING: [&str; 4] = ["SERVICES", "SLOTS", "BACKENDS", "PEER_CLASSES"];
const SMALL: [u32; 4] = [16_384; 4];
const FULL: [u32; 4] = [limits::SERVICES, limits::SLOTS, limits::BACKENDS, limits::PEER_CLASSES];

fn pinned(sandbox: &Sandbox, property: fn(&MapInfo) -> u32) -> [u32; 4] {
    GROWING.map(|name| property(&MapInfo::from_pin(sandbox.map(name)).unwrap()))
}

fn sizes(sandbox: &Sandbox) -> [u32; 4] {
    pinned(sandbox, MapInfo::max_entries)
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(0x0b00_0000 + number)
}

/// The Service of [`Connected`], and more Services with two ports and this many endpoints each.
fn view(services: u32, endpoints: u32) -> ServiceView {
    let web = ServiceSpec::clone(&connected::view().services[0]);
    let other = |number: u32| {
        let mut service = ServiceSpec {
            name: format!("s{number}"),
            cluster_ips: vec![address(number).into()],
            ..web.clone()
        };
        for port in &mut service.ports {
            port.endpoints =
                (0..endpoints).map(|at| Endpoint::ready(address(at).into(), 80, false)).collect();
        }
        service
    };
    (0..services).map(other).chain([web.clone()]).collect()
}

/// Waits until the kernel has freed these maps, which it does only when no program reads them.
fn assert_unused(ids: [u32; 4]) {
    wait::blocking("the removal of the small maps", || ids.iter().all(|id| MapInfo::from_id(*id).is_err()));
}

#[test]
fn maps_grow_with_the_services_and_all_programs_follow() {
    sandboxed(|sandbox| {
        let mut connected = Connected::new(sandbox);
        let (dataplane, small) = (connected::open(sandbox), pinned(sandbox, MapInfo::id));
        let far = Netns::new();
        wire::veth("second", &far);
        let first = wire::uplinks("uplink");
        let both = Uplinks { all: [first.all, wire::uplinks("second").all].concat(), main: first.main };
        dataplane.sync_uplinks(&both).unwrap();
        let links = connected::links(sandbox, skep_abi::LAYOUT);
        assert_eq!(sizes(sandbox), SMALL);
        for services in [100, 1_000, 2_000, 3_000, 6_000] {
            let report = dataplane.sync_services(&view(services, 1)).unwrap();
            assert_eq!((report.services, report.shortage), (2 * services as usize + 2, Shortage::default()));
            assert_eq!(sizes(sandbox), if services < 3_000 { SMALL } else { FULL }, "{services}");
            for map in dataplane.status().unwrap().maps.iter().filter(|map| GROWING.contains(&&*map.name)) {
                assert!(map.entries <= u64::from(map.max_entries) / 2, "{map:?}");
            }
            connected.assert_works();
        }
        assert_unused(small);
        assert_eq!(connected::links(sandbox, skep_abi::LAYOUT), links, "only their programs were replaced");

        dataplane.sync_services(&connected::view()).unwrap();
        drop(dataplane);
        assert_eq!(connected::open(sandbox).opened().programs_loaded, 0);
        assert_eq!(sizes(sandbox), FULL);
        connected.assert_works();
    });
}

#[test]
fn maps_grow_with_the_addresses_in_policies() {
    sandboxed(|sandbox| {
        let (node, p) = (Node::new(sandbox), &V4);
        let small = pinned(sandbox, MapInfo::id);
        let allows = |class_of_a, sport| {
            let others = (0..SMALL[3]).map(|number| address(number).into());
            let policies = others.fold(Policies::of(&node.dataplane), |all, other| all.class(other, 1));
            enforce(&node.dataplane, &policies.class(p.pod_a, class_of_a).pod(node.b, Some(&[all(1)]), None));
            sent(sandbox, node.a, &Packet::tcp(Ip::new(p.pod_a, p.pod_b), sport, 80, 0x02))
        };
        assert!(allows(1, 40_000) && !allows(2, 40_001));
        assert_eq!(sizes(sandbox), FULL);
        assert_unused(small);
    });
}

#[test]
fn nothing_is_written_until_a_failed_growth_has_succeeded() {
    sandboxed(|sandbox| {
        let mut connected = Connected::new(sandbox);
        let (dir, config) = (tempfile::tempdir().unwrap(), connected::config(sandbox));
        let (object, moved) = (dir.path().join("object"), dir.path().join("moved"));
        let programs = fs::read(&config.object).unwrap();
        fs::write(&object, &programs).unwrap();
        let dataplane = Dataplane::open(Config { object: object.clone(), ..config }).unwrap();
        let small = pinned(sandbox, MapInfo::id);
        // As by a package, whose programs this agent must not load.
        fs::rename(&object, &moved).unwrap();
        fs::write(&object, "another version").unwrap();

        fs::write(&moved, "damaged").unwrap();
        dataplane.sync_services(&view(1, 10_000)).unwrap_err();
        dataplane.sync_services(&view(1, 1)).unwrap_err();
        connected.assert_works();

        fs::write(&moved, &programs).unwrap();
        assert_eq!(dataplane.sync_services(&view(1, 1)).unwrap().services, 4);
        assert_unused(small);
        connected.assert_works();
        drop(dataplane);
        assert_eq!(connected::open(sandbox).sync_services(&view(1, 1)).unwrap().writes, 0);
    });
}
