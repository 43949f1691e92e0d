//! What a target stands for, and what it depends on.

use crate::course::SLICES;
use crate::facts::{Facts, Pod, Target, TargetKind};
use crate::traffic::{Party, Series, Traffic};
use skep_reports::{Measure, ServiceName};
use std::collections::BTreeSet;

/// Maximum number of dependencies that are looked at.
const PARTIES: usize = 200;
/// Maximum number of nodes that are asked about one workload.
const NODES: usize = 12;

/// The workloads and Services that receive a target's requests.
pub(super) struct Front<'a> {
    pub(super) target: &'a Target,
    pub(super) parties: BTreeSet<Party>,
}

/// The target, if it is a pod.
pub(super) fn only<'a>(facts: &'a Facts, target: &Target) -> Option<&'a Pod> {
    facts.pod(&target.namespace, &target.name).filter(|_| target.kind == TargetKind::Pod)
}

/// The workloads behind a Service: those whose pods it selects, or else those that it has led to.
pub(super) fn behind(facts: &Facts, traffic: &Traffic<'_>, service: &ServiceName) -> BTreeSet<Party> {
    let mut parties = BTreeSet::from_iter(facts.selected(service).into_iter().map(Party::of));
    if parties.is_empty() {
        let through = traffic.series.iter().filter(|one| one.service.as_ref() == Some(service));
        let servers = through.map(|one| &one.server.party);
        parties.extend(
            servers.filter(|party| matches!(party, Party::Workload(..) | Party::Outside(_))).cloned(),
        );
    }
    parties
}

impl<'a> Front<'a> {
    pub(super) fn of(facts: &Facts, traffic: &Traffic<'_>, target: &'a Target) -> Self {
        let Target { kind, namespace, name } = target.clone();
        let served = |service: ServiceName| {
            behind(facts, traffic, &service).into_iter().chain([Party::Service(service)])
        };
        let parties = match kind {
            TargetKind::Pod => only(facts, target).map(Party::of).into_iter().collect(),
            TargetKind::Service => served(ServiceName { namespace, name }).collect(),
            TargetKind::Ingress | TargetKind::HttpRoute => {
                facts.backends.iter().cloned().flat_map(served).collect()
            }
            TargetKind::Gateway | TargetKind::Node => BTreeSet::new(),
            TargetKind::Workload => {
                let workload = Party::Workload(namespace, name);
                let services = traffic.received(&workload).into_iter().filter_map(|one| one.service.clone());
                services.map(Party::Service).chain([workload]).collect()
            }
        };
        Front { target, parties }
    }

    pub(super) fn series<'s>(&self, of: impl Fn(&Party) -> Vec<&'s Series<'s>>) -> Vec<&'s Series<'s>> {
        self.parties.iter().flat_map(of).collect()
    }

    /// The requests for an Ingress or route that the gateway has answered itself.
    pub(super) fn unrouted<'s>(&self, traffic: &'s Traffic<'s>) -> Vec<&'s Series<'s>> {
        let Target { kind, namespace, name } = self.target;
        let route = format!("{kind:?}/{namespace}/{name}");
        let mut own = traffic.received(&Party::Nobody);
        own.retain(|one| one.measure == Measure::Routed && one.name.eq_ignore_ascii_case(&route));
        own
    }

    /// The front and all that it has depended on in the last slices, the nearest ones first. Each has the index of its client.
    pub(super) fn reach(
        &self,
        facts: &Facts,
        traffic: &Traffic<'_>,
        slices: usize,
    ) -> Vec<(Party, Option<usize>)> {
        let mut all = Vec::from_iter(self.parties.iter().map(|party| (party.clone(), None)));
        let (mut known, mut index) = (self.parties.clone(), 0);
        while let Some((party, _)) = all.get(index) {
            let mut next = match party {
                Party::Service(service) => behind(facts, traffic, service),
                _ => BTreeSet::new(),
            };
            let sent = matches!(party, Party::Workload(..)).then(|| traffic.sent(party)).unwrap_or_default();
            next.extend(
                sent.iter().filter(|one| one.is_in(&(0..slices))).map(|one| one.server.party.clone()),
            );
            let new = next.into_iter().filter(|party| known.insert(party.clone()));
            let room = PARTIES.saturating_sub(all.len());
            all.extend(new.take(room).map(|party| (party, Some(index))));
            index += 1;
        }
        all
    }
}

/// What a diagnosis needs, the most important first. Reading it may reveal further dependencies.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MissingFacts {
    /// The namespaces of the target and its dependencies.
    pub namespaces: Vec<String>,
    /// The nodes of their pods, and of some of the target's clients.
    pub nodes: Vec<String>,
}

/// What has not been read yet.
#[must_use]
pub fn wanted(facts: &Facts, target: &Target) -> MissingFacts {
    let traffic = Traffic::of(facts, only(facts, target));
    let front = Front::of(facts, &traffic, target);
    let mut wanted = MissingFacts::default();
    let mut ask = |nodes: BTreeSet<&String>| {
        for name in nodes.into_iter().take(NODES) {
            if facts.nodes.get(name).is_some_and(|node| node.history.is_none())
                && !wanted.nodes.contains(name)
            {
                wanted.nodes.push(name.clone());
            }
        }
    };
    let mut namespaces = vec![target.namespace.clone()];
    ask(only(facts, target).map(|pod| &pod.node).into_iter().collect());
    for (party, _) in front.reach(facts, &traffic, SLICES) {
        let pods = facts.pods(party.namespace()).filter(|pod| Party::of(pod) == party);
        let former = traffic.received(&party).into_iter().map(|one| &one.server.node);
        ask(pods.map(|pod| &pod.node).chain(former).collect());
        namespaces.push(party.namespace().to_owned());
    }
    ask(front.series(|party| traffic.received(party)).into_iter().map(|one| &one.client.node).collect());
    let mut known = BTreeSet::from_iter(facts.namespaces.keys().cloned());
    namespaces.retain(|name| !name.is_empty() && known.insert(name.clone()));
    MissingFacts { namespaces, ..wanted }
}
