//! Causes within a server: some of its pods, a rollout, or the server as a whole.

use super::links::{EXPLAINS, Link};
use super::{Search, found, place, unknown, who};
use crate::answer::{Answer, Kind};
use crate::course::{Harm, SLICE, Scope, Sums, age, share};
use crate::episodes::Symptom;
use crate::loss::FEWEST;
use crate::traffic::{Party, Series, calls, commonest, course, grouped, parts};
use crate::words::{counted, kubectl, listed, time};
use skep_reports::Measure;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// What the codes of databases mean that often cause incidents.
const MEANINGS: [(&[&str], &str); 10] = [
    (&["53300", "1040", "1203"], "too many connections"),
    (&["28P01", "28000", "1045", "WRONGPASS", "NOAUTH"], "the client's login is refused"),
    (&["42P01", "42703", "1146", "1054"], "a table or column is missing"),
    (&["25006", "1290", "READONLY"], "it is read-only"),
    (&["53100", "1114", "MISCONF"], "it cannot write to its disk"),
    (&["OOM", "53200"], "its memory is full"),
    (&["40P01", "1213"], "deadlock"),
    (&["55P03", "1205"], "a lock is not released in time"),
    (&["57014", "3024"], "queries are cancelled"),
    (&["57P03", "LOADING"], "it is starting"),
];
/// The codes with which a database ends a call that has waited too long.
const TIMEOUTS: [&str; 4] = ["55P03", "1205", "57014", "3024"];

/// The beginnings of the codes with which a database rejects a client's login or statement.
const REJECTIONS: [&str; 8] = ["28", "42", "1045", "1054", "1064", "1146", "WRONGPASS", "NOAUTH"];

/// The newest revision of a workload, if it has replaced another one.
pub(super) struct Rollout<'a> {
    pub(super) pods: BTreeSet<&'a str>,
    /// The age of its first pod.
    pub(super) began: f64,
}

impl<'a> Search<'a> {
    /// Why the server of a link fails, waits or is slow.
    pub(super) fn server(&self, link: &Link<'a>, symptom: Symptom, trail: &[&Party]) -> Option<Answer> {
        let party = link.server;
        let is_inside = matches!(party, Party::Workload(..));
        // Calls that were stuck are slow once they end.
        let has_waited = symptom == Symptom::Slow && link.harm.stuck > 0.0 && link.harm.now.waited >= 5.0;
        let symptom = if has_waited && link.is_database() { Symptom::Waiting } else { symptom };
        if let Some(answer) = self.narrowed(party) {
            return Some(answer);
        }
        let served = if is_inside { calls(&self.traffic.received(party)) } else { link.calls.clone() };
        let own = Harm::of(&parts(&served), &self.scope);
        let size = |harm: &Harm| match symptom {
            Symptom::Failing => harm.failed,
            Symptom::Waiting => harm.stuck,
            Symptom::Slow => harm.lost,
        };
        let is_confirmed = size(&own) > 0.0 && size(&own) >= 0.3 * size(&link.harm);
        // If no route is slower than before, the client only asks for other ones.
        if symptom == Symptom::Slow && !is_confirmed && !link.is_database() {
            return None;
        }
        let (need, served) = if is_confirmed { (&own, served) } else { (&link.harm, link.calls.clone()) };
        let routes = grouped(served.iter().copied(), |one| one.name).into_iter();
        let routes =
            routes.map(|(name, series)| (size(&Harm::of(&parts(&series), &self.scope)), name, series));
        let mut routes = Vec::from_iter(routes);
        routes.sort_by(|a, b| b.0.total_cmp(&a.0));
        let most = routes.first()?.0;
        let counts = routes.iter().map(|(size, _, series)| {
            let sums = course(series.iter().copied()).sum(&self.scope.window);
            (*size, sums.count + sums.waiting)
        });
        let names_routes = routes_differ(&Vec::from_iter(counts));
        routes.retain(|(size, ..)| *size >= 0.3 * most);
        let by_pod =
            grouped(routes.iter().flat_map(|(.., series)| series).copied(), |one| one.server.pod.as_str())
                .into_iter();
        let by_pod = by_pod.map(|(pod, series)| (pod, course(series).sum(&self.scope.window)));
        let by_pod = BTreeMap::from_iter(by_pod.filter(|(pod, sums)| !pod.is_empty() && sums.is_active()));
        let (worst, stand_out) = worst_pods(&by_pod, symptom);
        let suspects = if stand_out { worst.clone() } else { Vec::new() };
        let deeper = is_inside.then(|| self.dependencies(party, need, symptom, &suspects, trail)).flatten();
        let code = commonest(served.iter().copied(), &self.scope.window, |_, point| Some(point.code));
        let trouble = Trouble::of(need, symptom, code.unwrap_or_default());
        // A dependency that fails only for some of the pods may get wrong requests from them.
        let is_provoked = |answer: &Answer| {
            let mut sent = self.traffic.sent(party);
            sent.retain(|one| one.measure == Measure::Calls && suspects.contains(&one.client.pod.as_str()));
            let code = commonest(sent, &self.scope.window, |_, point| Some(point.code)).unwrap_or_default();
            let is_rejected = code.len() > 3 && REJECTIONS.iter().any(|start| code.starts_with(start));
            answer.kind() == Some(Kind::Errors)
                && (is_rejected || self.by_rollout(party, &suspects, "").is_some())
        };
        // A pod that is stopped also measures longer times for its own calls.
        let is_late = symptom != Symptom::Failing || need.now.unanswered >= 0.5 * need.failed;
        if let Some(throttling) = self.throttling(party).filter(|_| is_late && is_inside)
            && throttling.explains(&worst, need, deeper.is_some())
        {
            return Some(throttling.answer(party, &trouble.text));
        }
        let provoked = match deeper {
            Some(answer) if !is_provoked(&answer) => return Some(answer),
            deeper => deeper.map(|answer| format!("For these pods: {}", answer.summary)),
        };
        if symptom == Symptom::Slow
            && let Some(answer) = self.possible_loss(party, need)
        {
            return Some(answer);
        }
        let routes = listed(routes.iter().map(|(_, name, _)| name).filter(|name| !name.is_empty()));
        let route = (names_routes && !routes.is_empty())
            .then(|| format!("Most affected in {}: {routes}.", party.name()));
        let answer = match suspects.as_slice() {
            [] => match self.by_rollout(party, &worst, trouble.plural).filter(|_| !self.is_steady) {
                Some(answer) => answer.with([format!("{} {}.", who(party, &worst), trouble.text)]),
                None => self.as_a_whole(link, need, &trouble, &Vec::from_iter(by_pod.into_keys())),
            },
            _ => self.some_pods(party, &trouble, &suspects, &by_pod, symptom),
        };
        Some(answer.with(provoked).with(route))
    }

    /// Retransmissions that are too few to prove packet loss on each of three paths can still account for a server's time: one of them
    /// can cost a second.
    fn possible_loss(&self, party: &Party, harm: &Harm) -> Option<Answer> {
        let all = self.traffic.sent(party).into_iter().chain(self.traffic.received(party));
        let resent =
            course(all.filter(|one| one.measure == Measure::Connections)).sum(&self.scope.window).resent;
        ((1.0..3.0 * FEWEST).contains(&resent) && resent >= EXPLAINS * harm.lost).then(|| {
            let segments = counted(resent, "TCP segment");
            let summary = format!(
                "Requests to {party} are slow, which may be packet loss: its connections repeated {segments}."
            );
            unknown(summary, kubectl("skep status"))
        })
    }

    fn some_pods(
        &self,
        party: &Party,
        trouble: &Trouble,
        bad: &[&str],
        all: &BTreeMap<&str, Sums>,
        symptom: Symptom,
    ) -> Answer {
        let figures = |is_bad: bool| {
            let mut sums = Sums::default();
            all.iter().filter(|(pod, _)| bad.contains(pod) == is_bad).for_each(|(_, one)| sums.add(one));
            match symptom {
                Symptom::Failing => format!("{:.0} of {} failed", sums.errors, counted(sums.count, "call")),
                Symptom::Waiting => format!("{} waited", counted(sums.waiting, "call")),
                Symptom::Slow => format!("calls took {}", time(sums.latency())),
            }
        };
        let others = counted((all.len() - bad.len()) as f64, "other pod");
        let evidence = format!("In {}, {}; in {others}, {}.", listed(bad), figures(true), figures(false));
        if self.is_steady && symptom == Symptom::Waiting {
            return unknown(format!("Requests wait in {party}."), self.logs(party, bad));
        }
        if let Some(answer) = self.by_rollout(party, bad, trouble.plural) {
            return answer.with([evidence]);
        }
        if symptom != Symptom::Failing && have_most_of_the_load(all, bad) {
            let summary = format!(
                "Some pods of {party} {}, but they got far more requests than the others.",
                trouble.plural
            );
            return unknown(summary, kubectl(&format!("skep top --pods -n {}", party.namespace())))
                .with([evidence]);
        }
        let nodes =
            self.traffic.received(party).into_iter().filter(|one| bad.contains(&one.server.pod.as_str()));
        let nodes = Vec::from_iter(BTreeSet::from_iter(nodes.map(|one| one.server.node.clone())));
        let mut cause = place(Kind::BadPod, party, bad);
        let summary = match (bad, nodes.as_slice()) {
            ([_], _) => {
                format!("{} {}, unlike the other pods of {}.", who(party, bad), trouble.text, party.name())
            }
            (_, [node]) => {
                cause.node.clone_from(node);
                format!("{} pods of {party} {}, all on node {node}.", bad.len(), trouble.plural)
            }
            _ => format!("{} of {} pods of {party} {}.", bad.len(), all.len(), trouble.plural),
        };
        found(cause, summary, self.logs(party, bad)).with([evidence])
    }

    /// The server is in trouble in all its `pods`, and no dependency explains that.
    fn as_a_whole(&self, link: &Link<'a>, harm: &Harm, trouble: &Trouble, pods: &[&str]) -> Answer {
        let party = link.server;
        let summary = format!("{} {}.", who(party, pods), trouble.text);
        let next = self.logs(party, pods);
        if self.is_steady && !link.is_database() {
            return unknown(summary, next);
        }

        let links = if matches!(party, Party::Workload(..)) { self.links(party) } else { Vec::new() };
        // The calls of a database wait for locks far more often than for a CPU.
        let may_lack_cpu =
            trouble.kind == Kind::Slow || (trouble.kind == Kind::Waiting && !link.is_database());
        let hints = self.hints(party, harm, may_lack_cpu, &links);
        let is_used = |link: &&Link<'_>| {
            *link.server != Party::Dns && link.series.iter().any(|one| one.is_in(&self.scope.window))
        };
        let used = Vec::from_iter(links.iter().filter(is_used));
        if let Some(link) = used.iter().find(|link| trouble.kind != Kind::Slow && link.ends_early(harm)) {
            let (server, opened) = (link.server, counted(link.connects.now.count, "connection"));
            let advice =
                if link.is_decoded() { "" } else { " TLS may fail: check the certificates of both." };
            let summary = format!(
                "{} opens connections to {server}, but they end before the first call.{advice}",
                who(party, &[])
            );
            let calls = counted(link.harm.now.count, "call");
            let evidence = format!("{} > {}: {opened} had {calls}.", party.name(), server.name());
            return Answer { path: vec![server.to_string()], ..unknown(summary, next) }
                .with([evidence])
                .with(hints);
        }
        let is_counted = pods.iter().any(|pod| self.traffic.counted.contains(&(party.namespace(), *pod)));
        let is_hidden = |link: &&&Link<'_>| {
            let now = &link.harm.now;
            // A status such as 401 or 429 counts as a success, but may fail the caller.
            let unclear = if link.is_database() { now.unknown } else { now.count };
            let has_no_results = trouble.kind == Kind::Errors && unclear >= 0.5 * harm.failed;
            let has_no_times = !is_counted && link.calls.is_empty() && !self.is_gone(party, pods);
            has_no_results || has_no_times
        };
        let hidden = Vec::from_iter(used.iter().filter(is_hidden).map(|link| link.server));
        if !hidden.is_empty() && !link.is_database() {
            let summary = format!(
                "{summary} The trail ends there, since not all is known about its calls to {}.",
                listed(hidden)
            );
            return unknown(summary, next).with(hints);
        }
        let (failing, working): (Vec<&Link<'_>>, Vec<_>) =
            used.into_iter().partition(|link| link.failed() >= 3.0 || link.is_dead());
        let failures = failing.iter().map(|link| link.describe(Symptom::Failing));
        if trouble.kind == Kind::Errors && failing.iter().any(|link| link.is_dead() && link.failed() >= 2.0) {
            return unknown(summary + " Some of its own calls fail, too.", next).with(failures).with(hints);
        }
        let (multiplied, working): (Vec<_>, Vec<_>) =
            working.into_iter().partition(|link| trouble.kind != Kind::Errors && link.has_multiplied(harm));
        let multiplied = multiplied.iter().map(|link| {
            let (client, server, rates) = (party.name(), link.server.name(), self.rates(&link.harm));
            format!("The calls of {client} to {server} rose {rates}, and take much of that time.")
        });
        let names = working.iter().map(|link| link.server.name());
        let names = listed(names.filter(|name| name.parse::<IpAddr>().is_err()));
        let cleared = (!names.is_empty())
            .then(|| format!("The calls of {} to {names} do not explain that.", party.name()));
        found(place(trouble.kind, party, pods), summary, next)
            .with(multiplied)
            .with(hints)
            .with(failures)
            .with(cleared)
    }

    pub(super) fn is_gone(&self, party: &Party, pods: &[&str]) -> bool {
        self.facts.knows_pods(party.namespace())
            && pods.iter().all(|pod| self.facts.pod(party.namespace(), pod).is_none())
    }

    /// The usual rate of some calls, and that in the window.
    pub(super) fn rates(&self, harm: &Harm) -> String {
        let rate = |count: f64| format!("{:.1}/s", count / self.scope.seconds());
        format!("from {} to {}", rate(harm.usual_count), rate(harm.now.count))
    }

    /// Facts that may have to do with a server's trouble, but prove no cause.
    fn hints(&self, party: &Party, harm: &Harm, may_lack_cpu: bool, links: &[Link<'_>]) -> Vec<String> {
        let mut hints = Vec::new();
        // The rate just before the episode counts, whether or not that time was good.
        let (served, onset) = (course(calls(&self.traffic.received(party))), (self.onset / SLICE) as usize);
        let baseline = Vec::from_iter((onset..onset + 12).filter(|slice| served.at(*slice).is_active()));
        let has_lasted = baseline.len() >= 6;
        let load = Harm::of([&served], &Scope { window: self.scope.window.clone(), baseline });
        if has_lasted && load.now.count >= 1.8 * load.usual_count.max(5.0) {
            let by_client = self.traffic.received(party).into_iter();
            let by_client =
                by_client.filter(|one| matches!(one.measure, Measure::Calls | Measure::ServerTurns));
            let counts = grouped(by_client, |one| &one.client.party).into_iter();
            let most = counts
                .max_by_key(|(_, all)| course(all.iter().copied()).sum(&self.scope.window).count as u64);
            let most = most.map_or(String::new(), |(client, _)| format!(", most of them from {client}"));
            hints.push(format!("The requests to {} rose {}{most}.", party.name(), self.rates(&load)));
        }
        hints.extend(self.throttling(party).map(|one| one.evidence).filter(|_| may_lack_cpu));
        for link in links.iter().filter(|link| *link.server != Party::Dns) {
            let connects = &link.connects;
            if link.harm.has_collapsed()
                && share(link.harm.now.count, link.harm.usual_count)
                    < 0.3 * share(harm.now.count, harm.usual_count)
            {
                hints.push(format!(
                    "The calls of {} to {} fell {}.",
                    party.name(),
                    link.server.name(),
                    self.rates(&link.harm)
                ));
            } else if link.is_compared() && connects.now.count >= 10.0 + 5.0 * connects.usual_count {
                hints.push(format!(
                    "The new connections of {} to {} rose {}.",
                    party.name(),
                    link.server.name(),
                    self.rates(connects)
                ));
            }
        }
        hints.extend(self.coincident_rollout(party));
        hints
    }

    /// The command for the log of one of some pods, or for what is left of pods that are gone.
    pub(super) fn logs(&self, party: &Party, pods: &[&str]) -> String {
        let namespace = party.namespace();
        let mut existing = pods.iter().filter(|pod| !self.is_gone(party, &[pod]));
        let since = self.facts.since(self.onset);
        kubectl(&match (party, existing.next()) {
            (Party::Workload(..), Some(pod)) => format!("logs -n {namespace} {pod} --since {since}"),
            (Party::Workload(..), None) => format!("get events -n {namespace} --sort-by=.lastTimestamp"),
            _ => format!("skep flows --since {since}"),
        })
    }

    pub(super) fn rollout(&self, party: &Party) -> Option<Rollout<'a>> {
        let Party::Workload(namespace, workload) = party else { return None };
        // By pod: the ages of its beginning and of its last traffic, and whether it belongs to the window.
        let mut pods = BTreeMap::<&'a str, (f64, f64, bool)>::new();
        for one in self.traffic.received(party).into_iter().filter(|one| !one.server.pod.is_empty()) {
            let (last, is_in) =
                (one.points.last().map_or(0.0, |point| point.until), one.is_in(&self.scope.window));
            let known = pods.entry(&one.server.pod).or_insert((0.0, last, false));
            *known = (known.0.max(one.began()), known.1.min(last), known.2 || is_in);
        }
        for pod in self.pods(party) {
            let (created, known) = (self.facts.age(pod.created), pods.entry(&pod.name).or_default());
            *known =
                (created, known.1, known.2 || (pod.is_live() && created >= age(self.scope.window.start)));
        }
        let revision = |pod: &'a str| match self.facts.pod(namespace, pod) {
            Some(pod) => pod.revision.as_str(),
            None => pod
                .strip_prefix(workload.as_str())
                .and_then(|end| end.split('-').nth_back(1))
                .unwrap_or_default(),
        };
        let mut revisions = BTreeMap::<&str, Rollout<'a>>::new();
        for (&pod, (born, ..)) in pods.iter().filter(|(_, (.., is_in))| *is_in) {
            let one = revisions.entry(revision(pod)).or_insert(Rollout { pods: BTreeSet::new(), began: 0.0 });
            one.pods.insert(pod);
            one.began = one.began.max(*born);
        }
        let (hash, newest) = revisions.into_iter().min_by(|a, b| a.1.began.total_cmp(&b.1.began))?;
        let before =
            pods.iter().filter(|(_, (born, last, _))| *born > newest.began && *last <= newest.began + 60.0);
        let before = BTreeSet::from_iter(before.map(|(&pod, _)| revision(pod)));
        let is_created = self.facts.revisions(namespace).iter().any(|one| {
            let is_same = one.workload == *workload && one.hash == hash;
            is_same && one.number > 1 && (self.facts.age(one.created) - newest.began).abs() <= 120.0
        });
        (!hash.is_empty() && (is_created || (!before.is_empty() && !before.contains(hash)))).then_some(newest)
    }

    /// Whether the episode began soon after a rollout. Old figures have only minutes.
    pub(super) fn began_with(&self, rollout: &Rollout<'_>) -> bool {
        let tolerance = if self.onset > 300.0 { 75.0 } else { 20.0 };
        !self.is_steady && (rollout.began - 120.0..=rollout.began + tolerance).contains(&self.onset)
    }

    pub(super) fn coincident_rollout(&self, party: &Party) -> Option<String> {
        let rollout = self.rollout(party).filter(|rollout| self.began_with(rollout))?;
        Some(format!("A rollout of {} began at {}.", party.name(), self.clock(rollout.began)))
    }

    /// Blames a rollout if the `bad` pods are all that serve of the new revision, and have never worked.
    pub(super) fn by_rollout(&self, party: &Party, bad: &[&str], predicate: &str) -> Option<Answer> {
        let rollout = self
            .rollout(party)
            .filter(|new| !bad.is_empty() && bad.iter().all(|pod| new.pods.contains(pod)))?;
        let of_new = |one: &&'a Series<'a>| rollout.pods.contains(one.server.pod.as_str());
        let (new, old): (Vec<_>, Vec<_>) = calls(&self.traffic.received(party)).into_iter().partition(of_new);
        let window = &self.scope.window;
        let served = |series: &[&'a Series<'a>], is_bad: bool| {
            course(series.iter().copied().filter(|one| bad.contains(&one.server.pod.as_str()) == is_bad))
        };
        let (of_bad, of_good) = (served(&new, true), served(&new, false).sum(window));
        let busy = 0.2 * of_bad.sum(window).count / window.len() as f64;
        let good_slices = self.scope.baseline.iter().filter(|slice| of_bad.at(**slice).count > busy).count();
        let has_good_pods =
            of_good.count >= 5.0 && of_good.count >= 0.2 * of_bad.sum(window).count / bad.len() as f64;
        let has_old_pods = served(&old, false).sum(window).count > 0.0;
        let is_proven = !has_good_pods && good_slices <= 2 && (has_old_pods || self.began_with(&rollout));
        is_proven.then(|| self.blame(party, &rollout, bad, predicate))
    }

    pub(super) fn blame(
        &self,
        party: &Party,
        rollout: &Rollout<'_>,
        bad: &[&str],
        predicate: &str,
    ) -> Answer {
        let summary = format!(
            "The rollout of {party} at {} is bad: its new pods {predicate}.",
            self.clock(rollout.began)
        );
        let cause = place(Kind::Rollout, party, bad);
        found(cause, summary, self.undo(party))
    }

    pub(super) fn undo(&self, party: &Party) -> String {
        let (namespace, name) = (party.namespace(), party.name());
        let kind = self.pods(party).first().map_or("deployment".to_owned(), |pod| pod.kind.to_lowercase());
        kubectl(&format!(
            "rollout {} -n {namespace} {kind}/{name}",
            if self.is_over { "history" } else { "undo" }
        ))
    }
}

/// What a server does wrong.
struct Trouble {
    kind: Kind,
    /// For one server, with figures.
    text: String,
    /// For several pods.
    plural: &'static str,
}

impl Trouble {
    fn of(harm: &Harm, symptom: Symptom, code: &str) -> Self {
        let meaning = MEANINGS.iter().find(|(codes, _)| codes.contains(&code));
        let meaning = meaning.map_or(String::new(), |(_, meaning)| format!(" ({meaning})"));
        let is_silent = harm.now.unanswered >= 0.5 * harm.now.errors;
        let (kind, text, plural) = match symptom {
            Symptom::Slow => {
                (Kind::Slow, format!("is slow: it answers in {}", time(harm.slow_latency())), "are slow")
            }
            Symptom::Waiting => {
                let calls = counted(harm.now.waiting, "call");
                (
                    Kind::Waiting,
                    format!("does not answer: {calls} waited, up to {}", time(harm.now.waited)),
                    "do not answer",
                )
            }
            Symptom::Failing if is_silent => {
                (Kind::Waiting, "leaves calls unanswered".to_owned(), "do not answer")
            }
            Symptom::Failing if TIMEOUTS.contains(&code) => {
                (Kind::Waiting, format!("does not answer in time: {code}{meaning}"), "do not answer")
            }
            Symptom::Failing if code.is_empty() => (Kind::Errors, "answers with errors".to_owned(), "fail"),
            Symptom::Failing => (Kind::Errors, format!("answers with the error {code}{meaning}"), "fail"),
        };
        Trouble { kind, text, plural }
    }
}

/// Whether the trouble is in only one route, or spares many calls. Each route has its harm and its calls, the most harmed one first.
fn routes_differ(routes: &[(f64, f64)]) -> bool {
    let worst = routes.first().map_or(0.0, |(harm, calls)| share(*harm, *calls));
    let (alike, spared): (Vec<_>, Vec<_>) =
        routes.iter().partition(|(harm, calls)| share(*harm, *calls) >= 0.3 * worst);
    let calls = |routes: &[&(f64, f64)]| routes.iter().map(|(_, calls)| calls).sum::<f64>();
    alike.len() == 1 || calls(&spared) >= 0.5 * calls(&alike)
}

/// Whether some pods got so many more calls than the others that their times cannot be compared.
fn have_most_of_the_load(all: &BTreeMap<&str, Sums>, some: &[&str]) -> bool {
    let mean = |is_among: bool| {
        let pods = all.iter().filter(|(pod, _)| some.contains(pod) == is_among);
        share(pods.clone().map(|(_, sums)| sums.count + sums.waiting).sum(), pods.count() as f64)
    };
    mean(true) >= 4.0 * mean(false)
}

/// The worst pods, and whether there are others that have enough calls to be far better.
fn worst_pods<'a>(pods: &BTreeMap<&'a str, Sums>, symptom: Symptom) -> (Vec<&'a str>, bool) {
    let value = |sums: &Sums| match symptom {
        Symptom::Failing => share(sums.errors, sums.count),
        Symptom::Waiting => share(sums.waiting, sums.count + sums.waiting),
        Symptom::Slow => sums.latency(),
    };
    let judged = || pods.iter().filter(|(_, sums)| sums.count + sums.waiting >= 2.5);
    let worst = judged().map(|(_, sums)| value(sums)).fold(0.0, f64::max);
    let (bad, good): (Vec<_>, Vec<_>) = judged().partition(|(_, sums)| value(sums) >= worst / 3.0);
    let mut others = Sums::default();
    good.iter().for_each(|(_, sums)| others.add(sums));
    let expected = if symptom == Symptom::Slow { others.timed } else { others.count * worst };
    let is_clear = worst > 0.0 && expected >= 5.0 && value(&others) <= worst / 6.0;
    (bad.into_iter().map(|(pod, _)| *pod).collect(), is_clear)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_not_compared_if_one_has_four_times_the_calls() {
        let has_most = |count| {
            let pods = [("a", count), ("b", 20.0), ("c", 30.0)];
            have_most_of_the_load(
                &pods.map(|(pod, count)| (pod, Sums { count, ..Sums::default() })).into(),
                &["a"],
            )
        };
        assert_eq!([25.0, 99.0, 100.0].map(has_most), [false, false, true]);
    }
}
