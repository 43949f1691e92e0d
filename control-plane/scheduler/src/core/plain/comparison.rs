//! Random histories of changes, after each of which both schedulers evaluate a random pod.

use super::Cluster as Plain;
use crate::core::model::{Labels, Node, Pod};
use crate::core::plugins::filter::Plugin;
use crate::core::plugins::spread::default_constraints;
use crate::core::profile::Profile;
use crate::core::state::Cluster;
use crate::core::{Decision, Filters, schedule, scores};
use serde_json::{Value, json};
use skep_object::well_known::{HOSTNAME, ZONE};
use skep_object::{LabelSelector, Object};
use skep_testing::Random;
use std::collections::BTreeSet;
use std::sync::Arc;

const NAMESPACES: [&str; 3] = ["a", "b", "c"];
const APPS: [&str; 3] = ["web", "db", "cache"];
const KEYS: [&str; 6] = [HOSTNAME, HOSTNAME, ZONE, ZONE, "rack", "absent"];

/// Mostly an empty list.
fn some(random: &mut Random, cases: u64, item: impl Fn(&mut Random) -> Value) -> Vec<Value> {
    let count = if random.one_in(cases) { 1 + random.below(2) } else { 0 };
    (0..count).map(|_| item(random)).collect()
}

fn any_node(random: &mut Random, name: &str) -> Node {
    let mut labels = json!({});
    let values = [name, random.pick(&["x", "y", "z"]), &format!("r{}", random.below(9))].map(str::to_owned);
    for (key, value) in [HOSTNAME, ZONE, "rack"].into_iter().zip(values) {
        if !random.one_in(8) {
            labels[key] = value.into();
        }
    }
    let taints = some(
        random,
        5,
        |random| json!({"key": "t", "effect": random.pick(&["NoSchedule", "PreferNoSchedule"])}),
    );
    let images = some(
        random,
        2,
        |random| json!({"names": [random.pick(&APPS)], "sizeBytes": random.below(2000_u64) << 20}),
    );
    let allocatable =
        json!({"cpu": random.pick(&["2", "4", "16"]), "memory": random.pick(&["4Gi", "9Gi"]), "pods": "9"});
    let tree = json!({
        "metadata": {"name": name, "labels": labels},
        "spec": {"unschedulable": random.one_in(12), "taints": taints},
        "status": {"allocatable": allocatable, "images": images},
    });
    Node::read(&Object::from_value(tree, 1, &[]).unwrap()).unwrap()
}

fn any_selector(random: &mut Random) -> Value {
    let apps = [random.pick(&APPS), random.pick(&APPS)];
    let expression =
        |key, operator| json!({"matchExpressions": [{"key": key, "operator": operator, "values": apps}]});
    match random.below(10) {
        0 => json!({}),
        1 => Value::Null,
        2 => expression("app", "In"),
        3 => expression("app", "NotIn"),
        4 => expression("track", "Exists"),
        5 => json!({"matchLabels": {"app": apps[0], "track": "new"}}),
        _ => json!({"matchLabels": {"app": apps[0]}}),
    }
}

fn any_term(random: &mut Random) -> Value {
    let mut term = json!({"topologyKey": random.pick(&KEYS), "labelSelector": any_selector(random)});
    match random.below(8) {
        0 => term["namespaces"] = json!([random.pick(&NAMESPACES), random.pick(&NAMESPACES)]),
        1 => term["namespaces"] = json!([random.pick(&NAMESPACES)]),
        2 => term["namespaceSelector"] = json!({}),
        3 => term["namespaceSelector"] = json!({"matchLabels": {"team": "x"}}),
        4 => term["matchLabelKeys"] = json!(["track"]),
        _ => {}
    }
    term
}

fn any_constraint(random: &mut Random) -> Value {
    let policies = ["Honor", "Ignore"];
    json!({
        "maxSkew": 1 + random.below(2), "topologyKey": random.pick(&KEYS), "labelSelector": any_selector(random),
        "whenUnsatisfiable": random.pick(&["DoNotSchedule", "ScheduleAnyway"]), "minDomains": random.pick(&[1, 1, 4]),
        "nodeAffinityPolicy": random.pick(&policies), "nodeTaintsPolicy": random.pick(&policies),
    })
}

/// One in `rarity` pods has each sort of required terms.
fn any_pod(random: &mut Random, uid: &str, node: &str, rarity: u64) -> Pod {
    let mut labels = json!({"app": random.pick(&APPS)});
    if random.one_in(2) {
        labels["track"] = random.pick(&["old", "new"]).into();
    }
    let mut affinity = json!({});
    for kind in ["podAffinity", "podAntiAffinity"] {
        let weighted =
            |random: &mut Random| json!({"weight": 1 + random.below(3), "podAffinityTerm": any_term(random)});
        affinity[kind] = json!({
            "requiredDuringSchedulingIgnoredDuringExecution": some(random, rarity, any_term),
            "preferredDuringSchedulingIgnoredDuringExecution": some(random, 4, weighted),
        });
    }
    let in_zone = |random: &mut Random| {
        let zone = json!({"key": ZONE, "operator": "In", "values": [random.pick(&["x", "y"])]});
        json!({"weight": 1 + random.below(2), "preference": {"matchExpressions": [zone]}})
    };
    affinity["nodeAffinity"] =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": some(random, 5, in_zone)});
    let requests = json!({"cpu": random.pick(&["0", "300m", "1"]), "memory": random.pick(&["0", "1Gi"])});
    let volume = |random: &mut Random| json!({"persistentVolumeClaim": {"claimName": random.pick(&APPS)}});
    let spec = json!({
        "nodeName": node, "priority": random.below(2), "affinity": affinity, "volumes": some(random, 6, volume),
        "containers": [{"image": random.pick(&APPS), "resources": {"requests": requests}}],
        "nodeSelector": if random.one_in(5) { json!({ZONE: "x"}) } else { Value::Null },
        "tolerations": some(random, 3, |_| json!({"key": "t", "operator": "Exists"})),
        "topologySpreadConstraints": some(random, 2, any_constraint),
    });
    let metadata = json!({
        "name": uid, "uid": uid, "namespace": random.pick(&NAMESPACES), "labels": labels, "generation": 1,
        "deletionTimestamp": random.one_in(8).then_some("2026-05-01T12:00:00Z"),
    });
    Pod::read(
        &Arc::new(Object::from_value(json!({"metadata": metadata, "spec": spec}), 1, &[]).unwrap()),
        None,
    )
}

/// Both schedulers, which get the same changes.
struct Both {
    indexed: Cluster,
    plain: Plain,
    random: Random,
    /// Number of names of nodes.
    size: usize,
}

impl Both {
    fn put_node(&mut self, name: &str) {
        let node = any_node(&mut self.random, name);
        self.plain.nodes.insert(name.to_owned(), node.clone());
        self.indexed.put_node(node);
    }

    fn put_pod(&mut self, pod: Pod) {
        let pod = Arc::new(pod);
        self.plain.pods.insert(pod.meta.uid.clone(), pod.clone());
        self.indexed.put_pod(pod);
    }

    fn change(&mut self) {
        let node = format!("n{}", self.random.below(self.size));
        let uid = format!("p{}", self.random.below(40));
        let nominee = format!("w{}", self.random.below(3));
        match self.random.below(16) {
            0..=2 => self.put_node(&node),
            3 => {
                self.plain.nodes.remove(&node);
                self.indexed.remove_node(&node);
            }
            4 | 5 => {
                self.plain.pods.remove(&*uid);
                self.indexed.remove_pod(&uid);
            }
            6 => {
                let labels = Labels::from([("team".into(), self.random.pick(&["x", "y"]).into())]);
                self.indexed.put_namespace(self.random.pick(&NAMESPACES), &labels);
            }
            7 => {
                let mut pod = any_pod(&mut self.random, &nominee, &node, 8);
                pod.meta.deletion_timestamp = None;
                let pod = Arc::new(pod);
                self.plain.nominated.insert(nominee.into(), pod.clone());
                self.indexed.nominate(pod, &node);
            }
            8 => {
                self.plain.nominated.remove(&*nominee);
                self.indexed.forget_nomination(&nominee);
            }
            // A version in which one thing has changed, or nothing.
            9..=11 if self.plain.pods.contains_key(&*uid) => {
                let mut pod = Pod::clone(&self.plain.pods[&*uid]);
                match self.random.below(4) {
                    0 => pod.meta.deletion_timestamp = Some("2026-05-01T12:00:00Z".into()),
                    1 => _ = pod.meta.labels.insert("app".into(), self.random.pick(&APPS).into()),
                    2 => pod.node = node,
                    _ => {}
                }
                self.put_pod(pod);
            }
            _ => {
                let pod = any_pod(&mut self.random, &uid, &node, 12);
                self.put_pod(pod);
            }
        }
    }

    /// Compares rejections, scores and the decision for a random pod. Returns the plugins that have rejected nodes.
    fn compare(&mut self, cycle: usize, context: &str) -> Vec<Plugin> {
        let Both { indexed, plain, random, size } = self;
        let mut pod = any_pod(random, "new", "", 4).resolved(indexed.namespaces());
        pod.exclusive = pod.claims.clone();
        let defaults = default_constraints(
            LabelSelector::from_structure(Some(&any_selector(random))).unwrap_or_default(),
        );
        let (filters, rejections) = (Filters::new(&pod, indexed), plain.rejections(&pod));
        assert_eq!(indexed.node_count(), rejections.len(), "{context}");
        for (node, info) in indexed.nodes() {
            assert_eq!(filters.rejection(node, info), rejections[&*node.name], "{context}, {}", node.name);
        }

        let enough = Profile::default().feasible_nodes_to_find(plain.nodes.len());
        let order = plain.order(cycle, enough).into_iter();
        let feasible: Vec<&Node> =
            order.filter(|node| rejections[&*node.name].is_none()).take(enough).collect();
        let expected = plain.scores(&pod, &defaults, &feasible);
        let found: Vec<_> = feasible.iter().map(|node| indexed.node(&node.name).unwrap()).collect();
        for ((scorer, by_node), expected) in scores(&pod, indexed, &defaults, &found).iter().zip(&expected) {
            assert_eq!(by_node, expected, "{context}, {scorer:?}");
        }
        let sum = |at: &usize| expected.iter().map(|by_node| by_node[*at]).sum::<i64>();
        let most = (0..feasible.len()).map(|at| sum(&at)).max();
        let ties: Vec<usize> = (0..feasible.len()).filter(|at| Some(sum(at)) == most).collect();
        match schedule(&pod, indexed, &defaults, cycle) {
            Decision::Bind(node) => assert_eq!(node, feasible[ties[cycle % ties.len()]].name, "{context}"),
            Decision::Unschedulable(_) => assert!(feasible.is_empty(), "{context}"),
        }

        // As in preemption, a node loses its pods.
        if let Some((node, info)) = indexed.node(&format!("n{}", random.below(*size))) {
            let (mut filters, mut emptied, mut without) = (filters.clone(), info.clone(), plain.clone());
            for (uid, other) in &info.pods {
                filters.update(info.id, other, -1);
                emptied.remove(uid);
                without.pods.remove(uid);
            }
            assert_eq!(
                filters.rejection(node, &emptied),
                without.rejections(&pod)[&*node.name],
                "{context}, emptied"
            );
        }
        rejections.values().filter_map(|rejection| rejection.as_ref()?.plugin).collect()
    }
}

#[test]
fn the_indexed_scheduler_decides_like_the_plain_one() {
    let seeds = if skep_testing::run::is_long() { 1000 } else { 16 };
    let mut rejecting = BTreeSet::new();
    for seed in 0..seeds {
        // Of more than a hundred nodes, only a part is evaluated.
        let (size, steps) = if seed % 8 == 7 { (150, 12) } else { (3 + seed % 8, 40) };
        let mut both = Both {
            indexed: Cluster::default(),
            plain: Plain::default(),
            random: Random::new(seed as u64),
            size,
        };
        (0..size).for_each(|node| both.put_node(&format!("n{node}")));
        for step in 0..steps {
            (0..4).for_each(|_| both.change());
            rejecting.extend(both.compare(step, &format!("seed {seed}, step {step}")));
        }
        both.plain.pods.keys().for_each(|uid| both.indexed.remove_pod(uid));
        assert!(both.indexed.groups().is_empty(), "seed {seed}");
    }
    assert_eq!(rejecting.len(), 7, "{rejecting:?}");
}
