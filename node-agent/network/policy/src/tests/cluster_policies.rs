//! ClusterNetworkPolicies: tiers, priorities, actions, peers and protocols.

use std::slice::from_ref;
use std::sync::Arc;

use serde_json::{Value, json};
use skep_abi::policy::rule_set;
use skep_abi::proto::{ICMP, SCTP, TCP, UDP};
use skep_object::Object;

use super::{Network, cluster_policy, labels, network_policy};
use crate::{Machine, Server, Update};

const PODS: [&str; 3] = ["x/a", "x/b", "y/a"];

/// A policy for all pods with rules for ingress.
fn ingress(tier: &str, priority: u16, rules: Value) -> Value {
    json!({"tier": tier, "priority": priority, "subject": {"namespaces": {}}, "ingress": rules})
}

fn egress(rules: Value) -> Value {
    json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": rules})
}

/// A rule for ingress from the pods of a namespace.
fn from(action: &str, namespace: &str) -> Value {
    json!({"action": action, "from": [{"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}}]})
}

/// Applies policies, and NetworkPolicies of namespace `x`.
fn apply(network: &mut Network, policies: &[Value], network_policies: &[Value]) -> Update {
    let named = policies.iter().enumerate();
    network.cluster.cluster_policies =
        named.map(|(i, spec)| cluster_policy(&format!("c{i}"), spec)).collect();
    let named = network_policies.iter().enumerate();
    network.cluster.policies = named.map(|(i, spec)| network_policy("x", &format!("n{i}"), spec)).collect();
    network.update()
}

fn with(policies: &[Value], network_policies: &[Value]) -> Network {
    let mut network = Network::new(&PODS);
    assert_eq!(apply(&mut network, policies, network_policies).problems, [""; 0]);
    network
}

#[test]
fn admin_rules_override_network_policies() {
    let (allow_all, deny_all) = (json!({"ingress": [{}]}), json!({}));
    let denied = with(&[ingress("Admin", 5, json!([from("Deny", "y")]))], &[allow_all]);
    assert!(!denied.connects("y/a", "x/a", TCP, 80) && denied.connects("x/b", "x/a", TCP, 80));
    let accepted = with(&[ingress("Admin", 5, json!([from("Accept", "y")]))], &[deny_all]);
    assert!(accepted.connects("y/a", "x/a", TCP, 80) && !accepted.connects("x/b", "x/a", TCP, 80));
}

#[test]
fn policies_isolate_nothing_by_themselves() {
    let network = with(&[ingress("Admin", 5, json!([from("Accept", "y")]))], &[]);
    assert!(network.connects("x/b", "x/a", TCP, 80) && network.accepts("x/a", "192.0.2.1", ICMP, 0));
    let none = with(&[ingress("Admin", 5, json!([]))], &[]);
    assert!(
        none.tables.pods.values().all(|pod| (pod.ingress, pod.egress) == (rule_set::OPEN, rule_set::OPEN))
    );
}

#[test]
fn lower_priorities_and_earlier_rules_decide_first() {
    let (accept, deny) = (from("Accept", "y"), from("Deny", "y"));
    let connects = |policies: &[Value]| with(policies, &[]).connects("y/a", "x/a", TCP, 80);
    let policy = |priority, rules: &[&Value]| ingress("Admin", priority, json!(rules));
    assert!(connects(&[policy(7, &[&deny]), policy(3, &[&accept])]));
    assert!(!connects(&[policy(3, &[&deny]), policy(7, &[&accept])]));
    assert!(connects(&[policy(3, &[&accept, &deny])]) && !connects(&[policy(3, &[&deny, &accept])]));
}

#[test]
fn pass_leaves_the_decision_to_the_next_tier() {
    let admin = ingress("Admin", 1, json!([from("Pass", "y"), from("Deny", "y"), from("Deny", "x")]));
    let open = with(from_ref(&admin), &[]);
    assert!(open.connects("y/a", "x/a", TCP, 80) && !open.connects("x/b", "x/a", TCP, 80));
    assert!(!with(from_ref(&admin), &[json!({})]).connects("y/a", "x/a", TCP, 80), "a NetworkPolicy");
    let baseline = ingress("Baseline", 1, json!([from("Deny", "y")]));
    assert!(!with(&[admin, baseline], &[]).connects("y/a", "x/a", TCP, 80), "a baseline policy");
    let skipped = ingress("Baseline", 1, json!([from("Pass", "y"), from("Deny", "y")]));
    assert!(with(&[skipped], &[]).connects("y/a", "x/a", TCP, 80), "nothing follows the baseline");
}

#[test]
fn baseline_rules_are_for_pods_without_network_policies() {
    let baseline = ingress("Baseline", 1, json!([from("Deny", "y")]));
    let of_a = json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [{}]});
    let network = with(&[baseline], &[of_a]);
    assert!(network.connects("y/a", "x/a", TCP, 80) && !network.connects("y/a", "x/b", TCP, 80));
}

#[test]
fn subjects_are_selected_by_namespace_and_pod() {
    let policy = |subject: Value| {
        let mut policy = ingress("Admin", 1, json!([from("Deny", "y")]));
        policy["subject"] = subject;
        with(&[policy], &[])
    };
    let x = json!({"matchLabels": {"kubernetes.io/metadata.name": "x"}});
    let namespace = policy(json!({"namespaces": x}));
    assert!(!namespace.connects("y/a", "x/a", TCP, 80) && !namespace.connects("y/a", "x/b", TCP, 80));
    let pods = json!({"namespaceSelector": x, "podSelector": {"matchLabels": {"pod": "a"}}});
    let pod = policy(json!({"pods": pods}));
    assert!(!pod.connects("y/a", "x/a", TCP, 80) && pod.connects("y/a", "x/b", TCP, 80));
}

#[test]
fn rules_are_limited_to_their_protocols() {
    let deny = |protocols: Value| {
        let mut rule = from("Deny", "y");
        rule["protocols"] = protocols;
        let network = with(&[ingress("Admin", 1, json!([rule]))], &[]);
        move |proto, port| !network.connects("y/a", "x/a", proto, port)
    };
    let range = deny(json!([{"tcp": {"destinationPort": {"range": {"start": 80, "end": 90}}}}]));
    assert!(range(TCP, 80) && range(TCP, 90) && !range(TCP, 91) && !range(UDP, 80) && !range(ICMP, 0));
    let several = deny(json!([{"udp": {"destinationPort": {"number": 53}}}, {"sctp": {}}]));
    assert!(several(UDP, 53) && !several(UDP, 54) && several(SCTP, 9) && !several(TCP, 53));
    let named = deny(json!([{"destinationNamedPort": "serve-81-udp"}]));
    assert!(named(UDP, 81) && !named(TCP, 81) && !named(UDP, 80));
    let all = deny(Value::Null);
    assert!(all(ICMP, 0) && all(TCP, 1) && all(SCTP, 9));
}

#[test]
fn networks_match_pods_and_other_addresses() {
    let rules = json!([
        {"action": "Accept", "to": [{"networks": ["192.0.2.0/25", "10.244.0.2/32", "fd00::2/128"]}]},
        {"action": "Deny", "to": [{"networks": ["0.0.0.0/0", "::/0"]}]}]);
    let network = with(&[egress(rules)], &[]);
    assert!(network.reaches("x/a", "192.0.2.1", ICMP, 0) && !network.reaches("x/a", "192.0.2.129", ICMP, 0));
    assert!(network.connects("x/a", "x/b", TCP, 80) && !network.connects("x/a", "y/a", TCP, 80));
    assert!(!network.reaches("x/a", "fd12::1", TCP, 80));
}

/// A node with the label `role`, and addresses and pod CIDRs of both families.
fn machine(number: u8, role: &str) -> Arc<Machine> {
    let addresses = [format!("node-{number}"), format!("192.0.2.{number}"), format!("2001:db8::{number}")];
    let node = json!({"metadata": {"name": "n", "labels": {"role": role}},
        "spec": {"podCIDRs": [format!("10.245.{number}.0/24"), format!("fd01:{number}::/64")]},
        "status": {"addresses": addresses.map(|address| json!({"address": address}))}});
    Arc::new(Machine::read(&Object::from_value(node, 1, &[]).unwrap()).seen_from(&[[192, 0, 2, 1].into()]))
}

#[test]
fn nodes_are_selected_by_labels_with_all_their_addresses() {
    let rule =
        |action: &str| json!({"action": action, "to": [{"nodes": {"matchLabels": {"role": "server"}}}]});
    let rest = json!({"action": "Deny", "to": [{"networks": ["0.0.0.0/0", "::/0"]}]});
    for (rules, accepts) in [(json!([rule("Deny")]), false), (json!([rule("Accept"), rest]), true)] {
        let mut network = with(&[egress(rules)], &[]);
        // The policy stays the same while the labels change.
        for roles in [["server", "worker"], ["worker", "server"], ["worker", "worker"]] {
            network.cluster.nodes = vec![machine(1, roles[0]), machine(2, roles[1])];
            assert_eq!(network.update().problems, [""; 0]);
            assert_eq!(network.reaches("x/a", "fe80::1", TCP, 22), accepts == (roles[0] == "server"));
            for (number, role) in [1, 2].into_iter().zip(roles) {
                let reaches =
                    |form: &str| network.reaches("x/a", &form.replace('N', &number.to_string()), TCP, 22);
                for own in ["192.0.2.N", "2001:db8::N", "10.245.N.0", "10.245.N.1", "fd01:N::1"] {
                    assert_eq!(reaches(own), accepts == (role == "server"), "{own} of {number} in {roles:?}");
                }
                for other in ["192.0.3.N", "10.245.N.2", "fd01:N::2"] {
                    assert_eq!(reaches(other), !accepts, "{other}");
                }
            }
        }
    }
}

#[test]
fn a_rule_that_denies_all_nodes_leaves_pods_and_the_dns_of_the_node() {
    let mut network = Network::new(&PODS);
    network.cluster.nodes = vec![machine(1, "server")];
    network.cluster.dns = vec![Server { address: [192, 0, 2, 1].into(), port: 10_053 }];
    apply(&mut network, &[egress(json!([{"action": "Deny", "to": [{"nodes": {}}]}]))], &[]);
    assert!(network.connects("x/a", "y/a", TCP, 80) && network.reaches("x/a", "192.0.2.1", UDP, 10_053));
    assert!(!network.reaches("x/a", "192.0.2.1", TCP, 10_250));
}

#[test]
fn rules_with_unknown_fields_open_nothing() {
    let mut network = Network::new(&PODS);
    let rule = |action: &str| json!({"action": action, "from": [{"namespaces": {}}, {"novel": {}}]});
    let accept = ingress("Admin", 1, json!([rule("Accept")]));
    assert_eq!(apply(&mut network, &[accept], &[json!({})]).problems.len(), 1);
    assert!(!network.connects("y/a", "x/a", TCP, 80), "the whole rule accepts nothing");
    for action in ["Deny", "Pass", "Novel"] {
        let policy = ingress("Admin", 1, json!([rule(action)]));
        assert_eq!(apply(&mut network, &[policy], &[]).problems.len(), 1);
        assert!(!network.accepts("x/a", "192.0.2.1", TCP, 80), "{action}");
    }
}

#[test]
fn policies_with_unreadable_subjects_are_reported_and_not_enforced() {
    let selector = json!({"matchExpressions": [{"key": "env", "operator": "in", "values": ["a"]}]});
    let mut subject = ingress("Admin", 1, json!([from("Deny", "y")]));
    subject["subject"] = json!({"namespaces": selector});
    let tier = ingress("Novel", 1, json!([from("Deny", "y")]));
    let mut network = Network::new(&PODS);
    let problems = apply(&mut network, &[subject, tier], &[]).problems;
    assert!(
        problems.len() == 2 && problems.iter().all(|one| one.contains("it is not enforced")),
        "{problems:?}"
    );
    assert!(network.connects("y/a", "x/a", TCP, 80));
}

/// Otherwise a pod of a new namespace could be open at first.
#[test]
fn pods_are_closed_until_the_labels_of_their_namespace_are_known() {
    let mut policy = ingress("Admin", 1, json!([from("Deny", "y")]));
    policy["subject"] = json!({"namespaces": {"matchLabels": {"env": "production"}}});
    let mut network = Network::new(&PODS);
    network.cluster.namespaces.remove("x");
    apply(&mut network, &[policy], &[]);
    assert_eq!(network.tables.pods[&1].ingress, rule_set::CLOSED);
    network.cluster.namespaces.insert("x".into(), labels(&[("env", "test")]));
    network.update();
    assert_eq!(network.tables.pods[&1].ingress, rule_set::OPEN);
}
