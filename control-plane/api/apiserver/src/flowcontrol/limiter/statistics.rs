//! What the metrics say about the requests of a FlowSchema.

use skep_metrics::Histogram;
use std::collections::BTreeMap;
use std::time::Duration;

static SECONDS: [f64; 13] = [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
static LENGTHS: [f64; 8] = [0.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0];
static SEATS: [f64; 8] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 100.0];

/// Histograms by the value of their label.
pub(super) type Histograms = BTreeMap<&'static str, Histogram>;

/// Counters and histograms of a FlowSchema at a priority level.
#[derive(Debug, Default)]
pub(super) struct Statistics {
    /// Whether the schema exists.
    pub(super) is_configured: bool,
    /// Number of requests that wait or have seats.
    pub(super) requests: u32,
    /// Number of rejected requests by reason.
    pub(super) rejected: BTreeMap<&'static str, u64>,
    /// Number of requests that got their seats.
    pub(super) dispatched: u64,
    /// Waiting times by whether the request was handled.
    pub(super) waited: Histograms,
    /// Durations by `regular` and `watch`, of which only the start counts.
    pub(super) executed: Histograms,
    /// Lengths of the queues with each new request.
    pub(super) lengths: Option<Histogram>,
    /// Seats of the requests.
    pub(super) seats: Option<Histogram>,
}

fn observe_duration(histograms: &mut Histograms, label: &'static str, duration: Duration) {
    let histogram = histograms.entry(label).or_insert_with(|| Histogram::new(&SECONDS));
    histogram.observe(duration.as_secs_f64());
}

impl Statistics {
    /// Counts a rejected request.
    pub(super) fn reject(&mut self, reason: &'static str, waited: Duration) {
        *self.rejected.entry(reason).or_default() += 1;
        self.observe_wait(false, waited);
    }

    pub(super) fn observe_wait(&mut self, is_handled: bool, waited: Duration) {
        observe_duration(&mut self.waited, if is_handled { "true" } else { "false" }, waited);
    }

    pub(super) fn observe_execution(&mut self, is_watch: bool, took: Duration) {
        observe_duration(&mut self.executed, if is_watch { "watch" } else { "regular" }, took);
    }

    pub(super) fn observe_length(&mut self, length: usize) {
        self.lengths.get_or_insert_with(|| Histogram::new(&LENGTHS)).observe(length as f64);
    }

    pub(super) fn observe_seats(&mut self, seats: u32) {
        self.seats.get_or_insert_with(|| Histogram::new(&SEATS)).observe(seats.into());
    }
}
