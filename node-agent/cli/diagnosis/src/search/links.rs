//! The traffic from a workload to one dependency, and whether it explains the workload's trouble.

use super::{Search, unknown};
use crate::answer::{Answer, Kind, Verdict};
use crate::course::{Harm, share};
use crate::episodes::Symptom;
use crate::loss::Paths;
use crate::traffic::{Party, Series, Side, calls, course, grouped, parts};
use crate::words::{self, counted, kubectl};
use skep_reports::Measure;
use std::collections::BTreeSet;

/// A dependency that accounts for less than this share of its client's trouble does not explain it.
pub(super) const EXPLAINS: f64 = 0.3;
/// The least time that a retransmission after a timeout costs.
const RETRANSMISSION: f64 = 0.2;
/// About the time that a client waits in vain.
const TIMEOUT: f64 = 2.0;
/// Maximum length of a chain of dependencies.
const DEPTH: usize = 16;
/// The usual ports of databases and their pools, for connections that cannot be read. Redis is missing, since its blocking commands cannot
/// be told from slow ones.
const DATABASE_PORTS: [u16; 7] = [1433, 1521, 3306, 5432, 6432, 26257, 27017];

pub(super) struct Link<'a> {
    /// [`Party::Nobody`] stands for all clients of the target.
    pub(super) client: &'a Party,
    pub(super) server: &'a Party,
    pub(super) series: Vec<&'a Series<'a>>,
    /// Those of the series that count calls, turns or lookups.
    pub(super) calls: Vec<&'a Series<'a>>,
    pub(super) harm: Harm,
    pub(super) connects: Harm,
    pub(super) drops: Harm,
    pub(super) paths: Paths,
    /// The length of the window.
    seconds: f64,
}

impl<'a> Link<'a> {
    pub(super) fn new(
        client: &'a Party,
        server: &'a Party,
        series: Vec<&'a Series<'a>>,
        search: &Search<'_>,
    ) -> Self {
        let of =
            |is: &dyn Fn(&Series<'_>) -> bool| Vec::from_iter(series.iter().copied().filter(|one| is(one)));
        let calls = [calls(&series), of(&|one| one.measure == Measure::Lookups)].concat();
        let connections = of(&|one| one.measure == Measure::Connections);
        let mut connects = Harm::of([&course(connections)], &search.scope);
        if *server == Party::Dns {
            connects.failed = search.unanswered_queries(&series).values().sum();
            connects.now.errors = connects.failed;
        }
        Link {
            client,
            server,
            harm: Harm::of(&parts(&calls), &search.scope),
            connects,
            drops: Harm::of([&course(of(&|one| one.is_event("dropped")))], &search.scope),
            paths: search.paths(&series),
            seconds: search.scope.seconds(),
            calls,
            series,
        }
    }

    /// Attempts that have not reached the server. A drop is seen at once, and its failure when the client gives up.
    pub(super) fn unconnected(&self) -> f64 {
        self.connects.failed.max(self.drops.failed)
    }

    pub(super) fn failed(&self) -> f64 {
        self.harm.failed + self.unconnected()
    }

    /// Whether hardly anything gets through. Pools and caches make far fewer attempts than there are requests.
    pub(super) fn is_dead(&self) -> bool {
        let works = |harm: &Harm| harm.now.count - harm.now.errors;
        let is_blocked = works(&self.harm) + works(&self.connects) < self.failed();
        self.failed() > 0.5 && (is_blocked || self.harm.has_collapsed())
    }

    /// Whether its calls have stopped, although there is a new connection for most failures of its client.
    pub(super) fn ends_early(&self, client: &Harm) -> bool {
        let (calls, opened) = (&self.harm.now, self.connects.now.count - self.connects.now.errors);
        self.harm.has_collapsed()
            && calls.count + calls.waiting < 0.3 * opened
            && opened >= (0.5 * client.failed).max(5.0)
    }

    /// Whether its client makes far more calls for each request, whose times account for much of the client's delay.
    pub(super) fn has_multiplied(&self, client: &Harm) -> bool {
        let (now, usual) = (&self.harm.now, self.harm.usual_count);
        self.harm.is_compared
            && now.count >= 3.0 * usual * share(client.now.count, client.usual_count)
            && client.lost > 0.0
            && now.seconds * (1.0 - share(usual, now.count)) >= EXPLAINS * client.lost
    }

    pub(super) const fn is_compared(&self) -> bool {
        self.harm.is_compared || self.connects.is_compared
    }

    pub(super) fn is_database(&self) -> bool {
        let is_database = |one: &&Series<'_>| {
            matches!(one.protocol, "postgresql" | "mysql" | "redis") || DATABASE_PORTS.contains(&one.port)
        };
        self.calls.iter().any(is_database)
    }

    pub(super) fn is_decoded(&self) -> bool {
        !self.calls.iter().any(|one| one.is_turns())
    }

    /// Calls and attempts to connect that got no answer.
    fn timeouts(&self, search: &Search<'_>) -> f64 {
        let is_refusal = |one: &&&Series<'_>| {
            one.event.is_some_and(|event| ["refused", "no_backend"].contains(&&*event.reason))
        };
        let refused: f64 =
            self.series.iter().filter(is_refusal).map(|one| one.sum(&search.scope.window).count).sum();
        let unanswered = if refused >= 0.3 * self.connects.failed { 0.0 } else { self.connects.failed };
        unanswered + self.harm.failed.min(self.harm.now.unanswered)
    }

    /// About the seconds that packet loss has cost.
    fn network_loss(&self) -> f64 {
        self.paths.lossy().iter().map(|path| path.retransmitted as f64 * RETRANSMISSION).sum()
    }

    /// How well it explains the harm of its client, from 0 to about 1, and by which symptom of its own.
    fn score(&self, need: &Harm, symptom: Symptom, search: &Search<'_>) -> (f64, Symptom) {
        let harm = &self.harm;
        let loses_time = symptom != Symptom::Failing || need.failed_late >= 0.5 * need.failed;
        let affected = match symptom {
            Symptom::Failing => need.failed,
            Symptom::Waiting => need.stuck,
            Symptom::Slow => need.slowed,
        };
        let when = |condition: bool, score: f64| if condition { score } else { 0.0 };

        let time = need.lost.max(when(symptom == Symptom::Failing, 0.25 * need.failed)).max(need.stuck);

        // What has never worked may not be needed.
        let errors = harm.now.errors + self.connects.now.errors.max(self.drops.now.errors);
        let dead = match harm.has_collapsed() && self.failed() >= 0.9 * errors {
            true => 0.6,
            false => when(symptom == Symptom::Failing && self.failed() >= (0.05 * affected).max(5.0), 0.35),
        };
        let dead = when(self.is_dead() && self.failed() >= 2.0, dead);
        let failing = share(self.failed(), affected).min(1.0).max(dead);
        let failing = match symptom {
            Symptom::Failing => failing,
            // Only attempts without an answer are sure to cost time.
            _ if search.is_steady => when(self.drops.failed > 0.0, failing),
            // A few timeouts raise the mean of many requests.
            _ => (0.7 * failing).max(share(TIMEOUT * self.timeouts(search), time).min(0.7)),
        };

        // Long polls wait, too, so that a wait must be new, or in a database, or as frequent as the client's.
        let is_suspect =
            if harm.is_compared { harm.has_collapsed() || harm.stuck >= 3.0 } else { self.is_database() };
        let waits = harm.stuck > 0.0 && (loses_time || harm.has_collapsed());
        let waiting = match is_suspect {
            true => 0.75 + when(self.is_decoded(), 0.1) + when(self.is_database(), 0.1),
            false => when(symptom == Symptom::Waiting && harm.stuck >= 0.5 * need.stuck, 0.5),
        };

        // Calls that block for a fixed time take longer on average when the others become fewer, but not in sum.
        let usual_sum = harm.usual_count * share(harm.usual_seconds, harm.slowed);
        let has_grown = self.is_decoded() || harm.now.seconds >= 1.5 * usual_sum;
        let is_part = harm.slowed >= 0.2 * affected && (harm.is_compared || harm.lost <= 5.0 * time);
        // Behind a small pool of connections, most of the client's time is spent in the queue.
        let is_bottleneck = harm.slowed >= 5.0
            && harm.lost >= 0.8 * search.scope.seconds()
            && harm.slow_latency() >= 0.1
            && if harm.usual_seconds > 0.0 {
                harm.lost >= 4.0 * harm.usual_seconds
            } else {
                self.is_database()
            };
        let slow =
            when(is_part, share(harm.lost + self.connects.lost, time).min(1.0)).max(when(is_bottleneck, 0.4));
        // Without a past, slow turns may be blocking calls.
        let is_certain = harm.is_compared || self.is_decoded() || self.is_database();
        let slow = if is_certain { slow } else { slow.min(0.35) };
        let lossy = when(self.network_loss() > 0.0, share(self.network_loss(), time).clamp(EXPLAINS, 1.0));

        let scores = [
            (when(loses_time, when(has_grown, slow).max(lossy)), Symptom::Slow),
            (failing, Symptom::Failing),
            (when(waits, waiting), Symptom::Waiting),
        ];
        scores.into_iter().max_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or((0.0, symptom))
    }

    /// The size of a symptom.
    pub(super) fn size(&self, symptom: Symptom) -> f64 {
        match symptom {
            Symptom::Failing => self.failed(),
            Symptom::Waiting => self.harm.stuck,
            Symptom::Slow => self.harm.lost + self.network_loss(),
        }
    }

    /// A line of the evidence.
    pub(super) fn describe(&self, symptom: Symptom) -> String {
        let (client, server, now) = (self.client.name(), self.server.name(), &self.harm.now);
        let what = match symptom {
            Symptom::Waiting => {
                format!("{} waited, up to {}", counted(now.waiting, "call"), words::time(now.waited))
            }
            Symptom::Slow if self.harm.slowed == 0.0 => "packets were sent again".to_owned(),
            Symptom::Slow => format!("calls took {}", change(&self.harm)),
            Symptom::Failing if self.harm.failed >= self.unconnected() => {
                let how = if now.unanswered >= 0.5 * now.errors { "got no answer" } else { "failed" };
                let noun = if *self.server == Party::Dns { "lookup" } else { "call" };
                format!("{:.0} of {} {how}", now.errors, counted(now.count, noun))
            }
            Symptom::Failing if self.drops.failed > self.connects.failed => {
                format!("{} dropped", counted(self.drops.now.errors, "packet"))
            }
            Symptom::Failing => {
                format!(
                    "{:.0} of {} failed",
                    self.connects.now.errors,
                    counted(self.connects.now.count, "connection")
                )
            }
        };
        let period = if symptom == Symptom::Failing {
            format!(" in {}", words::time(self.seconds))
        } else {
            String::new()
        };
        format!("{client} > {server}: {what}{period}.")
    }
}

/// The time of the slowed calls, and what it was before.
pub(super) fn change(harm: &Harm) -> String {
    let now = words::time(if harm.slowed > 0.0 { harm.slow_latency() } else { harm.now.latency() });
    match share(harm.usual_seconds, harm.slowed) {
        usual if usual > 0.0 => format!("{now} instead of {}", words::time(usual)),
        _ => format!("{now}; no faster time is known"),
    }
}

impl<'a> Search<'a> {
    pub(super) fn links(&self, client: &'a Party) -> Vec<Link<'a>> {
        let by_server = grouped(self.traffic.sent(client), |one| &one.server.party);
        by_server.into_iter().map(|(server, series)| Link::new(client, server, series, self)).collect()
    }

    /// The retransmissions of some series in the window.
    pub(super) fn paths(&self, series: &[&Series<'_>]) -> Paths {
        let mut paths = Paths::default();
        for one in series {
            let node = |side: &Side| match side.node.is_empty() {
                true => side.party.name().to_owned(),
                false => side.node.clone(),
            };
            paths.add([node(&one.client), node(&one.server)], one.measure, &one.sum(&self.scope.window));
        }
        paths
    }

    /// Follows the dependencies that explain a workload's harm. If only its pods `suspects` suffer, a dependency must treat them
    /// differently from the others. `trail` has the workloads that have led here, and this one.
    pub(super) fn dependencies(
        &self,
        party: &'a Party,
        need: &Harm,
        symptom: Symptom,
        suspects: &[&str],
        trail: &[&Party],
    ) -> Option<Answer> {
        let links = self.links(party);
        let mut candidates = Vec::from_iter(links.iter().filter_map(|link| {
            let (score, symptom) = link.score(need, symptom, self);
            let others =
                || link.series.iter().copied().filter(|one| !suspects.contains(&one.client.pod.as_str()));
            let is_common = || {
                Link::new(party, link.server, others().collect(), self).size(symptom)
                    >= 0.25 * link.size(symptom)
            };
            // The errors of a dependency may reach its clients one after the other.
            let has_errors = symptom == Symptom::Failing
                && link.harm.failed - link.harm.now.unanswered >= 0.7 * need.failed.max(5.0);
            (score >= EXPLAINS && (suspects.is_empty() || has_errors || !is_common()))
                .then_some((score, symptom, link))
        }));
        candidates.sort_by(|a, b| b.0.total_cmp(&a.0));
        let mut open: Option<(f64, Answer)> = None;
        for (score, symptom, link) in candidates {
            if open.as_ref().is_some_and(|(best, _)| score < 0.6 * best) {
                break;
            }
            match self.follow(link, symptom, trail) {
                Some(answer) if answer.verdict == Verdict::Cause => return Some(answer),
                Some(answer) if open.is_none() => open = Some((score, answer)),
                _ => {}
            }
        }
        let fallen_silent = || {
            let mut silent = links.iter().filter(|link| link.harm.has_collapsed() && suspects.is_empty());
            silent.find_map(|link| Some(self.arrived(self.all_down(link.server, trail)?, link, None)))
        };
        open.map(|(_, answer)| answer).or_else(fallen_silent)
    }

    /// The cause of a link's symptom. `None` if a closer look shows that the server is not in trouble.
    pub(super) fn follow(&self, link: &Link<'a>, symptom: Symptom, trail: &[&Party]) -> Option<Answer> {
        let server = link.server;
        if trail.contains(&server) || trail.len() >= DEPTH || self.steps.get() == 0 {
            let how = if trail.contains(&server) { "returns to" } else { "is too long to follow beyond" };
            let next =
                kubectl(&format!("skep why workload/{} -n {}", link.client.name(), link.client.namespace()));
            return Some(self.arrived(
                unknown(format!("The trail {how} {server}."), next),
                link,
                Some(symptom),
            ));
        }
        self.steps.set(self.steps.get() - 1);
        let trail = [trail, &[server]].concat();
        let answer = match server {
            Party::Dns => self.lookups(link, &trail),
            Party::Service(name) => {
                self.dropped(link).or_else(|| Some(self.no_endpoints(name, Some(link), &trail)))
            }
            // A few failures beside many slow calls explain nothing.
            _ if symptom == Symptom::Slow
                && link.failed() < EXPLAINS * link.harm.slowed.min(link.harm.lost) =>
            {
                self.server_or_network(link, symptom, &trail)
            }
            _ => (self.dropped(link).or_else(|| self.broken_pods(link, &trail)))
                .or_else(|| self.stale(link))
                .or_else(|| self.refused(link, &trail))
                .or_else(|| self.server_or_network(link, symptom, &trail)),
        };
        Some(self.arrived(answer?, link, Some(symptom)))
    }

    fn server_or_network(&self, link: &Link<'a>, symptom: Symptom, trail: &[&Party]) -> Option<Answer> {
        let in_server = match symptom {
            Symptom::Failing => link.harm.failed >= EXPLAINS * link.failed(),
            Symptom::Waiting => true,
            Symptom::Slow => link.harm.lost >= EXPLAINS * (link.network_loss() + link.connects.lost),
        };
        // A server that is stuck also stops accepting connections.
        let symptom = if in_server { symptom } else { Symptom::Waiting };
        let deeper =
            (in_server || link.harm.stuck > 0.0).then(|| self.server(link, symptom, trail)).flatten();
        let is_own = |answer: &Answer| answer.path.is_empty() && !link.is_database();
        let has_errors = link.harm.now.errors - link.harm.now.unanswered > EXPLAINS * link.failed();
        let is_vague =
            deeper.as_ref().is_none_or(|answer| answer.kind().is_none() || (is_own(answer) && !has_errors));
        if is_vague && link.network_loss() > 0.0 && link.network_loss() >= EXPLAINS * link.harm.lost {
            return self.packet_loss(link);
        }
        deeper.or_else(|| self.unreachable(link))
    }

    /// Adds the step over a link to the answer for its server.
    fn arrived(&self, mut answer: Answer, link: &Link<'_>, symptom: Option<Symptom>) -> Answer {
        answer.path.insert(0, link.server.to_string());
        if *link.client != Party::Nobody {
            answer.evidence.extend(symptom.map(|symptom| link.describe(symptom)));
            if answer.kind() != Some(Kind::Rollout) {
                answer.evidence.extend(self.coincident_rollout(link.client));
            }
        }
        answer
    }

    /// The pods of a link's server that had traffic in the window.
    pub(super) fn servers(&self, link: &Link<'a>) -> Vec<&'a str> {
        let active = link.series.iter().filter(|one| one.is_in(&self.scope.window));
        let pods = BTreeSet::from_iter(active.map(|one| one.server.pod.as_str()));
        pods.into_iter().filter(|pod| !pod.is_empty()).collect()
    }
}
