//! Computes the contents of the eBPF maps from policies and pods, within a budget.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use skep_abi::policy::{ANY_CLASS, REPORTING, node, pod_flags, rule_set};
use skep_abi::proto::{TCP, UDP};
use skep_abi::{PodPolicies, VerdictKey};
use skep_dataplane::PolicyTables;

use crate::budget::{Budget, KEPT, Limit};
use crate::classes::{Classes, DNS_PORT, DnsClass, PodAddresses};
use crate::digest::{Id, Numbers};
use crate::policy::{Origin, Policy, Rule, Tier};
use crate::prefixes::{Entry, entries};
use crate::rule_set::RuleSet;
use crate::selection::PodSelectors;
use crate::traffic::Traffic;
use crate::{Cluster, LocalPod, NamedPort, Pod};

/// Policies report only on nodes with at most this many pod interfaces. Each needs two entries in `POD_POLICIES`, and new pods need room.
pub(crate) const MAX_REPORTING: usize = 1000;
const _: () = assert!(2 * MAX_REPORTING < skep_abi::limits::PODS as usize);

/// The DNS names in the rules of this node's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DomainRules {
    /// Patterns ([`skep_object::domain`]), each with the policies that have it.
    pub patterns: BTreeMap<Box<str>, BTreeSet<Arc<Origin>>>,
    /// Interfaces of the pods that have such rules.
    pub pods: BTreeSet<u32>,
    /// Interfaces of the pods that may look up only some names outside the cluster, each with the patterns of those.
    pub limits: BTreeMap<u32, BTreeSet<Box<str>>>,
}

/// The enforced policies for connections to a pod and from it, by its interface. NetworkPolicies come first. With [`REPORTING`] in the key,
/// they are joined by those that report, if there are any.
pub type PoliciesOfPods = BTreeMap<u32, [Vec<Arc<Origin>>; 2]>;

/// The rules of a policy for one direction. They are in force together, or not at all.
pub(crate) struct Part<'a> {
    pub(crate) policy: &'a Policy,
    pub(crate) is_ingress: bool,
    pub(crate) rules: &'a [Rule],
    /// Whether its policy only reports. If such a part is refused, it is left out and not substituted.
    pub(crate) reports: bool,
    /// What is in force otherwise.
    pub(crate) substitute: Vec<Rule>,
}

/// The parts that apply to a pod in one direction, or to a place of the node, by their position.
struct Subject<'a> {
    pod: Option<&'a Pod>,
    is_ingress: bool,
    parts: Vec<usize>,
}

/// The pods of this node with the policies that apply to them.
pub(crate) struct Node<'a> {
    cluster: &'a Cluster,
    addresses: PodAddresses<'a>,
    /// In the order in which they decide.
    pub(crate) parts: Vec<Part<'a>>,
    subjects: Vec<Subject<'a>>,
    /// Whether the cluster has policies, and all of them only report.
    only_reports: bool,
    /// For each known pod the position of its subject for ingress. The next one is for egress.
    subject_of: HashMap<&'a Pod, usize>,
    /// The same for the keys of [`node`], if policies apply to the node.
    places: Vec<(u32, usize)>,
}

/// Tables whose size is known, before they are written out.
pub(crate) struct Draft {
    /// For each subject, the number of its rule set, and that with its reporting policies.
    numbers: Vec<[u64; 2]>,
    pub(crate) sets: BTreeMap<u64, RuleSet>,
    pub(crate) classes: Classes,
    rows: Rows,
}

/// The verdicts for pairs of a rule set and a class.
type Rows = Vec<(u64, u64, Rc<[Entry]>)>;

impl<'a> Node<'a> {
    /// Finds the policies of each pod. They are given in the order in which they decide.
    pub(crate) fn new(cluster: &'a Cluster, policies: &[&'a Policy]) -> Self {
        let mut parts = Vec::new();
        for &policy in policies {
            parts.extend(policy.ingress.as_deref().map(|rules| (policy, true, rules)));
            parts.extend(policy.egress.as_deref().map(|rules| (policy, false, rules)));
        }
        let needs_namespaces = parts.iter().any(|(policy, ..)| policy.subject.needs_namespaces());
        let of_pods = parts.iter().zip(0_usize..).filter(|((policy, ..), _)| policy.guards.is_none());
        let selectors = of_pods.map(|((policy, ..), part)| (&policy.subject, part));
        let mut selectors = PodSelectors::new(selectors, &cluster.namespaces);
        let (mut subjects, mut subject_of) = (Vec::new(), HashMap::new());
        let mut is_used = vec![false; parts.len()];
        for pod in cluster.local.iter().filter_map(|local| local.pod.as_deref()) {
            // The labels of a new namespace will be known soon.
            let is_known = !needs_namespaces || cluster.namespaces.contains_key(&pod.namespace);
            if !is_known || subject_of.contains_key(pod) {
                continue;
            }
            let mut found = selectors.of(pod);
            found.sort_unstable();
            found.iter().for_each(|part| is_used[*part] = true);
            let (ingress, egress) = found.iter().partition(|part| parts[**part].1);
            subject_of.insert(pod, subjects.len());
            subjects.push(Subject { pod: Some(pod), is_ingress: true, parts: ingress });
            subjects.push(Subject { pod: Some(pod), is_ingress: false, parts: egress });
        }
        let mut places = Vec::new();
        let is_guarded = parts.iter().any(|(policy, ..)| policy.guards.is_some());
        for key in [node::HOST, node::SERVICES].into_iter().filter(|_| is_guarded) {
            let own = Vec::from_iter((0..parts.len()).filter(|part| parts[*part].0.guards == Some(key)));
            own.iter().for_each(|part| is_used[*part] = true);
            places.push((key, subjects.len()));
            subjects.push(Subject { pod: None, is_ingress: true, parts: own });
            subjects.push(Subject { pod: None, is_ingress: false, parts: Vec::new() });
        }
        let (mut used, mut positions) = (Vec::new(), Vec::new());
        for ((policy, is_ingress, rules), is_used) in parts.into_iter().zip(is_used) {
            positions.push(used.len());
            used.extend(is_used.then(|| Part {
                policy,
                is_ingress,
                rules,
                reports: policy.reports(cluster),
                substitute: Rule::substitute(rules),
            }));
        }
        subjects.iter_mut().flat_map(|subject| &mut subject.parts).for_each(|part| *part = positions[*part]);
        let only_reports = !cluster.checks_sources
            && !policies.is_empty()
            && policies.iter().all(|policy| policy.reports(cluster));
        Self {
            cluster,
            addresses: PodAddresses::new(cluster),
            parts: used,
            subjects,
            only_reports,
            subject_of,
            places,
        }
    }

    /// Computes the tables in which the `admitted` parts are in force, and the substitutes of the others. With a namespace, they have
    /// only its pods and its own policies.
    pub(crate) fn draft(
        &self,
        admitted: &[bool],
        namespace: Option<&str>,
        budget: &mut Budget,
    ) -> Result<Draft, Limit> {
        let tier = |part: usize| self.parts[part].policy.tier;
        let rules =
            |part: usize| if admitted[part] { self.parts[part].rules } else { &self.parts[part].substitute };
        let (mut numbers, mut sets, mut ids) = (Vec::new(), BTreeMap::new(), Numbers::default());
        let mut known: HashMap<(Vec<usize>, Option<Vec<NamedPort>>), u64> = HashMap::new();
        let mut number_of = |subject: &Subject<'_>, with_reports: bool| {
            let counts = |part: &&usize| !self.parts[**part].reports || with_reports && admitted[**part];
            // Of NetworkPolicies without rules, one is enough.
            let isolating = subject.parts.iter().filter(counts).find(|part| tier(**part) == Tier::Network);
            let matters = |part: &&usize| {
                let is_included = namespace.is_none() || tier(**part) == Tier::Network;
                is_included && (!rules(**part).is_empty() || Some(*part) == isolating)
            };
            let parts: Vec<usize> = subject.parts.iter().filter(counts).filter(matters).copied().collect();
            let mut names = BTreeSet::new();
            for rule in parts.iter().flat_map(|part| rules(*part)) {
                budget.work(1 + rule.ports.names.len())?;
                names.extend(rule.ports.names.iter().map(|(name, _)| name));
            }
            let ports = subject
                .pod
                .iter()
                .flat_map(|pod| pod.ports.iter())
                .filter(|port| names.contains(&port.name))
                .cloned();
            let key = (parts, subject.is_ingress.then(|| ports.collect()));
            if let Some(number) = known.get(&key) {
                return Ok(*number);
            }
            let policies = key.0.iter().map(|part| (tier(*part), rules(*part)));
            let number = RuleSet::new(policies, key.1.as_deref(), budget)?.map_or(rule_set::OPEN, |set| {
                let number = ids.of(set.id());
                sets.entry(number).or_insert(set);
                number
            });
            known.insert(key, number);
            Ok(number)
        };
        for subject in self
            .subjects
            .iter()
            .filter(|one| namespace.is_none_or(|name| one.pod.is_some_and(|pod| *name == *pod.namespace)))
        {
            let enforced = number_of(subject, false)?;
            let reports = self.can_report()
                && subject.parts.iter().any(|part| self.parts[*part].reports && admitted[*part]);
            numbers.push([enforced, if reports { number_of(subject, true)? } else { enforced }]);
        }
        let classes = Classes::new(self.cluster, &self.addresses, &sets, budget)?;
        let rows = rows(&sets, &classes, budget)?;
        Ok(Draft { numbers, sets, classes, rows })
    }

    /// Writes out a draft for all namespaces. Without one, all pods with policies are closed.
    pub(crate) fn tables(&self, draft: Option<Draft>) -> PolicyTables {
        let numbers = |subject: usize| match &draft {
            Some(draft) => draft.numbers[subject],
            None if self.subjects[subject].parts.iter().all(|part| self.parts[*part].reports) => {
                [rule_set::OPEN; 2]
            }
            None => [rule_set::CLOSED; 2],
        };
        let mut tables = PolicyTables::default();
        for (key, subject, any_source) in self.entries() {
            let both =
                [0, 1].map(|next| subject.map_or([rule_set::CLOSED; 2], |first| numbers(first + next)));
            // Policies that only report must not stop a router.
            let mut flags = if any_source || self.only_reports { pod_flags::ANY_SOURCE } else { 0 };
            let [ingress, egress] =
                both.map(|[enforced, all]| if all == enforced { rule_set::OPEN } else { all });
            let reporting = PodPolicies { ingress, egress, flags: 0 };
            if reporting.is_isolated() {
                tables.pods.insert(key | REPORTING, reporting);
                flags |= pod_flags::REPORTS;
            }
            let [ingress, egress] = both.map(|[enforced, _]| enforced);
            tables.pods.insert(key, PodPolicies { ingress, egress, flags });
        }
        let Some(Draft { classes, rows, .. }) = draft else { return tables };
        let verdicts = rows.iter().flat_map(|&(set, class, ref entries)| {
            entries.iter().map(move |entry| {
                let (proto, port) = (entry.proto, entry.port.to_be_bytes());
                ((VerdictKey { set, class, proto, port, pad: [0; 5] }, entry.length), entry.verdict)
            })
        });
        let blocks = classes.blocks.into_iter().collect();
        PolicyTables { classes: classes.addresses, blocks, verdicts: verdicts.collect(), ..tables }
    }

    /// The policies of the known pods.
    pub(crate) fn policies(&self) -> PoliciesOfPods {
        let of_subject = |subject: usize, with_reports: bool| {
            let parts = self.subjects[subject].parts.iter().map(|part| &self.parts[*part]);
            let parts = parts.filter(|part| with_reports || !part.reports);
            let mut all: Vec<_> = parts.map(|part| part.policy.origin.clone()).collect();
            all.sort_by_key(|policy| policy.namespace.is_empty());
            let mut seen = BTreeSet::new();
            all.retain(|policy| seen.insert(Arc::as_ptr(policy)));
            all
        };
        let mut policies = PoliciesOfPods::new();
        for (key, first, _) in self.entries() {
            let Some(first) = first else { continue };
            let both = [first, first + 1];
            policies.insert(key, both.map(|one| of_subject(one, false)));
            if both.iter().flat_map(|one| &self.subjects[*one].parts).any(|part| self.parts[*part].reports) {
                policies.insert(key | REPORTING, both.map(|one| of_subject(one, true)));
            }
        }
        policies
    }

    /// Whether the map of pods has room for their second entries.
    pub(crate) fn can_report(&self) -> bool {
        self.cluster.local.len() <= MAX_REPORTING
    }

    /// The keys in the map of pods, each with its first subject, and whether it may send from any address.
    fn entries(&self) -> impl Iterator<Item = (u32, Option<usize>, bool)> {
        let pods =
            self.cluster.local.iter().map(|local| (local.ifindex, self.subject_of(local), local.any_source));
        pods.chain(self.places.iter().map(|&(key, first)| (key, Some(first), false)))
    }

    fn subject_of(&self, local: &LocalPod) -> Option<usize> {
        self.subject_of.get(local.pod.as_deref()?).copied()
    }

    /// The DNS names in the `admitted` parts.
    pub(crate) fn domains(&self, admitted: &[bool]) -> DomainRules {
        let mut domains = DomainRules::default();
        let mut names = vec![Vec::new(); self.parts.len()];
        for (position, part) in self.parts.iter().enumerate().filter(|(position, _)| admitted[*position]) {
            let peers = part.rules.iter().filter_map(|rule| rule.peer.as_ref()).flat_map(|peer| peer.parts());
            for pattern in peers.filter_map(|peer| peer.domain_pattern()) {
                domains.patterns.entry(pattern.into()).or_default().insert(part.policy.origin.clone());
                names[position].push(pattern);
            }
        }
        for local in &self.cluster.local {
            let Some(first) = self.subject_of(local) else { continue };
            let parts = self.subjects[first + 1].parts.iter().copied();
            if parts.clone().any(|part| !names[part].is_empty()) {
                domains.pods.insert(local.ifindex);
            }
            let enforced = parts.filter(|part| !self.parts[*part].reports);
            let is_global = |part: &usize| self.parts[*part].policy.tier != Tier::Network;
            let restricting = enforced.clone().filter(|part| self.parts[*part].policy.restricts_lookups);
            // Tenants cannot add names to a restriction of the administrators.
            if let Some(is_of_admins) = restricting.map(|part| is_global(&part)).max() {
                let own =
                    enforced.filter(|part| !is_of_admins || is_global(part)).flat_map(|part| &names[part]);
                domains.limits.insert(local.ifindex, own.map(|pattern| Box::from(*pattern)).collect());
            }
        }
        domains
    }
}

/// The verdicts of each rule set for each class that it distinguishes from other addresses.
fn rows(sets: &BTreeMap<u64, RuleSet>, classes: &Classes, budget: &mut Budget) -> Result<Rows, Limit> {
    let mut classes_of: HashMap<Id, Vec<u64>> = HashMap::new();
    for (&class, members) in &classes.members {
        members.iter().for_each(|id| classes_of.entry(*id).or_default().push(class));
    }
    let mut rows = Rows::new();
    for (&set, rules) in sets {
        let mut add = |class: u64, entries: Rc<[Entry]>, budget: &mut Budget| {
            budget.spend(Limit::Verdicts, entries.len())?;
            rows.extend((!entries.is_empty()).then_some((set, class, entries)));
            Ok(())
        };
        let by_default = rules.allowed(&[], &[], budget)?;
        add(ANY_CLASS, entries(&by_default, &Traffic::default()).into(), budget)?;

        budget.work(if rules.port_names.is_empty() { 0 } else { classes.ports.len() })?;
        let named = classes.ports.iter().filter(|(_, port)| rules.port_names.contains(&port.name));
        let mut matches: Vec<(u64, Id)> = Vec::new();
        for id in rules.groups().chain(named.map(|(id, _)| id)) {
            matches.extend(classes_of.get(id).into_iter().flatten().map(|class| (*class, *id)));
        }
        budget.work(matches.len() * KEPT / 4)?;
        matches.sort_unstable();
        // Most classes differ in what other rule sets distinguish.
        let mut known: HashMap<Vec<Id>, Rc<[Entry]>> = HashMap::new();
        for same_class in matches.chunk_by(|(a, _), (b, _)| a == b) {
            let ids: Vec<Id> = same_class.iter().map(|(_, id)| *id).collect();
            let entries = match known.get(&ids) {
                Some(entries) => entries.clone(),
                None => {
                    let entries = entries(&allowed(rules, classes, &ids, budget)?, &by_default);
                    known.entry(ids).or_insert(entries.into()).clone()
                }
            };
            add(same_class[0].0, entries, budget)?;
        }
        for (&class, server) in &classes.servers {
            let allowed = allowed_to_server(rules, classes, server, budget)?;
            add(class, entries(&allowed, &by_default).into(), budget)?;
        }
    }
    Ok(rows)
}

/// What rules allow for addresses with these groups and named ports.
fn allowed(
    rules: &RuleSet,
    classes: &Classes,
    contents: &[Id],
    budget: &mut Budget,
) -> Result<Traffic, Limit> {
    budget.work(contents.len())?;
    let ports: Vec<_> = contents.iter().filter_map(|id| classes.ports.get(id)).collect();
    rules.allowed(contents, &ports, budget)
}

/// What rules allow for the address of a DNS server: on its ports, what they allow for a pod that listens on the usual one, with the
/// server's address or with any address of the pod network.
fn allowed_to_server(
    rules: &RuleSet,
    classes: &Classes,
    server: &DnsClass,
    budget: &mut Budget,
) -> Result<Traffic, Limit> {
    let mut allowed = |contents| allowed(rules, classes, contents, budget);
    let as_pod = allowed(&server.as_pod)?.or(&allowed(&server.in_pod_range)?);
    let mut traffic = allowed(&server.groups)?;
    for proto in [TCP, UDP] {
        for &port in &server.ports {
            let port = Traffic::range(proto, (port, port));
            traffic =
                if as_pod.contains(proto, DNS_PORT) { traffic.or(&port) } else { traffic.without(&port) };
        }
    }
    Ok(traffic)
}
