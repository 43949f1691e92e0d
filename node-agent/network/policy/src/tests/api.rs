//! What the API's documentation says of NetworkPolicies, and what updates consist of.

use std::net::IpAddr;
use std::slice::from_ref;
use std::sync::Arc;

use serde_json::{Value, json};
use skep_abi::policy::{pod_flags, rule_set};
use skep_abi::proto::{ICMP, SCTP, TCP, UDP};

use super::{Network, labels, port};
use crate::{LocalPod, Pod, Server};

/// A network with a policy in namespace `x`.
fn with(pods: &[&str], spec: Value) -> Network {
    let mut network = Network::new(pods);
    assert_eq!(network.apply(&[("x", spec)]).problems, [""; 0]);
    network
}

#[test]
fn policy_types_follow_from_the_rules() {
    let directions = |spec: Value| {
        let network = with(&["x/a"], spec);
        (!network.accepts("x/a", "192.0.2.1", TCP, 80), !network.reaches("x/a", "192.0.2.1", TCP, 80))
    };
    assert_eq!(directions(json!({})), (true, false));
    assert_eq!(directions(json!({"egress": []})), (true, false));
    let one_port = json!([{"ports": [{"port": 443}]}]);
    assert_eq!(directions(json!({"egress": one_port})), (true, true));
    assert_eq!(directions(json!({"egress": one_port, "policyTypes": ["Egress"]})), (false, true));
    assert_eq!(directions(json!({"egress": one_port, "policyTypes": ["Ingress"]})), (true, false));
}

#[test]
fn absent_pod_selector_selects_the_namespace() {
    let network = with(&["x/a", "x/b", "y/a"], json!({}));
    assert!(!network.accepts("x/a", "192.0.2.1", TCP, 80) && !network.accepts("x/b", "192.0.2.1", TCP, 80));
    assert!(network.accepts("y/a", "192.0.2.1", TCP, 80));
}

#[test]
fn empty_and_absent_lists_match_everything() {
    for rule in [json!({}), json!({"from": [], "ports": []}), json!({"from": null, "ports": null})] {
        let network = with(&["x/a", "y/a"], json!({"ingress": [rule]}));
        assert!(network.connects("y/a", "x/a", SCTP, 9), "{rule}");
        assert!(
            network.accepts("x/a", "192.0.2.1", ICMP, 0) && network.accepts("x/a", "fd12::1", UDP, 7),
            "{rule}"
        );
    }
}

#[test]
fn rules_with_ports_allow_no_other_protocols() {
    let network = with(&["x/a"], json!({"ingress": [{"ports": [{"port": 80}, {"protocol": "UDP"}]}]}));
    let accepts = |proto, port| network.accepts("x/a", "192.0.2.1", proto, port);
    assert!(accepts(TCP, 80) && accepts(UDP, 1) && accepts(UDP, u16::MAX));
    assert!(!accepts(TCP, 81) && !accepts(SCTP, 80) && !accepts(ICMP, 0));
}

#[test]
fn port_ranges_include_both_ends() {
    let range = json!({"port": 8000, "endPort": 8010});
    let network = with(&["x/a"], json!({"ingress": [{"ports": [range, {"port": 8011}]}]}));
    let open = (7990..8020).filter(|port| network.accepts("x/a", "192.0.2.1", TCP, *port));
    assert!(open.eq(8000..=8011));
    let rows = network.tables.verdicts.len();
    assert_eq!(rows, 2, "8000 to 8007 and 8008 to 8011");
}

#[test]
fn named_ports_are_those_of_the_server() {
    let policy = |direction: &str| {
        let rules = json!([{"ports": [{"port": "web"}, {"port": "dns", "protocol": "UDP"}]}]);
        json!({"policyTypes": [if direction == "ingress" { "Ingress" } else { "Egress" }], direction: rules})
    };
    for direction in ["ingress", "egress"] {
        let servers = if direction == "ingress" { ["x/a", "x/b"] } else { ["y/a", "y/b"] };
        let client = if direction == "ingress" { "y/c" } else { "x/c" };
        let mut network = Network::new(&["x/a", "x/b", "x/c", "y/a", "y/b", "y/c"]);
        for (server, number) in servers.into_iter().zip([8080, 9090]) {
            network.set_pod(server, &[], &[port("dns", TCP, 53), port("web", TCP, number)]);
        }
        network.apply(&[("x", policy(direction))]);
        let open = |server, proto, port| network.connects(client, server, proto, port);
        assert!(open(servers[0], TCP, 8080) && open(servers[1], TCP, 9090), "{direction}");
        assert!(
            !open(servers[0], TCP, 9090) && !open(servers[1], TCP, 8080),
            "{direction}: ports of the other"
        );
        assert!(!open(servers[0], UDP, 8080), "{direction}: the protocol differs");
        assert!(
            !open(servers[0], UDP, 53) && !open(servers[0], TCP, 53),
            "{direction}: a TCP port is named UDP"
        );
        assert!(
            !network.reaches("x/a", "192.0.2.1", TCP, 8080) || direction == "ingress",
            "no pod, no names"
        );
    }
}

#[test]
fn named_ports_of_egress_rules_are_limited_to_the_peers() {
    let to = json!([{"podSelector": {"matchLabels": {"pod": "b"}}}]);
    let network = with(
        &["x/a", "x/b", "y/a"],
        json!({"policyTypes": ["Egress"], "egress": [{"to": to, "ports": [{"port": "serve-80-tcp"}]}]}),
    );
    assert!(network.connects("x/a", "x/b", TCP, 80) && !network.connects("x/a", "x/b", TCP, 81));
    assert!(!network.connects("x/a", "y/a", TCP, 80));
}

#[test]
fn selectors_match_pods_only() {
    let everybody = json!([{"namespaceSelector": {}, "podSelector": {}}]);
    let network = with(&["x/a", "y/a"], json!({"ingress": [{"from": everybody}]}));
    assert!(network.connects("y/a", "x/a", TCP, 80));
    assert!(!network.accepts("x/a", "192.0.2.1", TCP, 80));
}

#[test]
fn blocks_match_addresses_outside_and_inside_the_cluster() {
    let blocks = json!([
        {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}}, {"ipBlock": {"cidr": "192.0.2.192/26"}},
        {"ipBlock": {"cidr": "10.244.0.0/31"}}, {"ipBlock": {"cidr": "fd12::/16"}}]);
    let mut network = with(&["x/a", "y/a"], json!({"ingress": [{"from": blocks}]}));
    let accepts = |network: &Network, peer: &str| network.accepts("x/a", peer, TCP, 80);
    for (peer, expected) in [
        ("192.0.2.1", true),
        ("192.0.2.129", false),
        ("192.0.2.200", true),
        ("192.0.3.1", false),
        ("10.244.0.1", true),
        ("10.244.0.2", false),
        ("fd12::1", true),
        ("fd13::1", false),
    ] {
        assert_eq!(accepts(&network, peer), expected, "{peer}");
    }
    let ipv6 = json!({"ingress": [{"from": [{"ipBlock": {"cidr": "::/0"}}]}]});
    network.apply(&[("x", ipv6.clone())]);
    assert!(
        accepts(&network, "fd13::1") && !accepts(&network, "192.0.2.1"),
        "IPv4 addresses are not in IPv6 blocks"
    );
    let ipv4 = json!({"ingress": [{"from": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}]});
    network.apply(&[("x", ipv6), ("x", ipv4)]);
    assert!(accepts(&network, "fd13::1") && accepts(&network, "192.0.2.1"));
}

#[test]
fn unreadable_parts_allow_nothing_and_are_reported() {
    let ingress = json!([
        {"from": [{"ipBlock": {"cidr": "10.0.0.0/33"}}, {"podSelector": {"matchLabels": {"pod": "b"}}}]},
        {"from": [{}]},
        {"ports": [{"port": 70000}, {"port": 81, "endPort": 80}, {"protocol": "ICMP"}]}]);
    let mut network = Network::new(&["x/a", "x/b", "x/c"]);
    let problems = network.apply(&[("x", json!({"ingress": ingress}))]).problems;
    assert_eq!(problems.len(), 5, "{problems:#?}");
    let first =
        "NetworkPolicy x/p0: spec.ingress[0].from[0] allows nothing: \"10.0.0.0/33\" is not a network";
    assert!(problems[0].starts_with(first), "{problems:#?}");
    assert!(network.connects("x/b", "x/a", TCP, 80) && !network.connects("x/c", "x/a", TCP, 80));

    let selector = json!({"matchExpressions": [{"key": "pod", "operator": "Near"}]});
    let update = network.apply(&[("x", json!({"podSelector": selector, "ingress": [{}]}))]);
    assert_eq!((update.isolated, update.problems.len()), (3, 1));
    assert!(!network.connects("x/b", "x/a", TCP, 80), "rules of a policy whose pods are not known open none");
}

#[test]
fn values_of_a_wrong_type_do_not_count_as_missing() {
    for rule in [
        json!({"from": [null]}),
        json!({"from": ["all"]}),
        json!({"from": [{"ipBlock": "10.0.0.0/8", "podSelector": {}}]}),
        json!({"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": [null]}}]}),
        json!({"from": [{"namespaceSelector": {}, "podSelector": 1.5}]}),
        json!({"ports": [{"port": 80.5}]}),
        json!({"ports": [{"port": u64::MAX}]}),
    ] {
        let mut network = Network::new(&["x/a", "x/b"]);
        assert_eq!(network.apply(&[("x", json!({"ingress": [rule]}))]).problems.len(), 1, "{rule}");
        assert!(!network.connects("x/b", "x/a", TCP, 80), "{rule}");
    }
}

#[test]
fn pods_that_are_not_known_are_closed() {
    let mut network = with(&["x/a"], json!({"policyTypes": ["Egress"]}));
    network.cluster.local.push(LocalPod { ifindex: 9, pod: None, any_source: true });
    assert_eq!(network.update().isolated, 1);
    let pod = network.tables.pods[&9];
    assert_eq!(
        (pod.ingress, pod.egress, pod.flags),
        (rule_set::CLOSED, rule_set::CLOSED, pod_flags::ANY_SOURCE)
    );
    let known = network.tables.pods[&1];
    assert!(known.ingress == rule_set::OPEN && known.egress >= rule_set::FIRST && known.flags == 0);
}

/// The DNS server of the node: a process on its port 10053 instead of a pod.
#[test]
fn dns_server_of_the_node_is_a_pod_on_port_53() {
    let node = "192.0.2.10";
    let reaches = |egress: Value| {
        let mut network = Network::new(&["x/a"]);
        network.cluster.namespaces.insert("kube-system".into(), labels(&[("name", "kube-system")]));
        network.cluster.dns = vec![Server { address: node.parse().unwrap(), port: 10053 }];
        network.cluster.pod_ranges = vec![([10, 244, 0, 0].into(), 16), ("fd00::".parse().unwrap(), 64)];
        network.apply(&[("x", json!({"policyTypes": ["Egress"], "egress": egress}))]);
        let reaches = |proto, port| network.reaches("x/a", node, proto, port);
        assert!(!network.reaches("x/a", "192.0.2.11", UDP, 10053), "another node");
        (reaches(UDP, 10053), reaches(TCP, 10053), reaches(TCP, 6443))
    };
    let udp = json!([{"port": 53, "protocol": "UDP"}]);
    let dns = json!([{"namespaceSelector": {"matchLabels": {"name": "kube-system"}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]);
    assert_eq!(reaches(json!([{"to": dns, "ports": udp}])), (true, false, false));
    assert_eq!(reaches(json!([{"to": dns}])), (true, true, false), "the node has other ports");
    assert_eq!(reaches(json!([{"to": dns, "ports": [{"port": "dns-tcp"}]}])), (false, true, false));
    assert_eq!(reaches(json!([{"ports": udp}])), (true, false, false));
    assert_eq!(reaches(json!([{"to": [{"ipBlock": {"cidr": "192.0.2.10/32"}}]}])), (true, true, true));
    assert_eq!(reaches(json!([{"to": [{"podSelector": {}}]}])), (false, false, false));
    assert_eq!(reaches(json!([])), (false, false, false));
    let block = |cidr: &str, except: &[&str]| {
        reaches(json!([{"to": [{"ipBlock": {"cidr": cidr, "except": except}}]}]))
    };
    assert_eq!(block("10.244.0.0/16", &[]), (true, true, false), "a pod would have an address in it");
    assert_eq!(block("10.0.0.0/8", &["10.1.0.0/16"]), (true, true, false));
    assert_eq!(block("192.0.2.10/32", &[]), (true, true, true), "the node's address counts, too");
    for (cidr, except) in [("10.244.0.0/24", &[][..]), ("10.0.0.0/8", &["10.244.1.0/24"]), ("fd00::/64", &[])]
    {
        assert_eq!(block(cidr, except), (false, false, false), "{cidr}");
    }
    let pods = json!([{"ipBlock": {"cidr": "10.244.0.0/16"}}]);
    assert_eq!(reaches(json!([{"to": pods, "ports": udp}])), (true, false, false));
    assert_eq!(reaches(json!([{"to": pods, "ports": [{"port": 10053}]}])), (false, false, false));
}

#[test]
fn policies_are_named_for_the_direction_in_which_they_isolate_the_pod() {
    let mut network = Network::new(&["shop/web"]);
    let everything = json!({"namespaces": {}});
    let deny = json!({"tier": "Admin", "subject": everything, "ingress": [{"action": "Deny", "from": [everything]}]});
    network.cluster.cluster_policies = vec![super::cluster_policy("all", &deny)];
    let update = network.apply(&[
        ("other", json!({})),
        ("shop", json!({"podSelector": {"matchLabels": {"pod": "db"}}})),
        ("shop", json!({})),
        ("shop", json!({"policyTypes": ["Egress"]})),
    ]);
    let names = update.policies[&1].each_ref().map(|all| all.iter().map(|one| one.key()).collect::<Vec<_>>());
    assert_eq!(names, [vec!["shop/p2", "all"], vec!["shop/p3"]]);
}

#[test]
fn updates_without_effect_have_no_steps() {
    let mut network = Network::new(&["x/a", "y/a"]);
    let deny = ("x", json!({}));
    assert_eq!(network.update().steps.len(), 1, "the pods are new");
    assert_eq!(network.apply(from_ref(&deny)).steps.len(), 1);
    assert_eq!(network.update().steps.len(), 0);
    assert_eq!(network.apply(&[deny]).steps.len(), 0, "an equal policy");
    network.set_pod("y/a", &[("pod", "a"), ("tier", "back")], &[]);
    assert_eq!(network.update().steps.len(), 0, "no rule distinguishes the label");
    assert_eq!(network.apply(&[]).steps.len(), 1);
}

#[test]
fn a_restarted_agent_changes_what_it_finds_in_steps() {
    let from = |names: &[&str]| {
        let selector = json!({"matchExpressions": [{"key": "pod", "operator": "In", "values": names}]});
        ("x", json!({"ingress": [{"from": [{"podSelector": selector}]}]}))
    };
    let mut network = Network::new(&["x/a", "x/b", "x/c"]);
    network.apply(&[from(&["b"])]);
    network.restart();
    assert_eq!(network.update().steps, []);
    // The policy changes while no agent runs. The pod `b` is in another class then, but allowed before and after.
    network.restart();
    let update = network.apply(&[from(&["b", "c"])]);
    assert!(update.steps.len() > 1 && network.connects("x/b", "x/a", TCP, 80));
    assert!(network.connects("x/c", "x/a", TCP, 80) && !network.connects("x/a", "x/b", TCP, 80));
}

/// An agent that was upgraded must find what it would write.
#[test]
fn numbers_are_the_same_in_all_processes_and_versions() {
    let mut network = Network::new(&["web/a", "web/b"]);
    network.set_pod("web/b", &[("app", "db")], &[]);
    let from = json!([{"podSelector": {"matchLabels": {"app": "db"}}}]);
    let rule = json!({"from": from, "ports": [{"port": 80}]});
    let spec = json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [rule]});
    network.apply(&[("web", spec)]);
    assert_eq!(network.tables.pods[&1].ingress, 0xe54d_a6ee_157e_181c);
    let classes: Vec<u64> = network.tables.classes.values().copied().collect();
    assert_eq!(classes, [0x122d_8104_d656_69f9; 2], "one for each IP version");
}

#[test]
fn pods_with_equal_rules_share_them() {
    let rule = |port: u16, names: [&str; 2]| {
        let selector = json!({"matchExpressions": [{"key": "pod", "operator": "In", "values": names}]});
        json!({"from": [{"podSelector": selector}], "ports": [{"port": port}]})
    };
    let policy = |pod: &str, rules: &[Value]| {
        ("x", json!({"podSelector": {"matchLabels": {"pod": pod}}, "ingress": rules}))
    };
    let mut network = Network::new(&["x/a", "x/b", "y/a"]);
    network.apply(&[
        policy("a", &[rule(80, ["a", "b"]), rule(81, ["a", "b"])]),
        policy("b", &[rule(81, ["b", "a"])]),
        policy("b", &[rule(80, ["b", "a"])]),
    ]);
    let pods = &network.tables.pods;
    assert_eq!(pods[&1], pods[&2]);
    assert_eq!(network.tables.verdicts.len(), 1, "ports 80 and 81 are one range");
}

#[test]
fn tables_grow_with_what_rules_distinguish() {
    let from = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "web"}}}]);
    let mut network = with(&["x/a"], json!({"ingress": [{"from": from}]}));
    for (index, app) in (0..2000_u16).zip(["web", "db"].into_iter().cycle()) {
        // Not shared, and each with a label of its own.
        let labels = labels(&[("app", app), ("index", index.to_string().as_str())]);
        let pod = Arc::new(Pod { namespace: "y".into(), labels, ports: [].into() });
        let [high, low] = index.to_be_bytes();
        network.cluster.addresses.insert(IpAddr::from([10, 1, high, low]), pod);
    }
    // Of policies for pods on other nodes, nothing is needed.
    let elsewhere = json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "db"}}}]}]});
    let policies = network.cluster.policies.clone();
    network.cluster.policies.push(super::network_policy("y", "elsewhere", &elsewhere));
    network.tables = network.compiler.update(&network.cluster).steps.pop().unwrap();
    assert_eq!((network.tables.classes.len(), network.tables.verdicts.len()), (1000, 1));
    network.cluster.policies = policies;
    assert_eq!(network.compiler.update(&network.cluster).steps, []);
}
