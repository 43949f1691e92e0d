//! The topology domains of nodes as numbers, and counts by domain.

use super::{NodeCounts, NodeId};
use crate::core::model::Labels;
use crate::core::work;
use std::collections::HashMap;
use std::sync::OnceLock;

/// The domains of one node label: its values, numbered.
#[derive(Debug, Default)]
pub struct Topology {
    by_node: Vec<Option<u32>>,
    /// Includes values that no node has any more.
    numbers: HashMap<Box<str>, u32>,
}

impl Topology {
    /// The domain of a node; `None` if the node lacks the label.
    pub fn domain(&self, node: NodeId) -> Option<usize> {
        Some((*self.by_node.get(node)?)? as usize)
    }

    /// The nodes that have the label, with their domains.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, usize)> {
        self.by_node.iter().enumerate().filter_map(|(node, domain)| Some((node, (*domain)? as usize)))
    }

    /// A number above those of all domains.
    pub fn size(&self) -> usize {
        self.numbers.len()
    }

    fn set(&mut self, node: NodeId, value: Option<&str>) {
        if self.by_node.len() <= node {
            self.by_node.resize(node + 1, None);
        }
        let next = self.numbers.len() as u32;
        self.by_node[node] = value.map(|value| *self.numbers.entry(value.into()).or_insert(next));
    }
}

/// A label that nodes have.
#[derive(Debug, Default)]
struct Key {
    nodes: usize,
    /// Built when a pod first names the label, and kept up to date from then on.
    topology: OnceLock<Topology>,
}

/// The topologies by label. Labels that only pods name take no memory.
#[derive(Debug, Default)]
pub(super) struct Topologies {
    by_key: HashMap<Box<str>, Key>,
    empty: Topology,
}

impl Topologies {
    /// The topology of a label, given the labels of all nodes.
    pub(super) fn of<'a>(&self, key: &str, nodes: impl Iterator<Item = (NodeId, &'a Labels)>) -> &Topology {
        let Some(known) = self.by_key.get(key) else { return &self.empty };
        known.topology.get_or_init(|| {
            let mut topology = Topology::default();
            nodes.for_each(|(node, labels)| topology.set(node, labels.get(key).map(|value| &**value)));
            topology
        })
    }

    /// Applies a change of a node's labels.
    pub(super) fn relabel(&mut self, node: NodeId, old: &Labels, new: &Labels) {
        for key in old.keys().filter(|key| !new.contains_key(*key)) {
            let Some(known) = self.by_key.get_mut(key) else { continue };
            known.nodes -= 1;
            if known.nodes == 0 {
                self.by_key.remove(key);
            } else if let Some(topology) = known.topology.get_mut() {
                topology.set(node, None);
            }
        }
        for (key, value) in new.iter().filter(|(key, value)| old.get(*key) != Some(value)) {
            let known = self.by_key.entry(key.clone()).or_default();
            known.nodes += usize::from(!old.contains_key(key));
            match known.topology.get_mut() {
                // Most values are those of former nodes.
                Some(topology) if topology.size() > 2 * known.nodes => known.topology = OnceLock::new(),
                Some(topology) => topology.set(node, Some(value)),
                None => {}
            }
        }
    }
}

/// A number for each domain of a topology.
#[derive(Clone)]
pub struct DomainCounts<'a> {
    /// The topology.
    pub topology: &'a Topology,
    /// Empty while all numbers are zero.
    by_domain: Vec<i64>,
}

impl<'a> DomainCounts<'a> {
    /// Zero for all domains.
    pub fn new(topology: &'a Topology) -> Self {
        DomainCounts { topology, by_domain: Vec::new() }
    }

    /// Adds to the domain of a node, if the node has one.
    pub fn add(&mut self, node: NodeId, by: i64) {
        let Some(domain) = self.topology.domain(node) else { return };
        if self.by_domain.is_empty() {
            self.by_domain = vec![0; self.topology.size()];
        }
        self.by_domain[domain] += by;
    }

    /// Adds the pods on each node, multiplied by the node's weight.
    pub fn add_all(&mut self, pods: &NodeCounts, weight: impl Fn(NodeId) -> i64) {
        work::visit(pods.len());
        pods.iter().for_each(|(node, count)| self.add(*node, count * weight(*node)));
    }

    /// The number of a domain.
    pub fn of_domain(&self, domain: usize) -> i64 {
        self.by_domain.get(domain).copied().unwrap_or(0)
    }

    /// The number of a node's domain; `None` if the node has no domain.
    pub fn at(&self, node: NodeId) -> Option<i64> {
        Some(self.of_domain(self.topology.domain(node)?))
    }

    /// Whether all numbers are zero.
    pub fn is_zero(&self) -> bool {
        self.by_domain.iter().all(|count| *count == 0)
    }
}
