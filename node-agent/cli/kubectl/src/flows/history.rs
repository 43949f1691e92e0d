//! `kubectl skep flows --since`: the failures and drops that the nodes have kept.

use crate::agents::{self, Failure, Node};
use crate::pods::Pods;
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use skep_client::HttpClient;
use skep_object::duration;
use skep_reports::{FlowEvent, FlowHistory, Peer};
use std::collections::HashMap;

/// Maximum time between two events for which an address is taken to have the same pod. A client gives up after 127 seconds without an
/// answer, and only then its node reports the failure.
const SAME_POD: SignedDuration = SignedDuration::from_secs(130);

/// Parses the value of `--since`, in seconds.
pub(crate) fn seconds(text: &str) -> Result<u32, &'static str> {
    let seconds = duration::parse(text).ok().and_then(|time| time.as_secs().try_into().ok());
    seconds.filter(|seconds| *seconds > 0).ok_or("expected a duration such as 30s, 10m or 1h")
}

/// The answers of all nodes.
#[derive(Default)]
pub(super) struct Answers {
    /// In the order of time.
    pub(super) events: Vec<FlowEvent>,
    /// The nodes without an answer.
    pub(super) failures: Vec<(String, Failure)>,
    /// The nodes that cannot tell all of the time, with the seconds that they can.
    incomplete: Vec<(u64, String)>,
}

impl Answers {
    /// Asks the nodes for the last seconds.
    pub(super) async fn fetch(client: &HttpClient, nodes: &[Node], seconds: u32) -> Self {
        let path = &format!("/skep/flows?since={seconds}");
        let ask = |node: Node| async move { (agents::read(client, &node.name, path).await, node.name) };
        let mut asked = futures::stream::iter(nodes.to_vec()).map(ask).buffered(crate::AT_ONCE);
        let mut answers = Self::default();
        while let Some((answer, node)) = asked.next().await {
            match answer {
                Ok(FlowHistory { events, kept_seconds, .. }) => {
                    answers.events.extend(events);
                    answers
                        .incomplete
                        .extend((kept_seconds < seconds.into()).then_some((kept_seconds, node)));
                }
                Err(failure) => answers.failures.push((node, failure)),
            }
        }
        answers.events.sort_by_cached_key(time);
        answers
    }

    /// Which nodes do not reach back far enough, if any.
    pub(super) fn limitation(&self) -> Option<String> {
        let (seconds, node) = self.incomplete.iter().min()?;
        let kept = duration::format(SignedDuration::from_secs(i64::try_from(*seconds).ok()?));
        let others = match self.incomplete.len() - 1 {
            0 => String::new(),
            1 => ", and 1 more node has less than was asked for".to_owned(),
            more => format!(", and {more} more nodes have less than was asked for"),
        };
        Some(format!(
            "{node} has only the last {kept}{others}: an agent keeps one hour, and nothing from before its start."
        ))
    }
}

fn time(event: &FlowEvent) -> Timestamp {
    event.at.parse().unwrap_or_default()
}

/// Adds the names that pods had at the time of each event: from the pods that ran then and still exist, or else from other events
/// of that time.
pub(super) fn complete(events: &mut [FlowEvent], pods: &Pods) {
    let mut named: HashMap<String, Vec<(Timestamp, Peer)>> = HashMap::new();
    for event in &*events {
        for side in [&event.client, &event.server].into_iter().filter(|side| !side.pod.is_empty()) {
            let (known, at) = (named.entry(side.address.clone()).or_default(), time(event));
            // One a minute is enough.
            if known.last().is_none_or(|(last, peer)| peer != side || at.duration_since(*last).as_mins() > 0)
            {
                known.push((at, side.clone()));
            }
        }
    }
    for event in events {
        let at = time(event);
        for side in [&mut event.client, &mut event.server] {
            pods.complete_at(side, at);
            if side.pod.is_empty() && side.node.is_empty() {
                let known = named.get(&side.address).into_iter().flatten();
                let nearest = known.map(|(other, peer)| (other.duration_since(at).abs(), peer)).min();
                if let Some((_, peer)) = nearest.filter(|(distance, _)| *distance <= SAME_POD) {
                    side.clone_from(peer);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::Pod;

    #[test]
    fn addresses_get_the_names_of_their_time() {
        let at = |second| Timestamp::from_second(second).ok();
        let mut pods = Pods::default();
        for (name, address, is_finished) in [("running", "a", false), ("job", "b", true)] {
            let (started, exited, addresses) = (at(1000), at(1100), vec![address.into()]);
            pods.put(Pod { name: name.into(), addresses, is_finished, started, exited, ..Pod::default() });
        }
        let cases = [
            (0, "a", "", ""),
            (500, "a", "", "deleted"),
            (600, "a", "deleted", "deleted"),
            (1100, "b", "", "job"),
            (1101, "b", "", ""),
            (2000, "a", "", "running"),
        ];
        let mut events = cases.map(|(second, address, pod, _)| FlowEvent {
            at: at(second).unwrap().to_string(),
            client: Peer { address: address.into(), pod: pod.into(), ..Peer::default() },
            ..FlowEvent::default()
        });
        complete(&mut events, &pods);
        assert_eq!(events.map(|event| event.client.pod), cases.map(|case| case.3));
    }

    #[test]
    fn only_positive_durations_are_accepted() {
        assert_eq!(["10m", "1h30s"].map(seconds), [Ok(600), Ok(3630)]);
        assert!(["10", "", "0s", "-5m", "2000000h"].iter().all(|text| seconds(text).is_err()));
    }
}
