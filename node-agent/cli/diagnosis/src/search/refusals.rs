//! Adds to the answer of a search the requests of pods that the API server has refused.

use super::{Search, found, place};
use crate::answer::{Answer, Kind, Verdict};
use crate::facts::{Pod, Refusal};
use crate::traffic::Party;
use crate::words::kubectl;
use std::collections::BTreeSet;

/// Seconds for which a refusal counts. The server reports one that goes on at least every five minutes.
const LASTS: f64 = 360.0;

impl<'a> Search<'a> {
    /// The latest refusal of a pod of some workloads. Repeated ones come first.
    fn refusal(&self, parties: &BTreeSet<Party>) -> Option<(&'a Pod, &'a Refusal)> {
        let of_pod = |pod: &'a Pod| {
            let all = self.facts.namespaces.get(&pod.namespace).into_iter().flat_map(|one| &one.refusals);
            all.filter(|one| one.pod == *pod.uid).map(move |one| (pod, one))
        };
        let all = parties.iter().flat_map(|party| self.pods(party)).flat_map(of_pod);
        all.filter(|(_, one)| one.at <= Some(self.facts.now) || self.facts.elapsed.is_none())
            .filter(|(_, one)| self.facts.age(one.at) <= LASTS)
            .max_by_key(|(_, one)| (one.count > 1, one.at))
    }

    /// A refusal is the cause if it is repeated, and nothing else is known but that its pod fails. A program may try something once and do
    /// without it, so a single one is only evidence.
    pub(super) fn with_refusals(&self, mut answer: Answer) -> Answer {
        let blamed = answer.cause.as_ref().filter(|cause| !cause.workload.is_empty());
        let blamed = blamed
            .map(|cause| BTreeSet::from([Party::Workload(cause.namespace.clone(), cause.workload.clone())]));
        let Some((pod, refusal)) = self.refusal(blamed.as_ref().unwrap_or(&self.front.parties)) else {
            return answer;
        };
        let Pod { namespace, name, .. } = pod;
        let text = format!(
            "The API server refused a request of pod {namespace}/{name} at {}: {}.",
            self.clock(self.facts.age(refusal.at)),
            refusal.message.trim_end_matches('.')
        );
        let fits = matches!(answer.kind(), None | Some(Kind::Crash | Kind::Probe | Kind::Errors));
        if !fits || refusal.count < 2 {
            answer.evidence.insert(0, text);
            return answer;
        }
        let next = kubectl(&format!("describe rolebindings -n {namespace}"));
        let symptom = (answer.verdict == Verdict::Cause).then_some(answer.summary);
        let cause = found(place(Kind::Forbidden, &Party::of(pod), &[name]), text, next);
        Answer { path: answer.path, ..cause }.with(symptom).with(answer.evidence)
    }
}
