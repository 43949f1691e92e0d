//! Selects the unreachable nodes whose pods are evicted, like upstream's node lifecycle controller: at a limited rate per zone,
//! and not at all while no node is ready, since then the network or this server has probably failed. Pure: no clock or I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Nodes per second in a zone (`--node-eviction-rate`).
const RATE: f64 = 0.1;
/// Rate in a large zone with many unhealthy nodes (`--secondary-node-eviction-rate`); in a small one, no node is selected.
const SECONDARY_RATE: f64 = 0.01;
/// A zone with more nodes than this is large (`--large-cluster-size-threshold`).
const LARGE: usize = 50;
/// A zone is partially disrupted if at least this share of its nodes is unhealthy (`--unhealthy-zone-threshold`), and more than
/// [`MIN_UNHEALTHY`] nodes.
const UNHEALTHY_SHARE: f64 = 0.55;
/// A zone with at most this many unhealthy nodes is never partially disrupted.
const MIN_UNHEALTHY: usize = 2;

/// The state of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct Health {
    pub(super) zone: Box<str>,
    pub(super) ready: bool,
    /// Whether it reported that it is not ready, or its grace period has passed.
    pub(super) overdue: bool,
    /// Whether it has the `NoExecute` taint.
    pub(super) tainted: bool,
    /// Whether it counts in the health of its zone.
    pub(super) counts: bool,
}

/// The result of one check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Check {
    /// Evict the pods of these nodes too.
    Evict(Vec<Box<str>>),
    /// No node is ready any more: stop all evictions.
    Stop,
    /// A node is ready again: start a new grace period for all nodes.
    Resume,
}

/// Whether a node that is not ready should have the `NoExecute` taint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Eviction {
    /// Yes.
    Now,
    /// Undecided: keep the current taints.
    Undecided,
    /// No: evictions are stopped.
    Stopped,
}

/// The nodes whose pods are evicted.
#[derive(Debug, Default)]
pub(super) struct Evictions {
    stopped: bool,
    chosen: BTreeSet<Box<str>>,
    /// Nodes that will be selected, with their position in the queue.
    waiting: BTreeMap<Box<str>, u64>,
    counter: u64,
    /// When a node of each zone was selected last.
    last: BTreeMap<Box<str>, Duration>,
}

/// Nodes per second to select in a zone.
fn rate(ready: usize, others: usize) -> f64 {
    let all = ready + others;
    let disrupted = others > MIN_UNHEALTHY && others as f64 / all as f64 >= UNHEALTHY_SHARE;
    match (ready, disrupted) {
        // A fully disrupted zone beside healthy ones keeps the normal rate.
        (0, _) | (_, false) => RATE,
        _ if all > LARGE => SECONDARY_RATE,
        _ => 0.0,
    }
}

impl Evictions {
    /// The decision for one node.
    pub(super) fn of(&self, node: &str) -> Eviction {
        match (self.stopped, self.chosen.contains(node)) {
            (true, _) => Eviction::Stopped,
            (_, true) => Eviction::Now,
            _ => Eviction::Undecided,
        }
    }

    /// Checks all nodes. `now` is the time since any fixed instant.
    pub(super) fn check(&mut self, nodes: &BTreeMap<Box<str>, Health>, now: Duration) -> Check {
        let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for node in nodes.values().filter(|node| node.counts) {
            let (ready, others) = zones.entry(&node.zone).or_default();
            *(if node.ready { ready } else { others }) += 1;
        }
        let stopped = !zones.is_empty() && zones.values().all(|(ready, _)| *ready == 0);
        if stopped != self.stopped {
            *self = Evictions { stopped, ..Evictions::default() };
            return if stopped { Check::Stop } else { Check::Resume };
        }
        if stopped {
            return Check::Evict(Vec::new());
        }
        let unready = |name: &str| nodes.get(name).is_some_and(|node| !node.ready);
        self.chosen.retain(|name| unready(name));
        self.waiting.retain(|name, _| unready(name));
        for (name, node) in nodes.iter().filter(|(_, node)| !node.ready) {
            if node.tainted {
                self.waiting.remove(name);
                self.chosen.insert(name.clone());
            } else if node.overdue && !self.chosen.contains(name) && !self.waiting.contains_key(name) {
                self.counter += 1;
                self.waiting.insert(name.clone(), self.counter);
            }
        }
        let mut first: BTreeMap<&str, (u64, &Box<str>)> = BTreeMap::new();
        for (name, order) in &self.waiting {
            let Some(node) = nodes.get(name) else { continue };
            let next = first.entry(&node.zone).or_insert((*order, name));
            *next = (*next).min((*order, name));
        }
        let mut selected = Vec::new();
        for (zone, (_, name)) in first {
            let (ready, others) = zones.get(zone).copied().unwrap_or_default();
            let rate = rate(ready, others);
            if rate > 0.0 && due(&mut self.last, zone, Duration::from_secs_f64(1.0 / rate), now) {
                selected.push(name.clone());
            }
        }
        for name in &selected {
            self.waiting.remove(name);
            self.chosen.insert(name.clone());
        }
        Check::Evict(selected)
    }
}

/// Whether the interval since the last selection in a zone has passed; if so, the next one starts. A call that is late by less
/// than an interval shortens the next one, so that the rate is kept.
fn due(last: &mut BTreeMap<Box<str>, Duration>, zone: &str, interval: Duration, now: Duration) -> bool {
    let Some(before) = last.get_mut(zone) else {
        last.insert(zone.into(), now);
        return true;
    };
    let at = *before + interval;
    if now < at {
        return false;
    }
    *before = if now - at < interval { at } else { now };
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    type Nodes = BTreeMap<Box<str>, Health>;

    fn add(nodes: &mut Nodes, zone: &str, ready: usize, others: usize) {
        for n in 0..ready + others {
            let health = Health {
                zone: zone.into(),
                ready: n < ready,
                overdue: n >= ready,
                counts: true,
                ..Health::default()
            };
            nodes.insert(format!("{zone}{n:03}").into(), health);
        }
    }

    fn zone(ready: usize, others: usize) -> Nodes {
        let mut nodes = Nodes::new();
        add(&mut nodes, "a", ready, others);
        nodes
    }

    /// Number of nodes selected in a period with a check every 5 seconds.
    fn chosen_in(seconds: u64, nodes: &Nodes) -> usize {
        let mut evictions = Evictions::default();
        let mut count = 0;
        for second in (0..seconds).step_by(5) {
            match evictions.check(nodes, Duration::from_secs(second)) {
                Check::Evict(chosen) => count += chosen.len(),
                other => assert_eq!(other, Check::Stop),
            }
        }
        count
    }

    #[test]
    fn no_pod_is_evicted_while_no_node_is_ready() {
        assert_eq!(chosen_in(3600, &zone(0, 1)), 0);
        assert_eq!(chosen_in(3600, &zone(0, 100)), 0);
        let mut both = zone(0, 5);
        add(&mut both, "b", 0, 5);
        assert_eq!(chosen_in(3600, &both), 0);
    }

    #[test]
    fn nodes_are_selected_at_the_rate_of_their_zone() {
        assert_eq!(chosen_in(100, &zone(60, 40)), 10, "one per ten seconds");
        assert_eq!(chosen_in(1000, &zone(30, 70)), 10, "a large disrupted zone: one per hundred seconds");
        assert_eq!(chosen_in(3600, &zone(4, 6)), 0, "a small disrupted zone: none");
        assert_eq!(chosen_in(100, &zone(1, 2)), 2, "two unhealthy nodes do not disrupt a zone");
        // A fully disrupted zone beside a healthy one.
        let mut both = zone(0, 8);
        add(&mut both, "b", 3, 0);
        assert_eq!(chosen_in(50, &both), 5);
    }

    #[test]
    fn evictions_stop_with_the_last_ready_node_and_start_anew_with_the_first() {
        let mut evictions = Evictions::default();
        let at = |second| Duration::from_secs(second);
        let mut nodes = zone(1, 1);
        assert_eq!(evictions.check(&nodes, at(0)), Check::Evict(vec!["a001".into()]));
        assert_eq!((evictions.of("a001"), evictions.of("a000")), (Eviction::Now, Eviction::Undecided));
        let ready = |nodes: &mut Nodes, name: &str, ready: bool| {
            let node = nodes.get_mut(name).unwrap();
            (node.ready, node.overdue) = (ready, !ready);
        };
        ready(&mut nodes, "a000", false);
        assert_eq!(evictions.check(&nodes, at(5)), Check::Stop);
        assert_eq!(evictions.of("a001"), Eviction::Stopped);
        ready(&mut nodes, "a000", true);
        assert_eq!(evictions.check(&nodes, at(10)), Check::Resume);
        // The other one has a new grace period.
        nodes.get_mut("a001").unwrap().overdue = false;
        assert_eq!(evictions.check(&nodes, at(15)), Check::Evict(vec![]));
        assert_eq!(evictions.of("a001"), Eviction::Undecided);
        nodes.get_mut("a001").unwrap().overdue = true;
        assert_eq!(evictions.check(&nodes, at(60)), Check::Evict(vec!["a001".into()]));
        ready(&mut nodes, "a001", true);
        assert_eq!(evictions.check(&nodes, at(65)), Check::Evict(vec![]));
        assert_eq!(evictions.of("a001"), Eviction::Undecided);
    }

    #[test]
    fn a_tainted_node_does_not_use_the_rate_limit() {
        let mut nodes = zone(5, 3);
        nodes.get_mut("a007").unwrap().tainted = true;
        let mut evictions = Evictions::default();
        assert_eq!(evictions.check(&nodes, Duration::ZERO), Check::Evict(vec!["a005".into()]));
        assert_eq!(evictions.of("a007"), Eviction::Now);
    }

    #[test]
    fn nodes_excluded_from_zone_health_are_evicted_too() {
        let mut nodes = zone(1, 1);
        nodes.get_mut("a001").unwrap().counts = false;
        assert_eq!(chosen_in(5, &nodes), 1);
        nodes.get_mut("a000").unwrap().counts = false;
        assert_eq!(chosen_in(5, &nodes), 1);
    }
}
