//! Hosts whose FORWARD chain is bypassed: connections that their own rules translate, and uplinks without Ethernet headers.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;

use crate::udp::{Fragments, Peer, forget_datagrams};
use crate::uplinks::{add_second_uplink, both_uplinks, connect_by_tunnel, refuse_forwarded, second};
use common::world::{NODE_PORT, Node, Plan, WAIT, ask, both, far_pod, node, service, tcp_server};
use common::{Netns, Sandbox, wire};
use rtnetlink::{LinkBridge, LinkUnspec};
use skep_dataplane::Forwarding;
use skep_dataplane::{Protocol, TcMode};
use skep_firewall::interface_of;
use skep_testing::skip;

const BULK: usize = 300_000;

/// A node that bypasses its FORWARD chain, which refuses everything; `None` if no tool can add rules.
fn bypassing(sandbox: &Sandbox, p: &'static Plan) -> Option<Node> {
    let node = node(sandbox, p, TcMode::Probe);
    node.dataplane.set_forwarding(Forwarding::Bypass).unwrap();
    refuse_forwarded().then_some(node)
}

/// Adds a rule to the network namespace of this thread.
fn iptables(p: &Plan, rule: &str) {
    let program = if p.bits == 32 { "iptables" } else { "ip6tables" };
    assert!(Command::new(program).args(rule.split(' ')).status().unwrap().success(), "{rule}");
}

/// Leads a port of the node to another address by netfilter, as Docker does.
fn publish(p: &Plan, port: u16, to: SocketAddr) {
    for protocol in ["tcp", "udp"] {
        iptables(
            p,
            &format!("-t nat -A PREROUTING -d {} -p {protocol} --dport {port} -j DNAT --to {to}", p.node),
        );
    }
    iptables(p, "-I FORWARD -m conntrack --ctstate DNAT -j ACCEPT");
}

/// Checks TCP, UDP with fragments, and an ICMP error. `client` runs in the network namespace of this thread if it has none.
fn check(client: (Option<&Netns>, IpAddr), to: SocketAddr, server: (&Netns, SocketAddr), seen: IpAddr) {
    check_datagrams_of(4000, client, to, server, seen);
}

fn check_datagrams_of(
    len: usize,
    client: (Option<&Netns>, IpAddr),
    to: SocketAddr,
    (netns, at): (&Netns, SocketAddr),
    seen: IpAddr,
) {
    fn within<T: Send + 'static>(netns: Option<&Netns>, f: impl FnOnce() -> T + Send + 'static) -> T {
        match netns {
            Some(netns) => netns.run(f),
            None => f(),
        }
    }
    let (place, from) = client;
    let server = netns.run(move || tcp_server(at.ip(), at.port(), 1));
    assert_eq!(within(place, move || ask(to, BULK)), format!("{seen} {BULK}"));
    server.join().unwrap();
    let (client, server) = (within(place, move || Peer::here(from, 0)), Peer::new(netns, at.ip(), at.port()));
    assert_eq!(client.ask(to, &server, 10, Fragments::ByKernel).ip(), seen);
    client.ask(to, &server, len, Fragments::ByKernel);
    drop(server);
    let refused = within(place, move || UdpSocket::bind((from, 0)).unwrap());
    refused
        .set_read_timeout(WAIT)
        .and_then(|()| refused.connect(to))
        .and_then(|()| refused.send(b"?"))
        .unwrap();
    assert_eq!(refused.recv(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn pods_reach_ports_that_netfilter_publishes() {
    both(|sandbox, p| {
        let Some(node) = bypassing(sandbox, p) else { return };
        let (container, [own, peer]) = (add_second_uplink(p), second(p));
        node.dataplane.sync_uplinks(&both_uplinks()).unwrap();
        let (pod, server) = ((Some(&node.pods[0]), p.pods[0]), (peer, 80).into());
        publish(p, 5432, server);
        check(pod, (p.node, 5432).into(), (&container, server), own);
        // FORWARD would refuse this one.
        check(pod, server, (&container, server), own);
    });
}

/// With `br_netfilter`, conntrack sees the replies on the bridge's port, before the programs on the bridge undo the SNAT.
#[test]
fn pods_reach_published_ports_behind_a_bridge() {
    both(|sandbox, p| {
        let Some(node) = bypassing(sandbox, p) else { return };
        if skip::unless(Path::new("/proc/sys/net/bridge").exists(), "the kernel module br_netfilter") {
            return;
        }
        let (container, [own, peer]) = (Netns::new(), second(p));
        wire::netlink(async |h| h.link().add(LinkBridge::new("second").build()).execute().await);
        let (bridge, port) = (wire::index("second"), wire::veth("port", &container));
        let attached = LinkUnspec::new_with_index(port).controller(bridge).build();
        wire::netlink(async |h| h.link().set(attached).execute().await);
        wire::up(bridge);
        wire::address(bridge, own, p.prefix);
        container.run(move || wire::address(wire::index("eth0"), peer, p.prefix));
        node.dataplane.sync_uplinks(&both_uplinks()).unwrap();
        let (pod, server) = ((Some(&node.pods[0]), p.pods[0]), (peer, 80).into());
        publish(p, 5432, server);
        // The bridge reassembles fragments, and only IPv4 packets are fragmented again (docs/networking.md).
        let len = if own.is_ipv4() { 4000 } else { 1200 };
        check_datagrams_of(len, pod, (p.node, 5432).into(), (&container, server), own);
        check_datagrams_of(1200, pod, server, (&container, server), own);
    });
}

#[test]
fn pods_answer_connections_that_netfilter_has_translated() {
    both(|sandbox, p| {
        let Some(node) = bypassing(sandbox, p) else { return };
        wire::route(wire::index("uplink"), p.any, 0, Some(p.world));
        far_pod(&node, p);
        // The source that Istio gives to probes.
        let probe = if p.bits == 32 { "169.254.7.127" } else { "fd16:9254:7127:1337:ffff:ffff:ffff:ffff" };
        iptables(
            p,
            &format!("-t nat -A POSTROUTING -m owner --socket-exists -d {} -j SNAT --to {probe}", p.pods[0]),
        );
        let server = (p.pods[0], 80).into();
        check((None, p.node), server, (&node.pods[0], server), probe.parse().unwrap());

        publish(p, 8080, server);
        let outside = (Some(&node.world), p.world);
        check(outside, (p.node, 8080).into(), (&node.pods[0], server), p.world);
        // The same socket of a node also reaches the pod's own address, past FORWARD.
        node.dataplane.sync_nodes(&[p.world].into()).unwrap();
        let (client, pod) = (Peer::new(&node.world, p.world, 0), Peer::new(&node.pods[0], p.pods[0], 80));
        for to in [(p.node, 8080).into(), server, (p.node, 8080).into()] {
            client.ask(to, &pod, 10, Fragments::ByKernel);
        }
    });
}

#[test]
fn fragments_that_exceed_the_mtu_of_pods_reach_them() {
    both(|sandbox, p| {
        // With IPv6, the sender is told the MTU.
        let Some(node) = bypassing(sandbox, p).filter(|_| p.node.is_ipv4()) else { return };
        connect_by_tunnel(&node, p);
        let lower = |name| LinkUnspec::new_with_index(name).mtu(1450).build();
        wire::netlink(async |h| h.link().set(lower(node.veths[0])).execute().await);
        node.pods[0].run(move || {
            let link = lower(wire::index("eth0"));
            wire::netlink(async |h| h.link().set(link).execute().await);
        });
        for (pod, place) in [(p.pods[0], &node.pods[0]), (p.far_pod, &node.world)] {
            node.dataplane.sync_services(&service(p, Protocol::Udp, &[pod])).unwrap();
            let (client, server) = (Peer::new(&node.world, p.world, 0), Peer::new(place, pod, 8080));
            client.ask((p.node, NODE_PORT).into(), &server, 4000, Fragments::ByKernel);
        }
    });
}

#[test]
fn forward_rules_decide_about_strangers_that_address_a_pod() {
    both(|sandbox, p| {
        let Some(node) = bypassing(sandbox, p) else { return };
        far_pod(&node, p);
        let (there, [_, peer]) = (add_second_uplink(p), second(p));
        node.dataplane.sync_uplinks(&both_uplinks()).unwrap();
        there.run(move || wire::route(wire::index("eth0"), p.any, 0, Some(second(p)[0])));
        let server = SocketAddr::from((p.pods[0], 80));
        let listeners =
            [(&node.pods[0], server), (&node.world, (p.far_pod, 80).into())].map(|(place, at)| {
                let listener = place.run(move || TcpListener::bind(at).unwrap());
                let refused = there.run(move || TcpStream::connect_timeout(&at, WAIT.unwrap()));
                assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused, "{at}");
                listener
            });
        drop(listeners);
        let reach = || check((Some(&there), peer), server, (&node.pods[0], server), peer);

        node.dataplane.sync_nodes(&[peer].into()).unwrap();
        reach();
        node.dataplane.sync_nodes(&[].into()).unwrap();
        node.dataplane.sync_no_snat(&[skep_dataplane::Network { addr: peer, prefix: p.bits }]).unwrap();
        reach();
        node.dataplane.sync_no_snat(&[]).unwrap();
        // The rules of ufw, with one that the administrator has added.
        iptables(p, &format!("-I FORWARD -s {peer} -m conntrack --ctstate NEW -j ACCEPT"));
        iptables(p, "-I FORWARD -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT");
        reach();
    });
}

/// Passes packets from one such interface to another, until the first one is deleted.
fn relay(from: &File, to: &File) -> std::thread::JoinHandle<()> {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    std::thread::spawn(move || {
        let mut packet = [0; 2000];
        while let Ok(len) = from.read(&mut packet) {
            let _ = to.write(&packet[..len]);
        }
    })
}

#[test]
fn uplinks_without_ethernet_headers_bypass_forward_in_both_directions() {
    both(|sandbox, p| {
        let Some(node) = bypassing(sandbox, p) else { return };
        far_pod(&node, p);
        let (there, [own, peer]) = (Netns::new(), second(p));
        let ends =
            [wire::tun("second", own, p.prefix), there.run(move || wire::tun("second", peer, p.prefix))];
        let relays = [relay(&ends[0], &ends[1]), relay(&ends[1], &ends[0])];
        if let IpAddr::V4(own) = own {
            assert_eq!([own, Ipv4Addr::LOCALHOST].map(interface_of), [Some("second".to_owned()), None]);
        }
        let mut uplinks = both_uplinks();
        uplinks.all[1].ethernet = false;
        node.dataplane.sync_uplinks(&uplinks).unwrap();
        node.dataplane.sync_addresses().unwrap();
        let server = (peer, 443).into();
        check((Some(&node.pods[0]), p.pods[0]), server, (&there, server), own);
        for (pod, place, seen) in [(p.pods[0], &node.pods[0], peer), (p.far_pod, &node.world, p.node)] {
            let services = [Protocol::Tcp, Protocol::Udp]
                .map(|protocol| service(p, protocol, &[pod]).services.remove(0));
            let ports = services.iter().flat_map(|service| service.ports.clone()).collect();
            let service = skep_dataplane::ServiceSpec { ports, ..(*services[0]).clone() };
            node.dataplane.sync_services(&[service].into_iter().collect()).unwrap();
            check((Some(&there), peer), (own, NODE_PORT).into(), (place, (pod, 8080).into()), seen);
            forget_datagrams(sandbox);
            let server = Peer::new(place, pod, 8080);
            Peer::new(&there, peer, 0).ask_in_any_order((own, NODE_PORT).into(), &server);
        }
        let delete = || wire::netlink(async |h| h.link().del(wire::index("second")).execute().await);
        delete();
        there.run(delete);
        relays.into_iter().for_each(|relay| relay.join().unwrap());
    });
}
