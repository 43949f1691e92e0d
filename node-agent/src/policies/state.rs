//! What policies are computed from, as far as it is known. Pure: no clock or I/O.

use super::collected::Collected;
use super::domains::DomainAddresses;
use super::objects::{dns_servers, names_pods};
use super::pods::{AnySource, OwnPod, Peer, SharedPods, by_address};
use skep_client::{Change, Collection, CollectionUpdate};
use skep_dataplane::PodAttachment;
use skep_object::{Object, Status};
use skep_observe::DomainWatch;
use skep_policy::{Cluster, DomainRules, Labels, LocalPod, Server};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// All NetworkPolicies.
pub(super) fn network_policies() -> Collection {
    Collection::of("networking.k8s.io", "v1", "networkpolicies")
}

/// Collections that are followed for policies alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Policies,
    ClusterPolicies,
    Namespaces,
    Peers,
}

impl Source {
    pub(super) const ALL: [Self; 4] = [Self::Policies, Self::ClusterPolicies, Self::Namespaces, Self::Peers];

    /// Where it is read: from the first collection that the API server has and permits.
    pub(super) fn collections(self) -> Vec<Collection> {
        match self {
            Self::Policies => vec![network_policies()],
            Self::ClusterPolicies => {
                vec![Collection::of("policy.networking.k8s.io", "v1alpha2", "clusternetworkpolicies")]
            }
            Self::Namespaces => vec![Collection::core("namespaces")],
            // Only Skep's API server has the first one.
            Self::Peers => {
                vec![Collection::of("network.skep.dev", "v1", "podpeers"), Collection::core("pods")]
            }
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Policies => "networkpolicies",
            Self::ClusterPolicies => "clusternetworkpolicies",
            Self::Namespaces => "namespaces",
            Self::Peers => "the cluster's pods",
        }
    }

    /// Whether people make its changes, and wait for their effect. Pods change all the time.
    pub(super) fn is_urgent(self) -> bool {
        self != Self::Peers
    }

    pub(super) fn is_needed(self, needs: Needs) -> bool {
        match self {
            Self::Policies | Self::ClusterPolicies => true,
            Self::Namespaces => needs.namespaces,
            Self::Peers => needs.peers,
        }
    }
}

/// What the policies refer to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Needs {
    namespaces: bool,
    peers: bool,
}

/// A policy of either kind.
struct Policy {
    object: Arc<Object>,
    names_pods: bool,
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
pub(super) fn domain_watch(rules: DomainRules, interfaces: &[Interface]) -> DomainWatch {
    if rules.patterns.is_empty() {
        return DomainWatch::default();
    }
    let has_none = |interface: &&Interface| {
        interface.pod.pod.is_some() && !rules.pods.contains(&interface.attachment.ifindex)
    };
    let exempt = interfaces.iter().filter(has_none).flat_map(|interface| &interface.attachment.addresses);
    DomainWatch { exempt: exempt.copied().collect(), patterns: rules.patterns }
}

#[derive(Default)]
pub(super) struct State {
    policies: Collected<Policy>,
    cluster_policies: Collected<Policy>,
    namespaces: Collected<Arc<Labels>>,
    peers: Collected<Peer>,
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
                Some(Policy { object: object.clone(), names_pods: names_pods(&object.value()) })
            }),
            Source::ClusterPolicies => self
                .cluster_policies
                .apply(update, |object| Some(Policy { object: object.clone(), names_pods: true })),
            Source::Namespaces => {
                self.namespaces.apply(update, |object| Some(Arc::new(object.meta().labels.clone())))
            }
            Source::Peers => {
                let shared = &mut self.shared;
                self.peers.apply(update, |object| Peer::read(object, shared))
            }
        };
        differs || was_refused
    }

    /// Records that the kind ClusterNetworkPolicy is not installed.
    pub(super) fn set_no_cluster_policies(&mut self) -> bool {
        let was_refused = self.failures.remove(&Source::ClusterPolicies).is_some();
        self.cluster_policies.set_absent() || was_refused
    }

    pub(super) fn has_cluster_policies(&self) -> bool {
        self.cluster_policies.len() > 0
    }

    /// Removes what is not followed any more.
    pub(super) fn forget(&mut self, source: Source) {
        match source {
            // Always followed.
            Source::Policies | Source::ClusterPolicies => {}
            Source::Namespaces => self.namespaces = Collected::default(),
            Source::Peers => self.peers = Collected::default(),
        }
        self.failures.remove(&source);
        self.shared.remove_unused();
    }

    /// Applies a change of a pod of this node.
    pub(super) fn own_pod_changed(&mut self, change: &Change) -> bool {
        let shared = &mut self.shared;
        self.own.change(change, |object| OwnPod::read(object, shared))
    }

    /// Applies a change of an EndpointSlice; `node` are the addresses of this node.
    pub(super) fn slice_changed(&mut self, change: &Change, node: &[IpAddr]) -> bool {
        self.dns.change(change, |object| dns_servers(object, node))
    }

    /// Number of policies of both kinds.
    pub(super) fn policy_count(&self) -> usize {
        self.policies.len() + self.cluster_policies.len()
    }

    /// What has to be followed for the policies.
    pub(super) fn needs(&self) -> Needs {
        let mut policies = self.policies.values().chain(self.cluster_policies.values());
        Needs { namespaces: self.policy_count() > 0, peers: policies.any(|policy| policy.names_pods) }
    }

    /// Records why a source is not up to date.
    pub(super) fn set_failure(&mut self, source: Source, status: Status) {
        self.failures.insert(source, status);
    }

    fn is_complete(&self, source: Source) -> bool {
        match source {
            Source::Policies => self.policies.is_complete,
            Source::ClusterPolicies => self.cluster_policies.is_complete,
            Source::Namespaces => self.namespaces.is_complete,
            Source::Peers => self.peers.is_complete,
        }
    }

    /// What has to be known before anything can be computed, and why it is not; `None` if all is known.
    pub(super) fn missing(&self) -> Option<String> {
        let needs = self.needs();
        let mut needed = Source::ALL.into_iter().filter(|source| source.is_needed(needs));
        let source = needed.find(|source| !self.is_complete(*source))?;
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
        refused.map(explain).collect()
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
        let mut addresses = by_address(self.peers.values());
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
            namespaces: self.namespaces.named().map(|(name, labels)| (name.into(), labels.clone())).collect(),
            addresses,
            local: interfaces.iter().map(|interface| interface.pod.clone()).collect(),
            dns,
            domains: self.domains.by_name(),
        }
    }
}

/// Whether the API server understood a request and does not allow it, or does not have the resource.
pub(super) fn is_refusal(status: &Status) -> bool {
    matches!(status.code, 403 | 404)
}
