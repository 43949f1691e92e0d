//! From the state of the cluster to updates of the eBPF maps.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use skep_abi::policy::{node, rule_set};
use skep_dataplane::{PolicyRoom, PolicyTables};
use skep_object::Object;

use crate::admission::{Admission, Refusals, Refused};
use crate::budget::Budget;
use crate::policy::Policy;
use crate::read::{cluster_network_policy, network_policy, node_policy, selects_nodes};
use crate::tables::{DomainRules, MAX_REPORTING, Node, PoliciesOfPods};
use crate::transition::steps;
use crate::{Cluster, Machine};

/// The result of [`Compiler::update`].
#[derive(Debug, Default)]
pub struct Update {
    /// Tables to write one after the other with `Dataplane::sync_policies`; the last are those for the state of the
    /// cluster. None if they are the same as before. The others are there so that no connection is refused or allowed for a moment that
    /// is not before or after.
    pub steps: Vec<PolicyTables>,
    /// Number of pods on this node to which policies apply.
    pub isolated: usize,
    /// The DNS names in their rules, whose addresses have to be found out.
    pub domains: DomainRules,
    /// What cannot be read or is not supported in policies, and what that means, in a sentence each.
    pub problems: Vec<String>,
    /// Policies for which the node has no room.
    pub refused: Vec<Refused>,
    /// Whether they were taken over from the last update, so that some of them may have room now.
    pub is_provisional: bool,
    /// The policies that apply to each pod.
    pub policies: PoliciesOfPods,
}

/// The contents of the eBPF maps for a state of the cluster.
#[must_use]
pub fn compile(cluster: &Cluster) -> PolicyTables {
    let mut compiler = Compiler::default();
    compiler.compute(cluster, false).0
}

/// Reads a policy of one kind.
type Read = fn(&Object, &Cluster) -> Vec<Policy>;

/// Computes the contents of the eBPF maps. It keeps the last ones, to compare, and the policies that it has read.
#[derive(Debug, Default)]
pub struct Compiler {
    /// By the address of the object, which is kept with it.
    policies: HashMap<usize, (Arc<Object>, Vec<Policy>)>,
    /// The nodes and servers with which they were read.
    nodes: Vec<Arc<Machine>>,
    api_servers: Vec<SocketAddr>,
    tables: PolicyTables,
    room: PolicyRoom,
    refusals: Refusals,
}

impl Compiler {
    /// A compiler for empty maps with this room.
    #[must_use]
    pub fn new(room: PolicyRoom) -> Self {
        Self { room, ..Self::default() }
    }

    /// Goes on from these contents of the maps, which an earlier process or a failed update has left.
    pub fn resume(&mut self, tables: PolicyTables) {
        self.tables = tables;
    }

    /// The contents of the maps after the last update.
    #[must_use]
    pub const fn tables(&self) -> &PolicyTables {
        &self.tables
    }

    /// Computes what to write for this state of the cluster.
    pub fn update(&mut self, cluster: &Cluster) -> Update {
        self.update_with(cluster, false)
    }

    /// The same. To find out which policies to refuse takes several computations; with `keep_refusals`, those of the last update stay
    /// refused if all others fit.
    pub fn update_with(&mut self, cluster: &Cluster, keep_refusals: bool) -> Update {
        let (new, update) = self.compute(cluster, keep_refusals);
        let steps = steps(&self.tables, &new, self.room);
        self.tables = new;
        Update { steps, ..update }
    }

    /// The tables for a state of the cluster, and an update without steps.
    fn compute(&mut self, cluster: &Cluster, keep_refusals: bool) -> (PolicyTables, Update) {
        self.read_policies(cluster);
        let mut policies: Vec<&Policy> = self.policies.values().flat_map(|(_, parts)| parts).collect();
        policies.sort_unstable_by(|a, b| a.precedence(b));

        let node = Node::new(cluster, &policies);
        let budget = Budget::new(self.room.classes, self.room.blocks, self.room.verdicts);
        let before = Some(&self.refusals).filter(|before| keep_refusals && !before.is_empty());
        let kept = before.and_then(|before| Admission::as_before(&node, budget, before));
        let was_kept = kept.is_some();
        let admission = kept.unwrap_or_else(|| Admission::new(&node, budget));
        self.refusals = admission.refusals();
        let is_provisional = was_kept && !self.refusals.is_empty();
        let (refused, domains) = (admission.refused(), node.domains(&admission.admitted));
        let tables = node.tables(admission.draft);
        let isolated = tables
            .pods
            .range(..node::HOST)
            .filter(|(_, pod)| pod.ingress.max(pod.egress) >= rule_set::FIRST)
            .count();
        let is_silent = !node.can_report() && node.parts.iter().any(|part| part.reports);
        let silence = is_silent
            .then(|| format!("policies report nothing on a node with more than {MAX_REPORTING} pods"));
        let problems =
            policies.iter().flat_map(|policy| policy.problems.iter().cloned()).chain(silence).collect();
        (
            tables,
            Update {
                steps: Vec::new(),
                isolated,
                domains,
                problems,
                refused,
                is_provisional,
                policies: node.policies(),
            },
        )
    }

    /// Reads the policies that are new or changed, and forgets those that are gone.
    fn read_policies(&mut self, cluster: &Cluster) {
        let mut known = std::mem::take(&mut self.policies);
        if self.nodes != cluster.nodes || self.api_servers != cluster.api_servers {
            (self.nodes, self.api_servers) = (cluster.nodes.clone(), cluster.api_servers.clone());
            for object in cluster
                .cluster_policies
                .iter()
                .filter(|object| selects_nodes(object))
                .chain(&cluster.node_policies)
            {
                known.remove(&Arc::as_ptr(object).addr());
            }
        }
        let kinds: [(&[Arc<Object>], Read); 3] = [
            (&cluster.policies, |object, _| vec![network_policy(object)]),
            (&cluster.cluster_policies, |object, cluster| {
                vec![cluster_network_policy(object, &cluster.nodes)]
            }),
            (&cluster.node_policies, node_policy),
        ];
        for (objects, read) in kinds {
            for object in objects {
                let address = Arc::as_ptr(object).addr();
                let policy =
                    known.remove(&address).unwrap_or_else(|| (object.clone(), read(object, cluster)));
                self.policies.insert(address, policy);
            }
        }
    }
}
