//! All sums of a [`TrafficReport`] in one form, and their course over time.

use serde::{Deserialize, Serialize};

use crate::durations::Durations;
use crate::traffic::{CallReport, DnsReport, FlowEvent, HttpReport, Peer, ServiceName, TrafficReport};

/// What is counted, and by which node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Measure {
    /// Attempts to connect, by the client's node. The server's node adds its retransmissions, and the clients outside the cluster.
    Connections,
    /// Requests and calls by client, by the server's node.
    Calls,
    /// The same by route or method instead of client.
    Operations,
    /// Turns at the client's socket.
    ClientTurns,
    /// Turns at the server's socket, of connections whose calls cannot be read.
    ServerTurns,
    /// Requests of a gateway pod for an Ingress or route.
    Routed,
    /// DNS queries, without the attempts with domains of the search list.
    Lookups,
    /// [Periods](crate::ThrottlingReport::periods) in which the server was stopped at its CPU limit. It has no client.
    Throttling,
    /// A measure of a newer agent.
    #[default]
    #[serde(other)]
    Other,
}

/// What figures are about.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Subject {
    /// What is counted.
    pub measure: Measure,
    /// The client; empty for operations, and for the clients beyond a node's limit.
    pub client: Peer,
    /// The server; empty for lookups, and for a Service without an endpoint.
    pub server: Peer,
    /// For connections: the Service in between.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// The server's port.
    pub port: u16,
    /// `TCP` or `UDP` for connections, and as [`CallReport::protocol`] for calls and operations.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub protocol: String,
    /// The operation, or for routed requests `KIND/NAMESPACE/NAME`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Sums over some time, and what waited at its end.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Figures {
    /// Attempts to connect, calls, turns or lookups that have ended.
    #[serde(skip_serializing_if = "is_zero")]
    pub count: u64,
    /// Those of them that have failed.
    #[serde(skip_serializing_if = "is_zero")]
    pub errors: u64,
    /// Those of the errors that got no response.
    #[serde(skip_serializing_if = "is_zero")]
    pub unanswered: u64,
    /// The code of the last error, if it is known.
    #[serde(skip_serializing_if = "is_zero")]
    pub last_error: String,
    /// Requests with a status code from 400 to 499. They are no errors.
    #[serde(skip_serializing_if = "is_zero")]
    pub rejected: u64,
    /// Those whose result is not known.
    #[serde(skip_serializing_if = "is_zero")]
    pub unknown: u64,
    /// Those with a duration. For connections, that is the time to connect.
    #[serde(skip_serializing_if = "is_zero")]
    pub timed: u64,
    /// Sum of these durations.
    #[serde(skip_serializing_if = "is_zero")]
    pub seconds: f64,
    /// For turns: their durations.
    #[serde(skip_serializing_if = "is_zero")]
    pub durations: Durations,
    /// For turns: those of connections that multiplex or push.
    #[serde(skip_serializing_if = "is_zero")]
    pub irregular: u64,
    /// For connections: bytes of the client.
    #[serde(skip_serializing_if = "is_zero")]
    pub sent_bytes: u64,
    /// For connections: bytes of the server.
    #[serde(skip_serializing_if = "is_zero")]
    pub received_bytes: u64,
    /// For connections: about the number of segments.
    #[serde(skip_serializing_if = "is_zero")]
    pub segments: u64,
    /// For connections: segments that were sent again.
    #[serde(skip_serializing_if = "is_zero")]
    pub retransmitted: u64,
    /// Calls or turns that waited for their response.
    #[serde(skip_serializing_if = "is_zero")]
    pub waiting: u64,
    /// How long the oldest of them had waited.
    #[serde(skip_serializing_if = "is_zero")]
    pub waited_seconds: f64,
}

impl Figures {
    /// The [`Figures::last_error`] of a call or turn that got no response.
    pub const CLOSED: &str = "closed";

    /// The sums that are whole numbers, in a fixed order.
    pub const fn counters(&mut self) -> [&mut u64; 11] {
        [
            &mut self.count,
            &mut self.errors,
            &mut self.unanswered,
            &mut self.unknown,
            &mut self.timed,
            &mut self.irregular,
            &mut self.sent_bytes,
            &mut self.received_bytes,
            &mut self.segments,
            &mut self.retransmitted,
            &mut self.rejected,
        ]
    }

    /// Adds the figures of another subject in the same time.
    pub fn add(&mut self, other: &Self) {
        let mut other = other.clone();
        for (sum, part) in self.counters().into_iter().zip(other.counters()) {
            *sum = sum.saturating_add(*part);
        }
        self.seconds += other.seconds;
        for (micros, count) in other.durations.0 {
            let sum = self.durations.0.entry(micros).or_default();
            *sum = sum.saturating_add(count);
        }
        if !other.last_error.is_empty() {
            self.last_error = other.last_error;
        }
        self.waiting = self.waiting.saturating_add(other.waiting);
        self.waited_seconds = self.waited_seconds.max(other.waited_seconds);
    }

    /// Adds the figures of the same subject in a later time. Of the two moments, the one with the longer wait stays.
    pub fn append(&mut self, later: &Self) {
        let waiting = if later.waited_seconds >= self.waited_seconds { later.waiting } else { self.waiting };
        self.add(later);
        self.waiting = waiting;
    }

    /// What has happened since these sums were `before`. All of it, if the sums have begun again from zero.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let (mut new, mut before) = (self.clone(), before.clone());
        if new.counters().into_iter().zip(before.counters()).any(|(now, before)| now < before) {
            return new;
        }
        new.counters().into_iter().zip(before.counters()).for_each(|(now, before)| *now -= *before);
        new.seconds = (new.seconds - before.seconds).max(0.0);
        new.durations.0.retain(|micros, count| {
            *count = count.saturating_sub(before.durations.0.get(micros).copied().unwrap_or_default());
            *count > 0
        });
        if new.errors == 0 {
            new.last_error.clear();
        }
        new
    }

    /// The usual duration in seconds: the median of turns, and otherwise the mean. `None` if nothing has a duration, or most turns
    /// give no valid one.
    #[must_use]
    pub fn latency(&self) -> Option<f64> {
        let is_valid = self.timed > 0 && self.irregular <= self.timed;
        is_valid.then(|| self.durations.quantile(0.5).unwrap_or(self.seconds / self.timed as f64))
    }
}

impl HttpReport {
    fn figures(&self, measure: Measure, protocol: &str, name: String) -> (Subject, Figures) {
        let Self {
            requests: count,
            errors,
            unanswered,
            rejected,
            unknown,
            waiting,
            waited_seconds,
            timed,
            seconds,
            port,
            ..
        } = *self;
        let (client, server, last_error) =
            (self.client.clone(), self.server.clone(), self.last_error.clone());
        (
            Subject { measure, client, server, service: None, port, protocol: protocol.to_owned(), name },
            Figures {
                count,
                errors,
                unanswered,
                last_error,
                rejected,
                unknown,
                timed,
                seconds,
                waiting,
                waited_seconds,
                ..Figures::default()
            },
        )
    }
}

impl DnsReport {
    fn figures(&self) -> (Subject, Figures) {
        let mut figures = Figures { seconds: self.seconds, ..Figures::default() };
        for (code, &count) in &self.responses {
            figures.timed = figures.timed.saturating_add(count);
            if code != Self::SEARCH {
                let errors = if code == "NOERROR" { 0 } else { count };
                figures.add(&Figures { count, errors, ..Figures::default() });
            }
        }
        (Subject { measure: Measure::Lookups, client: self.client.clone(), ..Subject::default() }, figures)
    }
}

impl TrafficReport {
    /// All sums. Each has a number that tells it from others with the same addresses, port, protocol and name.
    pub fn figures(&self) -> impl Iterator<Item = (u32, Subject, Figures)> {
        let edges = self.edges.iter().map(|edge| {
            let subject = Subject {
                measure: Measure::Connections,
                client: edge.client.clone(),
                server: edge.server.clone(),
                service: edge.service.clone(),
                port: edge.port,
                protocol: edge.protocol.clone(),
                name: String::new(),
            };
            let figures = Figures {
                count: edge.opened.saturating_add(edge.failed),
                errors: edge.failed,
                timed: edge.opened,
                seconds: edge.connect_seconds,
                sent_bytes: edge.sent_bytes,
                received_bytes: edge.received_bytes,
                segments: edge.segments,
                retransmitted: edge.retransmitted,
                ..Figures::default()
            };
            (edge.service_id, subject, figures)
        });
        let http = self.http.iter().map(|sums| sums.figures(Measure::Calls, CallReport::HTTP, String::new()));
        let calls =
            self.calls.iter().map(|one| one.sums.figures(Measure::Calls, &one.protocol, String::new()));
        let operations = self
            .operations
            .iter()
            .map(|one| one.sums.figures(Measure::Operations, &one.protocol, one.operation.clone()));
        let turns = self.turns.iter().map(|one| {
            let measure = if one.at_client { Measure::ClientTurns } else { Measure::ServerTurns };
            let (subject, figures) = one.sums.figures(measure, "", String::new());
            (subject, Figures { irregular: one.irregular, durations: one.durations.clone(), ..figures })
        });
        let routes = self.routes.iter().map(|one| {
            one.http.figures(
                Measure::Routed,
                CallReport::HTTP,
                format!("{}/{}/{}", one.kind, one.namespace, one.name),
            )
        });
        let others = http.chain(calls).chain(operations).chain(turns).chain(routes);
        let throttled = self.throttled.iter().map(|one| {
            let subject =
                Subject { measure: Measure::Throttling, server: one.pod.clone(), ..Subject::default() };
            (one.cgroup, subject, Figures { count: one.periods, ..Figures::default() })
        });
        edges.chain(throttled).chain(
            others
                .chain(self.dns.iter().map(DnsReport::figures))
                .map(|(subject, figures)| (0, subject, figures)),
        )
    }
}

/// Response of `/skep/flows` for a [`crate::HistoryQuery`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FlowHistory {
    /// In no order. One of the kind `omitted` has the number of those that were not kept.
    pub events: Vec<FlowEvent>,
    /// The end of the period, if the query has one. Agents before version 0.5 ignore that, and answer for the present.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<u32>,
    /// How far back the node can tell.
    pub kept_seconds: u64,
    /// With the parameter `step=SECONDS`: the figures of the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
}

/// The figures of one node over time. Times are seconds before the end of the period, so that for the present the clocks of nodes do not
/// matter.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Timeline {
    /// Name of the node.
    pub node: String,
    /// The end of the period by the node's clock, which the events have, as an RFC 3339 timestamp.
    pub at: String,
    /// What the intervals have figures of, with the names of that time.
    pub subjects: Vec<Subject>,
    /// The oldest one first. The first and the last one may reach beyond the period. Where the node cannot tell, there is none.
    pub intervals: Vec<Interval>,
    /// The pods of the node whose requests and turns are counted now; for a past period, those that have figures of them.
    pub counted: Vec<Peer>,
}

/// The figures of one node in some time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Interval {
    /// The age of its beginning in seconds.
    pub from: f64,
    /// The age of its end.
    pub until: f64,
    /// Each with an index of [`Timeline::subjects`]. Subjects without any activity are left out.
    pub figures: Vec<(usize, Figures)>,
    /// Number of active subjects that are missing for lack of memory.
    #[serde(skip_serializing_if = "is_zero")]
    pub omitted: u64,
    /// The seconds of it in which the agent did not run.
    #[serde(skip_serializing_if = "is_zero")]
    pub missing: f64,
}

impl Interval {
    /// The seconds in which the node has counted.
    #[must_use]
    pub fn known(&self) -> f64 {
        (self.from - self.until - self.missing).max(0.0)
    }
}

impl Timeline {
    /// How far back the figures reach without a gap of more than `tolerated` seconds.
    #[must_use]
    pub fn unbroken(&self, tolerated: f64) -> f64 {
        let mut reached = 0.0;
        for interval in self.intervals.iter().rev() {
            if interval.until - reached + interval.missing > tolerated {
                break;
            }
            reached = interval.from;
        }
        reached
    }

    /// The seconds after the beginning of the first interval, within this age, in which the agent did not run. The time since the last
    /// reading does not count.
    #[must_use]
    pub fn interruptions(&self, age: f64) -> f64 {
        const LAST_READING: f64 = 5.0;
        let end = self.intervals.last().map(|last| if last.until <= LAST_READING { last.until } else { 0.0 });
        let starts = self.intervals.iter().skip(1).map(|next| next.from).chain(end);
        let ends = self.intervals.iter().zip(starts).filter(|(_, next)| *next < age);
        ends.map(|(one, next)| {
            (one.until.min(age) - next).max(0.0) + if one.until < age { one.missing } else { 0.0 }
        })
        .sum()
    }

    /// All figures, the oldest ones first.
    pub fn samples(&self) -> impl Iterator<Item = (&Interval, &Subject, &Figures)> {
        self.intervals.iter().flat_map(move |interval| {
            let figures = interval.figures.iter();
            figures.filter_map(move |(index, figures)| Some((interval, self.subjects.get(*index)?, figures)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TurnReport;

    fn turns(durations: &[(u32, u64)]) -> Figures {
        let timed = durations.iter().map(|(_, count)| count).sum();
        Figures { count: timed, timed, durations: durations.to_vec().into(), ..Figures::default() }
    }

    #[test]
    fn latency_of_turns_is_their_median_unless_most_are_irregular() {
        let figures = turns(&[(100, 8), (400_000, 12), (9_000_000, 8)]);
        assert_eq!(figures.latency(), Some(0.4));
        assert_eq!(Figures { irregular: 29, ..figures }.latency(), None);
        assert_eq!(Figures { timed: 4, seconds: 2.0, ..Figures::default() }.latency(), Some(0.5));
        assert_eq!(Figures { count: 4, ..Figures::default() }.latency(), None);
    }

    #[test]
    fn difference_is_everything_after_the_sums_have_begun_again() {
        let (before, now) = (turns(&[(100, 8), (200, 1)]), turns(&[(100, 8), (200, 3)]));
        assert_eq!(now.since(&before), turns(&[(200, 2)]));
        assert_eq!(before.since(&now), before);
    }

    #[test]
    fn waiting_calls_add_up_over_subjects_but_not_over_time() {
        let waits = |waiting, waited_seconds| Figures { waiting, waited_seconds, ..Figures::default() };
        let (mut of_subjects, mut of_times) = (waits(3, 9.0), waits(3, 9.0));
        of_subjects.add(&waits(2, 1.0));
        of_times.append(&waits(2, 1.0));
        assert_eq!((of_subjects, of_times), (waits(5, 9.0), waits(3, 9.0)));
    }

    #[test]
    fn attempts_with_the_search_list_are_no_lookups() {
        let responses = [("NOERROR", 5), (DnsReport::SEARCH, 30), ("NXDOMAIN", 2), ("SERVFAIL", 1)];
        let responses = responses.into_iter().map(|(code, count)| (code.to_owned(), count)).collect();
        let (_, figures) = DnsReport { responses, ..DnsReport::default() }.figures();
        assert_eq!((figures.count, figures.errors), (8, 3));
    }

    #[test]
    fn turns_and_measures_of_newer_agents_pass_through_json() {
        let turns = TurnReport { durations: vec![(5, 2)].into(), ..TurnReport::default() };
        assert_eq!(
            serde_json::from_value::<TurnReport>(serde_json::to_value(&turns).unwrap()).unwrap(),
            turns
        );
        assert_eq!(serde_json::from_str::<Measure>("\"future\"").unwrap(), Measure::Other);
    }
}
