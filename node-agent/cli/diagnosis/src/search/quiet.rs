//! The answer if no episode and no fault was found, and what a diagnosis could not see.

use super::{Requests, Search, unknown};
use crate::answer::{Answer, Verdict};
use crate::course::{Course, SLICE, SLICES, Scope, age};
use crate::episodes::{Episode, Symptom};
use crate::facts::{Node, Pod, TargetKind};
use crate::traffic::{Party, Series, calls, course, grouped, without_probes};
use crate::words::{counted, kubectl, listed, time};
use skep_reports::{Measure, Timeline};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The seconds for which an agent may have restarted without a break in the figures.
const RESTART: f64 = 30.0;
/// Intervals of at least these seconds hide short incidents.
const COARSE: f64 = 600.0;

fn annotate(namespace: &str) -> String {
    kubectl(&format!("annotate namespace {namespace} skep.dev/request-metrics=true"))
}

impl Search<'_> {
    /// Explains the trouble that has lasted for as long as anything is known.
    pub(super) fn steady<'r>(
        &self,
        all: &'r [Requests],
    ) -> impl Iterator<Item = (&'r Requests, Episode, Answer)> {
        all.iter().filter_map(|requests| {
            let mut episode = requests.signal.steady()?;
            episode.slices.end = episode.slices.end.min(self.scope.window.end.max(episode.slices.start + 1));
            let answer = self.explain(requests, &episode, true);
            Some((requests, episode, answer))
        })
    }

    /// `harmless` explains an episode that needs no attention.
    pub(super) fn without_episode(&self, all: &[Requests], harmless: Option<String>) -> Answer {
        let mut notes = Vec::from_iter(harmless);
        let Some(served) = all.first() else { return Answer::default() };
        let mut hangs = false;
        for (requests, episode, answer) in self.steady(all) {
            hangs |= episode.symptom == Symptom::Waiting && !requests.are_sent;
            let is_long =
                requests.signal.sum(&episode.slices).latency() >= 1.0 && episode.symptom == Symptom::Slow;
            if answer.verdict == Verdict::Cause || (is_long && !requests.are_sent) {
                return answer;
            }
            notes.extend(answer.evidence.into_iter().take(1));
        }
        let (target, window) = (self.front.target, &self.scope.window);
        let (sums, last) = (served.signal.sum(window), served.signal.sum(&(0..1)));
        // Failures that are spread over a long interval make no episode.
        if notes.is_empty() && sums.errors >= 3.0 && sums.errors >= 0.1 * sums.count {
            let whole = Episode { symptom: Symptom::Failing, slices: window.clone(), is_over: false };
            return self.explain(served, &whole, true);
        }
        hangs |= last.waited >= 2.0 && last.waiting > last.count;
        let pods = Vec::from_iter(
            self.front.parties.iter().flat_map(|party| self.pods(party)).filter(|pod| pod.is_live()),
        );
        let ready = pods.iter().filter(|pod| pod.is_ready).count();
        let mut evidence = Vec::new();
        if sums.timed >= 0.5 {
            let (requests, latency) = (counted(sums.count, "request"), time(sums.latency()));
            let results = match (sums.unknown >= 0.5, sums.errors >= 0.5) {
                (false, _) => format!("{:.0} failed", sums.errors),
                (true, true) => format!("at least {:.0} failed", sums.errors),
                (true, false) => format!("the results of {:.0} are not known", sums.unknown),
            };
            evidence.push(format!("{requests} took {latency} on average, and {results}."));
        }
        evidence.extend(
            (!pods.is_empty()).then(|| format!("Ready: {ready} of {}.", counted(pods.len() as f64, "pod"))),
        );
        let own = course(self.front.unrouted(self.traffic)).sum(window).count;
        evidence.extend(
            (own >= 1.0).then(|| format!("The gateway answered {} itself.", counted(own, "request"))),
        );
        evidence.extend(
            self.front.parties.iter().find_map(|party| self.throttling(party)).map(|one| one.evidence),
        );
        evidence.extend(notes.into_iter().chain(self.failing_dependency()));

        let namespace = &target.namespace;
        let is_seen =
            |pod: &&Pod| self.traffic.counted.contains(&(pod.namespace.as_str(), pod.name.as_str()));
        let is_silent = |pod: &&Pod| self.facts.nodes.get(&pod.node).is_some_and(Node::is_silent);
        let list = kubectl(&format!("get pods -n {namespace}"));
        let nothing = format!("No fault of {target} was found");
        let received = self.front.series(|party| self.traffic.received(party));
        let is_routed = received.iter().any(|one| one.measure == Measure::Routed && one.is_in(window));
        let known = self.known_seconds(served, &received, &pods);
        let answer = if !pods.is_empty() && ready == 0 && !sums.is_active() {
            unknown(format!("{target} has no ready pod, and no requests."), list)
        } else if pods.iter().any(is_silent) || self.timelines().next().is_none() {
            // Without figures, any pod of the namespace may be a dependency.
            let fault = self.faults(&Vec::from_iter(self.facts.pods(namespace)), true, &[]);
            let fault = fault.map_or(String::new(), |one| format!(" It may depend on this: {}", one.summary));
            unknown(
                format!("{nothing}, but the figures of its nodes are missing.{fault}"),
                kubectl("skep status"),
            )
        } else if hangs {
            let summary =
                format!("Requests to {target} wait and get no answer. It hangs, unless they are long polls.");
            let names = Vec::from_iter(pods.iter().map(|pod| pod.name.as_str()));
            unknown(summary, pods.first().map_or(list, |pod| self.logs(&Party::of(pod), &names)))
        } else if let Some(answer) = self.rejected() {
            answer
        } else if !pods.iter().any(is_seen) && (sums.timed == 0.0 || !(is_routed || pods.is_empty())) {
            unknown(format!("{nothing}, but its requests are not counted."), annotate(namespace))
        } else if let Some(answer) = self.deserted(&received) {
            answer
        } else if sums.unknown > 0.5 * sums.count {
            unknown(format!("{nothing}. It answers in time, but the results cannot be read."), list)
        } else if sums.errors >= 0.5 && self.is_coarse() {
            unknown(
                format!("Requests to {target} failed, but the nodes have that time only by the hour."),
                self.flows(),
            )
        } else if known < SLICE && self.facts.elapsed.is_some() {
            unknown(format!("{nothing}, but its nodes have no figures of the end of this period."), list)
        } else if known < SLICE {
            unknown(format!("{nothing}, but no figures of its latest requests exist yet. Ask again."), list)
        } else {
            let period = time(known);
            let limit = if known + SLICE < age(window.end) {
                " Nothing is known about its requests before that."
            } else {
                ""
            };
            let idle = if sums.is_active() { "" } else { " It got no requests." };
            let when = match self.facts.elapsed {
                Some(_) => format!("the requests to {target} in the {period} before {}", self.clock(0.0)),
                None => format!("{target} in the last {period}"),
            };
            let summary = format!("Nothing was wrong with {when}.{idle}{limit}");
            Answer { verdict: Verdict::Healthy, summary, ..Answer::default() }
        };
        let node = self.only.map(|pod| format!("It is on node {}; --scheduling shows why.", pod.node));
        answer.with(evidence).with(node)
    }

    /// The answer if a server has rejected nearly all requests of a client in the last minute, and the target is one of the two.
    fn rejected(&self) -> Option<Answer> {
        let both = |party: &Party| [self.traffic.received(party), self.traffic.sent(party)].concat();
        let calls = self.front.series(both).into_iter();
        let calls = calls.filter(|one| one.measure == Measure::Calls && !one.client.pod.is_empty());
        let links = grouped(calls, |one| (&one.client.party, &one.server.party));
        links.into_iter().find_map(|((client, server), series)| {
            let pod = series.last()?.client.pod.clone();
            let all = course(series);
            let (last, hour) = (all.sum(&(0..12)), all.sum(&(0..SLICES)));
            (last.rejected >= 5.0 && last.rejected >= 0.9 * last.count).then(|| {
                let summary = format!(
                    "{server} rejects the requests of {client} with a status from 400 to 499, as for wrong credentials, a wrong path or a \
                     rate limit."
                );
                let evidence = [("minute", last), ("hour", hour)].map(|(time, sums)| {
                    format!("In the last {time}, it rejected {:.0} of {:.0}.", sums.rejected, sums.count)
                });
                unknown(summary, self.logs(client, &[&pod])).with(evidence)
            })
        })
    }

    /// The answer for a target that used to get requests, and no longer does.
    fn deserted(&self, received: &[&Series<'_>]) -> Option<Answer> {
        let (target, requests) = (self.front.target, self.of_clients());
        let (namespace, last) = (&target.namespace, 0..6);
        let connections = received.iter().copied().filter(|one| one.measure == Measure::Connections);
        let opened = course(connections.clone()).sum(&last);
        let client = connections.filter(|one| matches!(one.client.party, Party::Workload(..)));
        let client = client.max_by_key(|one| one.sum(&(0..SLICES)).count as u64).map(|one| &one.client.party);
        let ask = client.map_or(format!("get pods -n {namespace}"), |client| {
            format!("skep why workload/{} -n {}", client.name(), client.namespace())
        });
        let has_stopped = !requests.sum(&last).is_active() && requests.sum(&(0..SLICES)).is_active();
        if has_stopped && opened.count - opened.errors >= 5.0 {
            let summary = format!(
                "Connections to {target} end before the first call. If they use TLS, check the certificates of both sides."
            );
            return Some(unknown(summary, kubectl(&ask)));
        }
        let (advice, next) = match target.kind {
            TargetKind::Ingress | TargetKind::HttpRoute => (
                "Check its DNS records, its certificate and its clients.",
                format!("get pods -n {namespace}"),
            ),
            _ if received.iter().any(|one| one.measure == Measure::Routed) => {
                ("Ask about its Ingress or route.", format!("get ingresses -n {namespace}"))
            }
            _ => ("Ask about its clients.", ask),
        };
        Some(unknown(
            format!("No fault of {target} was found, but its {}. {advice}", self.stop()?),
            kubectl(&next),
        ))
    }

    /// The requests to the target without probes.
    pub(super) fn of_clients(&self) -> Course {
        let received = self.front.series(|party| self.traffic.received(party));
        let mut all = calls(&without_probes(&received));
        all.extend(self.front.unrouted(self.traffic));
        course(all)
    }

    /// Describes when nearly all requests stopped, if at least 60 are missing since then. If the window has no requests, the time before
    /// it is searched too.
    pub(super) fn stop(&self) -> Option<String> {
        let requests = self.of_clients();
        let rate = |slices: Range<usize>| requests.sum(&slices).count / age(slices.len());
        let window = &self.scope.window;
        let end = if requests.sum(window).is_active() { window.end } else { requests.0.len() };
        // No requests are known of a time in which an agent did not run.
        let broken = self
            .timelines()
            .filter(|one| one.interruptions(age(end)) > RESTART)
            .map(|one| one.unbroken(RESTART));
        let end = broken.fold(end, |end, age| end.min((age / SLICE) as usize));
        (3..end).find_map(|last| {
            let (before, since) = (rate(last..last + 12), rate(0..last));
            let is_edge = rate(last..last + 1) >= 0.5 * before;
            (is_edge && since <= 0.1 * before && before * age(last.min(12)) >= 60.0).then(|| {
                format!("requests fell from {before:.1}/s to {since:.1}/s at {}", self.clock(age(last)))
            })
        })
    }

    /// The seconds of the window, from now backwards, in which the agents of the pods ran and requests were counted.
    fn known_seconds(&self, served: &Requests, received: &[&Series<'_>], pods: &[&Pod]) -> f64 {
        let window = &self.scope.window;
        let nodes = self
            .facts
            .nodes
            .iter()
            .filter(|(name, _)| pods.is_empty() || pods.iter().any(|pod| pod.node == **name));
        let timelines = nodes.filter_map(|(_, node)| node.history.as_ref()?.as_ref().ok()?.timeline.as_ref());
        let kept = timelines.map(|timeline| timeline.unbroken(RESTART));
        // Connections are always counted. The readings of two nodes may be some slices apart.
        let connections = course(received.iter().copied().filter(|one| one.measure == Measure::Connections));
        let is_uncounted = |slice: &usize| {
            let opened = connections.at(*slice);
            opened.count > opened.errors
                && !served.signal.sum(&(slice.saturating_sub(3)..slice + 4)).is_active()
        };
        let uncounted = window.clone().find(is_uncounted).map(|slice| age(slice.saturating_sub(3)));
        kept.chain(uncounted).fold(age(window.end), f64::min)
    }

    fn timelines(&self) -> impl Iterator<Item = &Timeline> {
        self.facts.nodes.values().filter_map(|node| node.history.as_ref()?.as_ref().ok()?.timeline.as_ref())
    }

    /// Whether a node has the window only in long intervals.
    fn is_coarse(&self) -> bool {
        let mut intervals = self.timelines().flat_map(|timeline| &timeline.intervals);
        self.facts.elapsed.is_some()
            && intervals.any(|one| one.from - one.until >= COARSE && one.until < age(self.scope.window.end))
    }

    /// A dependency that fails now, although the target's requests do not.
    fn failing_dependency(&self) -> Option<String> {
        let recent = Search { scope: Scope { window: 0..12, baseline: Vec::new() }, ..self.clone() };
        let reach = self.front.reach(self.facts, self.traffic, 12);
        let clients = reach.iter().filter(|(party, _)| matches!(party, Party::Workload(..)));
        let links = clients.flat_map(|(party, _)| recent.links(party));
        let worst = links
            .filter(|link| link.is_dead() && link.failed() >= 3.0)
            .max_by_key(|link| link.failed() as u64)?;
        Some(format!("Without a visible effect, {}", worst.describe(Symptom::Failing)))
    }

    pub(super) fn unseen(&self) -> Vec<String> {
        let (mut unseen, window) = (self.facts.unseen.clone(), &self.scope.window);
        let reach = self.front.reach(self.facts, self.traffic, window.end);
        let (mut silent, mut empty, mut short, mut full) =
            (BTreeMap::<_, Vec<_>>::new(), Vec::new(), Vec::new(), Vec::new());
        let mut answered = BTreeSet::new();
        for (name, node) in &self.facts.nodes {
            match node.history.as_ref().map(|history| history.as_ref().map(|history| &history.timeline)) {
                None => {}
                Some(Err(why)) => silent.entry(why).or_default().push(name),
                Some(Ok(None)) => empty.push(name),
                Some(Ok(Some(timeline))) => {
                    answered.insert(name);
                    let kept = timeline.intervals.first().map_or(0.0, |interval| interval.from);
                    short.extend((kept + 60.0 < age(window.end)).then_some((kept as u64, name)));
                    let mut intervals = timeline.intervals.iter();
                    full.extend(
                        intervals.any(|one| one.omitted > 0 && one.until < age(window.end)).then_some(name),
                    );
                }
            }
        }
        unseen.extend(silent.iter().map(|(why, nodes)| {
            let noun = if nodes.len() == 1 { "Node" } else { "Nodes" };
            format!("{noun} {}: {}.", listed(nodes), why.trim().trim_end_matches('.'))
        }));
        if !empty.is_empty() {
            unseen.push(format!("The agent of {} has sent no figures.", listed(empty)));
        }
        let pods = Vec::from_iter(
            reach.iter().flat_map(|(party, _)| self.pods(party)).filter(|pod| pod.is_live() && pod.is_ready),
        );
        let is_counted =
            |pod: &Pod| self.traffic.counted.contains(&(pod.namespace.as_str(), pod.name.as_str()));
        // An agent needs a moment to notice a new pod.
        let uncounted = pods.iter().filter(|pod| {
            answered.contains(&pod.node) && !is_counted(pod) && self.facts.age(pod.changed) > 5.0
        });
        let uncounted = BTreeSet::from_iter(uncounted.map(|pod| Party::of(pod)));
        if let Some(first) = uncounted.first() {
            unseen.push(format!("The requests of {} are not counted. To count them:", listed(&uncounted)));
            unseen.push(annotate(first.namespace()));
        }
        let is_opaque = |party: &&Party| {
            let sums = course(calls(&self.traffic.received(party))).sum(window);
            sums.unknown > 0.5 * sums.count && !uncounted.contains(*party)
        };
        let opaque = Vec::from_iter(reach.iter().map(|(party, _)| party).filter(is_opaque));
        if !opaque.is_empty() {
            unseen.push(format!(
                "Calls to {} are encrypted or cannot be read: times are known, errors are not.",
                listed(opaque)
            ));
        }
        let unasked = pods
            .iter()
            .filter(|pod| self.facts.nodes.get(&pod.node).is_some_and(|node| node.history.is_none()));
        let unasked = BTreeSet::from_iter(unasked.map(|pod| &pod.node));
        if !unasked.is_empty() {
            unseen.push(format!(
                "To limit the work, {} were not asked.",
                counted(unasked.len() as f64, "more node")
            ));
        }
        if let Some((kept, _)) = short.iter().min() {
            let nodes = listed(short.iter().map(|(_, name)| name));
            unseen.push(format!("The figures of {nodes} reach back only {}.", time(*kept as f64)));
        }
        let interrupted = self.timelines().map(|one| (one.interruptions(age(window.end)) as u64, &one.node));
        if let Some((seconds, node)) = interrupted.filter(|(seconds, _)| *seconds > 0).max() {
            unseen.push(format!("The agent of {node} did not count for {}.", time(seconds as f64)));
        }
        if !full.is_empty() {
            unseen.push(format!("For lack of memory, {} left out the least active clients.", listed(full)));
        }
        unseen
    }
}
