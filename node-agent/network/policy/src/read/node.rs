//! `network.skep.dev/v1`, NodePolicy.
//!
//! A selected node applies its rules to clients outside the cluster. It cannot tell the pods of another node from that node, so every node
//! also applies them to the egress of its own pods.

use std::sync::Arc;

use skep_abi::policy::node::{HOST, SERVICES};
use skep_abi::proto::{TCP, UDP};
use skep_object::{LabelSelector, Object};
use skep_views::View as _;

use super::cluster::{read_pods, read_protocols};
use super::{cidr, selector};
use crate::Cluster;
use crate::api::{ClusterAction, ClusterRule, NodePolicy, NodeSpec};
use crate::blocks::Block;
use crate::peer::{Peer, PodSelector, Scope};
use crate::policy::{Action, Policy, Ports, Rule, Tier};
use crate::traffic::Traffic;

/// The default port of the API. Administrators need it to undo a policy, and machines to join.
const API_PORT: u16 = 6443;
/// The default port between servers. Without it, servers that are no nodes could not regain their quorum.
const PEER_PORT: u16 = 6444;
/// The ports of DHCP clients, for IPv4 and IPv6.
const DHCP_PORTS: [u16; 2] = [68, 546];

/// A rule of a NodePolicy.
struct NodeRule {
    action: Action,
    /// The keys of the node's rule sets to which it belongs.
    places: &'static [u32],
    /// The clients outside the cluster; none stands for all.
    networks: Option<Vec<Block>>,
    pods: Vec<PodSelector>,
    ports: Ports,
}

fn all_pods() -> PodSelector {
    PodSelector { scope: Scope::Selected(LabelSelector::default()), pods: LabelSelector::default() }
}

fn ports(protocol: u8, numbers: impl IntoIterator<Item = u16>) -> Ports {
    numbers.into_iter().map(|port| Ports::from(Traffic::range(protocol, (port, port)))).collect()
}

impl NodeRule {
    fn read(rule: &ClusterRule) -> Result<Self, String> {
        let action = match rule.action {
            ClusterAction::Accept => Action::Pass,
            ClusterAction::Deny => Action::Deny,
            _ => return Err("its action is neither Accept nor Deny".to_owned()),
        };
        let places: &[u32] = match rule.at.as_str() {
            "" => &[HOST, SERVICES],
            "Host" => &[HOST],
            "Services" => &[SERVICES],
            _ => return Err("`at` is neither Host nor Services".to_owned()),
        };
        let (mut networks, mut pods) = (Vec::new(), Vec::new());
        for peer in rule.from.iter() {
            pods.extend(peer.networks.is_empty().then(|| read_pods(peer)).transpose()?);
            networks.extend(peer.networks.iter().map(cidr).collect::<Result<Vec<_>, _>>()?);
        }
        let networks = (!rule.from.is_empty()).then_some(networks);
        Ok(Self { action, places, networks, pods, ports: read_protocols(&rule.protocols)? })
    }

    /// What the cluster itself needs.
    fn exemptions(cluster: &Cluster) -> [Self; 2] {
        let rule = |networks, ports| Self {
            action: Action::Pass,
            places: &[HOST],
            networks,
            pods: Vec::new(),
            ports,
        };
        let api = cluster.api_servers.iter().map(|server| server.port()).chain([API_PORT]);
        // They connect to the agents, and to webhooks in the host's network.
        let servers = cluster.api_servers.iter().map(|server| server.ip().into()).collect();
        let open = [ports(TCP, api.chain([PEER_PORT])), ports(UDP, DHCP_PORTS)];
        [rule(None, open.into_iter().collect()), rule(Some(servers), Ports::all())]
    }

    /// Whether it matches all clients of the family of an address, and so also all pods.
    fn has_everybody(&self, address: Block) -> bool {
        let all = if address.is_ipv4() { Block::IPV4 } else { Block::IPV6 };
        self.networks.as_ref().is_none_or(|networks| networks.contains(&all))
    }
}

/// Reads a NodePolicy.
pub(crate) fn node_policy(object: &Object, cluster: &Cluster) -> Vec<Policy> {
    let NodePolicy { api_version, metadata, spec: NodeSpec { nodes, priority, ingress } } =
        NodePolicy::decode(object);
    let blank = Policy { priority, ..Policy::new(Tier::Node, object, &api_version, &metadata) };
    let mut whole = blank.clone();
    let selector = match selector(&nodes) {
        Ok(selector) => selector,
        Err(why) => {
            whole.report(&format!("it is not enforced, because of spec.nodeSelector: {why}"));
            return vec![whole];
        }
    };
    let mut rules = Vec::from_iter(
        NodeRule::exemptions(cluster).map(|rule| (Policy { priority: i64::MIN, ..blank.clone() }, rule)),
    );
    for (index, rule) in ingress.iter().enumerate() {
        let name = rule.name.non_empty().map_or_else(|| (index + 1).to_string().into(), Box::from);
        let part = Policy { rule: (index + 1, name), ..blank.clone() };
        match NodeRule::read(rule) {
            Ok(rule) => rules.push((part, rule)),
            Err(why) if rule.action == ClusterAction::Accept => {
                whole.report(&format!("spec.ingress[{index}] accepts nothing: {why}"))
            }
            Err(why) => {
                whole.report(&format!("spec.ingress[{index}] denies everything: {why}"));
                let places = &[HOST, SERVICES];
                rules.push((
                    part,
                    NodeRule {
                        action: Action::Deny,
                        places,
                        networks: None,
                        pods: Vec::new(),
                        ports: Ports::all(),
                    },
                ));
            }
        }
    }
    let selected = || cluster.nodes.iter().filter(|node| selector.matches(&node.labels));
    let is_own = selector.is_everything() || selected().any(|node| node.is_own);
    let addresses: Vec<Block> = selected().flat_map(|node| &node.addresses).copied().collect();
    let of_family = |sample: Block| {
        let own = addresses.iter().filter(|address| address.is_ipv4() == sample.is_ipv4());
        (sample, Peer::any(own.copied().map(Peer::node).collect()))
    };
    let families = [Block::IPV4, Block::IPV6].map(of_family);
    let mut parts = vec![whole];
    for (part, rule) in rules {
        let ports = Arc::new(rule.ports.clone());
        let for_peer = |peer: Option<Arc<Peer>>| Rule { action: rule.action, peer, ports: ports.clone() };
        let clients = rule
            .networks
            .as_ref()
            .map(|all| Peer::any(all.iter().map(|block| Peer::block(*block, [])).collect()));
        for place in rule.places.iter().filter(|_| is_own) {
            parts.push(Policy {
                guards: Some(*place),
                ingress: Some(vec![for_peer(clients.clone())]),
                ..part.clone()
            });
        }
        for (family, nodes) in
            families.iter().filter(|(_, nodes)| nodes.size > 0 && rule.places.contains(&HOST))
        {
            let subjects = if rule.has_everybody(*family) { vec![all_pods()] } else { rule.pods.clone() };
            let of_pods = |subject| Policy {
                subject,
                egress: Some(vec![for_peer(Some(nodes.clone()))]),
                ..part.clone()
            };
            parts.extend(subjects.into_iter().map(of_pods));
        }
    }
    parts
}
