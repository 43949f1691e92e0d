//! What the nodes have kept of a period, with the names that pods had then. `flows`, `top` and the map read it from here.

use crate::agents::{self, Failure, NO_FIGURES, Node, Viewer, in_time};
use crate::period::length;
use crate::pods::Pods;
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use skep_reports::{FlowEvent, HistoryQuery, Peer, Timeline, TrafficFilter};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// Maximum time between two events for which an address is taken to have the same pod. A client gives up after 127 seconds without an
/// answer, and only then its node reports the failure.
const SAME_POD: SignedDuration = SignedDuration::from_secs(130);

/// Time limit for the answer of a node.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The answers of all nodes.
#[derive(Default)]
pub(crate) struct Past {
    /// Each has the name of its node.
    pub(crate) timelines: Vec<Timeline>,
    /// In the order of time.
    pub(crate) events: Vec<FlowEvent>,
    /// The nodes without an answer.
    pub(crate) failures: Vec<(String, Failure)>,
}

/// The time of an age in a timeline.
pub(crate) fn time_at(timeline: &Timeline, age: f64) -> Timestamp {
    let end = timeline.at.parse::<Timestamp>().unwrap_or_default();
    end.checked_sub(SignedDuration::from_millis((age * 1e3).round() as i64)).unwrap_or(end)
}

/// For each subject of a timeline, the times of its first and last figures.
fn activity(timeline: &Timeline) -> BTreeMap<usize, (Timestamp, Timestamp)> {
    let mut times = BTreeMap::new();
    for interval in &timeline.intervals {
        let (from, until) = (time_at(timeline, interval.from), time_at(timeline, interval.until));
        interval.figures.iter().for_each(|(index, _)| times.entry(*index).or_insert((from, until)).1 = until);
    }
    times
}

impl Past {
    /// Asks the nodes. The query must have a step.
    pub(crate) async fn fetch(viewer: &Viewer, nodes: &[Node], query: &HistoryQuery) -> Self {
        let ask = |Node { name, is_lost, .. }| async move {
            let limit = if is_lost { agents::PATIENCE } else { TIMEOUT };
            (in_time(limit, viewer.history(&name, query)).await, name)
        };
        let mut answers = futures::stream::iter(nodes.to_vec()).map(ask).buffered(crate::AT_ONCE);
        let mut past = Self::default();
        while let Some((answer, node)) = answers.next().await {
            match answer.map(|history| (history.timeline, history.events)) {
                Ok((Some(timeline), events)) => {
                    past.timelines.push(Timeline { node, ..timeline });
                    past.events.extend(events);
                }
                Ok((None, _)) => past.failures.push((node, Failure::new(NO_FIGURES))),
                Err(failure) => past.failures.push((node, failure)),
            }
        }
        past.events.sort_by_cached_key(time);
        past
    }

    /// Adds the names that a node lacks. An address gets the only pod that other nodes have seen with it at that time, or without any, the
    /// pod that had it then and still exists.
    pub(crate) fn add_names(&mut self, pods: &Pods) {
        name_events(&mut self.events, pods);
        let times = Vec::from_iter(self.timelines.iter().map(activity));
        let mut seen: HashMap<String, BTreeMap<Peer, (Timestamp, Timestamp)>> = HashMap::new();
        for (timeline, times) in self.timelines.iter_mut().zip(&times) {
            for (subject, time) in with_times(timeline, times) {
                for peer in
                    [&mut subject.client, &mut subject.server].into_iter().filter(|peer| !peer.pod.is_empty())
                {
                    pods.complete_at(peer, time.1);
                    let known =
                        seen.entry(peer.address.clone()).or_default().entry(peer.clone()).or_insert(time);
                    *known = (known.0.min(time.0), known.1.max(time.1));
                }
            }
        }
        for (timeline, times) in self.timelines.iter_mut().zip(&times) {
            for (subject, (from, until)) in with_times(timeline, times) {
                for peer in
                    [&mut subject.client, &mut subject.server].into_iter().filter(|peer| peer.is_nameless())
                {
                    let then = seen
                        .get(&peer.address)
                        .into_iter()
                        .flatten()
                        .filter(|(_, seen)| seen.0 < until && seen.1 > from);
                    let mut then = then.map(|(named, _)| named);
                    match then.next() {
                        Some(first)
                            if then.all(|other| {
                                (&other.namespace, &other.pod) == (&first.namespace, &first.pod)
                            }) =>
                        {
                            peer.clone_from(first);
                        }
                        Some(_) => {}
                        None => pods.complete_at(peer, until),
                    }
                }
            }
            for pod in &mut timeline.counted {
                pods.complete_at(pod, Timestamp::MAX);
            }
        }
    }

    /// Removes the figures that a filter does not admit. Call it once they have their names.
    pub(crate) fn retain(&mut self, filter: &TrafficFilter) {
        for Timeline { subjects, intervals, counted, .. } in &mut self.timelines {
            for interval in intervals {
                interval
                    .figures
                    .retain(|(index, _)| subjects.get(*index).is_some_and(|subject| filter.admits(subject)));
            }
            if *filter != TrafficFilter::default() {
                counted.retain(|pod| {
                    subjects
                        .iter()
                        .any(|one| (one.client == *pod || one.server == *pod) && filter.admits(one))
                });
            }
        }
    }

    /// The time that the figures cover, which is rounded outwards from the period that was asked for.
    pub(crate) fn extent(&self) -> Option<(Timestamp, Timestamp)> {
        let of = |one: &Timeline| {
            Some((time_at(one, one.intervals.first()?.from), time_at(one, one.intervals.last()?.until)))
        };
        self.timelines.iter().filter_map(of).reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)))
    }

    /// What the nodes that have answered cannot tell about a period of these seconds.
    pub(crate) fn gaps(&self, seconds: u32) -> Vec<String> {
        let (age, mut gaps) = (f64::from(seconds), Vec::new());
        let mut add = |amount: &dyn Fn(&Timeline) -> Option<f64>, text: &dyn Fn(&Timeline, f64) -> String| {
            let found = Vec::from_iter(self.timelines.iter().filter_map(|one| Some((one, amount(one)?))));
            if let Some((worst, amount)) = found.iter().rev().max_by(|a, b| a.1.total_cmp(&b.1)) {
                let others = match found.len() {
                    1 => String::new(),
                    count => format!(" This concerns {count} nodes."),
                };
                gaps.push(format!("{} {}.{others}", worst.node, text(worst, *amount)));
            }
        };
        let reach = |one: &Timeline| one.intervals.first().map_or(0.0, |oldest| oldest.from);
        add(
            &|one| Some(age - reach(one)).filter(|lack| *lack > 1.0),
            &|one, _| match one.intervals.first() {
                Some(oldest) => format!("has only the last {} of this period", length(oldest.from)),
                None => "has no figures of this period".to_owned(),
            },
        );
        add(&|one| Some(one.interruptions(age)).filter(|lack| *lack >= 0.5), &|_, lack| {
            format!("lacks {} of this period, in which its agent did not count", length(lack))
        });
        add(&|one| one.intervals.iter().any(|interval| interval.omitted > 0).then_some(0.0), &|_, _| {
            "has omitted figures for lack of room, so some clients are missing and rates may be too low"
                .to_owned()
        });
        gaps
    }
}

fn with_times<'a>(
    timeline: &'a mut Timeline,
    times: &'a BTreeMap<usize, (Timestamp, Timestamp)>,
) -> impl Iterator<Item = (&'a mut skep_reports::Subject, (Timestamp, Timestamp))> {
    timeline
        .subjects
        .iter_mut()
        .enumerate()
        .filter_map(|(index, subject)| Some((subject, *times.get(&index)?)))
}

pub(crate) fn time(event: &FlowEvent) -> Timestamp {
    event.at.parse().unwrap_or_default()
}

/// Adds the names that pods had at the time of each event: from the pods that ran then and still exist, or else from other events
/// of that time.
pub(crate) fn name_events(events: &mut [FlowEvent], pods: &Pods) {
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
    use skep_reports::{Figures, Interval, Subject};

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
        name_events(&mut events, &pods);
        assert_eq!(events.map(|event| event.client.pod), cases.map(|case| case.3));
    }

    /// A node with one client at the address `a`, between two ages before one o'clock.
    fn timeline(pod: &str, from: f64, until: f64) -> Timeline {
        let client = Peer { address: "a".into(), pod: pod.into(), ..Peer::default() };
        let intervals =
            vec![Interval { from, until, figures: vec![(0, Figures::default())], ..Interval::default() }];
        let subjects = vec![Subject { client, ..Subject::default() }];
        Timeline {
            node: "n".into(),
            at: "2026-01-01T01:00:00Z".into(),
            subjects,
            intervals,
            ..Timeline::default()
        }
    }

    #[test]
    fn figures_get_the_only_pod_that_had_their_address_at_their_time() {
        let mut pods = Pods::default();
        let (addresses, started) = (vec!["a".into()], "2026-01-01T00:50:00Z".parse().ok());
        pods.put(Pod { name: "new".into(), addresses, started, ..Pod::default() });
        let cases = [
            ("first", 3000.0, 2400.0, "first"),
            ("second", 2400.0, 1800.0, "second"),
            ("", 2460.0, 2400.0, "first"),
            ("", 3000.0, 0.0, ""),
            ("", 1300.0, 1200.0, ""),
            ("", 60.0, 0.0, "new"),
        ];
        let timelines = cases.iter().map(|(pod, from, until, _)| timeline(pod, *from, *until)).collect();
        let mut past = Past { timelines, ..Past::default() };
        past.add_names(&pods);
        assert_eq!(
            Vec::from_iter(past.timelines.iter().map(|one| &one.subjects[0].client.pod)),
            cases.map(|case| case.3)
        );
    }

    #[test]
    fn every_time_without_figures_is_told() {
        let gaps = |ages: &[(f64, f64, f64)]| {
            let intervals = ages.iter().map(|&(from, until, missing)| Interval {
                from,
                until,
                missing,
                ..Interval::default()
            });
            let timelines = vec![Timeline { intervals: intervals.collect(), ..timeline("", 0.0, 0.0) }];
            Past { timelines, ..Past::default() }.gaps(60).join(" ")
        };
        assert_eq!(gaps(&[(75.0, 30.0, 0.0), (30.0, 1.4, 0.0)]), "");
        assert_eq!(gaps(&[]), "n has no figures of this period.");
        assert_eq!(gaps(&[(20.0, 0.0, 0.0)]), "n has only the last 20s of this period.");
        assert!(gaps(&[(60.0, 40.0, 3.0), (30.0, 0.0, 0.0)]).starts_with("n lacks 13s of this period"));
        assert!(gaps(&[(60.0, 40.0, 0.0)]).starts_with("n lacks 40s of this period"));
    }
}
