//! The search for a cause: which time is explained, and in which order.

mod connections;
mod endpoints;
mod front;
mod gateway;
mod links;
mod objects;
mod quiet;
mod refusals;
mod states;
mod throttling;
mod workloads;

pub use front::{MissingFacts, wanted};

use crate::answer::{Answer, Cause, Kind, Verdict, found, unknown};
use crate::checks;
use crate::course::{Course, Harm, SLICE, SLICES, Scope, age, share};
use crate::episodes::{Episode, Signal, Symptom, are_many};
use crate::facts::{Facts, Pod, Target, TargetKind};
use crate::traffic::{Party, Series, Traffic, calls, course, parts};
use crate::words::{self, kubectl};
use front::Front;
use links::Link;
use skep_reports::Measure;
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time that is looked at unless the user names another.
const RECENT: Duration = Duration::from_secs(300);
/// Maximum number of dependencies that one diagnosis follows.
const STEPS: usize = 64;
/// Maximum number of episodes that are explained, if the first ones turn out to be harmless.
const ATTEMPTS: usize = 8;

/// Names the cause of the target's present trouble, or else of its worst trouble in the last five minutes or `since`.
#[must_use]
pub fn diagnose(facts: &Facts, target: &Target, since: Option<Duration>) -> Answer {
    let (path, unseen) = (vec![target.to_string()], facts.unseen.clone());
    let mut answer = match target.kind {
        TargetKind::Node => Answer { path, unseen, ..checks::node(facts, &target.name) },
        TargetKind::Gateway => Answer { path, unseen, ..checks::gateway(facts, target) },
        _ => search(facts, target, since),
    };
    if answer.verdict == Verdict::Healthy && facts.is_unchecked {
        answer.verdict = Verdict::Unknown;
        answer.summary =
            format!("No fault of {target} was found, but some of its objects could not be checked.");
    }
    answer
}

/// The ages of the interval in which most requests to the target failed, or else took much longer than usual, if there is one. Also
/// returns how far back the figures of all nodes reach.
#[must_use]
pub fn worst_time(facts: &Facts, target: &Target) -> (Option<(f64, f64)>, f64) {
    let traffic = Traffic::of(facts, front::only(facts, target));
    let front = Front::of(facts, &traffic, target);
    let received = front.series(|party| traffic.received(party));
    let mut series = if received.is_empty() { front.series(|party| traffic.sent(party)) } else { received };
    series.extend(front.unrouted(&traffic));
    // By ten minutes before the end: the ages of the first interval, errors, calls with a time, and their seconds.
    let mut times = BTreeMap::<i64, ((f64, f64), f64, f64, f64)>::new();
    for (one, point) in series.iter().flat_map(|one| one.points.iter().map(move |point| (one, point))) {
        let sums = times.entry((point.until / 600.0).round() as i64).or_insert((
            (point.from, point.until),
            0.0,
            0.0,
            0.0,
        ));
        sums.1 += point.sums.errors;
        if one.measure != Measure::Connections {
            (sums.2, sums.3) = (sums.2 + point.sums.timed, sums.3 + point.sums.seconds);
        }
    }
    let failing =
        times.values().filter(|one| one.1 > 0.0).max_by(|a, b| a.1.total_cmp(&b.1)).map(|one| one.0);
    let mut latencies =
        Vec::from_iter(times.values().filter(|one| one.2 > 0.0).map(|one| (one.3 / one.2, one.0)));
    latencies.sort_by(|a, b| a.0.total_cmp(&b.0));
    let usual = latencies.get(latencies.len().saturating_sub(1) / 2).map_or(0.0, |one| one.0);
    let slow = latencies.last().filter(|one| one.0 > 1.5 * usual).map(|one| one.1);
    let timelines =
        facts.nodes.values().filter_map(|node| node.history.as_ref()?.as_ref().ok()?.timeline.as_ref());
    let kept = timelines.map(|one| one.intervals.first().map_or(0.0, |first| first.from)).reduce(f64::min);
    (failing.or(slow), kept.unwrap_or_default())
}

/// The answer for a target that has requests.
fn search(facts: &Facts, target: &Target, since: Option<Duration>) -> Answer {
    let only = front::only(facts, target);
    let traffic = Traffic::of(facts, only);
    let front = Front::of(facts, &traffic, target);
    let slices = ((since.unwrap_or(RECENT).as_secs_f64() / SLICE).ceil() as usize).clamp(1, SLICES);
    let (steps, scope) = (Cell::new(STEPS), Scope { window: 0..slices, baseline: Vec::new() });
    let search = Search {
        facts,
        traffic: &traffic,
        front: &front,
        only,
        steps: &steps,
        scope,
        onset: 0.0,
        is_over: false,
        is_steady: false,
    };
    let answer = search.with_certificate(search.answer(since.is_some()));
    let mut answer = search.with_refusals(search.with_changes(search.with_objects(answer)));
    if target.kind != TargetKind::Workload || answer.path.is_empty() {
        answer.path.insert(0, target.to_string());
    }
    answer.unseen = search.unseen();
    answer
}

/// The explanation of one window of time.
#[derive(Clone)]
struct Search<'a> {
    facts: &'a Facts,
    traffic: &'a Traffic<'a>,
    front: &'a Front<'a>,
    /// The target, if it is a pod.
    only: Option<&'a Pod>,
    /// Number of dependencies that may still be followed.
    steps: &'a Cell<usize>,
    scope: Scope,
    /// The age of the beginning of the episode.
    onset: f64,
    is_over: bool,
    /// Whether requests are slow without having been faster, which may be their nature.
    is_steady: bool,
}

/// The requests by which a target is judged.
struct Requests {
    /// Whether they are those that it sends, since it serves none that are counted.
    are_sent: bool,
    parts: Vec<Course>,
    signal: Signal,
    episodes: Vec<Episode>,
}

impl Requests {
    fn new(are_sent: bool, parts: Vec<Course>, failures: &[Course]) -> Self {
        let signal = Signal::of(&parts, failures);
        Requests { are_sent, episodes: signal.episodes(), parts, signal }
    }
}

impl<'a> Search<'a> {
    fn answer(&self, is_about_past: bool) -> Answer {
        let all = self.requests();
        let episodes = Vec::from_iter(all.iter().flat_map(|of| of.episodes.iter().map(move |one| (of, one))));
        let (mut harmless, mut explained) = (Vec::new(), None);
        for (of, episode) in self.ranked(&episodes, is_about_past).into_iter().take(ATTEMPTS) {
            match self.explain(of, episode, false) {
                answer if answer.verdict == Verdict::Healthy => harmless.push((episode, answer.summary)),
                answer => {
                    explained = Some((of, episode, answer));
                    break;
                }
            }
        }
        let is_vague = |answer: &Answer| matches!(answer.kind(), None | Some(Kind::Slow | Kind::Waiting));
        // If the requests have stopped, the answer is about that, and not about an earlier episode without a clear cause.
        explained.take_if(|(_, episode, answer)| {
            !is_about_past && episode.is_over && is_vague(answer) && self.stop().is_some()
        });
        let mut known = Vec::from_iter(harmless.iter().map(|(episode, _)| *episode));
        let mut answer = match (explained, self.standing()) {
            (Some((of, episode, answer)), Some(now))
                if of.are_sent
                    || (is_vague(&answer) && !is_about_past && now.kind() == Some(Kind::Node))
                    || (episode.is_over
                        && !((is_about_past || self.has_recovered(&now)) && answer.cause.is_some())) =>
            {
                known.extend((now.cause == answer.cause || !episode.is_over).then_some(episode));
                now
            }
            // What goes on comes before what is over.
            (Some((_, episode, _)), None)
                if episode.is_over
                    && !is_about_past
                    && let Some((.., now)) =
                        self.steady(&all).find(|(.., now)| now.verdict == Verdict::Cause) =>
            {
                now
            }
            (Some((_, episode, answer)), now) => {
                known.push(episode);
                let now =
                    now.filter(|now| now.kind() != answer.kind() && !answer.evidence.contains(&now.summary));
                answer.with(now.map(|now| format!("Also: {}", now.summary)))
            }
            (None, Some(now)) => now,
            (None, None) => self.without_episode(&all, harmless.first().map(|(_, note)| note.clone())),
        };
        // Slowness that outlasts an outage is a matter of its own.
        let outlasts = |one: &Episode, other: &Episode| {
            one.symptom == Symptom::Slow && !one.is_over && other.symptom == Symptom::Failing && other.is_over
        };
        let is_part = |one: &Episode, known: &Episode| {
            known.overlaps(one) && !outlasts(one, known) && !outlasts(known, one)
        };
        let is_other = |episode: &Episode| !known.iter().any(|known| is_part(episode, known));
        let others = episodes.iter().filter(|(_, episode)| is_other(episode));
        let weight =
            |(of, episode): &&(&Requests, &Episode)| of.signal.affected(episode.symptom, &episode.slices);
        if let Some((of, other)) = others.max_by(|a, b| weight(a).total_cmp(&weight(b))) {
            self.mention(of, other, &mut answer);
        }
        answer
    }

    /// Whether an answer is about failed probes of pods that are all Ready again.
    fn has_recovered(&self, answer: &Answer) -> bool {
        answer.cause.as_ref().filter(|cause| cause.kind == Kind::Probe).is_some_and(|cause| {
            let pods = self.pods(&Party::Workload(cause.namespace.clone(), cause.workload.clone()));
            pods.iter().all(|pod| pod.is_ready || !pod.is_live())
        })
    }

    /// What the target serves and, unless that tells how it fares, what it sends.
    fn requests(&self) -> Vec<Requests> {
        let received = self.front.series(|party| self.traffic.received(party));
        let of = |series: &[&'a Series<'a>], is: &dyn Fn(&Series<'_>) -> bool| {
            course(series.iter().copied().filter(|one| is(one)))
        };
        let is_drop = |one: &Series<'_>| one.is_event("dropped");
        let is_connection = |one: &Series<'_>| one.measure == Measure::Connections;
        let unrouted = self.front.unrouted(self.traffic);
        let failures = [of(&received, &is_connection), of(&received, &is_drop), course(unrouted)];
        let served = calls(&received);
        let mut all = vec![Requests::new(false, parts(&served), &failures)];
        // Probes are requests, but their connections are not counted.
        let is_client = |one: &&Series<'_>| is_connection(one) || !one.client.pod.is_empty();
        if served.is_empty() || !received.iter().any(is_client) {
            let mut sent = self.front.series(|party| self.traffic.sent(party));
            let drops = of(&sent, &is_drop);
            sent.retain(|one| {
                matches!(one.measure, Measure::Calls | Measure::Connections | Measure::Lookups)
            });
            all.push(Requests::new(true, parts(&sent), &[drops]));
        }
        all
    }

    /// The episodes of the window: first those that go on, and among equals those that affect most requests. Slowness does
    /// not come before a far worse outage that it has outlasted, or that the user asks about.
    fn ranked<'e>(
        &self,
        episodes: &[(&'e Requests, &'e Episode)],
        is_about_past: bool,
    ) -> Vec<(&'e Requests, &'e Episode)> {
        let ranked = episodes.iter().filter_map(|&(of, episode)| {
            let end = episode.slices.end.min(self.scope.window.end);
            let visible = Episode { slices: episode.slices.start..end, ..episode.clone() };
            let judged = if episode.is_over { visible.slices.clone() } else { 0..episode.slices.start + 3 };
            let affected = of.signal.affected(episode.symptom, &judged);
            let is_there = !episode.is_over || of.signal.is_significant(&visible);
            let latency = of.signal.sum(&judged).latency();
            let is_outage = |other: &Episode| {
                let sums = of.signal.sum(&(other.slices.start..other.slices.end.min(self.scope.window.end)));
                let is_worse = episode.slices.end + 3 >= other.slices.start
                    && (sums.latency() >= 3.0 * latency || sums.unanswered >= 0.5 * sums.errors);
                other.symptom == Symptom::Failing
                    && other.is_over
                    && are_many(sums.errors, sums.count, 0)
                    && sums.errors >= 4.0 * affected
                    && (is_worse || is_about_past)
            };
            let is_lesser =
                episode.symptom == Symptom::Slow && latency < 1.0 && of.episodes.iter().any(is_outage);
            is_there
                .then_some(((!episode.is_over && !is_lesser, !of.are_sent, affected as u64), (of, episode)))
        });
        let mut ranked = Vec::from_iter(ranked);
        ranked.sort_by_key(|(rank, _)| Reverse(*rank));
        ranked.into_iter().map(|(_, episode)| episode).collect()
    }

    fn explain(&self, requests: &Requests, episode: &Episode, is_steady: bool) -> Answer {
        let mut scope = requests.signal.scope(episode, &requests.episodes);
        if is_steady {
            scope.baseline.clear();
        }
        let onset = age(episode.slices.end);
        let search = Search {
            scope,
            onset,
            is_over: episode.is_over || self.facts.elapsed.is_some(),
            is_steady,
            ..self.clone()
        };
        let mut harm = Harm::of(&requests.parts, &search.scope);
        let found = if requests.are_sent {
            harm.failed = harm.failed.max(requests.signal.sum(&search.scope.window).errors);
            let explain = |party| {
                let mut answer = search.dependencies(party, &harm, episode.symptom, &[], &[party])?;
                answer.path.insert(0, party.to_string());
                Some(answer)
            };
            self.front.parties.iter().find_map(explain)
        } else {
            search.received(episode.symptom)
        };
        let mut answer = found.or_else(|| search.answered_by_gateway(requests)).unwrap_or_else(|| {
            let Target { namespace, .. } = self.front.target;
            let summary = format!("{} is in trouble, but the figures show no cause.", self.front.target);
            unknown(summary, kubectl(&format!("skep top -n {namespace}")))
        });
        if answer.verdict == Verdict::Healthy || answer.kind() == Some(Kind::Shutdown) {
            answer = search.unexcused(requests, episode, &answer).unwrap_or(answer);
        }
        answer.evidence.insert(0, search.symptom(requests, episode, &harm));
        if episode.is_over && answer.verdict != Verdict::Healthy {
            let end = age(episode.slices.start);
            answer.summary += &match self.facts.elapsed {
                Some(_) => format!(" The trouble ended at {}.", self.clock(end)),
                None => format!(" The trouble ended {} ago.", words::time(end)),
            };
        }
        answer
    }

    /// The answer instead of `excuse`, if pods that ended account for too little of an episode.
    fn unexcused(&self, requests: &Requests, episode: &Episode, excuse: &Answer) -> Option<Answer> {
        let scope = Scope { window: episode.slices.clone(), baseline: Vec::new() };
        let whole = Search { scope, ..self.clone() };
        let lost = |party: &Party| {
            let received = self.traffic.received(party);
            let server = &received.first().copied()?.server.party;
            Some(whole.lost_at_ends(&Link::new(&Party::Nobody, server, received, &whole)).1)
        };
        let reach = self.front.reach(self.facts, self.traffic, episode.slices.end);
        let excused: f64 = reach.iter().filter_map(|(party, _)| lost(party)).sum();
        let all = requests.signal.sum(&episode.slices);
        let rest = all.errors - excused;
        let is_open =
            are_many(rest, all.count, episode.slices.len()) && (excuse.cause.is_none() || rest > excused);
        is_open.then(|| {
            let summary = format!(
                "Requests of {} fail, and pods that ended explain only {excused:.0} of {}.",
                self.front.target,
                words::counted(all.errors, "failure")
            );
            Answer { path: excuse.path.clone(), ..unknown(summary, self.flows()) }
                .with(excuse.evidence.clone())
        })
    }

    /// Follows the part of the target whose clients suffer most.
    fn received(&self, symptom: Symptom) -> Option<Answer> {
        let links = self
            .front
            .parties
            .iter()
            .map(|to| Link::new(&Party::Nobody, to, self.traffic.received(to), self));
        let size = |link: &Link<'_>| link.size(symptom);
        let worst = links.filter(|link| size(link) > 0.0).max_by(|a, b| size(a).total_cmp(&size(b)))?;
        self.follow(&worst, symptom, &[])
    }

    /// The first line of the evidence.
    fn symptom(&self, requests: &Requests, episode: &Episode, harm: &Harm) -> String {
        let began = self.clock(self.onset);
        let when = if episode.is_over {
            format!("From about {began} to {}", self.clock(age(episode.slices.start)))
        } else {
            format!("Since about {began}")
        };
        let which = format!(
            "{} {}",
            if requests.are_sent { "calls, lookups and connections of" } else { "requests to" },
            self.front.target
        );
        let all = requests.signal.sum(&episode.slices);
        match episode.symptom {
            Symptom::Failing => {
                let most = if all.errors.round() < all.count.round() { 99.0 } else { 100.0 };
                let percent = (100.0 * share(all.errors.round(), all.count.round())).min(most);
                format!("{when}, {:.0} of {:.0} {which} failed ({percent:.0} %).", all.errors, all.count)
            }
            Symptom::Waiting => {
                format!(
                    "{when}, {which} waited, {:.0} at a time, up to {}.",
                    all.waiting,
                    words::time(all.waited)
                )
            }
            Symptom::Slow => format!("{when}, {which} took {}.", links::change(harm)),
        }
    }

    /// Points to an episode that the answer does not explain.
    fn mention(&self, of: &Requests, other: &Episode, answer: &mut Answer) {
        let how = match other.symptom {
            Symptom::Failing => {
                format!("{} failed", words::counted(of.signal.sum(&other.slices).errors, "request"))
            }
            Symptom::Waiting => "requests waited".to_owned(),
            Symptom::Slow => "requests were slow".to_owned(),
        };
        let (from, until) = (age(other.slices.end), age(other.slices.start));
        let is_earlier = other.is_over && other.slices.end > self.scope.window.end;
        let text = format!(
            "The hour has {} incident: {how} from {} to {}.",
            if is_earlier { "an earlier" } else { "another" },
            self.clock(from),
            if other.is_over { self.clock(until) } else { "now".to_owned() }
        );
        if answer.verdict == Verdict::Healthy && is_earlier {
            let (target, since) = (self.front.target, self.facts.since(from));
            answer.summary += &format!(" {text}");
            answer.next = kubectl(&format!("skep why {target} -n {} --since {since}", target.namespace));
        } else {
            answer.evidence.push(text);
        }
    }

    fn clock(&self, age: f64) -> String {
        words::clock(self.facts.now, age)
    }

    /// The pods of a workload that exist now.
    fn pods(&self, party: &Party) -> Vec<&'a Pod> {
        let Party::Workload(namespace, workload) = party else { return Vec::new() };
        let is_hidden =
            |pod: &Pod| self.only.is_some_and(|only| Party::of(only) == *party && only.name != pod.name);
        self.facts.pods(namespace).filter(|pod| pod.workload == *workload && !is_hidden(pod)).collect()
    }
}

/// A cause in a party, and in its pod if `pods` has only one.
fn place(kind: Kind, party: &Party, pods: &[&str]) -> Cause {
    let mut cause = Cause { kind, namespace: party.namespace().to_owned(), ..Cause::default() };
    match party {
        Party::Workload(_, name) => cause.workload.clone_from(name),
        Party::Service(service) => cause.service.clone_from(&service.name),
        Party::Outside(name) => cause.name.clone_from(name),
        Party::Dns | Party::Nobody => {}
    }
    if let [pod] = pods {
        (*pod).clone_into(&mut cause.pod);
    }
    cause
}

/// The subject of a sentence about some pods of a party, in the singular.
fn who(party: &Party, pods: &[&str]) -> String {
    match (party, pods) {
        (Party::Workload(namespace, _), [pod]) => format!("Pod {namespace}/{pod}"),
        (Party::Workload(..), _) => format!("Workload {party}"),
        (Party::Outside(name), _) => format!("Server {name}"),
        _ => party.to_string(),
    }
}
