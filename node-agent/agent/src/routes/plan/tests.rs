use super::*;
use serde_json::json;

fn net(text: &str) -> IpNet {
    parse_subnet(text).unwrap()
}

fn node(name: &str, ip: &str, pods: &str) -> NodeView {
    NodeView::of(&json!({
        "metadata": {"name": name},
        "spec": {"podCIDR": pods, "podCIDRs": [pods, "fd09::/64"]},
        "status": {"addresses": [
            {"type": "Hostname", "address": name},
            {"type": "InternalIP", "address": "fd01::1"},
            {"type": "ExternalIP", "address": "198.51.100.1"},
            {"type": "InternalIP", "address": ip},
            {"type": "InternalIP", "address": "192.0.2.99"},
        ]},
    }))
}

fn here() -> Vec<LocalAddress> {
    let local = |link, ip: &str, prefix| LocalAddress {
        link,
        ip: ip.parse().unwrap(),
        prefix,
        is_shared: link != 6,
        is_tailscale: false,
        mtu: if link == 6 { 1420 } else { 9000 },
    };
    vec![
        local(1, "127.0.0.1", 8),
        local(2, "10.0.0.1", 24),
        local(2, "fd00:9::1", 64),
        local(3, "172.16.0.1", 12),
        local(4, "172.16.5.1", 24),
        local(5, "10.244.9.9", 32),
        // WireGuard.
        local(6, "10.8.0.1", 24),
    ]
}

fn through(gateway: &str, link: u32) -> NextHop {
    NextHop::Node { gateway: gateway.parse().unwrap(), link }
}

fn tunnel(node: &str) -> NextHop {
    NextHop::Tunnel { node: node.parse().unwrap(), from: None }
}

fn settings(cluster: &[&str]) -> Settings {
    Settings {
        cluster: cluster.iter().map(|range| net(range)).collect(),
        tunnel: TunnelMode::Auto,
        is_encrypted: false,
        tunnel_port: 4789,
        senders: Some(TunnelSenders::Any),
        vpn: None,
        mtu: None,
    }
}

/// The plan of node a, without the routes for unassigned addresses, which have their own test.
fn plan_of(nodes: &[NodeView]) -> RoutePlan {
    let settings = settings(&["10.244.0.0/16", "fd00:10:244::/56"]);
    let mut found = plan("a", nodes, &here(), &settings);
    for all in settings.cluster {
        found.routes.retain(|net, hop| *net != all || *hop != NextHop::Unassigned);
    }
    found
}

#[test]
fn next_hop_is_in_the_most_specific_network() {
    let nodes = [
        node("c", "172.16.5.3", "10.244.3.0/24"),
        node("a", "10.0.0.1", "10.244.1.0/24"),
        node("b", "10.0.0.2", "10.244.2.0/24"),
        node("d", "172.17.0.4", "10.244.4.0/24"),
    ];
    let found = plan_of(&nodes);
    let expected = BTreeMap::from([
        (net("10.244.1.0/24"), NextHop::Unreachable),
        (net("10.244.2.0/24"), through("10.0.0.2", 2)),
        (net("10.244.3.0/24"), through("172.16.5.3", 4)),
        (net("10.244.4.0/24"), through("172.17.0.4", 3)),
    ]);
    assert_eq!((&found.routes, &found.unreachable), (&expected, &BTreeMap::new()));
    assert_eq!(found.tunnelled(), BTreeSet::new());
}

#[test]
fn of_two_interfaces_in_a_network_the_one_with_the_nodes_address_is_used() {
    let nodes = [node("a", "10.0.0.1", "10.244.1.0/24"), node("b", "10.0.0.2", "10.244.2.0/24")];
    let wifi = LocalAddress {
        link: 7,
        ip: "10.0.0.50".parse().unwrap(),
        prefix: 24,
        is_shared: true,
        is_tailscale: false,
        mtu: 1500,
    };
    for locals in [[here(), vec![wifi]].concat(), [vec![wifi], here()].concat()] {
        let found = plan("a", &nodes, &locals, &settings(&["10.244.0.0/16"]));
        assert_eq!(found.routes[&net("10.244.2.0/24")], through("10.0.0.2", 2));
    }
}

#[test]
fn next_hops_have_the_same_address_family() {
    let dual = |name: &str, ips: &[&str], pods: &[&str]| {
        let addresses = ips.iter().map(|ip| json!({"type": "InternalIP", "address": ip}));
        NodeView::of(&json!({
            "metadata": {"name": name}, "spec": {"podCIDR": pods[0], "podCIDRs": pods},
            "status": {"addresses": addresses.collect::<Vec<_>>()},
        }))
    };
    let nodes = [
        dual("a", &["10.0.0.1", "fd00:9::1"], &["10.244.1.0/24", "fd00:10:244:1::/64"]),
        dual("b", &["10.0.0.2", "fd00:9::2"], &["10.244.2.0/24", "fd00:10:244:2::/64"]),
        dual("c", &["10.0.0.3"], &["10.244.3.0/24", "fd00:10:244:3::/64"]),
    ];
    let found = plan_of(&nodes);
    let expected = BTreeMap::from([
        (net("10.244.1.0/24"), NextHop::Unreachable),
        (net("10.244.2.0/24"), through("10.0.0.2", 2)),
        (net("10.244.3.0/24"), through("10.0.0.3", 2)),
        (net("fd00:10:244:1::/64"), NextHop::Unreachable),
        (net("fd00:10:244:2::/64"), through("fd00:9::2", 2)),
        // Node c has no IPv6 address.
        (net("fd00:10:244:3::/64"), tunnel("10.0.0.3")),
    ]);
    assert_eq!((found.routes, found.unreachable), (expected, BTreeMap::new()));
    let own = OwnNode {
        vpn: None,
        ip: Some("10.0.0.1".parse().unwrap()),
        ranges: vec![net("10.244.1.0/24"), net("fd00:10:244:1::/64")],
    };
    assert_eq!(found.own, own);
}

#[test]
fn unreachable_node_is_reported_without_a_route() {
    for (ip, why) in [
        ("10.0.0.1", "its InternalIP is also assigned to this node"),
        ("10.244.9.8", "its InternalIP is in the pod CIDR range of the cluster"),
    ] {
        let found = plan_of(&[node("b", ip, "10.244.2.0/24")]);
        assert_eq!(found.unreachable, BTreeMap::from([("b".to_owned(), why)]), "{ip}");
        assert_eq!(found.routes, BTreeMap::new(), "{ip}");
    }
    let without = NodeView::of(&json!({"metadata": {"name": "b"}, "spec": {"podCIDR": "10.244.2.0/24"}}));
    assert_eq!(plan_of(&[without]).unreachable["b"], "it has no IPv4 address of type InternalIP");
    let elsewhere = plan_of(&[node("b", "192.168.7.7", "10.244.2.0/24")]);
    assert_eq!(elsewhere.routes, BTreeMap::from([(net("10.244.2.0/24"), tunnel("192.168.7.7"))]));
    assert_eq!(elsewhere.tunnelled(), BTreeSet::from(["192.168.7.7".parse().unwrap()]));
    let no_pods = NodeView::of(&json!({"metadata": {"name": "b"}}));
    assert_eq!(plan_of(&[no_pods]), RoutePlan::default(), "no pod CIDR");
}

#[test]
fn invalid_and_overlapping_pod_cidrs_get_no_route() {
    for pods in ["0.0.0.0/0", "10.0.0.0/24", "10.244.0.0/15", "10.96.0.0/16"] {
        let found = plan_of(&[node("b", "10.0.0.2", pods)]);
        assert_eq!(found.routes, BTreeMap::new(), "{pods}");
        assert_eq!(found.unreachable, BTreeMap::from([("b".to_owned(), OUTSIDE)]), "{pods}");
    }
    let found = plan_of(&[node("a", "10.0.0.1", "10.244.1.0/24"), node("0", "10.0.0.2", "10.244.0.0/16")]);
    assert_eq!(
        found.routes,
        BTreeMap::from([(net("10.244.1.0/24"), NextHop::Unreachable)]),
        "own routes have precedence"
    );
    let both = [node("c", "10.0.0.3", "10.244.2.0/24"), node("b", "10.0.0.2", "10.244.2.0/24")];
    assert_eq!(plan_of(&both).routes, BTreeMap::from([(net("10.244.2.0/24"), through("10.0.0.2", 2))]));
    assert_eq!(plan_of(&both).unreachable["c"], "its pod CIDR overlaps with that of another node");
}

#[test]
fn the_oldest_node_keeps_its_pod_cidr() {
    let since = |year: u32, node: NodeView| NodeView {
        created: NodeView::of(&json!({"metadata": {"creationTimestamp": format!("{year}-01-01T00:00:00Z")}}))
            .created,
        ..node
    };
    let old = since(2025, node("m", "10.0.0.2", "10.244.2.0/24"));
    for name in ["b", "z"] {
        for pods in ["10.244.2.0/24", "10.244.2.128/25", "10.244.0.0/20"] {
            let new = since(2026, node(name, "10.0.0.3", pods));
            let found = plan_of(&[new.clone(), old.clone()]);
            assert_eq!(found.routes, BTreeMap::from([(net("10.244.2.0/24"), through("10.0.0.2", 2))]));
            assert_eq!(found.unreachable[name], "its pod CIDR overlaps with that of another node");
            let without_address = NodeView { ips: Vec::new(), ..old.clone() };
            assert_eq!(plan_of(&[new, without_address]).routes, BTreeMap::new(), "{name} {pods}");
        }
    }
}

#[test]
fn changes_contain_only_differences() {
    let b = through("10.0.0.2", 2);
    let present = BTreeMap::from([
        (net("10.244.1.0/24"), Some(NextHop::Unreachable)),
        (net("10.244.2.0/24"), Some(through("10.0.0.9", 2))),
        (net("10.244.3.0/24"), None),
        (net("10.244.4.0/24"), Some(b)),
    ]);
    let wanted = BTreeMap::from([
        (net("10.244.1.0/24"), NextHop::Unreachable),
        (net("10.244.2.0/24"), b),
        (net("10.244.3.0/24"), b),
        (net("10.244.5.0/24"), b),
    ]);
    let expected = [
        Change::Replace(net("10.244.2.0/24"), b),
        Change::Replace(net("10.244.3.0/24"), b),
        Change::Add(net("10.244.5.0/24"), b),
        Change::Remove(net("10.244.4.0/24")),
    ];
    assert_eq!(changes(&present, &wanted), expected);
    let after = wanted.iter().map(|(net, way)| (*net, Some(*way))).collect();
    assert_eq!(changes(&after, &wanted), []);
}

#[test]
fn unassigned_range_is_unreachable_unless_it_contains_nodes() {
    let (settings, cluster) = (settings(&["10.0.0.0/8"]), [net("10.0.0.0/8")]);
    let unreachable = plan("a", &[node("b", "192.168.7.7", "10.244.2.0/24")], &here(), &settings);
    assert_eq!(unreachable.routes[&cluster[0]], NextHop::Unassigned);
    let amid = plan("a", &[node("b", "10.0.0.2", "10.244.2.0/24")], &here(), &settings);
    assert_eq!(amid.routes.keys().collect::<Vec<_>>(), [&net("10.244.2.0/24")]);
    // A cluster of one node, whose pod CIDR is the whole range.
    let alone = plan("a", &[node("a", "192.168.7.7", "10.0.0.0/8")], &here(), &settings);
    assert_eq!(alone.routes, BTreeMap::from([(cluster[0], NextHop::Unreachable)]));
    let present = BTreeMap::from([(cluster[0], Some(NextHop::Unassigned))]);
    let expected = [Change::Remove(cluster[0]), Change::Add(cluster[0], NextHop::Unreachable)];
    assert_eq!(changes(&present, &alone.routes), expected);
}

#[test]
fn tunnel_is_used_on_point_to_point_links() {
    let found = plan_of(&[node("b", "10.8.0.2", "10.244.2.0/24"), node("c", "192.168.7.7", "10.244.3.0/24")]);
    assert_eq!(found.routes[&net("10.244.2.0/24")], tunnel("10.8.0.2"));
    let settings = settings(&["10.244.0.0/16"]);
    assert_eq!(found.path_mtu(&here(), 1500, &settings), 1420, "the smallest MTU");
    assert_eq!(found.path_mtu(&here(), 1400, &settings), 1400);
    let narrow = Settings { mtu: Some(1380), ..settings };
    assert_eq!(found.path_mtu(&here(), 1500, &narrow), 1380);
}

#[test]
fn tunnel_fits_a_vpn_with_a_route_for_each_node() {
    let vpn = LocalAddress {
        link: 7,
        ip: "100.64.0.1".parse().unwrap(),
        prefix: 32,
        is_shared: false,
        is_tailscale: true,
        mtu: 1280,
    };
    let (locals, settings) = ([here(), vec![vpn]].concat(), settings(&["10.244.0.0/16"]));
    let nodes = [node("a", "100.64.0.1", "10.244.1.0/24"), node("b", "100.64.0.2", "10.244.2.0/24")];
    let found = plan("a", &nodes, &locals, &settings);
    let hop = NextHop::Tunnel { node: [100, 64, 0, 2].into(), from: Some([100, 64, 0, 1].into()) };
    assert_eq!(found.routes[&net("10.244.2.0/24")], hop);
    assert_eq!(found.path_mtu(&locals, 1500, &settings), 1280);
    let settings = Settings { vpn: found.own.vpn, ..settings };
    assert_eq!(plan("a", &nodes, &here(), &settings), found, "the VPN is down");
    assert_eq!(found.path_mtu(&here(), 1500, &settings), 1280);
}

#[test]
fn tunnel_sends_from_the_address_that_other_nodes_know() {
    let settings = Settings { senders: None, ..settings(&["10.244.0.0/16"]) };
    // With one-to-one NAT, no interface has the address.
    for (own, from) in [("10.0.0.1", Some([10, 0, 0, 1].into())), ("203.0.113.1", None)] {
        let nodes = [node("a", own, "10.244.1.0/24"), node("b", "192.168.7.7", "10.244.2.0/24")];
        let hop = plan("a", &nodes, &here(), &settings).routes[&net("10.244.2.0/24")];
        assert_eq!(hop, NextHop::Tunnel { node: [192, 168, 7, 7].into(), from });
    }
}

#[test]
fn tunnel_can_be_forced() {
    let always = Settings { tunnel: TunnelMode::Always, ..settings(&["10.244.0.0/16"]) };
    let nodes = [node("a", "10.0.0.1", "10.244.1.0/24"), node("b", "10.0.0.2", "10.244.2.0/24")];
    let found = plan("a", &nodes, &here(), &always);
    assert_eq!(found.routes[&net("10.244.1.0/24")], NextHop::Unreachable);
    assert_eq!(found.routes[&net("10.244.2.0/24")], tunnel("10.0.0.2"));
}

#[test]
fn peers_are_the_other_nodes_with_a_port() {
    let with_port = |name: &str, ip: &str, pods: &str| NodeView { port: Some(10250), ..node(name, ip, pods) };
    let nodes = [
        with_port("a", "10.0.0.1", "10.244.1.0/24"),
        with_port("b", "10.0.0.2", "10.244.2.0/24"),
        with_port("c", "192.168.7.7", "10.244.3.0/24"),
        node("d", "10.0.0.4", "10.244.4.0/24"),
    ];
    let peer = |name: &str, node: &str, pods: &str, is_tunnelled| Peer {
        name: name.into(),
        node: node.parse().unwrap(),
        pods: net(pods),
        port: 10250,
        path: if is_tunnelled { Path::Vxlan } else { Path::Direct },
    };
    let expected =
        [peer("b", "10.0.0.2", "10.244.2.0/24", false), peer("c", "192.168.7.7", "10.244.3.0/24", true)];
    assert_eq!(plan_of(&nodes).peers, expected);
}

#[test]
fn overlaps_are_found_among_the_neighbours() {
    let (mut routes, mut random) = (BTreeSet::new(), skep_testing::Random::new(7));
    for _ in 0..20_000 {
        let ip = IpAddr::from([10, 0, 0, random.number() as u8]);
        let range = subnet(ip, 24 + random.below(9_u8)).unwrap();
        let expected = routes.iter().any(|taken: &IpNet| taken.contains(&range) || range.contains(taken));
        assert_eq!(overlaps(&routes, &range), expected, "{range:?} {routes:?}");
        if !expected {
            routes.insert(range);
        } else if routes.len() > 20 || random.one_in(100) {
            // Also by chance, since a few large ranges can leave no room for others.
            routes.clear();
        }
    }
}

/// Node a, b in its network with a key, and c in another network without one.
fn mixed() -> [NodeView; 3] {
    let mut b =
        NodeView { key: Some(Key([2; 32])), port: Some(10250), ..node("b", "10.0.0.2", "10.244.2.0/24") };
    b.pods[1] = net("fd00:2::/64");
    let c = NodeView { port: Some(10250), ..node("c", "10.8.0.3", "10.244.3.0/24") };
    [node("a", "10.0.0.1", "10.244.1.0/24"), b, c]
}

#[test]
fn encrypting_node_has_no_plain_route_even_to_a_node_without_key() {
    for tunnel in [TunnelMode::Auto, TunnelMode::Always, TunnelMode::Never] {
        let settings = Settings { is_encrypted: true, tunnel, ..settings(&["10.244.0.0/16", "fd00::/16"]) };
        let found = plan("a", &mixed(), &here(), &settings);
        for range in ["10.244.2.0/24", "fd00:2::/64", "10.244.3.0/24"] {
            assert_eq!(found.routes[&net(range)], NextHop::Encrypted, "{range}");
        }
        assert_eq!(found.routes[&net("10.244.0.0/16")], NextHop::Unassigned);
        assert_eq!(found.encrypted[0].ranges, ["10.244.2.0/24", "fd00:2::/64", "10.0.0.2/32"].map(net));
        assert_eq!(
            found.peers.iter().map(|peer| (&*peer.name, peer.path)).collect::<Vec<_>>(),
            [("b", Path::Wireguard)]
        );
        assert_eq!(found.unreachable, BTreeMap::from([("c".to_owned(), NO_KEY)]));
        assert_eq!(found.path_mtu(&here(), 1500, &settings), 1420);
    }
}

#[test]
fn addresses_of_nodes_are_encrypted_unless_their_version_cannot_answer() {
    let settings = Settings { is_encrypted: true, ..settings(&["10.244.0.0/16", "fd00::/16"]) };
    let [a, b, mut c] = mixed().map(|node| NodeView { ips: node.ips[1..2].to_vec(), ..node });
    // The addresses of two other nodes, and that of a pod.
    c.ips.extend(["10.0.0.1", "10.0.0.2", "10.244.2.9"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    for (encrypts_only_pods, expected) in [(false, "10.0.0.1 10.0.0.2 10.8.0.3"), (true, "10.0.0.1 10.8.0.3")]
    {
        let nodes = [a.clone(), NodeView { encrypts_only_pods, ..b.clone() }, c.clone()];
        let found = plan("a", &nodes, &here(), &settings);
        assert_eq!(
            Vec::from_iter(found.encrypted_addresses.iter().map(IpAddr::to_string)).join(" "),
            expected
        );
        assert_eq!(found.encrypted[1].ranges, ["10.244.3.0/24", "10.8.0.3/32"].map(net));
    }
}

#[test]
fn node_without_encryption_names_those_with_it() {
    let found = plan("a", &mixed(), &here(), &settings(&["10.244.0.0/16"]));
    assert_eq!(found.unreachable, BTreeMap::from([("b".to_owned(), HAS_KEY)]));
    assert_eq!(found.encrypted, []);
}

#[test]
fn without_the_tunnel_the_routes_of_the_host_lead_to_other_networks() {
    let never = Settings { tunnel: TunnelMode::Never, ..settings(&["10.244.0.0/16"]) };
    let found = plan("a", &mixed(), &here(), &never);
    let expected =
        [(net("10.244.1.0/24"), NextHop::Unreachable), (net("10.244.2.0/24"), through("10.0.0.2", 2))];
    assert_eq!(found.routes, BTreeMap::from(expected));
    assert_eq!((&*found.peers[0].name, found.peers[0].path), ("c", Path::Direct));
    let near = plan("a", &mixed()[..2], &here(), &never);
    assert_eq!(near.routes[&net("10.244.0.0/16")], NextHop::Unassigned);
}
