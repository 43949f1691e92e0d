//! Random scenarios: whatever users change, each node gets one pod of the current template, within the limits of an update.

use super::*;
use crate::simulation::{Pods, Scenario, Simulation, simulate};
use crate::testing::view;

const HASHES: [&str; 4] = ["a", "b", "c", "d"];

/// A DaemonSet with its pods, and the nodes.
struct World {
    set: DaemonSet,
    /// The hash of the current template.
    hash: &'static str,
    nodes: Vec<NodeObject>,
    /// The number of nodes that were ever added.
    added: usize,
    pods: Pods,
}

fn strategy(scenario: &mut Scenario) -> Value {
    let limit = scenario.pick(&[json!(1), json!(2), json!(3), json!("10%"), json!("50%"), json!("100%")]);
    let limits = if scenario.percent(50) {
        json!({"maxUnavailable": limit, "maxSurge": 0})
    } else {
        json!({"maxUnavailable": 0, "maxSurge": limit})
    };
    match scenario.below(10) {
        0 => json!({"type": "OnDelete"}),
        _ => json!({"type": "RollingUpdate", "rollingUpdate": limits}),
    }
}

impl World {
    fn new(scenario: &mut Scenario) -> Self {
        let mut set = set(&json!({"updateStrategy": strategy(scenario)}));
        set.spec.min_ready_seconds = scenario.pick(&[0, 0, 3]);
        // The hash alone says which template a pod has.
        set.metadata.annotations = None;
        let nodes = nodes(scenario.below(6));
        World { set, hash: "a", added: nodes.len(), nodes, pods: Pods::default() }
    }

    /// The active pods of a node.
    fn active<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a PodObject> {
        self.pods.list.iter().filter(move |pod| pod.is_active() && target(pod) == Some(node))
    }

    fn has_available(&self, node: &str, now: Timestamp) -> bool {
        let least = Duration::from_secs(self.set.spec.min_ready_seconds);
        self.active(node).any(|pod| pod.available(least, now) == Availability::Now)
    }

    /// The number of nodes with an available pod, of those that should have one.
    fn available(&self, now: Timestamp) -> i64 {
        let placement = self.set.placement();
        let eligible = self.nodes.iter().filter(|node| placement.fit(node) == Fit::Run);
        eligible.map(|node| i64::from(self.has_available(&node.meta().name, now))).sum()
    }

    /// Checks the nodes that get a pod.
    fn check_new(&self, plan: &Plan, now: Timestamp) {
        let updated = |pod: &PodObject| self.set.updated(pod, self.hash);
        let most = self.set.max_surge(plan.status.desired_number_scheduled);
        for node in &plan.create {
            assert!(!self.active(node).any(updated), "{node} gets a second pod of the same template");
            assert!(most > 0 || self.active(node).next().is_none(), "{node} gets a second pod without surge");
        }
        let two = self.nodes.iter().filter(|node| {
            let (new, old): (Vec<&PodObject>, Vec<&PodObject>) =
                self.active(&node.meta().name).partition(|pod| updated(pod));
            !new.is_empty() && !old.is_empty()
        });
        let beside = plan.create.iter().filter(|node| self.has_available(node, now)).count();
        let surge = i64::try_from(two.count() + beside).unwrap();
        assert!(beside == 0 || surge <= most, "{surge} nodes have two pods, more than {most}");
    }
}

impl Simulation for World {
    fn change(&mut self, scenario: &mut Scenario) {
        let at = scenario.below(self.nodes.len().max(1));
        match scenario.below(10) {
            0 | 1 => self.hash = scenario.pick(&HASHES),
            2 => {
                self.nodes.push(node(&format!("n{}", self.added), json!({}), Value::Null));
                self.added += 1;
            }
            3 if !self.nodes.is_empty() => {
                let node = self.nodes.remove(at);
                self.pods.list.retain(|pod| *pod.spec.node_name != *node.meta().name);
            }
            4 if !self.nodes.is_empty() => {
                let taint = |effect: &str| json!([{"key": "mine", "effect": effect}]);
                let taints = scenario.pick(&[json!([]), taint("NoSchedule"), taint("NoExecute")]);
                self.nodes[at] = node(&self.nodes[at].meta().name, json!({}), taints);
            }
            5 => self.set.spec.update_strategy = view(&strategy(scenario)),
            _ => self.pods.disturb(scenario),
        }
        let nodes: Vec<String> =
            self.nodes.iter().map(|node| format!("{} {:?}", node.meta().name, node.spec.taints)).collect();
        let strategy = &self.set.spec.update_strategy;
        scenario.record(format!("template {}, {strategy:?}, nodes {}", self.hash, nodes.join(", ")));
    }

    fn reconcile(&mut self, scenario: &mut Scenario, _: usize) -> bool {
        let now = scenario.now;
        let plan = plan(&Input {
            set: &self.set,
            nodes: &self.nodes,
            pods: &self.pods.list,
            hash: self.hash,
            collisions: 0,
            now,
            backoff: &|_| None,
        });
        let before = self.available(now);
        self.check_new(&plan, now);
        for node in &plan.create {
            self.pods.create(&self.set.pod(node, self.hash), now);
        }
        for name in &plan.delete {
            self.pods.delete(name, now);
        }
        if self.set.rolling() {
            let desired = plan.status.desired_number_scheduled;
            let least = desired - self.set.max_unavailable(desired);
            let available = self.available(now);
            assert!(available >= least.min(before), "only {available} pods stay available, not {least}");
        }
        let changed = !plan.create.is_empty() || !plan.delete.is_empty() || plan.status != self.set.status;
        self.set.status = plan.status;
        changed
    }

    fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        // The scheduler binds pods to the nodes that their affinity requires.
        for pod in self.pods.list.iter_mut().filter(|pod| pod.spec.node_name.is_empty()) {
            let node = target(pod).unwrap().to_owned();
            if self.nodes.iter().any(|known| *known.meta().name == *node) {
                pod.spec.node_name = node.as_str().into();
            }
        }
        self.pods.proceed(scenario, percent)
    }

    fn check_end(&self) {
        let placement = self.set.placement();
        // If no node should run a pod, a percentage of the nodes allows no update. Kubernetes keeps the old pods then, too.
        let desired = self.set.status.desired_number_scheduled;
        let updates =
            self.set.rolling() && self.set.max_surge(desired) + self.set.max_unavailable(desired) > 0;
        assert!(updates || !self.set.rolling() || desired == 0);
        let mut expected = 0;
        for node in &self.nodes {
            let pods: Vec<&PodObject> = self.active(&node.meta().name).collect();
            let (name, fit) = (&node.meta().name, placement.fit(node));
            match fit {
                Fit::Run => assert_eq!(pods.len(), 1, "{name}"),
                Fit::ContinueRunning => assert!(pods.len() <= 1, "{name}"),
                Fit::Exclude => assert!(pods.is_empty(), "{name}"),
            }
            for pod in pods {
                expected += 1;
                assert!(pod.is_ready(), "{name}");
                assert!(!updates || self.set.updated(pod, self.hash), "{name} has an old pod");
            }
        }
        assert_eq!(self.pods.list.len(), expected, "pods are left over");
        let status = &self.set.status;
        assert_eq!(status.number_available, status.desired_number_scheduled);
    }
}

#[test]
fn every_update_ends_and_keeps_to_its_limits() {
    simulate(100, 5_000, World::new);
}
