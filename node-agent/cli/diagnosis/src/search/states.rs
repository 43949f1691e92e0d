//! Causes in the state of pods and nodes.

use super::links::Link;
use super::{Search, found, place, unknown, who};
use crate::answer::{Answer, Cause, Kind, Verdict};
use crate::checks::START;
use crate::course::{SLICE, Scope, age};
use crate::episodes::Symptom;
use crate::facts::{Container, Pod, TargetKind};
use crate::traffic::{Party, Series, course, grouped};
use crate::words::{counted, kubectl, listed};
use jiff::Timestamp;
use skep_reports::Measure;
use skep_views::Event;

/// Seconds by which the time of a pod's state may lie outside the window that it explains.
const TOLERANCE: f64 = 30.0;
/// The kinds of faults. One that comes first may cause those that follow.
const ORDER: [Kind; 8] = [
    Kind::Node,
    Kind::OutOfMemory,
    Kind::Evicted,
    Kind::Image,
    Kind::Config,
    Kind::Pending,
    Kind::Crash,
    Kind::Probe,
];

/// What is wrong with a pod.
struct Fault<'a> {
    kind: Kind,
    pod: &'a Pod,
    /// The rest of a sentence that begins with the pod.
    text: String,
    /// The container whose last log may tell more.
    container: Option<&'a Container>,
    /// Whether it needs attention even if no request suffers.
    is_lasting: bool,
    /// Whether a probe got no answer in time.
    is_late: bool,
}

fn rank(kind: Option<Kind>) -> usize {
    ORDER.iter().position(|one| Some(*one) == kind).unwrap_or(ORDER.len())
}

/// How a probe has failed, according to the kubelet's warning.
#[derive(PartialEq, Eq)]
enum ProbeError {
    Status(u16),
    Refused,
    Timeout,
    Other,
}

impl ProbeError {
    fn of(Event { message, .. }: &Event) -> Self {
        match message.split_once("statuscode: ").and_then(|(_, code)| code.get(..3)?.parse().ok()) {
            Some(status) => Self::Status(status),
            None if message.contains("refused") => Self::Refused,
            None if ["timeout", "timed out", "deadline"].iter().any(|word| message.contains(word)) => {
                Self::Timeout
            }
            None => Self::Other,
        }
    }
}

fn is_timeout(warning: &Event) -> bool {
    ProbeError::of(warning) == ProbeError::Timeout
}

/// Why a probe fails. Its message is not repeated, since the output of a command may contain anything.
fn probe_failure(warning: &Event, verb: &str) -> String {
    let message = &warning.message;
    let kind =
        ["Liveness", "Startup"].into_iter().find(|kind| message.starts_with(kind)).unwrap_or("Readiness");
    let how = match ProbeError::of(warning) {
        ProbeError::Status(status) => format!(" with status {status}"),
        ProbeError::Refused => " with a refused connection".to_owned(),
        ProbeError::Timeout => " by a timeout".to_owned(),
        ProbeError::Other => String::new(),
    };
    format!("{verb} its {} probe{how}", kind.to_lowercase())
}

impl<'a> Search<'a> {
    /// Whether a state that lasts until now had begun by the end of the window.
    fn had_begun(&self, time: Option<Timestamp>) -> bool {
        self.facts.age(time) + TOLERANCE >= age(self.scope.window.start)
    }

    fn is_recent(&self, time: Option<Timestamp>) -> bool {
        self.facts.age(time) <= age(self.scope.window.end) + TOLERANCE
    }

    /// Whether a node was down in the window. Kubernetes notices that up to a minute late.
    fn was_lost(&self, name: &str) -> bool {
        self.facts.nodes.get(name).is_some_and(|node| {
            let (changed, end) = (self.facts.age(node.changed), age(self.scope.window.start));
            let has_returned =
                node.is_ready && self.is_over && changed + 20.0 < self.onset && changed + 90.0 >= end;
            has_returned
                || (node.is_lost() && if node.is_ready { end <= 90.0 } else { changed + 90.0 >= end })
        })
    }

    /// The latest warning of a pod that meets a condition.
    fn warning(&self, pod: &Pod, is: &dyn Fn(&Event) -> bool) -> Option<&'a Event> {
        let all = self.facts.namespaces.get(&pod.namespace)?.warnings.get(&pod.uid)?;
        all.iter().filter(|one| is(one)).max_by_key(|one| one.last_seen())
    }

    /// Describes the latest warning about a claim of a pod.
    fn warning_of_claim(&self, pod: &Pod) -> Option<String> {
        let is_about_claim = |Event { involved_object: about, .. }: &&Event| {
            about.kind == "PersistentVolumeClaim"
                && about.namespace == *pod.namespace
                && pod.claims.contains(&about.name)
        };
        let event =
            self.facts.warnings.iter().filter(is_about_claim).max_by_key(|event| event.last_seen())?;
        let (claim, at) = (&event.involved_object.name, self.clock(self.facts.age(event.last_seen())));
        Some(format!(
            "Its claim {claim} had the warning {} at {at}: {}.",
            event.reason,
            event.message.trim_end_matches('.')
        ))
    }

    fn fault(&self, pod: &'a Pod) -> Option<Fault<'a>> {
        let fault = |kind, text, is_lasting| {
            Some(Fault { kind, pod, text, container: None, is_lasting, is_late: false })
        };
        let is_target = self.only.is_some_and(|only| only.name == pod.name);
        if !pod.has_ended && self.was_lost(&pod.node) && (!pod.is_deleted || self.has_served(pod)) {
            return fault(Kind::Node, String::new(), true);
        }
        if let Some(message) = &pod.evicted {
            let is_in_time = is_target || (self.is_recent(pod.changed) && self.had_begun(pod.changed));
            return fault(
                Kind::Evicted,
                format!("was evicted: {}", message.trim_end_matches(['.', ' '])),
                true,
            )
            .filter(|_| is_in_time);
        }
        if pod.is_deleted {
            return None;
        }
        let warning = |is: &dyn Fn(&Event) -> bool| self.warning(pod, is);
        let is_down =
            !pod.is_ready && (pod.is_live() || is_target) && self.had_begun(pod.changed.or(pod.created));
        for container in &pod.containers {
            let (Some(exit), name) = (&container.exit, &container.name) else { continue };
            let stays_down = is_down && !container.is_running;
            if !(stays_down
                || (self.is_recent(exit.at) && (self.had_begun(exit.at) || container.restarts > 1)))
            {
                continue;
            }
            let history = format!(
                "at {}, after {}",
                self.clock(self.facts.age(exit.at)),
                counted(container.restarts as f64, "restart")
            );
            let kills = warning(&|one| {
                let is_near =
                    (self.facts.age(one.last_seen()) - self.facts.age(exit.at)).abs() <= 2.0 * TOLERANCE;
                // A container that crashes refuses probes, too, but it does not end by SIGTERM or SIGKILL.
                one.reason == "Unhealthy"
                    && !one.message.starts_with("Readiness")
                    && is_near
                    && (ProbeError::of(one) != ProbeError::Refused || [137, 143].contains(&exit.code))
            });
            let (kind, text) = match (exit.is_out_of_memory, kills, container.memory_limit.as_str()) {
                (true, _, "") => (
                    Kind::OutOfMemory,
                    format!("runs out of memory: container {name} was OOMKilled {history}"),
                ),
                (true, _, limit) => (
                    Kind::OutOfMemory,
                    format!("exceeds its memory limit of {limit}: container {name} was OOMKilled {history}"),
                ),
                _ if let Some(error) = &exit.start_error => {
                    (Kind::Config, format!("cannot start container {name}: {}", error.trim_end_matches('.')))
                }
                (_, Some(probe), _) => {
                    let failure = probe_failure(probe, if pod.is_ready { "failed" } else { "fails" });
                    let is_early = ProbeError::of(probe) == ProbeError::Refused;
                    let remedy = if is_early {
                        ". If it starts slowly, its startup probe must allow for that"
                    } else {
                        ""
                    };
                    (Kind::Probe, format!("{failure}: container {name} was killed {history}{remedy}"))
                }
                _ => (
                    Kind::Crash,
                    format!("crashes: container {name} exited with code {} {history}", exit.code),
                ),
            };
            let is_lasting =
                (pod.is_live() || is_target) && (stays_down || kind != Kind::Crash || container.restarts > 2);
            let is_late = kind == Kind::Probe && kills.is_some_and(is_timeout);
            return Some(Fault { kind, pod, text, container: Some(container), is_lasting, is_late });
        }
        if !is_down || pod.has_ended {
            return None;
        }
        let waited = self.facts.age(pod.changed.or(pod.created));
        for Container { name, image, waiting: (reason, message), .. } in &pod.containers {
            if reason.contains("Image") {
                return fault(Kind::Image, format!("cannot get the image {image} ({reason})"), true);
            }
            if reason == "CreateContainerConfigError" {
                return fault(Kind::Config, format!("cannot start container {name}: {message}"), true);
            }
        }
        if let Some(message) = &pod.unschedulable {
            return fault(
                Kind::Pending,
                format!("gets no node: {}", message.trim_end_matches('.')),
                waited >= TOLERANCE,
            );
        }
        if !pod.containers.iter().any(|one| one.is_running) {
            let reasons = ["FailedMount", "FailedAttachVolume", "FailedCreatePodSandBox"];
            let blocked = warning(&|one| reasons.contains(&one.reason.as_str()))?;
            return fault(Kind::Config, format!("cannot start: {}", blocked.message), waited >= 10.0);
        }
        if let Some(done) = pod.containers.iter().find(|one| one.has_completed) {
            let others = listed(pod.containers.iter().filter(|one| one.is_running).map(|one| &one.name));
            let text = format!(
                "does not end: container {} has completed, but {others} still runs. A sidecar must be an init container with \
                 restartPolicy Always",
                done.name
            );
            return fault(Kind::Config, text, waited >= START);
        }
        if let Some(Container { name, .. }) = pod.containers.iter().rfind(|one| one.is_awaited) {
            let text = format!("waits for its init container {name}");
            return fault(Kind::Probe, text, waited >= START);
        }
        let probe = warning(&|one| one.reason == "Unhealthy");
        let text = probe.map_or("runs, but is not ready".to_owned(), |probe| probe_failure(probe, "fails"));
        fault(Kind::Probe, text, waited >= START || self.has_served(pod))
            .map(|fault| Fault { is_late: probe.is_some_and(is_timeout), ..fault })
    }

    /// Whether clients have reached a pod in the hour.
    fn has_served(&self, pod: &Pod) -> bool {
        let received = self.traffic.received(&Party::of(pod));
        let is_client = |measure| matches!(measure, Measure::Connections | Measure::ClientTurns);
        let mut own = received.into_iter().filter(|one| is_client(one.measure) && one.server.pod == pod.name);
        own.any(|one| {
            one.points
                .iter()
                .any(|point| point.sums.timed > 0.0 && point.from <= self.facts.age(pod.created) + 15.0)
        })
    }

    /// The worst fault of some pods.
    pub(super) fn faults(&self, pods: &[&'a Pod], must_last: bool, trail: &[&Party]) -> Option<Answer> {
        let faults = pods.iter().filter_map(|pod| self.fault(pod));
        let faults = Vec::from_iter(faults.filter(|fault| fault.is_lasting || !must_last));
        let Fault { kind, pod, text, container, is_late, .. } =
            faults.iter().min_by_key(|fault| rank(Some(fault.kind)))?;
        let (party, namespace) = (Party::of(pod), &pod.namespace);
        let alike = faults.iter().filter(|fault| fault.kind == *kind && fault.pod.workload == pod.workload);
        let names = Vec::from_iter(alike.map(|fault| fault.pod.name.as_str()));
        if *kind == Kind::Node {
            return Some(self.lost(&pod.node, &party, &names));
        }
        let what = format!("Pod {namespace}/{} {text}.", pod.name);
        let live = Vec::from_iter(self.pods(&party).into_iter().filter(|pod| pod.is_live()));
        let ready = live.iter().filter(|pod| pod.is_ready).count();
        let mut evidence =
            vec![format!("Ready: {ready} of {} of {}.", counted(live.len() as f64, "pod"), party.name())];
        if names.len() > 1 {
            evidence.push(format!("{} pods have this fault.", names.len()));
        }
        if let Some(warning) = self.warning_of_claim(pod).filter(|_| *kind == Kind::Pending) {
            evidence.insert(0, warning);
        }
        let exit = container.and_then(|container| container.exit.as_ref()?.at);
        if matches!(kind, Kind::Crash | Kind::Probe)
            && let Some(answer) = self.blocked(pod, exit, *is_late, trail)
        {
            return Some(answer.with([what]));
        }
        evidence.extend(self.throttling(&party).map(|one| one.evidence).filter(|_| *is_late));
        let mut next = kubectl(&match (kind, container) {
            (Kind::Pending, _) => format!("skep why pod/{} -n {namespace}", pod.name),
            (Kind::Crash, Some(one)) if one.restarts > 0 => {
                format!("logs -n {namespace} {} -c {} --previous", pod.name, one.name)
            }
            (Kind::Crash, Some(one)) => format!("logs -n {namespace} {} -c {}", pod.name, one.name),
            _ => format!("describe pod -n {namespace} {}", pod.name),
        });
        if let Some(rollout) =
            self.rollout(&party).filter(|new| names.iter().all(|pod| new.pods.contains(pod)))
        {
            let (new, old): (Vec<&Pod>, Vec<&Pod>) =
                live.iter().partition(|pod| rollout.pods.contains(pod.name.as_str()));
            let all_fail = new.iter().all(|pod| !pod.is_ready || names.contains(&pod.name.as_str()));
            if all_fail && (!old.is_empty() || self.began_with(&rollout)) {
                if matches!(kind, Kind::Crash | Kind::Probe) {
                    let predicate = if *kind == Kind::Crash { "crash" } else { "fail their probes" };
                    return Some(self.blame(&party, &rollout, &names, predicate).with([what]).with(evidence));
                }
                evidence.insert(
                    0,
                    format!("It belongs to the rollout that began at {}.", self.clock(rollout.began)),
                );
                if matches!(kind, Kind::Image) {
                    next = self.undo(&party);
                }
            }
        }
        Some(found(place(*kind, &party, &names), what, next).with(evidence))
    }

    /// Why one of some pods was not Ready in the episode, although it is now.
    pub(super) fn past_fault(&self, pods: &[&'a Pod], trail: &[&Party]) -> Option<Answer> {
        let has_returned = |pod: &&&'a Pod| {
            pod.is_ready && (self.facts.age(pod.changed)..self.facts.age(pod.created)).contains(&self.onset)
        };
        let is_failure = |one: &Event| {
            one.reason == "Unhealthy"
                && one.message.starts_with("Readiness")
                && self.facts.age(one.last_seen()) <= self.onset
        };
        let (pod, probe) =
            pods.iter().filter(has_returned).find_map(|pod| Some((*pod, self.warning(pod, &is_failure)?)))?;
        let (Pod { namespace, name, .. }, text) = (pod, probe_failure(probe, "failed"));
        let what = format!("Pod {namespace}/{name} {text}.");
        Some(match self.blocked(pod, None, is_timeout(probe), trail) {
            Some(answer) => answer.with([what]),
            None => {
                let next = kubectl(&format!("describe pod -n {namespace} {name}"));
                found(place(Kind::Probe, &Party::of(pod), &[name]), what, next)
            }
        })
    }

    /// The dependency without which a pod exits or fails its probe. If the probe `is_late`, a slow one explains it, too.
    fn blocked(
        &self,
        pod: &'a Pod,
        exit: Option<Timestamp>,
        is_late: bool,
        trail: &[&Party],
    ) -> Option<Answer> {
        let window = &self.scope.window;
        let at = exit.map_or(window.start, |_| (self.facts.age(exit) / SLICE) as usize);
        let scope = Scope {
            window: at.saturating_sub(3)..at.saturating_add(6),
            baseline: self.scope.baseline.clone(),
        };
        let search = Search { scope, ..self.clone() };
        let party = &self.traffic.sent(&Party::of(pod)).first().copied()?.client.party;
        let is_on_path = trail.last() == Some(&party);
        let trail = [trail, &[party]].concat();
        let mut answer = search.links(party).iter().find_map(|link| {
            let is_own =
                link.series.iter().any(|one| one.client.pod == pod.name && one.is_in(&search.scope.window));
            let is_needed = link.is_compared() || !matches!(link.server, Party::Outside(_) | Party::Dns);
            let waits = link.harm.stuck > 0.0 && link.is_database();
            // Calls also end without an answer when their client exits.
            let is_dead = link.is_dead() && link.failed() > 2.0 * link.harm.now.unanswered;
            let harm = &link.harm;
            let is_slow = is_late
                && harm.usual_seconds > 0.0
                && harm.lost >= (4.0 * harm.usual_seconds).max(0.15 * harm.slowed);
            let symptom = if waits {
                Symptom::Waiting
            } else if is_dead {
                Symptom::Failing
            } else {
                Symptom::Slow
            };
            let answer = (is_own && is_needed && (waits || is_dead || is_slow))
                .then(|| search.follow(link, symptom, &trail));
            answer.flatten().filter(|answer| answer.verdict == Verdict::Cause)
        })?;
        if !is_on_path {
            answer.path.insert(0, party.to_string());
        }
        Some(answer)
    }

    fn lost(&self, name: &str, party: &Party, pods: &[&str]) -> Answer {
        let mut evidence = Vec::new();
        let mut state = "is lost";
        if let Some(node) = self.facts.nodes.get(name) {
            let changed = self.clock(self.facts.age(node.changed));
            if !node.is_ready {
                evidence.push(format!("It is not Ready since {changed}."));
            } else if !node.is_silent() && node.excluded_by.is_empty() {
                state = "was lost";
                evidence.push(format!("It became Ready again at {changed}."));
            }
            evidence.extend(node.is_silent().then(|| "Its agent does not answer.".to_owned()));
            if !node.excluded_by.is_empty() {
                evidence.push(format!("It does not answer the probes of {}.", listed(&node.excluded_by)));
            }
        }
        let summary = format!("Node {name} {state}, with {} of {party}.", counted(pods.len() as f64, "pod"));
        let cause = Cause { node: name.to_owned(), ..place(Kind::Node, party, pods) };
        found(cause, summary, kubectl(&format!("describe node {name}"))).with(evidence)
    }

    /// The fault of a workload none of whose pods works.
    pub(super) fn all_down(&self, party: &Party, trail: &[&Party]) -> Option<Answer> {
        let pods = self.pods(party);
        let are_down = pods
            .iter()
            .filter(|pod| pod.is_live())
            .all(|pod| self.fault(pod).is_some_and(|fault| fault.is_lasting));
        are_down.then(|| self.faults(&pods, true, trail)).flatten()
    }

    /// The faults of the pods and nodes at which most attempts of a link fail or wait.
    pub(super) fn broken_pods(&self, link: &Link<'a>, trail: &[&Party]) -> Option<Answer> {
        let is_attempt = |one: &&&'a Series<'a>| one.measure == Measure::Connections;
        let attempts = link.calls.iter().chain(link.series.iter().filter(is_attempt)).copied();
        let by_pod = grouped(attempts, |one| (one.server.node.as_str(), one.server.pod.as_str())).into_iter();
        let by_pod = Vec::from_iter(by_pod.map(|(place, series)| {
            let sums = course(series).sum(&self.scope.window);
            (place, sums.errors + if link.harm.stuck > 0.0 { sums.waiting } else { 0.0 })
        }));
        let all: f64 = by_pod.iter().map(|(_, harm)| harm).sum();
        let has_most = |is: &dyn Fn(&str, &str) -> bool| {
            let there = by_pod.iter().filter(|((node, pod), _)| is(node, pod));
            all > 0.0 && there.map(|(_, harm)| harm).sum::<f64>() >= 0.6 * all
        };
        let has_no_answers =
            link.connects.failed + link.harm.now.unanswered + link.harm.stuck >= 0.5 * link.failed();
        for (name, node) in self.facts.nodes.iter().filter(|_| has_no_answers) {
            let refuses = || {
                link.series.iter().any(|one| {
                    one.event.is_some_and(|one| one.reason == "refused") && one.is_in(&self.scope.window)
                })
            };
            let is_cut_off = !self.is_over
                && (node.is_silent() || !node.excluded_by.is_empty())
                && link.harm.slowed == 0.0;
            if (self.was_lost(name) || (is_cut_off && !refuses())) && has_most(&|node, _| node == name) {
                let pods = by_pod.iter().filter(|((node, _), harm)| node == name && *harm > 0.0);
                let pods = Vec::from_iter(pods.map(|((_, pod), _)| *pod));
                if self.was_lost(name) || !node.excluded_by.is_empty() || link.connects.failed >= 2.0 {
                    return Some(self.lost(name, link.server, &pods));
                }
                // A busy agent is silent, too.
                let summary = format!(
                    "{} does not answer, nor does the agent of its node {name}.",
                    who(link.server, &pods)
                );
                return Some(unknown(summary, kubectl(&format!("skep status {name}"))));
            }
        }
        let mut pods = self.pods(link.server);
        pods.retain(|pod| self.fault(pod).is_some_and(|fault| fault.kind != Kind::Node));
        // Requests that fail with an answer are not explained by a restart.
        let explains = has_no_answers && has_most(&|_, name| pods.iter().any(|pod| pod.name == name));
        explains.then(|| self.faults(&pods, false, trail)).flatten()
    }

    /// Why a workload has no pods.
    pub(super) fn without_pods(&self, party: &Party) -> Answer {
        let (namespace, name) = (party.namespace(), party.name());
        let revisions = self.facts.revisions(namespace).iter().filter(|one| one.workload == name);
        let revision = revisions.max_by_key(|one| (one.replicas, one.number));
        let object = format!(
            "-n {namespace} {}/{name}",
            revision.map_or("deployment".into(), |one| one.kind.to_lowercase())
        );
        let (kind, text, next) = match revision {
            Some(one) if !one.failure.is_empty() => {
                (Kind::Config, format!("cannot create pods: {}", one.failure), "describe")
            }
            Some(one) if one.replicas == Some(0) => {
                (Kind::NoEndpoints, "is scaled to zero".to_owned(), "scale --replicas=1")
            }
            Some(one)
                if one.kind == "DaemonSet"
                    && self.facts.objects.iter().any(|object| {
                        object.meta.name == *name && object.status.desired_daemons == Some(0)
                    }) =>
            {
                (
                    Kind::Pending,
                    "has no pods: no node matches its nodeSelector, affinity and tolerations".to_owned(),
                    "describe",
                )
            }
            _ => (Kind::NoEndpoints, "has no pods".to_owned(), "describe"),
        };
        found(
            place(kind, party, &[]),
            format!("Workload {party} {text}."),
            kubectl(&format!("{next} {object}")),
        )
    }

    /// A fault that the target or something that it depends on has now, whether or not requests suffer.
    pub(super) fn standing(&self) -> Option<Answer> {
        let reach = self.front.reach(self.facts, self.traffic, self.scope.window.end.max(120));
        let recent = Search { scope: Scope { window: 0..6, baseline: Vec::new() }, ..self.clone() };
        let answers = reach.iter().enumerate().filter_map(|(index, (party, client))| {
            let lossy = || {
                let server = &self.traffic.received(party).first().copied()?.server.party;
                let mut series = self.traffic.received(party);
                series.retain(|one| {
                    client.is_none() || reach.iter().any(|(party, _)| *party == one.client.party)
                });
                // The loss of far clients is not the cluster's.
                series.retain(|one| !one.client.node.is_empty());
                recent.packet_loss(&Link::new(&Party::Nobody, server, series, &recent))
            };
            let unserved =
                || (client.is_none() && self.facts.elapsed.is_none()).then(|| self.unserved(party)).flatten();
            let mut answer =
                self.faults(&self.pods(party), true, &[party]).or_else(unserved).or_else(lossy)?;
            let steps = std::iter::successors(Some(index), |index| reach.get(*index)?.1);
            for (step, _) in steps.filter_map(|index| reach.get(index)) {
                answer.path.insert(0, step.to_string());
            }
            Some(answer)
        });
        answers.min_by_key(|answer| rank(answer.kind()))
    }

    /// A part of the target that cannot serve, since it leads to no pod.
    fn unserved(&self, party: &Party) -> Option<Answer> {
        let is_workload = self.front.target.kind == TargetKind::Workload;
        let is_empty =
            |pods: &[&Pod]| self.facts.knows_pods(party.namespace()) && !pods.iter().any(|pod| pod.is_live());
        match party {
            Party::Service(name) if !is_workload => {
                let has_selector = self.facts.service(name).is_none_or(|service| service.has_selector());
                let is_unserved =
                    is_empty(&self.facts.selected(name)) || self.undeclared_target(name).is_some();
                (has_selector && is_unserved).then(|| self.no_endpoints(name, None, &[]))
            }
            Party::Workload(namespace, name) if is_workload => {
                let has_revisions = self.facts.revisions(namespace).iter().any(|one| one.workload == *name);
                (has_revisions && is_empty(&self.pods(party))).then(|| self.without_pods(party))
            }
            _ => None,
        }
    }
}
