//! Large policies: what they cost, and whom they affect when they do not fit.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde_json::{Value, json};
use skep_abi::policy::rule_set::CLOSED;
use skep_abi::proto::{TCP, UDP};
use skep_allocations::Meter;
use skep_dataplane::{PolicyRoom, PolicyTables};
use skep_object::Object;

use super::replay::{replay_in, with_a_class_for_each_entry};
use super::{Connection, Direction, Network, cluster_policy, labels, port};
use crate::{Compiler, Pod, Update};

const MIB: usize = 1 << 20;
/// Small maps, for tests that check connections after each write.
const ROOM: PolicyRoom = PolicyRoom { classes: 100, blocks: 100, verdicts: 1000 };

/// Addresses, of which no two are adjacent.
pub(super) fn address(number: usize) -> IpAddr {
    Ipv4Addr::from_bits(0x6440_0000 + 2 * number as u32).into()
}

pub(super) fn blocks(numbers: impl IntoIterator<Item = usize>) -> Vec<Value> {
    numbers
        .into_iter()
        .map(|number| json!({"ipBlock": {"cidr": format!("{}/32", address(number))}}))
        .collect()
}

/// Even ports from 2000 on.
pub(super) fn ports(numbers: impl IntoIterator<Item = usize>) -> Vec<Value> {
    numbers.into_iter().map(|number| json!({"port": 2000 + 2 * number})).collect()
}

fn allow(from: Vec<Value>, ports: Vec<Value>) -> Value {
    json!({"ingress": [{"from": from, "ports": ports}]})
}

/// A rule for each address, with ports that no other has in the same combination.
pub(super) fn distinct(addresses: std::ops::Range<usize>, count: usize) -> Value {
    let rule = |number| json!({"from": blocks([number]), "ports": ports(number..number + count)});
    json!({"ingress": addresses.map(rule).collect::<Value>()})
}

/// The policy `NAMESPACE/NAME`, created in this year.
pub(super) fn policy(key: &str, year: u32, spec: Value) -> Arc<Object> {
    let (namespace, name) = key.split_once('/').unwrap();
    let metadata =
        json!({"namespace": namespace, "name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
    let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
    Arc::new(Object::from_value(object, 1, &[]).unwrap())
}

/// The pod `shop/web` admits a network and `shop/client`, and reaches all IPv4 addresses on two ports.
fn shop(room: PolicyRoom) -> Network {
    let mut network = Network::new(&["shop/web", "shop/client", "tenant/a", "other/a"]);
    network.compiler = Compiler::new(room);
    let from =
        json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}, {"podSelector": {"matchLabels": {"pod": "client"}}}]);
    let egress =
        json!([{"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}], "ports": [{"port": 80}, {"port": 443}]}]);
    let spec = json!({"podSelector": {"matchLabels": {"pod": "web"}}, "ingress": [{"from": from, "ports": [{"port": 8080}]}], "egress": egress});
    network.cluster.policies = vec![policy("shop/web", 2030, spec)];
    network
}

impl Network {
    /// Computes the tables with these policies beside the first one, without writing them step by step.
    fn beside(&mut self, policies: &[Arc<Object>]) -> Update {
        self.cluster.policies.truncate(1);
        self.cluster.policies.extend_from_slice(policies);
        let update = self.compiler.update(&self.cluster);
        self.tables = self.compiler.tables().clone();
        assert!(
            self.accepts("shop/web", "192.0.2.1", TCP, 8080)
                && self.connects("shop/client", "shop/web", TCP, 8080)
        );
        assert!(
            self.reaches("shop/web", "100.64.0.2", TCP, 443)
                && !self.accepts("shop/web", "100.64.0.2", TCP, 8080)
        );
        update
    }

    /// Whether a pod accepts the address and the port with these numbers.
    fn admits(&self, pod: &str, from: usize, port: u16) -> bool {
        self.accepts(pod, &address(from).to_string(), TCP, 2000 + 2 * port)
    }

    /// Connections to these pods, and from them.
    fn samples(&self, pods: &[&str]) -> Vec<Connection> {
        let peers =
            [0, 59, 70, 130].map(address).into_iter().chain([[192, 0, 2, 1].into(), [10, 244, 0, 2].into()]);
        let mut all = Vec::new();
        for (pod, peer) in peers.flat_map(|peer| pods.iter().map(move |pod| (self.index(pod).into(), peer))) {
            let to = |port| Connection { pod, direction: Direction::Ingress, peer, proto: TCP, port };
            all.extend([2000, 2118, 8080].map(to));
            all.push(Connection { direction: Direction::Egress, ..to(443) });
        }
        all
    }

    /// Like [`Self::beside`] in maps with [`ROOM`], and checks that the connections of these pods are not disturbed meanwhile.
    fn undisturbed(&mut self, pods: &[&str], policies: &[Arc<Object>]) {
        let mut tables = self.tables.clone();
        let update = self.beside(policies);
        assert_eq!(update.refused, []);
        let tenant = if pods.contains(&"tenant/a") { Vec::new() } else { self.samples(&["tenant/a"]) };
        replay_in(ROOM, &mut tables, &update.steps, &self.samples(pods), &tenant);
    }
}

fn refused(update: &Update) -> Vec<String> {
    update
        .refused
        .iter()
        .map(|refused| format!("{}/{}", refused.policy.namespace, refused.policy.name))
        .collect()
}

#[test]
fn entries_and_memory_grow_with_addresses_plus_ports() {
    for (count, memory) in [(1500, 5 * MIB), (15_000, 50 * MIB)] {
        let mut network = shop(PolicyRoom::default());
        network.beside(&[]);
        let before = network.tables.clone();
        let big = policy("tenant/big", 2031, allow(blocks(0..count), ports(0..count)));
        let (meter, began) = (Meter::start(memory), std::time::Instant::now());
        let update = network.beside(&[big]);
        println!("{count} addresses and ports: {:?}, {:?}", began.elapsed(), meter.stop());
        assert_eq!(update.refused, []);
        assert_eq!(network.tables.blocks.len(), before.blocks.len() + count);
        assert_eq!(network.tables.verdicts.len(), before.verdicts.len() + count + 2);
        let last = count as u16 - 1;
        assert!(network.admits("tenant/a", 0, last) && network.admits("tenant/a", count - 1, 0));
        assert!(!network.admits("tenant/a", count, 0) && !network.admits("tenant/a", 0, last + 1));
    }
}

#[test]
fn peers_with_the_same_ports_share_verdicts_however_they_are_written() {
    const COUNT: usize = 200;
    let each = |peer: &dyn Fn(usize) -> Value| (0..COUNT).map(peer).collect::<Vec<Value>>();
    let rule = |number| json!({"from": blocks([number]), "ports": ports(0..COUNT)});
    let selector = |number: usize| json!({"podSelector": {"matchLabels": {"n": number.to_string()}}});
    let except = |number| json!({"ipBlock": {"cidr": format!("{}/31", address(number)), "except": [format!("100.64.{}.{}/32", number / 128, number % 128 * 2 + 1)]}});
    let nested = |number| json!({"ipBlock": {"cidr": format!("{}/{}", address(number), 32 - number % 20)}});
    let one = |spec| vec![policy("tenant/p", 2031, spec)];
    let forms = [
        ("rules", one(json!({"ingress": each(&rule)}))),
        (
            "policies",
            (0..COUNT)
                .map(|n| policy(&format!("tenant/p{n}"), 2031, json!({"ingress": [rule(n)]})))
                .collect(),
        ),
        ("selectors", one(allow(each(&selector), ports(0..COUNT)))),
        ("exceptions", one(allow(each(&except), ports(0..COUNT)))),
        ("overlapping blocks", one(allow(each(&nested), ports(0..COUNT)))),
        ("named ports", one(allow(blocks(0..COUNT), each(&|number| json!({"port": format!("p{number}")}))))),
    ];
    for (form, policies) in forms {
        let mut network = shop(PolicyRoom::default());
        let named: Vec<_> = (0..COUNT as u16).map(|n| port(&format!("p{n}"), TCP, 2000 + 2 * n)).collect();
        network.set_pod("tenant/a", &[], &named);
        for number in 0..COUNT {
            let pod = Pod {
                namespace: "tenant".into(),
                labels: labels(&[("n", &number.to_string())]),
                ports: [].into(),
            };
            network.cluster.addresses.insert(address(number), Arc::new(pod));
        }
        network.beside(&policies);
        assert!(network.admits("tenant/a", 150, 170) && !network.admits("tenant/a", 150, 200), "{form}");
        assert!(network.tables.verdicts.len() < COUNT + 20, "{form}: {}", network.tables.verdicts.len());
    }
}

#[test]
fn a_policy_that_does_not_fit_affects_only_its_own_rules() {
    let differing = |number: usize| {
        let expression = json!({"key": format!("k{number}"), "operator": "DoesNotExist"});
        json!({"namespaceSelector": {}, "podSelector": {"matchExpressions": [expression]}})
    };
    // Each small block has the ports of the large one, and one of its own.
    let mut nested = distinct(0..1500, 1);
    nested["ingress"][0] =
        json!({"from": [{"ipBlock": {"cidr": "100.64.0.0/10"}}], "ports": ports(2000..3500)});
    for (spec, cause) in [
        (allow(blocks(0..17_000), ports(0..1)), "16383 entries of the eBPF map BLOCK_CLASSES"),
        (nested, "262143 entries of the eBPF map VERDICTS"),
        (
            allow(vec![json!({"namespaceSelector": {}})], ports(0..1)),
            "2000 entries of the eBPF map PEER_CLASSES",
        ),
        (allow((0..5000).map(differing).collect(), ports(0..1)), "the agent's time and memory"),
    ] {
        let mut network = shop(PolicyRoom { classes: 2000, ..PolicyRoom::default() });
        for number in 20_000..22_000 {
            let pod = Pod {
                namespace: "other".into(),
                labels: labels(&[("n", &number.to_string())]),
                ports: [].into(),
            };
            network.cluster.addresses.insert(address(number), Arc::new(pod));
        }
        // Neither its age nor its name helps it.
        let policies = [
            policy("tenant/big", 2020, spec),
            policy("tenant/small", 2031, json!({"ingress": [{"ports": [{"port": 22}]}]})),
        ];
        let (meter, began) = (Meter::start(40 * MIB), std::time::Instant::now());
        let update = network.beside(&policies);
        println!("{cause}: {:?}, {:?}", began.elapsed(), meter.stop());
        assert_eq!(refused(&update), ["tenant/big"], "{cause}");
        assert!(update.refused[0].message.contains(cause), "{:?}", update.refused);
        assert!(
            !network.admits("tenant/a", 0, 0) && network.accepts("tenant/a", "192.0.2.1", TCP, 22),
            "{cause}"
        );

        let mut restarted = Compiler::new(PolicyRoom { classes: 2000, ..PolicyRoom::default() });
        restarted.resume(network.tables.clone());
        network.cluster.policies.reverse();
        let again = restarted.update(&network.cluster);
        assert_eq!((again.steps.len(), again.refused), (0, update.refused), "{cause}");
    }
}

#[test]
fn a_refused_policy_still_isolates_its_pods() {
    let mut network = shop(ROOM);
    let mut spec = allow(blocks(0..101), ports(0..1));
    spec["egress"] = json!([{"ports": [{"port": 443}]}]);
    assert_eq!(refused(&network.beside(&[policy("tenant/big", 2031, spec)])), ["tenant/big"]);
    assert!(!network.admits("tenant/a", 0, 0) && !network.accepts("tenant/a", "192.0.2.1", UDP, 7));
    assert!(network.reaches("tenant/a", "192.0.2.1", TCP, 443), "the other direction fits");
}

#[test]
fn refusals_can_be_kept_until_the_next_search() {
    let mut network = shop(ROOM);
    let list = |key: &str, numbers| policy(key, 2031, allow(blocks(numbers), ports(0..1)));
    let searched = network.beside(&[list("tenant/p", 0..101)]);
    let kept = network.compiler.update_with(&network.cluster, true);
    assert!(kept.is_provisional && !searched.is_provisional && kept.steps.is_empty());
    assert_eq!(kept.refused, searched.refused);
    network.cluster.policies[1] = list("tenant/p", 0..10);
    assert_eq!(refused(&network.compiler.update_with(&network.cluster, true)), ["tenant/p"]);
    network.cluster.policies.push(list("other/p", 0..101));
    let update = network.compiler.update_with(&network.cluster, true);
    assert!(refused(&update) == ["other/p"] && !update.is_provisional, "the others do not fit");
}

#[test]
fn an_update_of_nearly_full_maps_needs_a_few_times_their_memory() {
    let mut network = shop(PolicyRoom::default());
    // Each small block has the ports of the large one, and one of its own.
    let nested = |first: usize| {
        let mut spec = distinct(0..500, 1);
        spec["ingress"][0] =
            json!({"from": [{"ipBlock": {"cidr": "100.64.0.0/10"}}], "ports": ports(first..first + 500)});
        [policy("tenant/big", 2031, spec)]
    };
    network.beside(&nested(1000));
    let (meter, began) = (Meter::start(64 * MIB), std::time::Instant::now());
    let update = network.beside(&nested(1001));
    println!("{:?}, {:?}", began.elapsed(), meter.stop());
    assert!(update.refused.is_empty() && network.tables.verdicts.len() > 250_000);
    let closed = |step: &PolicyTables| {
        step.pods
            .iter()
            .filter(|(_, pod)| pod.ingress == CLOSED || pod.egress == CLOSED)
            .map(|(pod, _)| *pod)
            .collect::<Vec<u32>>()
    };
    assert!(update.steps.iter().flat_map(closed).all(|pod| pod == u32::from(network.index("tenant/a"))));
}

#[test]
fn namespaces_share_the_room_by_size_and_then_by_age() {
    let list = |key: &str, year, numbers| policy(key, year, allow(blocks(numbers), ports(0..1)));
    let refusals = |policies: &[Arc<Object>]| refused(&shop(ROOM).beside(policies));
    assert_eq!(refusals(&[list("tenant/p", 2031, 0..98)]), [""; 0], "one namespace may use all that is free");
    assert_eq!(refusals(&[list("tenant/p", 2020, 0..90), list("other/p", 2031, 100..120)]), ["tenant/p"]);
    assert_eq!(refusals(&[list("tenant/p", 2020, 0..60), list("other/p", 2031, 100..160)]), ["other/p"]);
    assert_eq!(refusals(&[list("tenant/p", 2031, 0..60), list("other/p", 2020, 100..160)]), ["tenant/p"]);
    // Many small policies count together, and the oldest of them stay.
    let mut many: Vec<_> =
        (0..20).map(|n| list(&format!("tenant/p{n}"), 2000 + n as u32, 5 * n..5 * n + 5)).collect();
    many.push(list("other/p", 2031, 100..120));
    let mut found = refusals(&many);
    found.sort();
    assert_eq!(found, ["tenant/p15", "tenant/p16", "tenant/p17", "tenant/p18", "tenant/p19"]);
}

#[test]
fn a_namespace_that_splits_the_classes_of_another_pays_for_it() {
    let mut network = shop(PolicyRoom::default());
    let wide =
        policy("other/wide", 2031, allow(vec![json!({"ipBlock": {"cidr": "0.0.0.0/0"}})], ports(0..100)));
    let splitting = policy("tenant/splitting", 2020, distinct(0..3000, 1));
    assert_eq!(network.beside(std::slice::from_ref(&splitting)).refused, []);
    assert_eq!(refused(&network.beside(&[splitting, wide])), ["tenant/splitting"]);
    assert!(network.admits("other/a", 7, 99));
}

#[test]
fn cluster_policies_that_do_not_fit_open_nothing() {
    let networks =
        |count| json!([{"networks": (0..count).map(|n| format!("{}/32", address(n))).collect::<Value>()}]);
    let on = |port: u16| json!([{"tcp": {"destinationPort": {"number": port}}}]);
    let reaches = |rules: Value| {
        let mut network = shop(ROOM);
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": rules});
        network.cluster.cluster_policies = vec![cluster_policy("big", &spec)];
        assert_eq!(refused(&network.beside(&[])), ["/big"]);
        [(0, 25), (1, 25), (500, 25), (0, 80)]
            .map(|(to, port)| network.reaches("other/a", &address(to).to_string(), TCP, port))
    };
    let rule = |action: &str, count| json!({"action": action, "to": networks(count), "protocols": on(25)});
    assert_eq!(reaches(json!([rule("Deny", 200)])), [false, false, false, true], "only its port is closed");
    assert_eq!(reaches(json!([rule("Pass", 200)])), [false, false, false, true]);
    assert_eq!(reaches(json!([rule("Deny", 1), rule("Accept", 200)])), [false, true, true, true]);
}

#[test]
fn updates_without_room_for_old_and_new_entries_close_no_pod_of_another_namespace() {
    let others = ["shop/web", "other/a"];
    let small = policy("other/p", 2030, allow(blocks(0..2), ports(0..3)));
    for specs in [
        [allow(blocks(0..90), ports(0..900)), allow(blocks(0..90), ports(1..901))],
        [allow(blocks(0..90), ports(0..1)), allow(blocks(60..150), ports(0..1))],
        [distinct(0..60, 12), distinct(1..61, 13)],
    ] {
        let mut network = shop(ROOM);
        network.beside(&[]);
        for spec in [&specs[0], &specs[1], &specs[0]] {
            let small =
                if specs[0]["ingress"][0]["ports"][899].is_null() { vec![small.clone()] } else { Vec::new() };
            network.undisturbed(&others, &[small, vec![policy("tenant/big", 2031, spec.clone())]].concat());
        }
        network.undisturbed(&others, &[]);
    }
}

#[test]
fn a_large_policy_stays_in_force_while_others_give_its_classes_new_numbers() {
    let mut network = shop(ROOM);
    let big = policy("tenant/big", 2020, distinct(0..60, 10));
    network.beside(std::slice::from_ref(&big));
    for cidr in ["100.64.0.0/10", "100.64.0.0/16"] {
        let covering = policy("other/p", 2031, allow(vec![json!({"ipBlock": {"cidr": cidr}})], ports(0..1)));
        network.undisturbed(&["shop/web", "tenant/a", "other/a"], &[big.clone(), covering]);
    }
    network.undisturbed(&["shop/web", "tenant/a", "other/a"], &[big]);
}

/// Release 0.4.0 has a class for each block, and other numbers for rule sets with several peers.
#[test]
fn an_upgrade_from_nearly_full_maps_closes_no_pod() {
    let mut network = shop(ROOM);
    let big = [policy("tenant/big", 2020, allow(blocks(0..60), ports(0..14)))];
    network.beside(&big);
    let released: PolicyTables = with_a_class_for_each_entry(&network.tables);
    assert!((ROOM.verdicts * 9 / 10..=ROOM.verdicts).contains(&released.verdicts.len()));
    network.compiler.resume(released.clone());
    network.tables = released;
    network.undisturbed(&["shop/web", "tenant/a", "other/a"], &big);
}
