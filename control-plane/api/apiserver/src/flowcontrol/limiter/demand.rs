//! How many seats a priority level could use, observed over time.

use std::time::Duration;

/// How much of the smoothed demand is kept at each adjustment: a peak is halved within five minutes.
const SMOOTHING: f64 = 0.977;

/// The demand since the last adjustment, and the statistics of the time before.
#[derive(Debug, Default)]
pub(super) struct Demand {
    seats: u32,
    since: Duration,
    /// Sums over time: 1, the seats, and their square.
    time: f64,
    sum: f64,
    squares: f64,
    highest: u32,
    pub(super) statistics: Statistics,
}

/// Statistics of the demand at the last adjustment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Statistics {
    pub(super) average: f64,
    pub(super) deviation: f64,
    pub(super) high_watermark: u32,
    /// Follows increases at once and decreases slowly.
    pub(super) smoothed: f64,
}

impl Demand {
    /// No demand so far.
    pub(super) fn new(now: Duration) -> Self {
        Demand { since: now, ..Demand::default() }
    }

    /// Records the current demand.
    pub(super) fn observe(&mut self, seats: u32, now: Duration) {
        let elapsed = now.saturating_sub(self.since);
        self.since += elapsed;
        let (elapsed, before) = (elapsed.as_secs_f64(), f64::from(self.seats));
        self.time += elapsed;
        self.sum += before * elapsed;
        self.squares += before * before * elapsed;
        self.seats = seats;
        self.highest = self.highest.max(seats);
    }

    /// Updates the statistics and begins the next period.
    pub(super) fn adjust(&mut self, now: Duration) {
        self.observe(self.seats, now);
        let statistics = &mut self.statistics;
        statistics.high_watermark = self.highest;
        if self.time > 0.0 {
            let average = self.sum / self.time;
            let deviation = (self.squares / self.time - average * average).max(0.0).sqrt();
            let envelope = average + deviation;
            let decayed = SMOOTHING * statistics.smoothed + (1.0 - SMOOTHING) * envelope;
            statistics.average = average;
            statistics.deviation = deviation;
            statistics.smoothed = envelope.max(decayed);
        }
        (self.time, self.sum, self.squares, self.highest) = (0.0, 0.0, 0.0, self.seats);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demand_rises_at_once_and_falls_slowly() {
        let at = Duration::from_secs;
        let mut demand = Demand::new(at(100));
        demand.observe(30, at(100));
        demand.observe(10, at(105));
        demand.adjust(at(110));
        let first = demand.statistics;
        assert_eq!(first, Statistics { average: 20.0, deviation: 10.0, high_watermark: 30, smoothed: 30.0 });
        demand.observe(0, at(110));
        demand.adjust(at(120));
        let second = demand.statistics;
        assert_eq!(
            (second.average, second.high_watermark),
            (0.0, 10),
            "the watermark starts with the old demand"
        );
        assert!((second.smoothed - 0.977 * 30.0).abs() < 1e-9);
        // No time has passed: only the watermark is new.
        demand.observe(7, at(120));
        demand.adjust(at(120));
        assert_eq!(demand.statistics, Statistics { high_watermark: 7, ..second });
    }
}
