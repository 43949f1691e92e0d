//! Causes in the choice of a server's pods: clients that keep old addresses, and Ready pods that get no requests.

use super::links::Link;
use super::{Search, found, place, unknown};
use crate::answer::{Answer, Cause, Kind};
use crate::course::{Harm, Point, SLICE};
use crate::facts::Pod;
use crate::traffic::{Party, Series, course, grouped, without_probes};
use crate::words::{counted, kubectl, listed};
use skep_reports::{Measure, ServiceName};
use std::collections::BTreeSet;

/// Seconds after a pod's last answer in which attempts may still fail because it ends.
const ENDING: f64 = 5.0;

impl<'a> Search<'a> {
    /// Clients that go on connecting to pods that are gone, without a Service in between.
    pub(super) fn stale(&self, link: &Link<'a>) -> Option<Answer> {
        let (server, window) = (link.server, &self.scope.window);
        let received = self.traffic.received(server);
        let is_direct = |one: &&Series<'_>| {
            one.measure == Measure::Connections
                && one.service.is_none()
                && self.is_gone(server, &[&one.server.pod])
        };
        let direct = grouped(link.series.iter().copied().filter(is_direct), |one| one.server.pod.as_str());
        let (mut late, mut is_repeated) = (Vec::new(), false);
        for (pod, series) in direct.iter().filter(|(pod, _)| !pod.is_empty()) {
            let points = received.iter().filter(|one| one.server.pod == *pod).flat_map(|one| &one.points);
            let answers = points.filter(|point| point.sums.count > point.sums.errors);
            let ended = answers.map(|point| point.until).fold(f64::INFINITY, f64::min);
            let after = window.start..window.end.min(((ended - ENDING) / SLICE) as usize);
            let failed = |point: &Point<'_>| point.sums.errors * point.within(&after);
            is_repeated |=
                series.iter().any(|one| one.points.iter().filter(|point| failed(point) > 0.0).count() > 2);
            late.extend(series.iter().map(|one| (*one, one.points.iter().map(failed).sum::<f64>())));
        }
        late.retain(|(_, failed)| *failed > 0.0);
        let failed: f64 = late.iter().map(|(_, failed)| failed).sum();
        let (worst, _) = late.iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
        // Attempts that began while a pod ended fail only at their timeout.
        let goes_on = is_repeated || link.is_dead() || link.harm.has_collapsed();
        if !goes_on || failed < (0.3 * link.failed()).max(3.0) {
            return None;
        }
        let client = &worst.client.party;
        let gone = BTreeSet::from_iter(late.iter().map(|(one, _)| &one.server.pod));
        let summary = format!(
            "{client} still connects to pods of {server} that are gone. It should look up their addresses again, or use a ClusterIP."
        );
        let next = match self.pods(client).first().filter(|pod| !self.is_over && pod.workload != pod.name) {
            Some(Pod { namespace, kind, workload, .. }) => {
                kubectl(&format!("rollout restart -n {namespace} {}/{workload}", kind.to_lowercase()))
            }
            None => self.flows(),
        };
        let evidence =
            format!("{} went to {} after the pods had ended.", counted(failed, "connection"), listed(gone));
        Some(found(place(Kind::StaleAddress, client, &[]), summary, next).with([evidence]))
    }

    /// Ready pods that have stopped getting requests, so that the others have more.
    pub(super) fn narrowed(&self, party: &Party) -> Option<Answer> {
        let received = self.traffic.received(party);
        let mut served = without_probes(&received);
        served.retain(|one| matches!(one.measure, Measure::Calls | Measure::ServerTurns));
        let requests = |pods: &[&Pod]| {
            let is_theirs = |one: &&Series<'_>| pods.iter().any(|pod| pod.name == one.server.pod);
            course(served.iter().copied().filter(is_theirs))
        };
        let load = |pods: &[&Pod]| Harm::of([&requests(pods)], &self.scope);
        let rise = |rest: &[&Pod]| {
            let load = load(rest);
            (load.usual_count > 0.0 && load.now.count >= 1.3 * load.usual_count)
                .then(|| format!("The requests to the rest rose {}.", self.rates(&load)))
        };
        let pods = self.facts.pods(party.namespace()).filter(|pod| Party::of(pod) == *party && pod.is_live());
        let pods = Vec::from_iter(pods);
        let is_ready = |pod: &Pod| pod.is_ready && self.facts.age(pod.changed) >= self.onset;
        let onset = (self.onset / SLICE) as usize;
        let served_before = |pods: &[&Pod]| requests(pods).sum(&(onset..onset + 12)).count >= 5.0;
        let services = BTreeSet::from_iter(received.iter().filter_map(|one| one.service.as_ref()));
        for name in &services {
            let Some(service) = self.facts.service(name) else { continue };
            let (rest, mut left): (Vec<&Pod>, Vec<&Pod>) =
                pods.iter().partition(|pod| service.matches(&pod.labels));
            let was_selected = |pod: &Pod| {
                let mut through = received.iter().filter(|one| one.service.as_ref() == Some(name));
                self.only.is_some() || through.any(|one| one.server.pod == pod.name)
            };
            left.retain(|pod| is_ready(pod) && was_selected(pod));
            let has_left = self.only.is_some() || served_before(&left);
            if let Some(rise) = rise(&rest).filter(|_| !left.is_empty() && has_left) {
                let ServiceName { namespace, name } = name;
                let summary = format!(
                    "Service {namespace}/{name} no longer selects {} of {party}, and the rest cannot bear the load. Its selector is {}.",
                    counted(left.len() as f64, "Ready pod"),
                    service.selector_text()
                );
                let cause = Cause { service: name.clone(), ..place(Kind::Selector, party, &[]) };
                let next = kubectl(&format!("get pods -n {namespace} --show-labels"));
                let left = format!("Not selected: {}.", listed(left.iter().map(|pod| &pod.name)));
                return Some(found(cause, summary, next).with([rise, left]));
            }
        }
        let is_idle = |pod: &&Pod| {
            let (own, window) = (requests(&[pod]), self.scope.window.clone());
            let idle = window.clone().filter(|slice| !own.at(*slice).is_active()).count();
            is_ready(pod)
                && 2 * idle > window.len()
                && load(&[pod]).usual_count >= 10.0
                && served_before(&[pod])
        };
        let (idle, rest): (Vec<&Pod>, Vec<&Pod>) = pods.iter().copied().partition(is_idle);
        let rise = rise(&rest).filter(|_| !idle.is_empty())?;
        let summary = format!(
            "{} of {party} got no requests, and the rest did not bear the load. A selector, a label or the clients' choice of pods may have changed.",
            counted(idle.len() as f64, "Ready pod")
        );
        let idle = format!("Without requests: {}.", listed(idle.iter().map(|pod| &pod.name)));
        let next = kubectl(&format!("get services -n {} -o wide", party.namespace()));
        Some(unknown(summary, next).with([rise, idle]))
    }
}
