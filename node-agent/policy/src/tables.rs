//! Computes the contents of the eBPF maps from policies and pods.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use skep_abi::policy::{ANY_CLASS, pod_flags, rule_set};
use skep_abi::proto::{TCP, UDP};
use skep_abi::{PodPolicies, VerdictKey};
use skep_dataplane::PolicyTables;

use crate::classes::{Classes, DNS_PORT, DnsClass};
use crate::digest::{Id, Numbers};
use crate::peer::{Namespaces, PodSelector};
use crate::policy::Policy;
use crate::prefixes::{Entry, entries};
use crate::rule_set::RuleSet;
use crate::selection::PodSelectors;
use crate::traffic::Traffic;
use crate::{Cluster, NamedPort, Pod};

/// Verdicts as in [`PolicyTables`].
pub(crate) type Verdicts = BTreeMap<(VerdictKey, u32), u32>;

/// The DNS names in the rules of this node's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DomainRules {
    /// Patterns ([`skep_object::domain`]).
    pub patterns: BTreeSet<Box<str>>,
    /// Interfaces of the pods that have such rules.
    pub pods: BTreeSet<u32>,
}

/// Computes the tables. The policies are in the order in which they decide.
pub(crate) fn tables(cluster: &Cluster, policies: &[&Policy]) -> (PolicyTables, DomainRules) {
    let mut sets = RuleSets::new(policies, &cluster.namespaces);
    let mut known: HashMap<&Pod, (u64, u64)> = HashMap::new();
    let mut pods = BTreeMap::new();
    for local in &cluster.local {
        let (ingress, egress) = match &local.pod {
            Some(pod) => *known.entry(pod).or_insert_with(|| sets.of_pod(pod)),
            None => (rule_set::CLOSED, rule_set::CLOSED),
        };
        let flags = if local.any_source { pod_flags::ANY_SOURCE } else { 0 };
        pods.insert(local.ifindex, PodPolicies { ingress, egress, flags });
    }
    let domains = domain_rules(&sets.by_number, &pods);
    let classes = Classes::new(cluster, &sets.by_number);
    let verdicts = verdicts(&sets.by_number, &classes);
    (PolicyTables { classes: classes.addresses, blocks: classes.blocks, verdicts, pods }, domains)
}

fn domain_rules(sets: &BTreeMap<u64, RuleSet>, pods: &BTreeMap<u32, PodPolicies>) -> DomainRules {
    let mut domains = DomainRules::default();
    for (&number, set) in sets {
        let patterns: Vec<&str> = set.peers.values().filter_map(|peer| peer.domain_pattern()).collect();
        if patterns.is_empty() {
            continue;
        }
        domains.patterns.extend(patterns.into_iter().map(Box::<str>::from));
        let users = pods.iter().filter(|(_, sets)| sets.egress == number);
        domains.pods.extend(users.map(|(ifindex, _)| *ifindex));
    }
    domains
}

/// What the rule sets of a pod depend on: the positions of its policies in the list, and its named ports.
type RuleSetKey<'a> = (Vec<usize>, &'a [NamedPort]);

/// The rule sets of the pods on this node.
struct RuleSets<'a> {
    policies: &'a [&'a Policy],
    namespaces: &'a Namespaces,
    /// The positions of policies in the list, by the pods that they apply to.
    subjects: PodSelectors<'a, usize>,
    /// Whether the labels of namespaces matter for any of them.
    needs_namespaces: bool,
    /// The numbers for pods with these policies and named ports, whatever else their labels are.
    known: HashMap<RuleSetKey<'a>, (u64, u64)>,
    by_number: BTreeMap<u64, RuleSet>,
    numbers: Numbers,
}

impl<'a> RuleSets<'a> {
    /// Prepares to join these policies, which are in the order in which they decide.
    fn new(policies: &'a [&'a Policy], namespaces: &'a Namespaces) -> Self {
        let mut subjects: Vec<(&PodSelector, usize)> = Vec::new();
        for (position, policy) in policies.iter().enumerate() {
            if policy.ingress.is_some() || policy.egress.is_some() {
                subjects.push((&policy.subject, position));
            }
        }
        Self {
            policies,
            namespaces,
            needs_namespaces: subjects.iter().any(|(subject, _)| subject.needs_namespaces()),
            subjects: PodSelectors::new(subjects, namespaces),
            known: HashMap::new(),
            by_number: BTreeMap::new(),
            numbers: Numbers::default(),
        }
    }

    /// The numbers of a pod's rule sets for ingress and egress.
    fn of_pod(&mut self, pod: &'a Pod) -> (u64, u64) {
        if self.needs_namespaces && !self.namespaces.contains_key(&pod.namespace) {
            // The namespace is new, and its labels will be known soon.
            return (rule_set::CLOSED, rule_set::CLOSED);
        }
        let mut positions = self.subjects.of(pod);
        positions.sort_unstable();
        let key = (positions, &*pod.ports);
        if let Some(numbers) = self.known.get(&key) {
            return *numbers;
        }
        let selecting: Vec<&Policy> = key.0.iter().map(|position| self.policies[*position]).collect();
        let ingress = selecting.iter().filter_map(|policy| Some((policy.tier, policy.ingress.as_deref()?)));
        let egress = selecting.iter().filter_map(|policy| Some((policy.tier, policy.egress.as_deref()?)));
        let (ingress, egress) = (RuleSet::new(ingress, Some(&*pod.ports)), RuleSet::new(egress, None));
        let numbers = (self.number(ingress), self.number(egress));
        self.known.insert(key, numbers);
        numbers
    }

    fn number(&mut self, set: Option<RuleSet>) -> u64 {
        let Some(set) = set else { return rule_set::OPEN };
        let number = self.numbers.of(set.id());
        self.by_number.entry(number).or_insert(set);
        number
    }
}

/// The verdicts of each rule set for each class that it distinguishes from other addresses.
fn verdicts(sets: &BTreeMap<u64, RuleSet>, classes: &Classes) -> Verdicts {
    let mut classes_of: HashMap<Id, Vec<u64>> = HashMap::new();
    for (&class, members) in &classes.members {
        members.iter().for_each(|id| classes_of.entry(*id).or_default().push(class));
    }
    let mut verdicts = Vec::new();
    for (&set, rules) in sets {
        let mut add = |class: u64, entries: &[Entry]| {
            verdicts.extend(entries.iter().map(|entry| {
                let (proto, port) = (entry.proto, entry.port.to_be_bytes());
                ((VerdictKey { set, class, proto, port, pad: [0; 5] }, entry.length), entry.verdict)
            }));
        };
        let by_default = rules.allowed(&[], &[]);
        add(ANY_CLASS, &entries(&by_default, &Traffic::default()));

        let named = classes.ports.iter().filter(|(_, port)| rules.port_names.contains(&port.name));
        let ids = rules.peers.keys().chain(named.map(|(id, _)| id));
        let matches =
            ids.flat_map(|id| classes_of.get(id).into_iter().flatten().map(move |class| (*class, *id)));
        let mut matches: Vec<(u64, Id)> = matches.collect();
        matches.sort_unstable();
        // Most classes differ in what other rule sets distinguish.
        let mut known: HashMap<Vec<Id>, Vec<Entry>> = HashMap::new();
        for same_class in matches.chunk_by(|(a, _), (b, _)| a == b) {
            let ids = same_class.iter().map(|(_, id)| *id).collect();
            let entries = known
                .entry(ids)
                .or_insert_with_key(|ids| entries(&allowed(rules, classes, ids), &by_default));
            add(same_class[0].0, entries);
        }
        for server in &classes.servers {
            add(server.class, &entries(&allowed_to_server(rules, classes, server), &by_default));
        }
    }
    verdicts.into_iter().collect()
}

/// What rules allow for addresses with these peers and named ports.
fn allowed(rules: &RuleSet, classes: &Classes, contents: &[Id]) -> Traffic {
    let ports: Vec<_> = contents.iter().filter_map(|id| classes.ports.get(id)).collect();
    rules.allowed(contents, &ports)
}

/// What rules allow for the address of a DNS server: on its ports, what they allow for a pod that listens on the usual one.
fn allowed_to_server(rules: &RuleSet, classes: &Classes, server: &DnsClass) -> Traffic {
    let as_pod = allowed(rules, classes, &server.as_pod);
    let mut traffic = allowed(rules, classes, &server.peers);
    for proto in [TCP, UDP] {
        for &port in &server.ports {
            let port = Traffic::range(proto, (port, port));
            traffic =
                if as_pod.contains(proto, DNS_PORT) { traffic.or(&port) } else { traffic.without(&port) };
        }
    }
    traffic
}
