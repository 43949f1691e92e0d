//! What policies are computed from, as far as it is known. Pure: no clock or I/O.

use super::domains::DomainAddresses;
use super::egress::Egress;
use super::objects::{PeerScope, dns_servers, peer_scopes};
use super::pods::{AnySource, OwnPod, Peer, SharedPods, by_address};
use crate::collected::Collected;
use crate::optional::is_refusal;
use skep_client::{Change, Collection, CollectionUpdate};
use skep_dataplane::PodAttachment;
use skep_object::{Object, Status};
use skep_policy::api::NetworkPolicy;
use skep_policy::{Cluster, DomainRules, Labels, LocalPod, Machine, PoliciesOfPods, Server, selects_nodes};
use skep_pools::{EgressPolicy, Pool};
use skep_reports::{DomainWatch, LookupLimit};
use skep_views::View as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Maximum number of namespaces whose pods are followed separately. Beyond that, one watch of all pods costs the server less.
const MAX_NAMESPACES: usize = 8;

/// Maximum number of selectors that are compared with the namespaces after each change. Beyond that, all pods are followed.
const MAX_SELECTORS: usize = 1024;

/// Collections that are followed for policies alone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Policies,
    ClusterPolicies,
    NodePolicies,
    EgressPolicies,
    Pools,
    Namespaces,
    /// With their labels, which the informer of the agent lacks.
    Nodes,
    /// The pods of all namespaces.
    Peers,
    /// The pods of one namespace.
    PeersIn(Box<str>),
}

impl Source {
    /// Those that are followed without being among the [`Needs`].
    pub(super) const ALWAYS: [Self; 4] =
        [Self::Policies, Self::ClusterPolicies, Self::NodePolicies, Self::EgressPolicies];
    /// Those that an API server may lack.
    pub(super) const OPTIONAL: [Self; 3] = [Self::ClusterPolicies, Self::NodePolicies, Self::EgressPolicies];

    /// Where it is read: from the first collection that the API server has and permits.
    pub(super) fn collections(&self) -> Vec<Collection> {
        match self {
            Self::Policies => vec![Collection::network_policies()],
            Self::ClusterPolicies => {
                vec![Collection::cluster_network_policies()]
            }
            Self::NodePolicies | Self::EgressPolicies | Self::Pools => {
                vec![Collection::of(skep_pools::GROUP, skep_pools::VERSION, self.name())]
            }
            Self::Namespaces => vec![Collection::core("namespaces")],
            Self::Nodes => vec![Collection::core("nodes")],
            // Only Skep's API server has the first one.
            Self::Peers => {
                vec![Collection::of("network.skep.dev", "v1", "podpeers"), Collection::core("pods")]
            }
            Self::PeersIn(namespace) => {
                Self::Peers.collections().iter().map(|all| all.within(&**namespace)).collect()
            }
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Policies => "networkpolicies",
            Self::ClusterPolicies => "clusternetworkpolicies",
            Self::NodePolicies => skep_pools::NODE_POLICIES,
            Self::EgressPolicies => skep_pools::EGRESS_POLICIES,
            Self::Pools => skep_pools::POOLS,
            Self::Namespaces => "namespaces",
            Self::Nodes => "nodes",
            Self::Peers | Self::PeersIn(_) => "the cluster's pods",
        }
    }

    /// Whether people make its changes, and wait for their effect. Pods change all the time.
    pub(super) fn is_urgent(&self) -> bool {
        !matches!(self, Self::Peers | Self::PeersIn(_))
    }

    pub(super) fn is_needed(&self, needs: &Needs) -> bool {
        Self::ALWAYS.contains(self) || needs.contains(self)
    }
}

/// What the policies of this node's pods refer to.
pub(super) type Needs = BTreeSet<Source>;

/// A policy of any kind.
struct Policy {
    object: Arc<Object>,
    peers: Vec<PeerScope>,
    has_nodes: bool,
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        self.object.body() == other.object.body()
    }
}

/// A pod's interface on this node.
#[derive(Debug)]
pub(super) struct Interface {
    attachment: PodAttachment,
    pod: LocalPod,
}

/// What the DNS server has to know of these rules. Pods that are not known may have such rules, too.
pub(super) fn domain_watch(rules: &DomainRules, interfaces: &[Interface]) -> DomainWatch {
    if rules.patterns.is_empty() {
        return DomainWatch::default();
    }
    let has_none = |interface: &&Interface| {
        interface.pod.pod.is_some() && !rules.pods.contains(&interface.attachment.ifindex)
    };
    let exempt = interfaces.iter().filter(has_none).flat_map(|interface| &interface.attachment.addresses);
    DomainWatch { exempt: exempt.copied().collect(), patterns: rules.patterns.keys().cloned().collect() }
}

/// The names that the pod of each interface may look up, if it has such a limit.
pub(super) fn lookup_limits(rules: &DomainRules, interfaces: &[Interface]) -> BTreeMap<u32, LookupLimit> {
    let limit = |Interface { attachment, .. }: &Interface| {
        let patterns = rules.limits.get(&attachment.ifindex)?.clone();
        Some((
            attachment.ifindex,
            LookupLimit { clients: attachment.addresses.iter().copied().collect(), patterns },
        ))
    };
    interfaces.iter().filter_map(limit).collect()
}

#[derive(Default)]
pub(super) struct State {
    policies: Collected<Policy>,
    cluster_policies: Collected<Policy>,
    node_policies: Collected<Policy>,
    /// None for an invalid one, which only another API server stores.
    egress_policies: Collected<Option<Arc<EgressPolicy>>>,
    pools: Collected<Arc<Pool>>,
    /// The sources of which an earlier agent has enforced policies.
    pub(super) in_force: BTreeSet<Source>,
    /// The API servers, by EndpointSlice.
    api_servers: Collected<Vec<SocketAddr>>,
    namespaces: Collected<Arc<Labels>>,
    nodes: Collected<Arc<Machine>>,
    peers: BTreeMap<Source, Collected<Peer>>,
    needs: Needs,
    /// Namespaces of the attached interfaces, whose pods may have been deleted by force.
    attached: BTreeSet<Box<str>>,
    /// Pods of this node.
    own: Collected<OwnPod>,
    /// DNS servers that are processes of this node, by EndpointSlice.
    dns: Collected<Vec<Server>>,
    /// Addresses of DNS names in policies.
    pub(super) domains: DomainAddresses,
    shared: SharedPods,
    /// Why sources are not up to date.
    failures: BTreeMap<Source, Status>,
    /// Where pods may ask to send from any address.
    pub(super) any_source: AnySource,
    /// The addresses of this node.
    pub(super) addresses: Vec<IpAddr>,
    /// See [`Cluster::pod_ranges`].
    pub(super) pod_ranges: Vec<(IpAddr, u8)>,
    /// The policies that applied to each pod at the last update.
    pub(super) of_pods: PoliciesOfPods,
    /// How often an interface was attached or detached.
    pub(super) interface_changes: u64,
    /// Whether there are no policies, and the dataplane allows everything.
    pub(super) is_open: bool,
}

impl State {
    /// Applies an update; returns whether that makes a difference.
    pub(super) fn apply(&mut self, source: Source, update: CollectionUpdate) -> bool {
        let was_refused = self.failures.remove(&source).is_some_and(|status| is_refusal(&status));
        let differs = match source {
            Source::Policies => self.policies.apply(update, |object| {
                Some(Policy {
                    object: object.clone(),
                    peers: peer_scopes(&NetworkPolicy::decode(object)),
                    has_nodes: false,
                })
            }),
            Source::ClusterPolicies => self.cluster_policies.apply(update, |object| {
                Some(Policy {
                    object: object.clone(),
                    peers: vec![PeerScope::All],
                    has_nodes: selects_nodes(object),
                })
            }),
            Source::NodePolicies => self.node_policies.apply(update, |object| {
                Some(Policy { object: object.clone(), peers: Vec::new(), has_nodes: true })
            }),
            Source::EgressPolicies => {
                self.egress_policies.apply(update, |object| Some(EgressPolicy::of(object)))
            }
            Source::Pools => self.pools.apply(update, |object| Pool::of(object)),
            Source::Nodes => self
                .nodes
                .apply(update, |object| Some(Arc::new(Machine::read(object).seen_from(&self.addresses)))),
            Source::Namespaces => {
                self.namespaces.apply(update, |object| Some(Arc::new(object.meta().labels.clone())))
            }
            Source::Peers | Source::PeersIn(_) => {
                let (peers, shared) = (self.peers.entry(source).or_default(), &mut self.shared);
                return peers.apply(update, |object| Peer::read(object, shared)) || was_refused;
            }
        };
        if differs {
            self.update_needs();
        }
        differs || was_refused
    }

    /// Records that one of [`Source::OPTIONAL`] is not installed.
    pub(super) fn set_absent(&mut self, source: &Source) -> bool {
        let was_refused = self.failures.remove(source).is_some();
        self.in_force.remove(source);
        let differs = match source {
            Source::NodePolicies => self.node_policies.set_absent(),
            Source::EgressPolicies => self.egress_policies.set_absent(),
            _ => self.cluster_policies.set_absent(),
        };
        if differs {
            self.update_needs();
        }
        differs || was_refused
    }

    /// Whether one of them has policies, as far as that is known.
    pub(super) fn uses(&self, source: &Source) -> bool {
        let known = match source {
            Source::NodePolicies => self.node_policies.len(),
            Source::EgressPolicies => self.egress_policies.len(),
            _ => self.cluster_policies.len(),
        };
        known > 0 || !self.is_complete(source) && self.in_force.contains(source)
    }

    /// Removes what is not followed any more.
    pub(super) fn forget(&mut self, source: &Source) {
        match source {
            // Always followed.
            Source::Policies | Source::ClusterPolicies | Source::NodePolicies | Source::EgressPolicies => {}
            Source::Pools => self.pools = Collected::default(),
            Source::Namespaces => self.namespaces = Collected::default(),
            Source::Nodes => self.nodes = Collected::default(),
            Source::Peers | Source::PeersIn(_) => _ = self.peers.remove(source),
        }
        self.failures.remove(source);
        self.shared.remove_unused();
    }

    /// Applies a change of a pod of this node.
    pub(super) fn own_pod_changed(&mut self, change: &Change) -> bool {
        let shared = &mut self.shared;
        let differs = self.own.change(change, |object| OwnPod::read(object, shared));
        if differs {
            self.update_needs();
        }
        differs
    }

    /// Records the attached interfaces.
    pub(super) fn set_attached(&mut self, attached: &[PodAttachment]) {
        let namespaces: BTreeSet<Box<str>> = attached.iter().map(|pod| Box::from(&*pod.namespace)).collect();
        if namespaces != self.attached {
            self.attached = namespaces;
            self.update_needs();
        }
    }

    /// Applies a change of an EndpointSlice; `node` are the addresses of this node.
    pub(super) fn slice_changed(&mut self, change: &Change, node: &[IpAddr]) -> bool {
        let servers =
            |object: &Arc<Object>| Some(skep_client::servers::addresses(std::slice::from_ref(object)));
        let have_moved =
            self.api_servers.change(change, |object| servers(object).filter(|all| !all.is_empty()));
        self.dns.change(change, |object| dns_servers(object, node)) || have_moved
    }

    /// Number of policies of all kinds.
    pub(super) fn policy_count(&self) -> usize {
        self.policies.len()
            + self.cluster_policies.len()
            + self.node_policies.len()
            + self.egress_policies.len()
    }

    /// What egress addresses are computed from.
    pub(super) fn egress(&self) -> Egress {
        Egress {
            policies: self.egress_policies.values().flatten().cloned().collect(),
            pools: self.pools.values().cloned().collect(),
        }
    }

    /// The EgressPolicies that are invalid, in a sentence each.
    pub(super) fn invalid(&self) -> impl Iterator<Item = String> {
        let invalid = self.egress_policies.named().filter(|(_, policy)| policy.is_none());
        invalid.map(|(name, _)| {
            format!("EgressPolicy {name} is invalid and has no effect: the agent's log names the field")
        })
    }

    /// What has to be followed for the policies.
    pub(super) fn needs(&self) -> &Needs {
        &self.needs
    }

    fn update_needs(&mut self) {
        let peers = self
            .peer_namespaces()
            .map(|namespaces| namespaces.into_iter().map(|name| Source::PeersIn(name.into())).collect());
        let mut needs: Needs = peers.unwrap_or_else(|| [Source::Peers].into());
        needs.extend((self.policy_count() > 0).then_some(Source::Namespaces));
        let has_nodes =
            self.cluster_policies.values().chain(self.node_policies.values()).any(|policy| policy.has_nodes);
        needs.extend(has_nodes.then_some(Source::Nodes));
        needs.extend(
            self.egress_policies
                .values()
                .flatten()
                .any(|policy| policy.node.is_none())
                .then_some(Source::Pools),
        );
        self.needs = needs;
    }

    /// The namespaces whose pods the policies in the namespaces of this node's pods refer to; `None` for all.
    fn peer_namespaces(&self) -> Option<BTreeSet<&str>> {
        // A node does not return to single namespaces, because new pods would wait each time that it lists all pods again.
        let stays = self.needs.contains(&Source::Peers)
            && self.policies.values().any(|policy| !policy.peers.is_empty());
        if stays || self.cluster_policies.values().any(|policy| !policy.peers.is_empty()) {
            return None;
        }
        let attached = self.attached.iter().map(|namespace| &**namespace);
        let local: BTreeSet<&str> =
            self.own.values().map(|own| &*own.pod.namespace).chain(attached).collect();
        let (mut found, mut selectors) = (BTreeSet::new(), 0);
        for Policy { object, peers, .. } in self.policies.values() {
            let own = &*object.meta().namespace;
            for scope in peers.iter().filter(|_| local.contains(own)) {
                match scope {
                    PeerScope::Own => _ = found.insert(own),
                    PeerScope::Selected(selector) if selectors < MAX_SELECTORS => {
                        selectors += 1;
                        let selected = self.namespaces.named().filter(|(_, labels)| selector.matches(labels));
                        found.extend(selected.map(|(name, _)| name));
                    }
                    PeerScope::Selected(_) | PeerScope::All => return None,
                }
            }
        }
        (found.len() <= MAX_NAMESPACES).then_some(found)
    }

    /// Records why a source is not up to date.
    pub(super) fn set_failure(&mut self, source: Source, status: Status) {
        self.failures.insert(source, status);
    }

    fn is_complete(&self, source: &Source) -> bool {
        match source {
            Source::Policies => self.policies.is_complete,
            Source::ClusterPolicies => self.cluster_policies.is_complete,
            Source::NodePolicies => self.node_policies.is_complete,
            Source::EgressPolicies => self.egress_policies.is_complete,
            Source::Pools => self.pools.is_complete,
            Source::Namespaces => self.namespaces.is_complete,
            Source::Nodes => self.nodes.is_complete,
            Source::Peers | Source::PeersIn(_) => {
                self.peers.get(source).is_some_and(|peers| peers.is_complete)
            }
        }
    }

    /// What has to be known before anything can be computed, and why it is not; `None` if all is known.
    pub(super) fn missing(&self) -> Option<String> {
        let mut needed = Source::ALWAYS.into_iter().chain(self.needs.iter().cloned());
        let source = needed.find(|source| !self.is_complete(source))?;
        let why = self.failures.get(&source).map_or("no answer yet", |status| status.message.as_str());
        Some(format!("the API server has not sent {}: {why}", source.name()))
    }

    /// Requests that the API server refuses, with the remedy.
    pub(super) fn refusals(&self) -> Vec<String> {
        let refused = self.failures.iter().filter(|(_, status)| is_refusal(status));
        let explain = |(source, status): (&Source, &Status)| {
            format!(
                "cannot read {}, so changes of network policies do not take effect and new pods may not start: {}; upgrade the servers \
                 before the nodes, and the Helm chart together with its image",
                source.name(),
                status.message
            )
        };
        let mut all: Vec<String> = refused.map(explain).collect();
        all.dedup();
        all
    }

    /// Finds the pods of these interfaces. `before` are those of the last call: a pod whose API object was deleted by force goes on until
    /// its grace period ends.
    pub(super) fn interfaces(&self, attached: Vec<PodAttachment>, before: &[Interface]) -> Vec<Interface> {
        let find = |attachment: PodAttachment| {
            let ifindex = attachment.ifindex;
            let own = self.own.get(&attachment.namespace, &attachment.name);
            let pod = match own.filter(|own| own.has(&attachment)) {
                Some(own) => {
                    let labels = self.namespaces.by_name(&attachment.namespace).map(|labels| &**labels);
                    let any_source = own.any_source && self.any_source.is_allowed(labels);
                    LocalPod { ifindex, pod: Some(own.pod.clone()), any_source }
                }
                None => before
                    .iter()
                    .find(|known| known.attachment == attachment)
                    .map_or(LocalPod { ifindex, pod: None, any_source: false }, |known| known.pod.clone()),
            };
            Interface { attachment, pod }
        };
        attached.into_iter().map(find).collect()
    }

    /// Everything that policies are computed from, with only this pod of the node.
    pub(super) fn cluster_of(&self, interface: PodAttachment) -> Cluster {
        self.cluster(&self.interfaces(vec![interface], &[]))
    }

    /// Everything that policies are computed from, with the pods of this node.
    pub(super) fn cluster(&self, interfaces: &[Interface]) -> Cluster {
        let mut addresses = by_address(
            self.needs.iter().filter_map(|source| self.peers.get(source)).flat_map(Collected::values),
        );
        for Interface { attachment, pod } in interfaces {
            let Some(pod) = &pod.pod else { continue };
            addresses.extend(attachment.addresses.iter().map(|address| (*address, pod.clone())));
        }
        let objects =
            |policies: &Collected<Policy>| policies.values().map(|one| one.object.clone()).collect();
        let mut dns: Vec<Server> = self.dns.values().flatten().cloned().collect();
        dns.sort();
        dns.dedup();
        Cluster {
            policies: objects(&self.policies),
            cluster_policies: objects(&self.cluster_policies),
            node_policies: objects(&self.node_policies),
            api_servers: self.api_servers.values().flatten().copied().collect(),
            checks_sources: self.egress_policies.len() > 0,
            namespaces: self.namespaces.named().map(|(name, labels)| (name.into(), labels.clone())).collect(),
            nodes: self.nodes.values().cloned().collect(),
            addresses,
            local: interfaces.iter().map(|interface| interface.pod.clone()).collect(),
            dns,
            pod_ranges: self.pod_ranges.clone(),
            domains: self.domains.by_name(),
            enforces_all: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_policy::compile;

    fn object(tree: Value) -> Arc<Object> {
        Arc::new(Object::from_value(tree, 1, &[]).unwrap())
    }

    fn list(items: Vec<Arc<Object>>) -> CollectionUpdate {
        CollectionUpdate::Page { items, is_first: true, is_last: true }
    }

    #[test]
    fn nodes_are_awaited_only_for_policies_that_select_them() {
        let policy = |peer: Value| {
            let spec = json!({"egress": [{"action": "Deny", "to": [peer]}]});
            list(vec![object(json!({"metadata": {"name": "a"}, "spec": spec}))])
        };
        let mut state = State::default();
        state.apply(Source::ClusterPolicies, policy(json!({"namespaces": {}})));
        for source in [
            Source::Policies,
            Source::NodePolicies,
            Source::EgressPolicies,
            Source::Namespaces,
            Source::Peers,
        ] {
            state.apply(source, list(Vec::new()));
        }
        assert_eq!(state.missing(), None);
        state.apply(Source::ClusterPolicies, policy(json!({"nodes": {}})));
        assert!(state.missing().unwrap().contains("has not sent nodes"));
        let node = |role: &str, beat: u8| {
            let metadata = json!({"name": "n1", "labels": {"role": role}});
            list(vec![object(json!({"metadata": metadata, "status": {"conditions": [beat]}}))])
        };
        let differs =
            [("a", 1), ("a", 2), ("b", 2)].map(|(role, beat)| state.apply(Source::Nodes, node(role, beat)));
        assert_eq!(differs, [true, false, true]);
        assert_eq!((state.missing(), state.cluster(&[]).nodes.len()), (None, 1));
    }

    #[test]
    fn the_pods_of_the_needed_namespaces_give_the_tables_of_all_pods() {
        let mut numbers = skep_testing::Random::new(1);
        let mut random = |bound: u64| numbers.below(bound);
        let mut kinds_of_needs = BTreeSet::new();
        for _ in 0..100 {
            let (mut namespaces, mut pods, mut policies) = (Vec::new(), Vec::new(), Vec::new());
            for at in 0..12 {
                let namespace = format!("n{at}");
                namespaces.push(object(
                    json!({"metadata": {"name": namespace, "labels": {"team": random(3).to_string()}}}),
                ));
                let metadata = json!({"namespace": namespace, "name": "p", "uid": "u", "labels": {"app": random(2).to_string()}});
                let status = json!({"phase": "Running", "podIPs": [{"ip": format!("10.0.0.{at}")}]});
                pods.push(object(json!({"metadata": metadata, "spec": {}, "status": status})));
                let app = json!({"matchLabels": {"app": random(2).to_string()}});
                let peer = match random(8) {
                    0 => json!({"namespaceSelector": {}, "podSelector": app}),
                    1..=3 => json!({"namespaceSelector": {"matchLabels": {"team": random(3).to_string()}}}),
                    4 => json!({"podSelector": app}),
                    _ => json!({"ipBlock": {"cidr": "10.0.0.0/30"}}),
                };
                let rules = [("ingress", "from"), ("egress", "to")][random(2) as usize];
                let spec = json!({"podSelector": {}, rules.0: [{rules.1: [peer]}]});
                policies
                    .push(object(json!({"metadata": {"namespace": namespace, "name": "a"}, "spec": spec})));
            }
            let mut state = State::default();
            state.apply(Source::Policies, list(policies));
            Source::OPTIONAL.iter().for_each(|source| _ = state.set_absent(source));
            state.apply(Source::Namespaces, list(namespaces));
            assert_eq!((state.needs().len(), state.missing()), (1, None), "the node has no pod");

            let own = &pods[..2];
            own.iter()
                .for_each(|pod| _ = state.own_pod_changed(&Change { old: None, new: Some(pod.clone()) }));
            let attach = |(ifindex, pod): (u32, &Arc<Object>)| {
                let namespace = pod.meta().namespace.to_string();
                PodAttachment { ifindex, addresses: Vec::new(), uid: "u".into(), namespace, name: "p".into() }
            };
            let attached: Vec<PodAttachment> = (1..).zip(own).map(attach).collect();
            state.set_attached(&attached);
            let interfaces = state.interfaces(attached, &[]);
            // Deleted by force: its containers still run.
            state.own_pod_changed(&Change { old: Some(own[0].clone()), new: None });
            for source in state.needs().clone().into_iter().skip(1) {
                assert!(state.missing().is_some());
                let is_within = |pod: &&Arc<Object>| {
                    source == Source::Peers || source == Source::PeersIn(pod.meta().namespace.clone())
                };
                state.apply(source.clone(), list(pods.iter().filter(is_within).cloned().collect()));
            }
            assert_eq!(state.missing(), None);
            kinds_of_needs.insert((state.needs().len().min(2), state.needs().contains(&Source::Peers)));
            let tables = compile(&state.cluster(&interfaces));
            state.needs = [Source::Peers].into();
            state.apply(Source::Peers, list(pods));
            assert_eq!(tables, compile(&state.cluster(&interfaces)));
        }
        assert_eq!(kinds_of_needs.len(), 3, "no pods, those of some namespaces, and all");
    }
}
