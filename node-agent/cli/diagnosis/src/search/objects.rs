//! Adds to the answer of a search what the target's objects report, and what has changed just before.

use super::Search;
use crate::answer::{Answer, Cause, Kind, Verdict, unknown};
use crate::checks;
use crate::course::age;
use crate::episodes::Episode;
use crate::facts::{Pod, TargetKind};
use crate::objects::Reported;
use crate::traffic::Party;
use crate::words::{kubectl, time};
use std::cmp::Reverse;
use std::ops::RangeInclusive;

/// The seconds before the beginning of some trouble in which a change is worth a mention. Clocks and figures may be a little late.
const JUST_BEFORE: RangeInclusive<f64> = -20.0..=900.0;

impl<'a> Search<'a> {
    /// The objects that stand for the target. Of a CronJob's Jobs, only the last one counts.
    fn objects(&self) -> Vec<&'a Reported> {
        let is_front = |object: &Reported, name: &str| {
            let (namespace, is_service) = (object.meta.namespace.as_str(), object.kind == "Service");
            self.front.parties.iter().any(|party| {
                party.namespace() == namespace
                    && party.name() == name
                    && is_service == matches!(party, Party::Service(_))
                    && (!is_service || self.front.target.kind != TargetKind::Workload)
            })
        };
        let all = || self.facts.objects.iter().filter(|_| self.only.is_none());
        let own = all().filter(|object| match object.kind {
            "Ingress" | "HTTPRoute" | "Gateway" => true,
            "PodDisruptionBudget" => false,
            "HorizontalPodAutoscaler" => is_front(object, &object.spec.scaled),
            _ => is_front(object, &object.meta.name),
        });
        let is_run = |job: &&Reported| {
            job.meta.controller().is_some_and(|owner| owner.kind == "CronJob" && is_front(job, &owner.name))
        };
        own.chain(all().filter(is_run).max_by_key(|job| job.meta.creation_timestamp)).collect()
    }

    /// What an object reports becomes the answer if no request has suffered. Otherwise it may have nothing to do with the symptom, and is
    /// only evidence.
    pub(super) fn with_objects(&self, answer: Answer) -> Answer {
        let pods = Vec::from_iter(self.front.parties.iter().flat_map(|party| self.pods(party)));
        let objects = self.objects();
        let Some(finding) = checks::finding(self.facts, &objects, &pods) else {
            if let Some(running) = self.running(&objects).filter(|_| answer.verdict == Verdict::Healthy) {
                return running.with(answer.evidence);
            }
            let is_idle = answer.verdict == Verdict::Unknown && !pods.iter().any(|pod| pod.is_live());
            return self.completion(&objects).filter(|_| is_idle).unwrap_or(answer);
        };
        let is_asked_about = |episode: &Episode| episode.slices.start < self.scope.window.end;
        let suffers = || self.requests().iter().flat_map(|of| &of.episodes).any(is_asked_about);
        // The gateway answers for a route that it has refused.
        let is_route = |cause: &Cause| {
            ["Ingress/", "HTTPRoute/", "Gateway/"].iter().any(|kind| cause.object.starts_with(kind))
        };
        let is_answer = match answer.verdict {
            Verdict::Healthy => true,
            Verdict::Cause => false,
            Verdict::Unknown => finding.cause.as_ref().is_some_and(|cause| is_route(cause) || !suffers()),
        };
        if !is_answer {
            return answer.with([format!("Also: {}", finding.summary)]);
        }
        self.with_last_exit(finding, &pods).with(answer.evidence)
    }

    /// The answer for a Job that has run for long. Nothing tells whether it works or hangs.
    fn running(&self, objects: &[&Reported]) -> Option<Answer> {
        let job = objects.iter().find(|job| job.kind == "Job" && job.status.active > 0)?;
        let (meta, age) = (&job.meta, self.facts.age(job.meta.creation_timestamp));
        let summary = format!("No fault was found, but {job} has not completed after {}.", time(age));
        (age >= checks::START)
            .then(|| unknown(summary, kubectl(&format!("logs -n {} job/{}", meta.namespace, meta.name))))
    }

    /// The answer for a Job that has completed.
    fn completion(&self, objects: &[&Reported]) -> Option<Answer> {
        let (job, at) = objects.iter().find_map(|job| Some((job, job.status.completed?)))?;
        let summary = format!("{job} completed at {}.", at.strftime("%F %T UTC"));
        Some(Answer { verdict: Verdict::Healthy, summary, ..Answer::default() })
    }

    /// Points from a Job to the container that has failed last.
    fn with_last_exit(&self, finding: Answer, pods: &[&Pod]) -> Answer {
        let job = finding.cause.as_ref().and_then(|cause| cause.object.strip_prefix("Job/"));
        let pods = pods.iter().filter(|pod| job.is_some() && pod.labels.get("job-name") == job);
        let containers = pods.flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)));
        let exits =
            containers.filter_map(|(pod, container)| Some((pod, &container.name, container.exit.as_ref()?)));
        let Some((Pod { namespace, name, .. }, container, exit)) = exits.max_by_key(|(.., exit)| exit.at)
        else {
            return finding;
        };
        let how = match exit.is_out_of_memory {
            true => "was OOMKilled".to_owned(),
            false => format!("exited with code {}", exit.code),
        };
        let next = kubectl(&format!("logs -n {namespace} {name} -c {container}"));
        Answer { next, ..finding }.with([format!("Container {container} of pod {name} {how}.")])
    }

    /// Names a ConfigMap of the blamed workload that has changed just before the trouble. It is the cause if the rollout that seemed
    /// to be has changed nothing else.
    pub(super) fn with_changes(&self, mut answer: Answer) -> Answer {
        let Some(Cause { kind, namespace, workload, .. }) = answer.cause.clone() else { return answer };
        let party = Party::Workload(namespace.clone(), workload.clone());
        let episodes = self.requests().into_iter().flat_map(|of| of.episodes);
        let onset = episodes.map(|episode| age(episode.slices.end)).min_by(f64::total_cmp);
        let rollout = self.rollout(&party).filter(|_| kind == Kind::Rollout);
        // Without requests, the trouble began when the first pod went down.
        let down = self.pods(&party).into_iter().filter(|pod| pod.is_live() && !pod.is_ready);
        let down = down.map(|pod| self.facts.age(pod.changed.or(pod.created))).max_by(f64::total_cmp);
        let Some(began) = rollout.as_ref().map(|rollout| rollout.began).or(onset).or(down) else {
            return answer;
        };
        let changes = self
            .facts
            .changes
            .iter()
            .filter(|(_, at)| JUST_BEFORE.contains(&(self.facts.age(Some(**at)) - began)));
        let Some((name, at)) = changes.max_by_key(|(_, at)| **at) else { return answer };
        let change =
            format!("ConfigMap {namespace}/{name} changed at {}", self.clock(self.facts.age(Some(*at))));
        let mut revisions =
            Vec::from_iter(self.facts.revisions(&namespace).iter().filter(|one| one.workload == workload));
        revisions.sort_by_key(|revision| Reverse(revision.number));
        let is_restart = matches!(revisions[..], [new, old, ..] if new.template == old.template);
        if rollout.is_none() || !is_restart {
            answer.evidence.insert(answer.evidence.len().min(1), format!("{change}, just before."));
            return answer;
        }
        let summary =
            format!("{change}, and the pods of {party} that were restarted since then do not work.");
        answer
            .evidence
            .push("Their template has not changed, so an undo of the rollout would not help.".to_owned());
        let object = format!("ConfigMap/{name}");
        let cause = answer.cause.take().map(|cause| Cause { kind: Kind::Config, object, ..cause });
        Answer {
            cause,
            summary,
            next: kubectl(&format!("describe -n {namespace} configmap/{name}")),
            ..answer
        }
    }
}
