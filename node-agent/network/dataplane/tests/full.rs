//! Full maps. With a full conntrack table new connections are refused, active ones continue, and expired ones make room,
//! as well as those that are being opened or closed. With full Service maps the oldest Services are served.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use aya::maps::MapInfo;
use aya::programs::ProgramInfo;
use aya_obj::generated::bpf_map_type;
use common::connected::{self, Connected};
use common::node::{DROP, NEXT, Node, REDIRECT, V4, run};
use common::packet::{Ip, Packet};
use common::table::{Entry, Key, Table, connections};
use common::{Sandbox, sandboxed};
use skep_abi::conntrack::state;
use skep_abi::{Addr, CtEntry, CtKey, CtKind, limits, proto};
use skep_dataplane::{
    Config, Dataplane, DropReason, Endpoint, PortSpec, Protocol, ServiceSpec, ServiceView, Shortage, Status,
};
use std::net::Ipv4Addr;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Adds connections with this entry, at most `limit`, until the table is full; returns their number.
fn fill(table: &mut Table, entry: CtEntry, limit: usize) -> usize {
    for added in 0..limit {
        let key = CtKey::new(
            CtKind::Direct,
            Addr::from(Ipv4Addr::from_bits(0xc612_0000 + (added as u32 >> 16))),
            Addr::from(V4.outside),
            added as u16,
            80,
            proto::TCP,
        );
        if table.insert(Key(key), Entry(entry), 0).is_err() {
            return added;
        }
    }
    limit
}

/// Anyone can send the first packet of a connection from a forged address.
#[test]
fn connections_that_nobody_acknowledges_make_room_in_a_full_table() {
    sandboxed(|sandbox| flood(sandbox, limits::CONNTRACK as usize));
}

/// A node has the table of the version that it ran at its boot.
#[test]
fn smaller_table_is_kept_and_makes_room_as_well() {
    sandboxed(|sandbox| {
        let size = limits::CONNTRACK / 2;
        crate::released::pin_map(sandbox, "CONNTRACK", size);
        flood(sandbox, size as usize);
    });
}

/// Fills a table of this size with forged connections beside an established one, and checks that only they are removed.
fn flood(sandbox: &Sandbox, size: usize) {
    let (node, p) = (Node::new(sandbox), &V4);
    let sent = |flags| {
        let packet = Packet::tcp(Ip::new(p.pod_a, p.outside), 40_000, 443, flags);
        run(sandbox, "skep_to_net", node.uplink, &packet).1
    };
    let answer = sent(SYN).answer();
    assert_eq!(run(sandbox, "skep_from_net", node.uplink, &answer).1.dst(), p.pod_a);
    let port = sent(ACK).ports().0;
    let mut table = connections(sandbox);
    let now = table.iter().map(|entry| entry.unwrap().1.0.last_seen).max().unwrap();
    let forged = CtEntry { state: state::OPENING | state::REPLIED, last_seen: now - 3, ..CtEntry::default() };

    assert_eq!(fill(&mut table, forged, 1000), 1000);
    assert!(node.dataplane.look_at_connections().unwrap().is_some());
    assert_eq!(node.dataplane.remove_expired_connections().unwrap().removed, 0, "there is room");
    fill(&mut table, forged, usize::MAX);
    assert_eq!(table.keys().count(), size);
    // More calls than two passes need: the first one counts the entries, which no program has added.
    for _ in 0..80 {
        node.dataplane.remove_expired_connections().unwrap();
    }
    assert_eq!(table.keys().count(), 2);
    assert_eq!(sent(ACK).ports().0, port, "the established connection continues");
}

#[test]
fn lru_maps_have_room_beside_the_free_entries_of_all_processors() {
    sandboxed(|sandbox| {
        let _dataplane = sandbox.open();
        let processors = aya::util::online_cpus().unwrap().len() as u32;
        let mut found = 0;
        for entry in std::fs::read_dir(sandbox.map("")).unwrap() {
            let at = entry.unwrap().path();
            let map = MapInfo::from_pin(&at).unwrap();
            if map.map_type().unwrap() as u32 == bpf_map_type::BPF_MAP_TYPE_LRU_HASH as u32 {
                found += 1;
                assert!(map.max_entries() >= processors * 128 * 4, "{}", at.display());
            }
        }
        assert_eq!(found, 2);
    });
}

mod slow {
    use super::*;

    #[test]
    fn full_conntrack_table_keeps_active_connections() {
        sandboxed(|sandbox| {
            let (node, p) = (Node::new(sandbox), &V4);
            let endpoints = vec![Endpoint::ready(p.pod_b, 8080, true)];
            let port = PortSpec {
                name: String::new(),
                protocol: Protocol::Tcp,
                port: 80,
                node_port: None,
                endpoints,
            };
            let service = ServiceSpec {
                namespace: "default".into(),
                name: "web".into(),
                cluster_ips: vec![p.vip],
                ports: vec![port],
                ..ServiceSpec::default()
            };
            let view = ServiceView::from_iter([service]);
            node.dataplane.sync_services(&view).unwrap();
            let masqueraded = |sport, flags| {
                let packet = Packet::tcp(Ip::new(p.pod_a, p.outside), sport, 443, flags);
                run(sandbox, "skep_to_net", node.uplink, &packet)
            };
            let to_service = |sport, flags| {
                let packet = Packet::tcp(Ip::new(p.pod_a, p.vip), sport, 80, flags);
                run(sandbox, "skep_from_pod", node.a, &packet)
            };
            let direct = |sport, flags| {
                let packet = Packet::tcp(Ip::new(p.outside, p.pod_b), sport, 8080, flags);
                run(sandbox, "skep_from_net", node.uplink, &packet)
            };
            let check_connections = || {
                let (verdict, out) = masqueraded(40_000, ACK);
                assert_eq!(verdict, NEXT);
                let (verdict, back) = run(sandbox, "skep_from_net", node.uplink, &out.answer());
                assert_eq!((verdict, back.dst(), back.ports().1), (NEXT, p.pod_a, 40_000));
                let (verdict, out) = to_service(40_001, ACK);
                assert_eq!((verdict, out.dst()), (REDIRECT, p.pod_b));
                let (verdict, back) = run(sandbox, "skep_from_pod", node.b, &out.answer());
                assert_eq!((verdict, back.src()), (REDIRECT, p.vip));
                assert_eq!(direct(40_002, ACK).0, NEXT);
                let answer = Packet::tcp(Ip::new(p.pod_b, p.outside), 8080, 40_002, ACK);
                assert_eq!(run(sandbox, "skep_to_net", node.uplink, &answer), (NEXT, answer));
            };
            assert_eq!((masqueraded(40_000, SYN).0, to_service(40_001, SYN).0), (NEXT, REDIRECT));
            assert_eq!(direct(40_002, SYN).0, NEXT);
            check_connections();
            let mut table = connections(sandbox);
            let active = table.keys().count();
            let expired = CtEntry { state: state::RST, ..CtEntry::default() };
            let added = fill(&mut table, expired, usize::MAX);
            assert_eq!(active + added, limits::CONNTRACK as usize);

            assert_eq!(masqueraded(41_000, SYN).0, DROP);
            assert_eq!(to_service(41_001, SYN).0, DROP);
            assert_eq!(direct(41_002, SYN).0, DROP);
            assert_eq!(node.drops(), [(DropReason::TableFull, true, 1), (DropReason::TableFull, false, 1)]);
            assert_eq!(node.drops_of(node.a), [DropReason::TableFull]);
            check_connections();
            // With room for one entry only, no half of a connection is left behind.
            let first =
                table.keys().find_map(|key| key.ok().filter(|k| k.0.kind == CtKind::Direct as u8)).unwrap();
            table.remove(&first).unwrap();
            assert_eq!((masqueraded(41_000, SYN).0, to_service(41_001, SYN).0), (DROP, DROP));
            assert_eq!(table.keys().count(), limits::CONNTRACK as usize - 1);

            let mut removed = 0;
            while table.keys().count() > active {
                removed += node.dataplane.remove_expired_connections().unwrap().removed;
            }
            assert!(removed >= added - 1 && removed <= added, "{removed} of {added}");
            check_connections();
            assert_eq!((masqueraded(41_000, SYN).0, to_service(41_001, SYN).0), (NEXT, REDIRECT));
            assert_eq!(direct(41_002, SYN).0, NEXT);
        });
    }

    #[test]
    fn services_beyond_the_size_of_the_maps_do_not_stop_updates() {
        sandboxed(|sandbox| {
            let dataplane = sandbox.open();
            let service = |number: u16, consistent| ServiceSpec {
                namespace: "default".into(),
                name: format!("s{number}"),
                created: number.into(),
                cluster_ips: vec![Ipv4Addr::from_bits(0x0a60_0000 + u32::from(number)).into()],
                ports: vec![PortSpec {
                    name: String::new(),
                    protocol: Protocol::Tcp,
                    port: 80,
                    node_port: None,
                    endpoints: vec![Endpoint::ready(V4.pod_a, 8080, true)],
                }],
                consistent,
                ..ServiceSpec::default()
            };
            let sync = |hashed: u16| {
                let all = (0..hashed).map(|number| service(number, true)).chain([service(1_000, false)]);
                dataplane.sync_services(&ServiceView::from_iter(all)).unwrap()
            };
            let entries = || {
                let maps = dataplane.status().unwrap().maps;
                maps.iter().find(|map| map.name == "SERVICES").unwrap().entries
            };
            let full = sync(300);
            assert_eq!((full.services, full.shortage.refused.len()), (301, 0));
            assert_eq!(entries(), 2 * 301, "front ends and their addresses");
            // An eighth of the slots is kept for updates, and a table of consistent hashing has 1,021.
            let tables = (limits::SLOTS as usize / 8 * 7 - 301) / 1_020;
            assert_eq!(full.shortage.random.len(), 300 - tables);
            assert_eq!(full.shortage.random[0], format!("default/s{tables}"), "older Services keep theirs");
            let reduced = sync(200);
            assert_eq!((reduced.services, reduced.shortage), (201, Shortage::default()));
            assert_eq!(entries(), 2 * 201);
            assert_eq!(sync(200).writes, 0);
        });
    }
}

#[test]
fn maps_are_resized_over_a_restart_without_a_gap() {
    sandboxed(|sandbox| {
        let mut connected = Connected::new(sandbox);
        let size = |name| MapInfo::from_pin(sandbox.map(name)).unwrap().max_entries();
        let open = |map_scale| {
            let dataplane = Dataplane::open(Config { map_scale, ..connected::config(sandbox) }).unwrap();
            assert_eq!(dataplane.sync_services(&connected::view()).unwrap().writes, 0, "Services were kept");
            dataplane
        };
        let nodes = (1..=limits::NODES + 1).map(|n| Ipv4Addr::from_bits(0x0b00_0000 + n).into()).collect();
        let full = open(1).sync_nodes(&nodes).unwrap_err();
        assert!(full.to_string().contains("ebpf-map-scale"), "{full}");

        let larger = open(2);
        assert_eq!((size("SLOTS"), size("VERDICTS")), (2 * limits::SLOTS, 2 * limits::VERDICTS));
        assert_eq!(larger.sync_nodes(&nodes).unwrap(), 1, "the other addresses were copied");
        connected.assert_works();
        let slots = MapInfo::from_pin(sandbox.map("SLOTS")).unwrap().id();
        let program = ProgramInfo::from_pin(sandbox.program("skep_connect4")).unwrap();
        assert!(program.map_ids().unwrap().unwrap().contains(&slots), "programs read the new map");
        drop(larger);

        let _smaller = open(1);
        assert_eq!(
            (size("SLOTS"), size("NODES")),
            (limits::SLOTS, 2 * limits::NODES),
            "entries are never dropped"
        );
        connected.assert_works();
    });
}

#[test]
fn metrics_do_not_count_all_maps_each_time() {
    sandboxed(|sandbox| {
        let dataplane = sandbox.open();
        let entries =
            |status: Status| status.maps.iter().find(|map| map.name == "CONNTRACK").unwrap().entries;
        assert_eq!(entries(dataplane.recent_status().unwrap()), 0);
        let key = CtKey { sport: 1, ..CtKey::default() };
        connections(sandbox).insert(Key(key), Entry(CtEntry::default()), 0).unwrap();
        assert_eq!(entries(dataplane.recent_status().unwrap()), 0);
        assert_eq!(entries(dataplane.status().unwrap()), 1, "for people, the number is exact");
    });
}
