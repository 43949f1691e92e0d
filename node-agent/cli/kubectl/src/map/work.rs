//! What a server does for its clients, from calls, turns and connections. All views decide here what is known and what is notable.
//! Pure: no clock or I/O.

use serde::Serialize;
use skep_diagnosis::suggests_loss;
use skep_reports::{Figures, Measure};
use std::collections::BTreeSet;

/// Rates below this one count as zero: an average never reaches it.
pub(super) const NONE: f64 = 0.005;

/// Rates are kept as sums over this number of seconds, so that they are whole numbers, also for a single call in a week.
const SCALE: f64 = 1e8;

/// A call is notable when it has waited for this number of seconds.
const LONG_WAIT: f64 = 1.0;

/// The clients' time is notable when it is at least twice the server's, and longer by this number of seconds.
const LONG_DELAY: f64 = 0.02;

/// The rate from which retransmissions can be notable. A busy machine causes a few without any loss.
const FEWEST_RETRANSMISSIONS: f64 = 0.3;

/// Figures per second, or per period. What waits is not a rate. The bytes of the client and of the server are apart, since they would not
/// fit as whole numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct Rates(Figures, [f64; 2]);

impl Rates {
    /// The rates of sums over a time.
    pub(super) fn of(sums: &Figures, seconds: f64) -> Self {
        let bytes = [sums.sent_bytes, sums.received_bytes].map(|bytes| bytes as f64 / seconds);
        Self(Self(sums.clone(), [0.0; 2]).times(SCALE / seconds).0, bytes)
    }

    /// These rates multiplied by a factor.
    pub(super) fn times(mut self, factor: f64) -> Self {
        let scale = |count: &mut u64| *count = (*count as f64 * factor).round() as u64;
        self.0.counters().into_iter().for_each(scale);
        self.0.durations.0.values_mut().for_each(scale);
        self.0.seconds *= factor;
        self.1 = self.1.map(|bytes| bytes * factor);
        self
    }

    /// Adds the rates of another subject.
    pub(super) fn add(&mut self, other: &Self) {
        self.0.add(&other.0);
        self.add_bytes(other);
    }

    /// Adds the part of a later time, as [`Figures::append`].
    pub(super) fn append(&mut self, later: &Self) {
        self.0.append(&later.0);
        self.add_bytes(later);
    }

    fn add_bytes(&mut self, other: &Self) {
        self.1 = [self.1[0] + other.1[0], self.1[1] + other.1[1]];
    }

    /// The same rates at a time at which nothing waits any more.
    pub(super) fn without_waiting(self) -> Self {
        Self(Figures { waiting: 0, waited_seconds: 0.0, ..self.0 }, self.1)
    }

    /// Nothing, if these are the remains of an average.
    pub(super) fn or_none(self) -> Self {
        let Figures { count, waiting, waited_seconds, .. } = self.0;
        if rate(count) < NONE {
            Self(Figures { waiting, waited_seconds, ..Figures::default() }, self.1)
        } else {
            self
        }
    }

    /// The mean of valid durations.
    fn mean(&self) -> Option<f64> {
        self.0.latency().map(|_| self.0.seconds / self.0.timed as f64)
    }
}

fn rate(sum: u64) -> f64 {
    sum as f64 / SCALE
}

/// The work of a server or of a part of it, such as that for one client.
#[derive(Clone, Debug, Default)]
pub(super) struct Work {
    protocols: BTreeSet<String>,
    calls: Rates,
    /// Of the connections whose calls are not counted.
    turns: Rates,
    /// Where both sides have measured: the rate of turns, and that of their seconds at the client and at the server.
    compared: [f64; 3],
}

impl Work {
    /// What the server's node or the gateway has measured.
    pub(super) fn at_server(measure: Measure, protocol: &str, rates: Rates) -> Self {
        match measure {
            Measure::Calls | Measure::Operations | Measure::Routed => {
                Self { protocols: [protocol.to_owned()].into(), calls: rates, ..Self::default() }
            }
            Measure::ServerTurns => Self { turns: rates, ..Self::default() },
            _ => Self::default(),
        }
    }

    /// What the turns at a client add to `served`, which the server's node has measured for that client. If that node counts, it knows
    /// better: a client cannot tell a slow call from one that is meant to block.
    pub(super) fn at_client(turns: Rates, served: Option<&Self>, is_counted: bool) -> Self {
        let Some(served) = served else {
            return if is_counted { Self::default() } else { Self { turns, ..Self::default() } };
        };
        let mut all = served.calls.clone();
        all.add(&served.turns);
        // The server's time leaves out blocking commands and streams, and the client's does not.
        let is_comparable = rate(all.0.timed.saturating_add(all.0.unanswered)) >= 0.99 * rate(all.0.count);
        let (count, times) = (rate(turns.0.timed), turns.mean().zip(all.mean()).filter(|_| is_comparable));
        let compared = times.map(|(client, server)| [count, count * client, count * server]);
        Self { compared: compared.unwrap_or_default(), ..Self::default() }
    }

    /// Adds other work of the same time.
    pub(super) fn add(&mut self, other: &Self) {
        self.protocols.extend(other.protocols.iter().cloned());
        self.calls.add(&other.calls);
        self.turns.add(&other.turns);
        self.compared.iter_mut().zip(other.compared).for_each(|(sum, part)| *sum += part);
    }

    /// The figures that views show.
    pub(super) fn summary(&self) -> Summary {
        let (calls, turns, [count, client, server]) = (&self.calls.0, &self.turns.0, self.compared);
        let waits = [calls, turns].into_iter().filter(|one| one.waited_seconds >= LONG_WAIT);
        let is_delayed = count > 0.0 && client >= 2.0 * server && client - server >= LONG_DELAY * count;
        Summary {
            protocols: self.protocols.clone(),
            // A response that is truncated fails later than its request is counted.
            requests: rate(calls.count.max(calls.errors)),
            errors: rate(calls.errors),
            unanswered: rate(calls.unanswered),
            unknown: rate(calls.unknown),
            // `unanswered` tells that code already.
            last_error: if calls.errors > 0 && calls.last_error != Figures::CLOSED {
                calls.last_error.clone()
            } else {
                String::new()
            },
            request_seconds: calls.latency(),
            turns: rate(turns.count),
            unanswered_turns: rate(turns.unanswered),
            turn_seconds: turns.latency(),
            waiting: waits.clone().fold(0, |sum, one| one.waiting.saturating_add(sum)),
            waited_seconds: waits.map(|one| one.waited_seconds).fold(0.0, f64::max),
            client_seconds: is_delayed.then(|| client / count),
        }
    }
}

/// The figures of [`Work`]. Rates are per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    /// The protocols of the requests, and `encrypted`.
    pub(super) protocols: BTreeSet<String>,
    /// Requests and calls that have ended, if the server's pods count them.
    pub(super) requests: f64,
    /// Those of them that have failed.
    pub(super) errors: f64,
    /// Those of the errors that got no response.
    pub(super) unanswered: f64,
    /// Requests whose result is not known.
    pub(super) unknown: f64,
    /// The code of a recent error.
    pub(super) last_error: String,
    /// Mean duration of a request.
    pub(super) request_seconds: Option<f64>,
    /// Turns of connections whose requests are not counted. The results of answered ones are not known.
    pub(super) turns: f64,
    /// Those of them that got no response.
    pub(super) unanswered_turns: f64,
    /// Median duration of a turn, if turns give a valid one.
    pub(super) turn_seconds: Option<f64>,
    /// Requests and turns that wait for a response, if one has done so for long.
    pub(super) waiting: u64,
    /// How long the oldest of them has waited.
    pub(super) waited_seconds: f64,
    /// Mean time for which clients wait, if that is much longer than the server needs.
    pub(super) client_seconds: Option<f64>,
}

impl Summary {
    /// Whether requests wait for long, or at least one in twenty fails.
    pub(super) fn is_failing(&self) -> bool {
        let failed = self.errors + self.unanswered_turns;
        self.waiting > 0 || (failed > 0.0 && failed >= 0.05 * (self.requests + self.turns))
    }
}

/// Figures of connections. Rates are per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Connections {
    /// Connections that were established.
    pub(super) opened: f64,
    /// Attempts that have failed.
    pub(super) failed: f64,
    /// Segments that were sent again.
    pub(super) retransmitted: f64,
    /// Their share of all segments, if it is notable.
    pub(super) retransmitted_share: Option<f64>,
}

impl Connections {
    /// The figures from the rates of [`Measure::Connections`].
    pub(super) fn of(Rates(rates, _): &Rates) -> Self {
        let (opened, failed) = (rate(rates.count.saturating_sub(rates.errors)), rate(rates.errors));
        Self::new(opened, failed, rate(rates.retransmitted), rate(rates.segments))
    }

    /// The figures from single rates.
    pub(super) fn new(opened: f64, failed: f64, retransmitted: f64, segments: f64) -> Self {
        let is_notable = segments > 0.0 && suggests_loss(retransmitted, segments, FEWEST_RETRANSMISSIONS);
        let retransmitted_share = is_notable.then(|| (retransmitted / segments).min(1.0));
        Self { opened, failed, retransmitted, retransmitted_share }
    }
}

/// The bytes per second of the clients and of the servers, from the rates of [`Measure::Connections`].
pub(super) fn bytes(Rates(_, [sent, received]): &Rates) -> (f64, f64) {
    (*sent, *received)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten of these in each second.
    fn lasting(seconds: f64) -> Figures {
        Figures { count: 10, timed: 10, seconds: 10.0 * seconds, ..Figures::default() }
    }

    fn both_sides(client: &Figures, server: &Figures) -> Summary {
        let mut work = Work::at_server(Measure::Calls, "redis", Rates::of(server, 1.0));
        work.add(&Work::at_client(Rates::of(client, 1.0), Some(&work), true));
        work.summary()
    }

    #[test]
    fn the_time_of_clients_is_told_only_where_it_is_much_longer_and_comparable() {
        let delayed = both_sides(&lasting(0.25), &lasting(0.003));
        assert_eq!((delayed.client_seconds, delayed.requests, delayed.turns), (Some(0.25), 10.0, 0.0));
        for (client, server) in [
            (lasting(0.005), lasting(0.001)),
            (lasting(0.7), lasting(0.6)),
            (Figures { irregular: 99, ..lasting(0.25) }, lasting(0.003)),
            (lasting(0.25), Figures { count: 13, ..lasting(0.003) }),
        ] {
            assert_eq!(both_sides(&client, &server).client_seconds, None, "{client:?} {server:?}");
        }
    }

    #[test]
    fn turns_of_clients_stand_in_for_a_server_that_counts_nothing() {
        let turns = Rates::of(&Figures { waiting: 3, waited_seconds: 9.0, ..lasting(0.5) }, 2.0);
        let outside = Work::at_client(turns.clone(), None, false).summary();
        assert_eq!((outside.turns, outside.turn_seconds, outside.waiting), (5.0, Some(0.5), 3));
        // These wait in blocking commands, or the server would report them.
        assert_eq!(Work::at_client(turns, None, true).summary(), Summary::default());
    }

    #[test]
    fn single_retransmissions_are_not_notable() {
        let share = |(again, segments)| Connections::new(0.0, 0.0, again, segments).retransmitted_share;
        assert_eq!(
            [(0.1, 1.0), (5.0, 1000.0), (5.0, 0.0), (5.0, 20.0)].map(share),
            [None, None, None, Some(0.25)]
        );
    }

    #[test]
    fn calls_in_progress_are_not_notable() {
        let busy = Figures { waiting: 3, waited_seconds: 0.01, ..lasting(0.01) };
        assert!(!both_sides(&busy, &busy).is_failing());
        assert!(both_sides(&busy, &Figures { waited_seconds: 2.0, ..busy.clone() }).is_failing());
    }
}
