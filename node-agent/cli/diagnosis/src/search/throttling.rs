//! Pods that are stopped at their CPU limit.

use super::{Search, found, place, who};
use crate::answer::{Answer, Kind};
use crate::course::{Harm, SLICE, share};
use crate::traffic::{Party, course, grouped};
use crate::words::kubectl;

/// The seconds of a period of the kernel's scheduler.
const PERIOD: f64 = 0.1;
/// The shares of all periods from which throttling is worth a mention, and from which it can be a cause.
const NOTABLE: f64 = 0.05;
const SEVERE: f64 = 0.3;

/// The throttling of a workload in the window.
pub(super) struct Throttling<'a> {
    /// The pods that are throttled at least half as often as the worst one, which comes first.
    pods: Vec<&'a str>,
    /// The share of periods for that one, in the window and before.
    now: f64,
    before: f64,
    pub(super) evidence: String,
}

impl<'a> Search<'a> {
    pub(super) fn throttling(&self, party: &Party) -> Option<Throttling<'a>> {
        let own = self.traffic.throttled.iter().filter(|one| one.server.party == *party);
        let (window, baseline) = (&self.scope.window, &self.scope.baseline);
        let mut pods =
            Vec::from_iter(grouped(own, |one| one.server.pod.as_str()).into_iter().map(|(pod, series)| {
                let course = course(series);
                let of =
                    |periods: f64, slices: usize| share(periods * PERIOD, slices as f64 * SLICE).min(1.0);
                let before = of(baseline.iter().map(|slice| course.at(*slice).count).sum(), baseline.len());
                (pod, of(course.sum(window).count, window.len()), before)
            }));
        pods.sort_by(|a, b| b.1.total_cmp(&a.1));
        let (worst, now, before) = pods.first().copied().filter(|(_, now, _)| *now >= NOTABLE)?;
        let containers = self.facts.pod(party.namespace(), worst).into_iter().flat_map(|pod| &pod.containers);
        let limits =
            Vec::from_iter(containers.map(|one| one.cpu_limit.as_str()).filter(|limit| !limit.is_empty()));
        let limit = if let [limit] = limits[..] { format!(" of {limit}") } else { String::new() };
        let earlier = if baseline.is_empty() {
            String::new()
        } else {
            format!(", and before in {:.0} %", 100.0 * before)
        };
        let evidence =
            format!("Pod {worst} reached its CPU limit{limit} in {:.0} % of the time{earlier}.", 100.0 * now);
        let pods = pods.iter().filter(|pod| pod.1 >= 0.5 * now).map(|pod| pod.0).collect();
        Some(Throttling { pods, now, before, evidence })
    }
}

impl Throttling<'_> {
    /// Whether it accounts for the harm in some pods. Against another explanation, it must have begun with the trouble.
    pub(super) fn explains(&self, slow: &[&str], harm: &Harm, has_other_cause: bool) -> bool {
        let is_there = slow.is_empty() || slow.iter().any(|pod| self.pods.contains(pod));
        // A call is stopped for the rest of a period at a time.
        let fits = harm.stuck > 0.0 || harm.failed > 0.0 || harm.now.latency() >= 0.2 * PERIOD;
        self.now >= SEVERE && is_there && fits && (!has_other_cause || self.now >= 2.0 * self.before)
    }

    /// `trouble` is the rest of a sentence about the pods.
    pub(super) fn answer(self, party: &Party, trouble: &str) -> Answer {
        let who = who(party, &self.pods);
        let next = kubectl(&format!("top pods -n {} --containers", party.namespace()));
        let cause = place(Kind::Throttled, party, &self.pods);
        found(cause, format!("{who} is throttled at its CPU limit. Raise the limit."), next)
            .with([format!("{who} {trouble}."), self.evidence])
    }
}
