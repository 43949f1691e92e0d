//! The speaker against BIRD and FRR, in network namespaces.

#![allow(missing_docs, clippy::unwrap_used)]

use nix::sched::{CloneFlags, unshare};
use skep_base::cidr;
use skep_bgp::{Announcement, Attributes, Failure, NextHops, Peer, Routes, Speaker, State};
use skep_routers::{AS, Neighbor, Router, Software};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};

const OWN_AS: u32 = 4_200_000_001;
const NODE4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const NODE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);
const NODE: NextHops = NextHops { ipv4: NODE4, ipv6: Some(NODE6) };
const PREFIXES: [&str; 2] = ["198.51.100.7/32", "2001:db8:1::/64"];

/// The test's thread is the node, with the addresses 192.0.2.2 to 192.0.2.9. The router has 192.0.2.1 and 192.0.2.11 to 192.0.2.19.
struct Network {
    router: Router,
    runtime: Runtime,
    _namespace: File,
}

impl Network {
    /// `None` if the test is skipped.
    fn new(software: Software, neighbors: &[Neighbor]) -> Option<Self> {
        if skep_testing::skip::unless_root() {
            return None;
        }
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let namespace = File::open("/proc/thread-self/ns/net").unwrap();
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let configure = |host: u8, more: &str| {
            format!(
                "ip link set lo up; ip link set eth0 up; ip addr add 2001:db8::{host}/64 dev eth0 nodad
                 for host in {host} $(seq {more}); do ip addr add 192.0.2.$host/24 dev eth0; done"
            )
        };
        let (own, other) = (configure(2, "3 9"), configure(1, "11 19"));
        let script = format!(
            "ip link add eth0 type veth peer eth0 netns {path}; {own}; nsenter --net={path} sh -ec '{other}'"
        );
        assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
        let router = Router::start(software, path.as_ref(), neighbors).unwrap();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Some(Self { router, runtime, _namespace: namespace })
    }
}

fn peer(address: &str, local_as: u32, password: Option<&str>) -> Peer {
    let (address, password) = ((address.parse::<IpAddr>().unwrap(), 179).into(), password.map(Vec::from));
    Peer { address, source: None, peer_as: AS, local_as, password, hold_time: 90, restart_time: 900 }
}

fn announcement(peer: &Peer, prefixes: &[&str]) -> Announcement {
    let communities = Arc::new(Attributes {
        standard: [65000 << 16 | 7].into(),
        large: [[OWN_AS, 2, 3]].into(),
        metric: None,
    });
    let routes: Routes =
        prefixes.iter().map(|prefix| (cidr::parse(prefix).unwrap(), communities.clone())).collect();
    Announcement { peer: peer.clone(), routes: Arc::new(routes) }
}

fn wait_for_routes(router: &Router, prefixes: &[&str], are_present: bool) {
    for prefix in prefixes {
        let next_hop: IpAddr = if prefix.contains(':') { NODE6.into() } else { NODE4.into() };
        router.wait_for_route(prefix, are_present.then_some(next_hop).as_slice()).unwrap();
    }
}

/// Routes appear, outlast a restart of the speaker and a change of its settings, and end with the peer.
fn routes_last_as_long_as_the_peer(software: Software, peer: &Peer, neighbor: Neighbor) {
    let Some(Network { mut router, runtime, _namespace }) = Network::new(software, &[neighbor]) else {
        return;
    };
    let _inside = runtime.enter();
    let [former, later] = ["2001:db8:2::/64", "2001:db8:3::/64"];
    let mut speaker = Speaker::new(NODE, false);
    speaker.announce(vec![announcement(peer, &[PREFIXES[0], PREFIXES[1], former])]);
    wait_for_routes(&router, &[PREFIXES[0], PREFIXES[1], former], true);
    for prefix in PREFIXES {
        let text = router.describe(prefix).unwrap();
        assert!(text.contains("65000:7") && text.contains("4200000001:2:3"), "{text}");
    }
    let state = speaker.state(peer.address);
    assert!(matches!(&state, Some(State::Established(up)) if up.is_graceful && up.routes == 3), "{state:?}");

    let changes = router.changes_during(|router| {
        speaker = Speaker::new(NODE, true);
        speaker.announce(vec![announcement(peer, &PREFIXES)]);
        // By End-of-RIB.
        wait_for_routes(router, &[former], false);
        let changed = Peer { hold_time: 60, ..peer.clone() };
        speaker.announce(vec![announcement(&changed, &[PREFIXES[0], PREFIXES[1], later])]);
        wait_for_routes(router, &[later], true);
        speaker.announce(vec![announcement(&changed, &PREFIXES)]);
        wait_for_routes(router, &[later], false);
        Ok(())
    });
    let changes = changes.unwrap();
    let count = |prefix: &str| changes.iter().filter(|line| line.contains(prefix)).count();
    assert_eq!([count("198.51.100.7"), count(PREFIXES[1]), count(former)], [0, 0, 1], "{changes:#?}");

    // The restart time is longer than the test waits.
    if peer.address.is_ipv4() {
        speaker.announce(Vec::new());
    } else {
        runtime.block_on(speaker.withdraw());
    }
    wait_for_routes(&router, &PREFIXES, false);
}

fn external_over_ipv4(software: Software) {
    let neighbor = Neighbor { address: NODE4.into(), asn: OWN_AS, password: Some("secret") };
    routes_last_as_long_as_the_peer(software, &peer("192.0.2.1", OWN_AS, neighbor.password), neighbor);
}

fn internal_over_ipv6(software: Software) {
    let neighbor = Neighbor { address: NODE6.into(), asn: AS, password: Some("secret") };
    routes_last_as_long_as_the_peer(software, &peer("2001:db8::1", AS, neighbor.password), neighbor);
}

fn failures_are_named(software: Software) {
    let host = |host: u8| IpAddr::from([192, 0, 2, host]);
    let neighbor = |address, password| Neighbor { address, asn: OWN_AS, password };
    let passwords = [(2, Some("secret")), (3, Some("secret")), (4, None), (5, None), (6, None)];
    let mut neighbors = passwords.map(|(number, password)| neighbor(host(number), password)).to_vec();
    neighbors.push(neighbor(NODE6.into(), Some("secret")));
    let Some(network) = Network::new(software, &neighbors) else { return };
    let _inside = network.runtime.enter();
    let from = |number: u8, password| Peer {
        source: Some(host(number)),
        ..peer(&format!("192.0.2.1{number}"), OWN_AS, password)
    };
    let cases = [
        (from(2, Some("wrong")), "wrong password"),
        (peer("2001:db8::1", OWN_AS, Some("wrong")), "wrong password"),
        (from(3, None), "missing password"),
        (from(4, Some("secret")), "has no password for this node"),
        (Peer { peer_as: 65001, ..from(5, None) }, "the router is in AS 65000, but spec.peerAS is 65001"),
        (Peer { local_as: 65002, ..from(6, None) }, "does not expect AS 65002"),
        (from(7, None), "add 192.0.2.7 as a neighbor"),
        (Peer { address: (host(1), 180).into(), ..from(8, None) }, "connection refused"),
        (Peer { address: (host(1), 181).into(), ..from(8, Some("secret")) }, "connection refused"),
        (Peer { source: Some(host(99)), ..from(9, None) }, "set spec.sourceAddress"),
        (peer("192.0.2.99", OWN_AS, None), "unreachable"),
        (peer("198.51.100.1", OWN_AS, None), "unreachable"),
    ];
    let mut speaker = Speaker::new(NODE, false);
    speaker.announce(cases.iter().map(|(peer, _)| announcement(peer, &PREFIXES)).collect());
    for (peer, text) in cases {
        let state = || speaker.state(peer.address);
        let is_named =
            || matches!(state(), Some(State::Failed(failure)) if failure.to_string().contains(text));
        let waited = network.router.wait(text, is_named);
        assert!(waited.is_ok(), "{:?}: {waited:?}", state());
    }
}

#[test]
fn bird_keeps_routes_over_a_restart() {
    external_over_ipv4(Software::Bird);
}

#[test]
fn failures_with_bird_are_named() {
    failures_are_named(Software::Bird);
}

mod slow {
    use super::*;

    #[test]
    fn bird_keeps_internal_routes_over_a_restart() {
        internal_over_ipv6(Software::Bird);
    }

    #[test]
    fn frr_keeps_routes_over_a_restart() {
        external_over_ipv4(Software::Frr);
        internal_over_ipv6(Software::Frr);
    }

    #[test]
    fn routes_of_a_silent_node_end_with_the_hold_time() {
        for software in [Software::Bird, Software::Frr] {
            let neighbor = Neighbor { address: NODE4.into(), asn: OWN_AS, password: None };
            let Some(network) = Network::new(software, &[neighbor]) else { return };
            let _inside = network.runtime.enter();
            let mut speaker = Speaker::new(NODE, false);
            let peer = Peer { hold_time: 3, ..peer("192.0.2.1", OWN_AS, None) };
            speaker.announce(vec![announcement(&peer, &PREFIXES)]);
            wait_for_routes(&network.router, &PREFIXES, true);
            // As without power. The restart time is longer than the test waits.
            assert!(
                Command::new("ip")
                    .args(["route", "add", "blackhole", "192.0.2.1"])
                    .status()
                    .unwrap()
                    .success()
            );
            wait_for_routes(&network.router, &PREFIXES, false);
        }
    }

    #[test]
    fn failures_with_frr_are_named() {
        failures_are_named(Software::Frr);
    }
}

#[test]
fn malformed_message_ends_only_its_own_session() {
    let neighbor = Neighbor { address: NODE4.into(), asn: OWN_AS, password: None };
    let Some(Network { mut router, runtime, _namespace }) = Network::new(Software::Bird, &[neighbor]) else {
        return;
    };
    let _inside = runtime.enter();
    let listener = TcpListener::bind("127.0.0.1:179").unwrap();
    let (good, bad) = (peer("192.0.2.1", OWN_AS, None), peer("127.0.0.1", OWN_AS, None));
    let many: Vec<String> =
        (0..3000).map(|number| format!("10.{}.{}.1/32", number / 256, number % 256)).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let mut speaker = Speaker::new(NODE, false);
    speaker.announce(vec![announcement(&good, &many), announcement(&bad, &PREFIXES)]);
    let all_arrived = || router.run("ip route show root 10.0.0.0/8").unwrap().lines().count() == many.len();
    router.wait("all routes", all_arrived).unwrap();
    let changes = router.changes_during(|router| {
        let (mut stream, mut received) = (listener.accept()?.0, Vec::new());
        stream.write_all(&[b'?'; 100_000])?;
        stream.read_to_end(&mut received)?;
        assert!(received.ends_with(&[0xff, 0, 21, 3, 1, 1]), "no NOTIFICATION: {received:?}");
        router.wait("the failure", || {
            matches!(speaker.state(bad.address), Some(State::Failed(Failure::Invalid(_))))
        })
    });
    assert_eq!(changes.unwrap(), [""; 0]);
    assert!(matches!(speaker.state(good.address), Some(State::Established(_))));
}
