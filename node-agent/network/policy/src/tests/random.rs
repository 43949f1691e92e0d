//! Random clusters and changes, compared with the model.

use std::net::IpAddr;
use std::sync::Arc;
use std::thread;

use serde_json::{Value, json};
use skep_abi::policy::{REPORTING, pod_flags};
use skep_abi::proto::{ICMP, ICMPV6, SCTP, TCP, UDP};
use skep_dataplane::{PolicyRoom, PolicyTables};
use skep_testing::Random;

use super::limits::{address, blocks, distinct, policy, ports};
use super::model::Model;
use super::replay::{replay, replay_in, with_a_class_for_each_entry};
use super::{Connection, Direction, allowed, cluster_policy, labels, network_policy, port};
use crate::REPORT_ONLY;
use crate::{Cluster, Compiler, Labels, LocalPod, Party, Pod, Server, Verdicts, compile};

/// Clusters by default, and with `SKEP_TEST_LONG`: then there are 100,000 states.
const CLUSTERS: (u64, u64) = (150, 20_000);
/// States of a cluster, one after the other.
const STATES: usize = 5;
/// Connections in each state.
const CONNECTIONS: usize = 150;
const NAMESPACES: [&str; 3] = ["web", "data", "kube-system"];
const PODS: u8 = 8;
/// The DNS server of the node.
const NODE: [u8; 4] = [192, 0, 2, 10];
const PORTS: [u16; 11] = [1, 53, 80, 81, 443, 8000, 8050, 8100, 8101, 10053, u16::MAX];
const RANGES: [(u16, u16); 6] = [(1, u16::MAX), (53, 443), (80, 80), (80, 8100), (8001, 8100), (8050, 8101)];
const DOMAINS: [&str; 3] = ["a.example.com", "b.example.com", "c.b.example.com"];
const PATTERNS: [&str; 3] = ["a.example.com", "*.example.com", "*.b.example.com"];
/// Addresses that these names may have: of others, of pods, and of the DNS server.
const DOMAIN_ADDRESSES: [&str; 6] =
    ["192.0.2.1", "203.0.113.1", "fd12::1", "10.244.0.2", "10.244.0.5", "192.0.2.10"];

/// Draws the parts of clusters.
struct Generator(Random);

impl Generator {
    fn list(&mut self, most: usize, mut one: impl FnMut(&mut Self) -> Value) -> Value {
        let length = self.0.below(most + 1);
        (0..length).map(|_| one(self)).collect()
    }

    fn labels(&mut self, namespace: &str) -> Arc<Labels> {
        let mut pairs = vec![("name", namespace)];
        for (key, values) in [("app", ["a", "b"]), ("tier", ["x", "y"])] {
            if self.0.percent(70) {
                pairs.push((key, self.0.pick(&values)));
            }
        }
        labels(&pairs)
    }

    fn pod(&mut self) -> Pod {
        let namespace = self.0.pick(&NAMESPACES);
        let mut ports = Vec::new();
        if self.0.percent(50) {
            ports.push(port("dns", self.0.pick(&[TCP, UDP]), 53));
        }
        if self.0.percent(70) {
            ports.push(port("web", self.0.pick(&[TCP, TCP, SCTP]), self.0.pick(&[80, 81, 8050])));
        }
        if self.0.percent(15) {
            // Another container may use a name again.
            ports.push(port("web", self.0.pick(&[TCP, UDP]), self.0.pick(&[81, 8100])));
        }
        ports.sort();
        ports.dedup();
        Pod { namespace: namespace.into(), labels: self.labels(namespace), ports: ports.into() }
    }

    /// A selector for pods or namespaces.
    fn selector(&mut self) -> Value {
        match self.0.below(7) {
            0 | 1 => json!({}),
            2 => json!({"matchLabels": {"app": self.0.pick(&["a", "b"])}}),
            3 => json!({"matchLabels": {"app": self.0.pick(&["a", "b"]), "tier": self.0.pick(&["x", "y"])}}),
            4 => json!({"matchLabels": {"name": self.0.pick(&NAMESPACES)}}),
            5 => {
                let operator = self.0.pick(&["In", "NotIn"]);
                json!({"matchExpressions": [{"key": "app", "operator": operator, "values": ["a", "c"]}]})
            }
            _ => {
                let operator = self.0.pick(&["Exists", "DoesNotExist"]);
                json!({"matchExpressions": [{"key": "tier", "operator": operator}]})
            }
        }
    }

    fn cidr(&mut self) -> &'static str {
        self.0.pick(&[
            "0.0.0.0/0",
            "10.244.0.0/16",
            "10.244.0.4/30",
            "10.244.0.5/32",
            "192.0.2.0/24",
            "192.0.2.128/25",
            "::/0",
            "fd00::/64",
            "fd00::4/126",
            "fd12::/16",
        ])
    }

    fn peer(&mut self) -> Value {
        match self.0.below(5) {
            0 => json!({"podSelector": self.selector()}),
            1 => json!({"namespaceSelector": self.selector()}),
            2 => json!({"namespaceSelector": self.selector(), "podSelector": self.selector()}),
            _ => {
                let except = self.list(2, |random| random.cidr().into());
                json!({"ipBlock": {"cidr": self.cidr(), "except": except}})
            }
        }
    }

    fn port(&mut self) -> Value {
        let protocol = self.0.pick(&["TCP", "TCP", "UDP", "SCTP"]);
        match self.0.below(6) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": self.0.pick(&["web", "dns"])}),
            2 => {
                let (first, last) = self.0.pick(&RANGES);
                json!({"protocol": protocol, "port": first, "endPort": last})
            }
            3 => json!({"port": self.0.pick(&PORTS)}),
            _ => json!({"protocol": protocol, "port": self.0.pick(&PORTS)}),
        }
    }

    fn network_policy(&mut self) -> Value {
        let mut spec = json!({"podSelector": self.selector()});
        for (direction, side) in [("ingress", "from"), ("egress", "to")] {
            if self.0.percent(70) {
                spec[direction] = self.list(3, |random| {
                    let (peers, ports) = (random.list(3, Self::peer), random.list(2, Self::port));
                    json!({side: peers, "ports": ports})
                });
            }
        }
        if self.0.percent(50) {
            spec["policyTypes"] =
                self.0.pick(&[json!(["Ingress"]), json!(["Egress"]), json!(["Ingress", "Egress"])]);
        }
        spec
    }

    /// The subject of a cluster's policy, or a peer.
    fn subject(&mut self) -> Value {
        if self.0.percent(50) {
            return json!({"namespaces": self.selector()});
        }
        json!({"pods": {"namespaceSelector": self.selector(), "podSelector": self.selector()}})
    }

    fn protocol(&mut self) -> Value {
        let protocol = self.0.pick(&["tcp", "tcp", "udp", "sctp"]);
        match self.0.below(5) {
            0 => json!({protocol: {}}),
            1 => json!({"destinationNamedPort": self.0.pick(&["web", "dns"])}),
            2 => {
                let (first, last) = self.0.pick(&RANGES);
                json!({protocol: {"destinationPort": {"range": {"start": first, "end": last}}}})
            }
            _ => json!({protocol: {"destinationPort": {"number": self.0.pick(&PORTS)}}}),
        }
    }

    fn cluster_policy(&mut self, priority: usize) -> Value {
        let tier = self.0.pick(&["Admin", "Baseline"]);
        let mut spec = json!({"tier": tier, "priority": priority, "subject": self.subject()});
        for (direction, side) in [("ingress", "from"), ("egress", "to")] {
            spec[direction] = self.list(3, |random| {
                let peer = match direction {
                    "egress" if random.0.percent(40) => json!({"networks": [random.cidr(), random.cidr()]}),
                    _ => random.subject(),
                };
                let (action, protocols) =
                    (random.0.pick(&["Accept", "Deny", "Pass"]), random.list(2, Self::protocol));
                let other = match action {
                    "Accept" if direction == "egress" && random.0.percent(50) => {
                        json!({"domainNames": [random.0.pick(&PATTERNS)]})
                    }
                    _ => random.subject(),
                };
                json!({"action": action, side: [peer, other], "protocols": protocols})
            });
        }
        spec
    }

    /// Changes some of the pods, namespaces and policies.
    fn change(&mut self, cluster: &mut Cluster) {
        for namespace in NAMESPACES {
            if !cluster.namespaces.contains_key(namespace) || self.0.percent(10) {
                cluster.namespaces.insert(namespace.into(), self.labels(namespace));
            }
        }
        cluster.dns = vec![Server { address: NODE.into(), port: 10053 }];
        cluster.pod_ranges = vec![([10, 244, 0, 0].into(), 16)];
        for name in DOMAINS {
            if self.0.percent(30) {
                let addresses = DOMAIN_ADDRESSES.iter().filter(|_| self.0.percent(40));
                let addresses = addresses.map(|address| address.parse::<IpAddr>().unwrap()).collect();
                cluster.domains.insert(name.into(), addresses);
            }
        }
        let share = if cluster.addresses.is_empty() { 90 } else { 25 };
        for index in 1..=PODS {
            if !self.0.percent(share) {
                continue;
            }
            let addresses: [IpAddr; 2] =
                [[10, 244, 0, index].into(), [0xfd00, 0, 0, 0, 0, 0, 0, u16::from(index)].into()];
            let ifindex = u32::from(index);
            cluster.local.retain(|local| local.ifindex != ifindex);
            addresses.iter().for_each(|address| drop(cluster.addresses.remove(address)));
            if self.0.percent(80) {
                let pod = Arc::new(self.pod());
                let own = match self.0.below(5) {
                    0 => &addresses[..1],
                    1 => &addresses[1..],
                    _ => &addresses[..],
                };
                cluster.addresses.extend(own.iter().map(|address| (*address, pod.clone())));
                if index % 2 == 0 {
                    cluster.local.push(LocalPod { ifindex, pod: Some(pod), any_source: false });
                }
            }
        }
        for policies in [&mut cluster.policies, &mut cluster.cluster_policies] {
            policies.retain(|_| self.0.percent(70));
        }
        for number in 0..self.0.below(3) {
            let (namespace, spec) = (self.0.pick(&NAMESPACES), self.network_policy());
            cluster.policies.push(network_policy(namespace, &format!("p{number}"), &spec));
        }
        if self.0.percent(40) {
            // Unique, since the API does not say which of two with the same decides.
            let used: Vec<u64> = cluster
                .cluster_policies
                .iter()
                .filter_map(|policy| policy.value()["spec"]["priority"].as_u64())
                .collect();
            let priority = (0..).find(|number| !used.contains(&(*number as u64))).unwrap();
            let spec = self.cluster_policy(priority);
            cluster.cluster_policies.push(cluster_policy(&format!("c{priority}"), &spec));
        }
    }

    fn connection(&mut self, cluster: &Cluster) -> Option<Connection> {
        let mut peers: Vec<IpAddr> = cluster.addresses.keys().copied().collect();
        peers.extend(
            ["192.0.2.1", "192.0.2.200", "203.0.113.1", "fd12::1"].map(|ip| ip.parse::<IpAddr>().unwrap()),
        );
        let mut direction = self.0.pick(&[Direction::Ingress, Direction::Egress]);
        if self.0.percent(10) {
            // The other direction is always allowed, without a verdict.
            (direction, peers) = (Direction::Egress, vec![NODE.into()]);
        }
        let pod = (!cluster.local.is_empty()).then(|| self.0.pick(&cluster.local))?.ifindex;
        let (peer, proto) = (self.0.pick(&peers), self.0.pick(&[TCP, TCP, UDP, SCTP, ICMP]));
        let (proto, port) = match (proto, peer) {
            (ICMP, IpAddr::V4(_)) => (ICMP, 0),
            (ICMP, IpAddr::V6(_)) => (ICMPV6, 0),
            _ => (proto, self.0.pick(&PORTS)),
        };
        Some(Connection { pod, direction, peer, proto, port })
    }
}

/// What [`Verdicts`] says; `None` for what only a node knows: its DNS server, and pods and namespaces that have not arrived.
fn verdict(verdicts: &Verdicts, cluster: &Cluster, connection: &Connection) -> Option<bool> {
    let pod = cluster.local.iter().find(|local| local.ifindex == connection.pod)?.pod.as_deref()?;
    if connection.peer == IpAddr::from(NODE) || !cluster.namespaces.contains_key(&pod.namespace) {
        return None;
    }
    let own = Party { address: NODE.into(), pod: Some(pod), domain: None };
    let other = |domain| Party {
        address: connection.peer,
        pod: cluster.addresses.get(&connection.peer).map(|pod| &**pod),
        domain,
    };
    let between = |client, server| crate::Connection {
        client,
        server,
        protocol: connection.proto,
        port: connection.port,
    };
    let allows = |domain| match connection.direction {
        Direction::Ingress => verdicts.ingress(&between(other(domain), own)).is_none(),
        Direction::Egress => verdicts.egress(&between(own, other(domain))).is_none(),
    };
    // Rules with domain names only accept, so one allowed name of the address is enough.
    let domains = cluster.domains.iter().filter(|(_, addresses)| addresses.contains(&connection.peer));
    Some(domains.map(|(name, _)| allows(Some(&**name))).max().unwrap_or_else(|| allows(None)))
}

/// Compares the states of a cluster with the model. Returns how many updates had how many steps.
fn compare(seed: u64) -> [usize; 6] {
    let mut steps = [0; 6];
    let mut random = Generator(Random::new(seed));
    let (mut cluster, mut compiler) = (Cluster::default(), Compiler::default());
    let mut tables = PolicyTables::default();
    for state in 0..STATES {
        random.change(&mut cluster);
        let update = compiler.update(&cluster);
        assert_eq!(update.problems, [""; 0], "seed {seed}, state {state}");
        let sample: Vec<Connection> = (0..8).filter_map(|_| random.connection(&cluster)).collect();
        replay(&mut tables, &update.steps, &sample);
        steps[update.steps.len()] += 1;
        let (model, verdicts) = (Model::new(&cluster), Verdicts::new(&cluster));
        for connection in (0..CONNECTIONS).filter_map(|_| random.connection(&cluster)) {
            if let Some(is_allowed) = verdict(&verdicts, &cluster, &connection) {
                assert_eq!(
                    is_allowed,
                    model.allows(&connection),
                    "seed {seed}, state {state}: {connection:?}\n{cluster:#?}"
                );
            }
            assert_eq!(
                allowed(&tables, &connection),
                model.allows(&connection),
                "seed {seed}, state {state}: {connection:?}\n{cluster:#?}"
            );
        }
    }
    steps
}

#[test]
fn tables_decide_as_the_policies_say_during_and_after_updates() {
    let clusters = if skep_testing::run::is_long() { CLUSTERS.1 } else { CLUSTERS.0 };
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let steps: Vec<[usize; 6]> = thread::scope(|scope| {
        let start = |first: u64| {
            let seeds = (first..clusters).step_by(workers);
            scope.spawn(move || seeds.map(compare).collect::<Vec<_>>())
        };
        let running: Vec<_> = (0..workers as u64).map(start).collect();
        running.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    let updates = |count: usize| steps.iter().map(|steps| steps[count]).sum::<usize>();
    assert!(updates(1) > 0 && updates(3) + updates(4) > 0, "no update has one step, or none has several");
}

fn seeds(quick: u64) -> std::ops::Range<u64> {
    0..if skep_testing::run::is_long() { 50 * quick } else { quick }
}

#[test]
fn upgrades_that_change_all_numbers_disturb_no_connection() {
    for seed in seeds(60) {
        let (mut random, mut cluster) = (Generator(Random::new(seed)), Cluster::default());
        (0..3).for_each(|_| random.change(&mut cluster));
        let mut tables = with_a_class_for_each_entry(&compile(&cluster));
        let mut compiler = Compiler::default();
        compiler.resume(tables.clone());
        let sample: Vec<Connection> = (0..20).filter_map(|_| random.connection(&cluster)).collect();
        replay(&mut tables, &compiler.update(&cluster).steps, &sample);
    }
}

#[test]
fn maps_of_any_size_allow_nothing_that_policies_deny() {
    let (mut refusals, mut complete) = (0, 0);
    for seed in seeds(150) {
        let (mut random, mut cluster) = (Generator(Random::new(seed)), Cluster::default());
        let [classes, blocks, verdicts] = [20_usize, 12, 150].map(|most| 1 + random.0.below(most));
        let room = PolicyRoom { classes, blocks, verdicts };
        let (mut compiler, mut tables) = (Compiler::new(room), PolicyTables::default());
        for state in 0..STATES {
            random.change(&mut cluster);
            let update = compiler.update(&cluster);
            let sample: Vec<Connection> = (0..60).filter_map(|_| random.connection(&cluster)).collect();
            replay_in(room, &mut tables, &update.steps, &[], &sample);
            *if update.refused.is_empty() { &mut complete } else { &mut refusals } += 1;
            let model = Model::new(&cluster);
            for connection in &sample {
                let local = cluster.local.iter().find(|local| local.ifindex == connection.pod).unwrap();
                let own = &*local.pod.as_ref().unwrap().namespace;
                let is_named = update.refused.iter().any(|one| ["", own].contains(&&*one.policy.namespace));
                let found = allowed(&tables, connection);
                assert!(
                    found == model.allows(connection) || !found && is_named,
                    "seed {seed}, state {state}: {connection:?}"
                );
            }
        }
    }
    assert!(refusals > 100 && complete > 100, "{refusals} {complete}");
}

#[test]
fn large_policies_of_a_neighbour_change_nothing_for_others() {
    const ROOM: PolicyRoom = PolicyRoom { classes: 200, blocks: 120, verdicts: 1200 };
    let (mut refusals, mut tight) = (0, 0);
    for seed in seeds(25) {
        let (mut random, mut cluster) = (Generator(Random::new(seed)), Cluster::default());
        (0..2).for_each(|_| random.change(&mut cluster));
        let (mut compiler, mut tables) = (Compiler::new(ROOM), compile(&cluster));
        if tables.verdicts.len() > ROOM.verdicts / 16 {
            continue;
        }
        compiler.resume(tables.clone());
        let (alone, own) = (cluster.clone(), cluster.policies.len());
        let model = Model::new(&alone);
        cluster.namespaces.insert("tenant".into(), labels(&[]));
        let pod = Pod { namespace: "tenant".into(), labels: labels(&[]), ports: [].into() };
        cluster.local.push(LocalPod { ifindex: 99, pod: Some(Arc::new(pod)), any_source: false });
        for state in 0..STATES {
            cluster.policies.truncate(own);
            for number in 0..=random.0.below(2_u32) {
                let (first, count) = (random.0.below(100_usize), 50 + random.0.below(80_usize));
                let spec = match random.0.below(3) {
                    0 => distinct(first..first + count, 1 + random.0.below(12_usize)),
                    1 => {
                        json!({"ingress": [{"from": blocks(first..first + count), "ports": ports(0..first + 1)}]})
                    }
                    _ => {
                        json!({"ingress": [{"from": [random.peer()], "ports": ports(first..first + 10 * count)}]})
                    }
                };
                cluster.policies.push(policy(&format!("tenant/p{number}"), 1990, spec));
            }
            let update = compiler.update(&cluster);
            assert!(
                update.refused.iter().all(|one| &*one.policy.namespace == "tenant"),
                "seed {seed}: {:?}",
                update.refused
            );
            refusals += update.refused.len();
            tight += usize::from(!tables.has_room_for(compiler.tables(), ROOM));
            let mut sample: Vec<Connection> = (0..12).filter_map(|_| random.connection(&alone)).collect();
            sample
                .iter_mut()
                .take(4)
                .for_each(|connection| connection.peer = address(random.0.below(200_usize)));
            let to_tenant = |number| Connection {
                pod: 99,
                direction: Direction::Ingress,
                peer: address(number),
                proto: TCP,
                port: 2200,
            };
            let of_tenant = [20, 95, 150].map(to_tenant);
            replay_in(ROOM, &mut tables, &update.steps, &sample, &of_tenant);
            for connection in &sample {
                assert_eq!(
                    allowed(&tables, connection),
                    model.allows(connection),
                    "seed {seed}, state {state}: {connection:?}"
                );
            }
            for connection in &of_tenant {
                let (found, expected) =
                    (allowed(&tables, connection), Model::new(&cluster).allows(connection));
                assert!(
                    found == expected || !found && !update.refused.is_empty(),
                    "seed {seed}, state {state}: {connection:?}"
                );
            }
        }
    }
    assert!(refusals > 10 && tight > 5, "{refusals} {tight}");
}

/// Lets some policies and namespaces only report. Returns the cluster without these policies.
fn choose_reporting(random: &mut Random, cluster: &mut Cluster) -> Cluster {
    for labels in cluster.namespaces.values_mut() {
        Arc::make_mut(labels).insert(REPORT_ONLY.into(), random.percent(25).to_string().into());
    }
    let mut enforced = Cluster { policies: Vec::new(), cluster_policies: Vec::new(), ..cluster.clone() };
    for (all, kept) in [
        (&mut cluster.policies, &mut enforced.policies),
        (&mut cluster.cluster_policies, &mut enforced.cluster_policies),
    ] {
        for policy in all {
            let (mut tree, own) = (policy.value(), random.pick(&["", "", "true", "false"]));
            tree["metadata"]["annotations"] = json!({REPORT_ONLY: own});
            *policy = Arc::new(skep_object::Object::from_value(tree, 1, &[]).unwrap());
            let label = cluster.namespaces.get(&policy.meta().namespace).map(|labels| &*labels[REPORT_ONLY]);
            let reports = own == "true" || own.is_empty() && label == Some("true");
            kept.extend((!reports).then(|| policy.clone()));
        }
    }
    enforced
}

fn is_reported(tables: &PolicyTables, connection: &Connection) -> bool {
    let second = Connection { pod: connection.pod | REPORTING, ..*connection };
    let reports = tables.pods[&connection.pod].flags & pod_flags::REPORTS != 0;
    reports && allowed(tables, connection) && !allowed(tables, &second)
}

#[test]
fn policies_report_what_they_would_drop_and_change_no_verdict() {
    let (mut reported, mut refusals) = (0, 0);
    for seed in seeds(80) {
        let (mut random, mut cluster) = (Generator(Random::new(seed)), Cluster::default());
        let (mut compiler, mut tables) = (Compiler::default(), PolicyTables::default());
        let room = PolicyRoom { classes: 20, blocks: 12, verdicts: 1 + random.0.below(150_usize) };
        for state in 0..STATES {
            random.change(&mut cluster);
            let enforced = choose_reporting(&mut random.0, &mut cluster);
            let sample: Vec<Connection> = (0..30).filter_map(|_| random.connection(&cluster)).collect();
            replay(&mut tables, &compiler.update(&cluster).steps, &sample[..sample.len().min(6)]);
            let (now, later, verdicts) =
                (Model::new(&enforced), Model::new(&cluster), Verdicts::new(&cluster));
            let [with, without] = [&cluster, &enforced].map(|cluster| {
                let mut compiler = Compiler::new(room);
                refusals += compiler
                    .update(cluster)
                    .refused
                    .iter()
                    .filter(|one| one.message.contains("report nothing"))
                    .count();
                compiler
            });
            for connection in &sample {
                let (passes, case) =
                    (now.allows(connection), format!("seed {seed}, state {state}: {connection:?}"));
                assert_eq!(allowed(&tables, connection), passes, "{case}");
                assert_eq!(is_reported(&tables, connection), passes && !later.allows(connection), "{case}");
                assert!(
                    verdict(&verdicts, &cluster, connection).is_none_or(|found| found == passes),
                    "{case}"
                );
                assert_eq!(
                    allowed(with.tables(), connection),
                    allowed(without.tables(), connection),
                    "small maps, {case}"
                );
                reported += usize::from(is_reported(&tables, connection));
            }
        }
    }
    assert!(reported > 100 && refusals > 10, "{reported} {refusals}");
}

/// Otherwise the comparison would pass although it lacks a part of the API.
#[test]
fn policies_of_all_forms_are_drawn() {
    let mut random = Generator(Random::new(0));
    let network: Vec<Value> = (0..500).map(|_| random.network_policy()).collect();
    let global: Vec<Value> = (0..500).map(|priority| random.cluster_policy(priority)).collect();
    let rules = |policies: &[Value], direction: &str, field: &str| -> Vec<Value> {
        let rules = policies.iter().filter_map(|spec| spec[direction].as_array()).flatten();
        rules.filter_map(|rule| rule[field].as_array()).flatten().cloned().collect()
    };
    for (direction, side) in [("ingress", "from"), ("egress", "to")] {
        let (peers, ports) = (rules(&network, direction, side), rules(&network, direction, "ports"));
        let has_peer = |matches: fn(&Value) -> bool| assert!(peers.iter().any(matches), "{direction}");
        has_peer(|peer| !peer["namespaceSelector"].is_null() && !peer["podSelector"].is_null());
        let is_ipv6 = |cidr: &Value| cidr.as_str().is_some_and(|cidr| cidr.contains(':'));
        let has_except =
            |peer: &Value| is_ipv6(&peer["ipBlock"]["cidr"]) && is_ipv6(&peer["ipBlock"]["except"][0]);
        assert!(peers.iter().any(has_except), "{direction}");
        let has_port = |matches: fn(&Value) -> bool| assert!(ports.iter().any(matches), "{direction}");
        has_port(|port| port["protocol"] == "SCTP" && port["endPort"].is_number());
        has_port(|port| port["protocol"] == "SCTP" && port["port"].is_string());
        has_port(|port| port["protocol"].is_null());
        let omits_types = |spec: &Value| spec["policyTypes"].is_null() && !spec[direction].is_null();
        assert!(network.iter().any(omits_types), "{direction}");
        for (tier, action) in [("Admin", "Pass"), ("Admin", "Deny"), ("Baseline", "Accept")] {
            let mut rules = global.iter().filter(|spec| spec["tier"] == tier);
            let has_action = |spec: &Value| spec[direction][0]["action"] == action;
            assert!(rules.any(has_action), "{tier} {action} {direction}");
        }
    }
}
