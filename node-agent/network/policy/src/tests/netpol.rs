//! The cases of upstream's end-to-end tests (`test/e2e/network/netpol`). As there, a pod's connections to itself are ignored.

use std::net::IpAddr;
use std::slice::from_ref;

use serde_json::{Value, json};
use skep_abi::proto::{SCTP, TCP, UDP};

use super::{Network, server_ports};

/// From, to, and whether the connection is allowed; the last one that matches applies. `*` stands for all pods, `x/*` for those of a
/// namespace.
type Exceptions<'a> = &'a [(&'a str, &'a str, bool)];

/// All pods connect to each other, with exceptions.
fn check(network: &Network, name: &str, proto: u8, port: u16, exceptions: Exceptions<'_>) {
    let matches = |pattern: &str, pod: &str| match pattern.strip_suffix('*') {
        Some(start) => pod.starts_with(start),
        None => pod == pattern,
    };
    for from in &network.pods {
        for to in network.pods.iter().filter(|to| *to != from) {
            let exception = exceptions.iter().rfind(|(a, b, _)| matches(a, from) && matches(b, to));
            let expected = exception.is_none_or(|(_, _, is_allowed)| *is_allowed);
            let connects = network.connects(from, to, proto, port);
            assert_eq!(connects, expected, "{name}: {from} to {to}, port {port} of protocol {proto}");
        }
    }
}

/// Tests policies, given by namespace, with connections to one port.
fn case(
    name: &str,
    pods: &[&str],
    policies: &[(&str, Value)],
    (proto, port): (u8, u16),
    exceptions: Exceptions<'_>,
) {
    let mut network = Network::new(pods);
    assert_eq!(network.apply(policies).problems, [""; 0], "{name}");
    check(&network, name, proto, port, exceptions);
}

fn ingress(pods: Value, rules: Value) -> Value {
    json!({"podSelector": pods, "policyTypes": ["Ingress"], "ingress": rules})
}

fn egress(pods: Value, rules: Value) -> Value {
    json!({"podSelector": pods, "policyTypes": ["Egress"], "egress": rules})
}

fn pod(name: &str) -> Value {
    json!({"matchLabels": {"pod": name}})
}

fn namespace(name: &str) -> Value {
    json!({"matchLabels": {"kubernetes.io/metadata.name": name}})
}

fn expression(key: &str, operator: &str, values: &[&str]) -> Value {
    json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
}

const NAME: &str = "kubernetes.io/metadata.name";
const WEB: (u8, u16) = (TCP, 80);

#[test]
fn pods_are_isolated_by_default_deny_policies() {
    for (proto, name) in [(TCP, "TCP"), (UDP, "UDP"), (SCTP, "SCTP")] {
        let deny = [("x", ingress(json!({}), json!([])))];
        case(name, &["x/a", "x/b", "y/a", "y/b"], &deny, (proto, 80), &[("*", "x/*", false)]);
    }
    let all = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "ingress": [], "egress": []});
    case(
        "default-deny-all",
        &["x/a", "x/b", "y/a"],
        &[("x", all)],
        WEB,
        &[("*", "x/*", false), ("x/*", "*", false)],
    );
}

#[test]
fn ingress_is_allowed_by_labels_of_pods() {
    let to_a = |from: Value| [("x", ingress(pod("a"), json!([{"from": from}])))];
    case(
        "pods of the same namespace",
        &["x/a", "x/b", "x/c", "y/a"],
        &to_a(json!([{"podSelector": pod("b")}])),
        WEB,
        &[("*", "x/a", false), ("x/b", "x/a", true)],
    );
    case(
        "match expressions",
        &["x/a", "x/b", "y/a"],
        &to_a(json!([{"podSelector": expression("pod", "In", &["b"])}])),
        WEB,
        &[("*", "x/a", false), ("x/b", "x/a", true)],
    );
    case(
        "any of several selectors",
        &["x/a", "x/b", "x/c"],
        &to_a(json!([{"podSelector": pod("b")}, {"podSelector": pod("c")}])),
        WEB,
        &[],
    );
    case(
        "only pods of the own namespace",
        &["x/a", "x/b", "y/a", "z/a"],
        &[("x", ingress(json!({}), json!([{"from": [{"podSelector": {"matchLabels": {}}}]}])))],
        WEB,
        &[("y/*", "x/*", false), ("z/*", "x/*", false)],
    );
}

#[test]
fn ingress_is_allowed_by_labels_of_namespaces() {
    let pods = ["x/a", "x/b", "y/a", "z/a"];
    let others = [("x/*", "x/a", false), ("z/*", "x/a", false)];
    let to_a =
        |selector: Value| [("x", ingress(pod("a"), json!([{"from": [{"namespaceSelector": selector}]}])))];
    case("all namespaces", &pods, &to_a(json!({"matchLabels": {}})), WEB, &[]);
    case("one namespace", &pods, &to_a(namespace("y")), WEB, &others);
    case("match expressions", &pods, &to_a(expression(NAME, "In", &["y"])), WEB, &others);
    let policies = [
        ("x", ingress(json!({}), json!([]))),
        ("x", ingress(pod("a"), json!([{"from": [{"podSelector": {}, "namespaceSelector": {}}]}]))),
    ];
    case("one pod of an isolated namespace", &["x/a", "x/b", "y/a"], &policies, WEB, &[("*", "x/b", false)]);
}

#[test]
fn selectors_of_pods_and_namespaces_are_combined() {
    let to_a = |from: Value| [("x", ingress(pod("a"), json!([{"from": from}])))];
    let not_x = expression(NAME, "NotIn", &["x"]);
    case(
        "either",
        &["x/a", "x/b", "x/c", "y/a"],
        &to_a(json!([{"namespaceSelector": not_x}, {"podSelector": pod("b")}])),
        WEB,
        &[("x/c", "x/a", false)],
    );
    case(
        "both",
        &["x/a", "x/b", "y/a", "y/b", "z/b"],
        &to_a(json!([{"namespaceSelector": not_x, "podSelector": pod("b")}])),
        WEB,
        &[("*", "x/a", false), ("y/b", "x/a", true), ("z/b", "x/a", true)],
    );
    case(
        "both, with several pods",
        &["x/a", "x/b", "y/a", "y/b", "y/c"],
        &to_a(json!([{"namespaceSelector": not_x, "podSelector": expression("pod", "In", &["b", "c"])}])),
        WEB,
        &[("x/*", "x/a", false), ("y/a", "x/a", false)],
    );
    for proto in [TCP, UDP, SCTP] {
        case(
            "one pod of another namespace",
            &["x/a", "x/b", "y/a", "y/b", "z/a"],
            &to_a(json!([{"namespaceSelector": namespace("y"), "podSelector": pod("a")}])),
            (proto, 80),
            &[("*", "x/a", false), ("y/a", "x/a", true)],
        );
    }
}

#[test]
fn ingress_is_allowed_by_port() {
    let pods = ["x/a", "x/b", "y/a", "y/b", "z/a"];
    let others = [("x/*", "x/a", false), ("z/*", "x/a", false)];
    let from_y = |port: Value| {
        let from = json!([{"namespaceSelector": namespace("y")}]);
        ("x", ingress(pod("a"), json!([{"from": from, "ports": [port]}])))
    };
    for (proto, name) in [(TCP, "TCP"), (UDP, "UDP"), (SCTP, "SCTP")] {
        let policy = [from_y(json!({"port": 81, "protocol": name}))];
        case(name, &pods, &policy, (proto, 81), &others);
        case(name, &pods, &policy, (proto, 80), &[("*", "x/a", false)]);
    }
    let stacked = [from_y(json!({"port": 81, "protocol": "TCP"})), from_y(json!({"port": 80}))];
    case("stacked policies", &pods, &stacked, (TCP, 80), &others);
    case("stacked policies", &pods, &stacked, (TCP, 81), &others);
    let named = [from_y(json!({"port": "serve-80-tcp", "protocol": "TCP"}))];
    case("named port", &pods, &named, (TCP, 80), &others);
    case("named port", &pods, &named, (TCP, 81), &[("*", "x/a", false)]);

    let all_pods = |ports: Value| [("x", ingress(json!({}), json!([{"ports": ports}])))];
    let named = all_pods(json!([{"port": "serve-81-tcp"}]));
    case("named port, from everywhere", &["x/a", "x/b", "y/a"], &named, (TCP, 81), &[]);
    case("named port, from everywhere", &["x/a", "x/b", "y/a"], &named, (TCP, 80), &[("*", "x/*", false)]);
}

#[test]
fn protocols_are_distinguished() {
    let to_a = |port: Value| [("x", ingress(pod("a"), json!([{"ports": [port]}])))];
    let denied = [("*", "x/a", false)];
    let any_tcp = to_a(json!({"protocol": "TCP"}));
    case("all ports of TCP", &["x/a", "y/a"], &any_tcp, (TCP, 80), &[]);
    case("all ports of TCP", &["x/a", "y/a"], &any_tcp, (UDP, 80), &denied);
    case(
        "SCTP is not TCP",
        &["x/a", "y/a"],
        &to_a(json!({"port": 81, "protocol": "SCTP"})),
        (TCP, 81),
        &denied,
    );
    case(
        "SCTP isolates",
        &["x/a", "y/a"],
        &to_a(json!({"port": 80, "protocol": "SCTP"})),
        (TCP, 81),
        &denied,
    );
    case(
        "UDP is not TCP",
        &["x/a", "y/a"],
        &to_a(json!({"port": 81, "protocol": "UDP"})),
        (TCP, 81),
        &denied,
    );
}

#[test]
fn egress_is_allowed_by_peer_and_port() {
    let from_a = |rules: Value| [("x", egress(pod("a"), rules))];
    let pods = ["x/a", "x/b", "y/a"];
    case("nothing", &pods, &from_a(json!([])), WEB, &[("x/a", "*", false)]);
    case("nothing", &pods, &[("x", egress(json!({}), json!([])))], WEB, &[("x/*", "*", false)]);
    let named = [("x", egress(json!({}), json!([{"ports": [{"port": "serve-80-tcp"}]}])))];
    case("named port", &["x/a", "y/a"], &named, (TCP, 80), &[]);
    case("named port", &["x/a", "y/a"], &named, (TCP, 81), &[("x/*", "*", false)]);
    let y_a = json!([{"to": [{"namespaceSelector": namespace("y"), "podSelector": pod("a")}]}]);
    case("one pod", &["x/a", "y/a", "y/b"], &from_a(y_a.clone()), WEB, &[("x/a", "y/b", false)]);
    let not_y = json!([{"to": [{"namespaceSelector": expression(NAME, "NotIn", &["y"])}]}]);
    case("other namespaces", &["x/a", "x/b", "y/a", "z/a"], &from_a(not_y), WEB, &[("x/a", "y/*", false)]);

    let from_x_a = json!([{"from": [{"namespaceSelector": namespace("x"), "podSelector": pod("a")}]}]);
    let both_sides = [
        ("x", egress(pod("a"), y_a)),
        ("y", ingress(pod("a"), from_x_a.clone())),
        ("y", ingress(pod("b"), from_x_a)),
    ];
    case(
        "the server allows what the client may not",
        &["x/a", "y/a", "y/b"],
        &both_sides,
        WEB,
        &[("x/a", "*", false), ("*", "y/*", false), ("x/a", "y/a", true)],
    );
}

#[test]
fn ingress_and_egress_are_independent() {
    let policy = json!({"podSelector": pod("a"), "policyTypes": ["Egress", "Ingress"],
        "ingress": [{"from": [{"podSelector": pod("b")}]}], "egress": [{"ports": [{"port": 80}]}]});
    let (pods, policies) = (["x/a", "x/b", "x/c", "y/a"], [("x", policy)]);
    case("port 80", &pods, &policies, (TCP, 80), &[("*", "x/a", false), ("x/b", "x/a", true)]);
    let port_81 = [("*", "x/a", false), ("x/a", "*", false), ("x/b", "x/a", true)];
    case("port 81", &pods, &policies, (TCP, 81), &port_81);

    let open = ("x", egress(pod("a"), json!([{}])));
    case("all egress", &["x/a", "x/b", "y/a"], from_ref(&open), WEB, &[]);
    let closed = ("x", ingress(pod("a"), json!([])));
    case("all egress, no ingress", &["x/a", "x/b", "y/a"], &[open, closed], WEB, &[("*", "x/a", false)]);
}

#[test]
fn blocks_match_addresses_of_pods() {
    // Both families, since the pods have addresses of both.
    let host = |network: &Network, pod: &str| network.addresses(pod).map(|ip| format!("{ip}/{}", bits(ip)));
    let to = |cidrs: [Value; 2]| {
        [("x", egress(pod("a"), json!([{"to": cidrs.map(|cidr| json!({"ipBlock": cidr}))}])))]
    };

    let mut network = Network::new(&["x/a", "y/a", "y/b"]);
    let server = host(&network, "y/b");
    network.apply(&to(server.map(|cidr| json!({"cidr": cidr}))));
    check(&network, "one address", TCP, 80, &[("x/a", "*", false), ("x/a", "y/b", true)]);

    let mut network = Network::new(&["x/a", "x/b", "x/c"]);
    let [ipv4, ipv6] = host(&network, "x/b");
    let except =
        [json!({"cidr": "0.0.0.0/4", "except": [ipv4]}), json!({"cidr": "f000::/4", "except": [ipv6]})];
    network.apply(&to(except));
    check(&network, "exceptions", TCP, 80, &[("x/a", "x/b", false)]);
    network.apply(&to([ipv4, ipv6].map(|cidr| json!({"cidr": cidr}))));
    check(&network, "the former exceptions", TCP, 80, &[("x/a", "*", false), ("x/a", "x/b", true)]);
}

fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

#[test]
fn changed_policies_apply_and_deleted_ones_do_not() {
    let mut network = Network::new(&["x/a", "x/b", "y/a"]);
    network.apply(&[("x", ingress(json!({}), json!([{}])))]);
    check(&network, "allow all", TCP, 80, &[]);
    check(&network, "allow all", TCP, 81, &[]);
    network.apply(&[("x", ingress(json!({}), json!([])))]);
    check(&network, "deny all", TCP, 81, &[("*", "x/*", false)]);
    for (direction, denied) in [("ingress", ("*", "x/*", false)), ("egress", ("x/*", "*", false))] {
        let policy = |rules: Value| {
            ("x", if direction == "ingress" { ingress(json!({}), rules) } else { egress(json!({}), rules) })
        };
        let port_80 = policy(json!([{"ports": [{"port": 80}]}]));
        network.apply(from_ref(&port_80));
        check(&network, direction, TCP, 81, &[denied]);
        network.apply(&[port_80, policy(json!([{}]))]);
        check(&network, direction, TCP, 81, &[]);
    }
    let all = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    assert_eq!(network.apply(&[("x", all)]).isolated, 2);
    check(&network, "deny all", TCP, 80, &[("x/*", "*", false), ("*", "x/*", false)]);
    assert_eq!(network.apply(&[]).isolated, 0);
    check(&network, "no policies", TCP, 80, &[]);
}

#[test]
fn changed_labels_apply() {
    let mut network = Network::new(&["x/a", "y/a"]);
    let updated = json!({"matchLabels": {"ns2": "updated"}});
    network.apply(&[("x", ingress(pod("a"), json!([{"from": [{"namespaceSelector": updated}]}])))]);
    check(&network, "namespace without label", TCP, 80, &[("*", "x/a", false)]);
    network.cluster.namespaces.insert("y".into(), super::labels(&[(NAME, "y"), ("ns2", "updated")]));
    network.update();
    check(&network, "namespace with label", TCP, 80, &[]);

    let mut network = Network::new(&["x/a", "x/b"]);
    let updated = json!({"matchLabels": {"pod": "b", "pod2": "updated"}});
    network.apply(&[("x", ingress(pod("a"), json!([{"from": [{"podSelector": updated}]}])))]);
    check(&network, "client without label", TCP, 80, &[("*", "x/a", false)]);
    network.set_pod("x/b", &[("pod", "b"), ("pod2", "updated")], &server_ports());
    network.update();
    check(&network, "client with label", TCP, 80, &[]);

    let mut network = Network::new(&["x/a", "y/a"]);
    network.apply(&[("x", ingress(json!({"matchLabels": {"target": "isolated"}}), json!([])))]);
    check(&network, "server without label", TCP, 80, &[]);
    network.set_pod("x/a", &[("pod", "a"), ("target", "isolated")], &server_ports());
    network.update();
    check(&network, "server with label", TCP, 80, &[("*", "x/a", false)]);
}
