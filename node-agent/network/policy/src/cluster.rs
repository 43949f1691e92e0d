//! What policies are computed from.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_object::Object;
use skep_views::{Node, View as _};

use crate::blocks::Block;

/// Labels of a pod, namespace or node.
pub type Labels = BTreeMap<Box<str>, Box<str>>;

/// A named port of a pod's container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    /// Its name.
    pub name: Box<str>,
    /// IP protocol number.
    pub protocol: u8,
    /// Its number.
    pub port: u16,
}

/// What policies select a pod by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pod {
    /// Its namespace.
    pub namespace: Box<str>,
    /// Its labels.
    pub labels: Arc<Labels>,
    /// Its containers' named ports, sorted.
    pub ports: Arc<[NamedPort]>,
}

/// A pod on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPod {
    /// Index of the host's side of its veth pair.
    pub ifindex: u32,
    /// The pod; none while its API object is not known, which keeps it closed.
    pub pod: Option<Arc<Pod>>,
    /// Whether it may send packets from addresses that are not its own.
    pub any_source: bool,
}

/// What policies select a node by, and the addresses at which pods reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    pub(crate) labels: Labels,
    pub(crate) addresses: Vec<Block>,
    /// Whether it is the node for which policies are computed.
    pub(crate) is_own: bool,
}

impl Machine {
    /// Reads a Node. Besides the addresses that it lists, a node has the first two of each of its pod CIDRs, which no pod gets.
    #[must_use]
    pub fn read(node: &Object) -> Self {
        let Node { spec, status, .. } = Node::decode(node);
        let listed = status.addresses.iter().filter_map(|one| one.address.parse::<IpAddr>().ok());
        let ranges = spec.pod_cidrs.iter().filter_map(|range| Block::parse(range));
        let first_two = ranges.map(|range| Block { length: range.length.max(127), ..range });
        Self {
            labels: node.meta().labels.clone(),
            addresses: listed.map(Block::from).chain(first_two).collect(),
            is_own: false,
        }
    }

    /// Adds the link-local addresses if it has one of these addresses of the pods' own node, which is their only neighbour.
    #[must_use]
    pub fn seen_from(mut self, node: &[IpAddr]) -> Self {
        self.is_own = node.iter().any(|address| self.addresses.contains(&Block::from(*address)));
        if self.is_own {
            self.addresses.extend(Block::parse("fe80::/10"));
        }
        self
    }
}

/// A DNS server of the cluster that is a process of the node instead of a pod. Policies treat it as a pod of `kube-system` with the
/// label `k8s-app: kube-dns` that listens on port 53.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    /// Its address.
    pub address: IpAddr,
    /// The port on which it listens in fact.
    pub port: u16,
}

/// The state of the cluster, as far as policies need it.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All NetworkPolicies.
    pub policies: Vec<Arc<Object>>,
    /// All ClusterNetworkPolicies; none where the kind is not installed.
    pub cluster_policies: Vec<Arc<Object>>,
    /// All NodePolicies.
    pub node_policies: Vec<Arc<Object>>,
    /// Addresses and ports of the API servers, which NodePolicies leave open.
    pub api_servers: Vec<SocketAddr>,
    /// Whether pods must send from their own addresses although all policies only report, as EgressPolicies require.
    pub checks_sources: bool,
    /// Labels of each namespace.
    pub namespaces: BTreeMap<Box<str>, Arc<Labels>>,
    /// All nodes; may be empty unless there is a NodePolicy, or a ClusterNetworkPolicy [selects nodes](crate::selects_nodes).
    pub nodes: Vec<Arc<Machine>>,
    /// Pods of the whole cluster by address, without those in the host's network and those that have terminated.
    pub addresses: BTreeMap<IpAddr, Arc<Pod>>,
    /// Pods on this node.
    pub local: Vec<LocalPod>,
    /// DNS servers that are processes of the node.
    pub dns: Vec<Server>,
    /// The pod CIDRs of the cluster, each as its address and the length of its prefix. A rule that allows all of one also allows queries to
    /// the servers in `dns`.
    pub pod_ranges: Vec<(IpAddr, u8)>,
    /// Addresses of DNS names, in lower case and without a dot at the end.
    pub domains: BTreeMap<Box<str>, Vec<IpAddr>>,
    /// Whether policies that only report count as enforced.
    pub enforces_all: bool,
}
