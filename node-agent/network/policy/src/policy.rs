//! NetworkPolicies, ClusterNetworkPolicies and NodePolicies in one form.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_object::{LabelSelector, Object};

use crate::api::Metadata;
use crate::peer::{Peer, PodSelector, Scope};
use crate::traffic::{ALL_PORTS, Traffic};
use crate::{Cluster, NamedPort};

/// With the value `true`, the annotation of a policy that reports what it would drop, or the label of a namespace whose NetworkPolicies do.
pub const REPORT_ONLY: &str = "skep.dev/report-only";

/// With the value `true`, the annotation of a policy whose pods may look up only the names in their policies.
const RESTRICT_LOOKUPS: &str = "skep.dev/restrict-lookups";

/// The size up to which rules that deny stay as they are in a policy that does not fit.
const SMALL_RULES: usize = 64;

/// How many problems of a policy are reported.
const MAX_PROBLEMS: usize = 10;

/// The API object of a policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Its namespace; empty for the other kinds than NetworkPolicy.
    pub namespace: Box<str>,
    /// Its name.
    pub name: Box<str>,
    /// Its UID.
    pub uid: Box<str>,
    /// Its kind.
    pub kind: &'static str,
    /// Group and version of the kind.
    pub api_version: Box<str>,
}

impl Origin {
    /// `NAMESPACE/NAME`, or only the name.
    #[must_use]
    pub fn key(&self) -> String {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        format!("{}{separator}{}", self.namespace, self.name)
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.kind, self.key())
    }
}

/// Groups of policies, in the order in which they decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// NodePolicies. They deny, or leave the connection to the other tiers.
    Node,
    /// ClusterNetworkPolicies that NetworkPolicies cannot override.
    Admin,
    /// NetworkPolicies. They deny what none of them accepts.
    Network,
    /// ClusterNetworkPolicies for pods without NetworkPolicies.
    Baseline,
}

/// A policy. A NodePolicy is several of them, each with one rule.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    pub(crate) tier: Tier,
    /// Within the tier; the lowest decides first.
    pub(crate) priority: i64,
    /// Kind, namespace and name, for people.
    pub(crate) name: String,
    pub(crate) origin: Arc<Origin>,
    /// When it was created, in a form that sorts by time.
    pub(crate) created: Box<str>,
    /// What its own annotation says about [`REPORT_ONLY`].
    pub(crate) report_only: Option<bool>,
    /// Whether it has [`RESTRICT_LOOKUPS`].
    pub(crate) restricts_lookups: bool,
    /// The pods that it applies to.
    pub(crate) subject: PodSelector,
    /// If it applies to this node instead: a key of [`skep_abi::policy::node`].
    pub(crate) guards: Option<u32>,
    /// For a part of a NodePolicy: the position of its rule, from 1, and the name of that rule.
    pub(crate) rule: (usize, Box<str>),
    /// Rules for connections to these pods; none if it does not apply to them.
    pub(crate) ingress: Option<Vec<Rule>>,
    /// Rules for connections from these pods; none if it does not apply to them.
    pub(crate) egress: Option<Vec<Rule>>,
    /// What could not be read, and what that means: a sentence each.
    pub(crate) problems: Vec<String>,
}

impl Policy {
    /// The policy of an object, still without subject and rules.
    pub(crate) fn new(tier: Tier, object: &Object, api_version: &str, metadata: &Metadata) -> Self {
        let meta = object.meta();
        let origin = Origin {
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            kind: match tier {
                Tier::Node => "NodePolicy",
                Tier::Network => "NetworkPolicy",
                Tier::Admin | Tier::Baseline => "ClusterNetworkPolicy",
            },
            api_version: api_version.into(),
        };
        Self {
            tier,
            priority: 0,
            name: origin.to_string(),
            origin: Arc::new(origin),
            created: metadata.created.as_str().into(),
            report_only: metadata
                .annotations
                .get(REPORT_ONLY)
                .filter(|value| !value.is_empty())
                .map(|value| value == "true"),
            subject: PodSelector { scope: Scope::Named("".into()), pods: LabelSelector::default() },
            restricts_lookups: metadata.annotations.get(RESTRICT_LOOKUPS) == Some("true"),
            guards: None,
            rule: Default::default(),
            ingress: None,
            egress: None,
            problems: Vec::new(),
        }
    }

    /// Whether it only reports.
    pub(crate) fn reports(&self, cluster: &Cluster) -> bool {
        let of_namespace = || {
            let labels = cluster.namespaces.get(&self.origin.namespace);
            labels.and_then(|labels| labels.get(REPORT_ONLY)).is_some_and(|value| &**value == "true")
        };
        !cluster.enforces_all && self.report_only.unwrap_or_else(of_namespace)
    }

    /// The order in which policies decide. The API leaves it open for two with the same priority.
    pub(crate) fn precedence(&self, other: &Self) -> std::cmp::Ordering {
        (self.tier, self.priority, &self.name, self.rule.0).cmp(&(
            other.tier,
            other.priority,
            &other.name,
            other.rule.0,
        ))
    }

    /// Notes that something cannot be read.
    pub(crate) fn report(&mut self, problem: &str) {
        if self.problems.len() <= MAX_PROBLEMS {
            let problem =
                if self.problems.len() < MAX_PROBLEMS { problem } else { "it has more problems than these" };
            self.problems.push(format!("{}: {problem}", self.name));
        }
    }
}

/// What a rule does with the traffic that matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Accept,
    Deny,
    /// The next tier decides.
    Pass,
}

/// A rule of a policy.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) action: Action,
    /// The other side; none stands for all addresses.
    pub(crate) peer: Option<Arc<Peer>>,
    pub(crate) ports: Arc<Ports>,
}

impl Rule {
    /// A rule for these peers; none stands for all addresses.
    pub(crate) fn new(action: Action, peers: Option<Vec<Arc<Peer>>>, ports: Ports) -> Self {
        Self { action, peer: peers.map(Peer::any), ports: Arc::new(ports) }
    }

    /// Denies everything.
    pub(crate) fn deny_all() -> Self {
        Self::new(Action::Deny, None, Ports::all())
    }

    /// The number of its peers and ports.
    pub(crate) fn size(&self) -> usize {
        self.peer.as_ref().map_or(0, |peer| peer.size) + self.ports.size()
    }

    /// Few rules that allow nothing that these would deny, whatever comes before and after them. Rules that accept are left out. If the
    /// others are large, all addresses are denied from the lowest to the highest of their ports.
    pub(crate) fn substitute(rules: &[Self]) -> Vec<Self> {
        let others = || rules.iter().filter(|rule| rule.action != Action::Accept);
        if others().map(Self::size).sum::<usize>() <= SMALL_RULES {
            return others().cloned().collect();
        }
        let mut traffic = Traffic::union(others().map(|rule| &rule.ports.traffic));
        let has_names = others().any(|rule| !rule.ports.names.is_empty());
        for ranges in &mut traffic.ports {
            let span = ranges.first().zip(ranges.last()).map(|(first, last)| (first.0, last.1));
            *ranges = has_names.then_some(ALL_PORTS).or(span).into_iter().collect();
        }
        vec![Self::new(Action::Deny, None, traffic.into())]
    }
}

/// Protocols and ports of the server that a rule applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ports {
    pub(crate) traffic: Traffic,
    /// Names of ports with their protocol; none stands for all protocols.
    pub(crate) names: BTreeSet<(Box<str>, Option<u8>)>,
}

impl Ports {
    /// Everything.
    pub(crate) fn all() -> Self {
        Traffic::all().into()
    }

    /// A port by its name.
    pub(crate) fn named(name: &str, protocol: Option<u8>) -> Self {
        Self { traffic: Traffic::default(), names: BTreeSet::from([(name.into(), protocol)]) }
    }

    /// The number of its ranges and names.
    pub(crate) fn size(&self) -> usize {
        self.traffic.size() + self.names.len()
    }

    /// The traffic that its names stand for, if the server has these named ports.
    pub(crate) fn named_in<'a>(&self, server: impl IntoIterator<Item = &'a NamedPort>) -> Traffic {
        let is_named = |port: &&NamedPort| {
            !self.names.is_empty()
                && [None, Some(port.protocol)]
                    .into_iter()
                    .any(|protocol| self.names.contains(&(port.name.clone(), protocol)))
        };
        let ports = server.into_iter().filter(is_named);
        Traffic::union(
            &ports.map(|port| Traffic::range(port.protocol, (port.port, port.port))).collect::<Vec<_>>(),
        )
    }
}

impl From<Traffic> for Ports {
    fn from(traffic: Traffic) -> Self {
        Self { traffic, names: BTreeSet::new() }
    }
}

impl FromIterator<Ports> for Ports {
    fn from_iter<I: IntoIterator<Item = Self>>(list: I) -> Self {
        let list: Vec<Self> = list.into_iter().collect();
        let traffic = Traffic::union(list.iter().map(|ports| &ports.traffic));
        Self { traffic, names: list.into_iter().flat_map(|ports| ports.names).collect() }
    }
}
