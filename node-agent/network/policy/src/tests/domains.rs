//! DNS names in policies, and the addresses that they have.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use skep_abi::proto::{ICMP, TCP, UDP};
use skep_object::Object;

use super::{Network, cluster_policy};
use crate::Update;

const API: &str = "192.0.2.1";
const WEB: &str = "192.0.2.2";
const WEB6: &str = "2001:db8::2";

/// A network in which `api.example.com`, `www.example.com` and `a.www.example.com` have addresses.
fn network() -> Network {
    let mut network = Network::new(&["x/a", "x/b"]);
    let names: [(&str, &[&str]); 3] =
        [("api.example.com", &[API]), ("www.example.com", &[WEB, WEB6]), ("a.www.example.com", &[WEB])];
    for (name, addresses) in names {
        let addresses = addresses.iter().map(|address| address.parse::<IpAddr>().unwrap()).collect();
        network.cluster.domains.insert(name.into(), addresses);
    }
    network
}

/// Applies a policy for the pod `x/a` with these names in its annotation.
fn annotate(network: &mut Network, names: &str, mut spec: Value) -> Update {
    spec["podSelector"] = json!({"matchLabels": {"pod": "a"}});
    let metadata = json!({"namespace": "x", "name": "p", "annotations": {"skep.dev/egress-domains": names}});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata,
        "spec": spec});
    network.cluster.policies = vec![Arc::new(Object::from_value(policy, 1, &[]).unwrap())];
    network.update()
}

fn egress() -> Value {
    json!({"policyTypes": ["Egress"]})
}

#[test]
fn names_in_the_annotation_are_allowed_beside_the_rules() {
    let mut network = network();
    let mut spec = egress();
    spec["egress"] = json!([{"to": [{"ipBlock": {"cidr": "198.51.100.0/24"}}], "ports": [{"port": 80}]}]);
    let update = annotate(&mut network, " API.example.com., *.www.example.com:443,", spec);
    assert_eq!(update.problems, [""; 0]);
    let reaches = |peer, proto, port| network.reaches("x/a", peer, proto, port);
    assert!(reaches(API, TCP, 80) && reaches(API, UDP, 53) && reaches(API, ICMP, 0), "all ports");
    assert!(reaches(WEB, TCP, 443) && reaches(WEB, UDP, 443), "one port");
    assert!(!reaches(WEB, TCP, 80) && !reaches(WEB, ICMP, 0));
    assert!(!reaches(WEB6, TCP, 443), "the pattern does not match the name itself");
    assert!(reaches("198.51.100.1", TCP, 80) && !reaches("198.51.100.1", TCP, 443));
    assert!(network.reaches("x/b", WEB6, TCP, 80), "another pod");
}

#[test]
fn what_to_find_out_is_told_with_the_pods_that_need_it() {
    let mut network = network();
    let domains = annotate(&mut network, "api.example.com,*.example.com", egress()).domains;
    let patterns: Vec<&str> = domains.patterns.keys().map(|pattern| &**pattern).collect();
    assert_eq!(patterns, ["*.example.com", "api.example.com"]);
    assert_eq!(domains.pods, BTreeSet::from([1]));
    let domains = annotate(&mut network, "", egress()).domains;
    assert!(domains.patterns.is_empty() && domains.pods.is_empty());
}

#[test]
fn a_new_address_changes_nothing_for_others() {
    let mut network = network();
    annotate(&mut network, "*.example.com", egress());
    let new: IpAddr = "192.0.2.3".parse().unwrap();
    network.cluster.domains.insert("new.example.com".into(), vec![new]);
    let before = network.tables.clone();
    assert_eq!(network.update().steps.len(), 1);
    assert!(network.reaches("x/a", "192.0.2.3", TCP, 80));
    assert_eq!(network.tables.verdicts, before.verdicts, "it belongs to a known class");
    assert_eq!(network.tables.pods, before.pods);
    network.restart();
    assert_eq!(network.update().steps, [], "after a restart with the same addresses");
    network.cluster.domains.remove("new.example.com");
    network.update();
    assert_eq!(network.tables, before);
}

#[test]
fn names_of_pods_add_to_what_their_labels_allow() {
    let mut network = network();
    network.cluster.domains.insert("b.example.com".into(), vec![network.addresses("x/b")[0]]);
    let mut spec = egress();
    spec["egress"] = json!([{"to": [{"podSelector": {}}], "ports": [{"port": 81}]}]);
    annotate(&mut network, "b.example.com:80", spec);
    let reaches = |port| network.reaches("x/a", &network.addresses("x/b")[0].to_string(), TCP, port);
    assert!(reaches(80) && reaches(81) && !reaches(82));
}

#[test]
fn annotations_without_effect_are_reported() {
    let mut network = network();
    let problems = annotate(&mut network, "example,api.example.com:0, *.example.com:web", egress()).problems;
    assert_eq!(problems.len(), 3, "{problems:#?}");
    let expected = "NetworkPolicy x/p: an entry of the annotation skep.dev/egress-domains allows nothing: \"example\" \
                    is not a domain name";
    assert!(problems[0].starts_with(expected), "{problems:#?}");
    assert!(!network.reaches("x/a", API, TCP, 80));
    let problems = annotate(&mut network, &"example,".repeat(1000), egress()).problems;
    assert_eq!(problems[10..], ["NetworkPolicy x/p: it has more problems than these"]);
    let problems = annotate(&mut network, "api.example.com", json!({"policyTypes": ["Ingress"]})).problems;
    assert!(problems.len() == 1 && problems[0].ends_with("add Egress to spec.policyTypes"), "{problems:?}");
    assert!(network.reaches("x/a", WEB, TCP, 80), "egress is not restricted");
}

/// Applies a ClusterNetworkPolicy for all pods with this rule, before one that denies everything.
fn apply(network: &mut Network, action: &str, peer: Value) -> Update {
    let rules = json!([
        {"action": action, "to": [peer], "protocols": [{"tcp": {"destinationPort": {"number": 443}}}]},
        {"action": "Deny", "to": [{"networks": ["0.0.0.0/0", "::/0"]}]},
    ]);
    let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": rules});
    network.cluster.cluster_policies = vec![cluster_policy("c", &spec)];
    network.update()
}

#[test]
fn cluster_policies_accept_names_before_they_deny_the_rest() {
    let mut network = network();
    let names = json!({"domainNames": ["api.example.com", "*.www.example.com"]});
    let update = apply(&mut network, "Accept", names.clone());
    assert_eq!(update.problems, [""; 0]);
    assert_eq!(update.domains.pods, BTreeSet::from([1, 2]));
    let reaches = |peer, port| network.reaches("x/b", peer, TCP, port);
    assert!(reaches(API, 443) && reaches(WEB, 443));
    assert!(!reaches(API, 80) && !reaches(WEB6, 443) && !reaches("192.0.2.9", 443));
    // An unknown address of the name would pass.
    for action in ["Deny", "Pass"] {
        let problems = apply(&mut network, action, names.clone()).problems;
        assert!(
            problems.len() == 1 && problems[0].contains("denies everything: `domainNames`"),
            "{problems:?}"
        );
    }
    let problems = apply(&mut network, "Accept", json!({"domainNames": ["192.0.2.1"]})).problems;
    assert!(problems.len() == 1 && problems[0].contains("accepts nothing"), "{problems:?}");
    assert!(!network.reaches("x/b", API, TCP, 443));
}
