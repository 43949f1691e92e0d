//! What a user may see who has the right to see the traffic of only one namespace.

use crate::filter::Sides;
use crate::traffic::{FlowEvent, HttpReport, Peer, TrafficReport};

/// The users of one namespace. They see its connections, with the names of the other sides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Team(pub String);

impl Team {
    /// Whether they may see some figures.
    pub fn sees<'a>(&self, sides: impl Into<Sides<'a>>) -> bool {
        sides.into().is_in(&self.0)
    }

    /// Whether a pod is theirs.
    #[must_use]
    pub fn has(&self, peer: &Peer) -> bool {
        peer.namespace == self.0
    }

    /// Removes the names of other namespaces' policies.
    fn hide_policies(&self, policies: &mut [String]) {
        for policy in policies {
            if let Some((namespace, _)) = policy.split_once('/').filter(|(namespace, _)| *namespace != self.0)
            {
                *policy = format!("{namespace}/*");
            }
        }
    }

    /// What they may see of an event. The numbers of missing events may include theirs.
    #[must_use]
    pub fn event(&self, mut event: FlowEvent) -> Option<FlowEvent> {
        self.hide_policies(&mut event.policies);
        event.policies.dedup();
        (event.omitted > 0 || self.sees(&event)).then_some(event)
    }

    /// What they may see of a report.
    #[must_use]
    pub fn report(&self, report: TrafficReport) -> TrafficReport {
        fn kept<T>(mut all: Vec<T>, is: impl Fn(&T) -> bool) -> Vec<T> {
            all.retain(is);
            all
        }
        let has_side = |sums: &HttpReport| self.has(&sums.client) || self.has(&sums.server);
        let mut refusals = kept(report.refusals, |one| self.has(&one.client) || self.has(&one.server));
        for refusal in &mut refusals {
            self.hide_policies(&mut refusal.policies);
            refusal.policies.dedup();
        }
        TrafficReport {
            node: report.node,
            at: report.at,
            edges: kept(report.edges, |edge| {
                let is_own_service = edge.service.as_ref().is_some_and(|service| service.namespace == self.0);
                self.has(&edge.client) || self.has(&edge.server) || is_own_service
            }),
            dns: kept(report.dns, |lookups| self.has(&lookups.client)),
            omitted: report.omitted,
            omitted_bytes: report.omitted_bytes,
            refusals,
            http: kept(report.http, has_side),
            calls: kept(report.calls, |one| has_side(&one.sums)),
            operations: kept(report.operations, |one| has_side(&one.sums)),
            turns: kept(report.turns, |one| has_side(&one.sums)),
            counted: kept(report.counted, |pod| self.has(pod)),
            routes: kept(report.routes, |one| one.namespace == self.0 || has_side(&one.http)),
            throttled: kept(report.throttled, |one| self.has(&one.pod)),
            api_servers: report.api_servers,
            excluded: Vec::new(),
        }
    }
}
