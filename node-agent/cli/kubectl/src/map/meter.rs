//! Rates from sums that a node reports again and again. Pure: no clock or I/O.

use super::work::Rates;
use skep_reports::Figures;

/// Time over which rates are averaged, in seconds.
const AVERAGING: f64 = 10.0;

/// Number of sums, from the first on, that only fall when all begin again from zero. Others may also fall when an agent restarts, because
/// it forgets what it has measured itself.
const COUNTERS: usize = 3;

/// The part of a former average that is left after a time.
fn remainder(seconds: f64) -> f64 {
    (-seconds / AVERAGING).exp()
}

/// Sums that only grow until their source restarts, and their growth per second.
#[derive(Clone, Debug)]
pub(super) struct Meter<const N: usize> {
    sums: [f64; N],
    rates: [f64; N],
}

impl<const N: usize> Meter<N> {
    /// A meter that has seen no growth yet.
    pub(super) fn starting_at(sums: [f64; N]) -> Self {
        Meter { sums, rates: [0.0; N] }
    }

    /// A meter whose rates are the sums of a whole period.
    pub(super) fn of_period(sums: [f64; N]) -> Self {
        Meter { sums, rates: sums }
    }

    /// The latest sums.
    pub(super) fn sums(&self) -> &[f64; N] {
        &self.sums
    }

    /// The growth per second. It has to be divided by the [`Coverage`] of the same reports.
    pub(super) fn rates(&self) -> &[f64; N] {
        &self.rates
    }

    /// Forgets the growth until now, but not the sums.
    pub(super) fn reset_rates(&mut self) {
        self.rates = [0.0; N];
    }

    /// Takes the sums over that a node reports this many seconds after the last ones.
    pub(super) fn update(&mut self, sums: [f64; N], seconds: f64) {
        let has_restarted = sums.iter().zip(&self.sums).take(COUNTERS).any(|(new, old)| new < old);
        let left = remainder(seconds);
        for (index, sum) in sums.into_iter().enumerate() {
            let growth = if has_restarted { sum } else { (sum - self.sums[index]).max(0.0) };
            self.rates[index] = self.rates[index] * left + growth / seconds * (1.0 - left);
        }
        self.sums = sums;
    }
}

/// As [`Meter`], for the figures of calls or turns.
#[derive(Clone, Debug, Default)]
pub(super) struct CallMeter {
    sums: Figures,
    rates: Rates,
}

impl CallMeter {
    /// Adds sums of a whole period, as [`Meter::of_period`].
    pub(super) fn add_period(&mut self, sums: &Figures) {
        self.rates.add(&Rates::of(sums, 1.0));
    }

    /// Whether nothing has ended since its last sums.
    pub(super) fn is_at(&self, sums: &Figures) -> bool {
        self.sums.count == sums.count
    }

    /// The meter after a report, this many seconds after the node's last one. Its first one tells only what waits.
    pub(super) fn advanced(self, sums: Figures, seconds: Option<f64>) -> Self {
        let Some(seconds) = seconds else { return Self { rates: Rates::of(&sums, f64::INFINITY), sums } };
        let left = remainder(seconds);
        let mut rates = self.rates.without_waiting().times(left);
        rates.add(&Rates::of(&sums.since(&self.sums), seconds / (1.0 - left)));
        Self { sums, rates }
    }

    /// The growth per second, given the coverage of the same reports.
    pub(super) fn rates(&self, coverage: Coverage) -> Rates {
        self.rates.clone().times(coverage.correct(1.0)).or_none()
    }
}

/// The part of the averaging time for which there are reports: rates begin at zero and are too low at first.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Coverage(f64);

impl Coverage {
    /// That of rates which need no correction.
    pub(super) const WHOLE: Self = Self(1.0);

    /// Adds the time between two reports.
    pub(super) fn extend(&mut self, seconds: f64) {
        let left = remainder(seconds);
        self.0 = self.0 * left + 1.0 - left;
    }

    /// Whether there were two reports, so that rates are known.
    fn has_rates(self) -> bool {
        self.0 > 0.0
    }

    /// Corrects a rate.
    pub(super) fn correct(self, rate: f64) -> f64 {
        if self.has_rates() { rate / self.0 } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Corrected rate after reports every two seconds.
    fn rate(sums: &[f64]) -> f64 {
        let mut meter = Meter::starting_at([sums[0]]);
        let mut coverage = Coverage::default();
        for sum in &sums[1..] {
            meter.update([*sum], 2.0);
            coverage.extend(2.0);
        }
        coverage.correct(meter.rates()[0])
    }

    fn is_near(value: f64, expected: f64) -> bool {
        (value - expected).abs() < 1e-9
    }

    #[test]
    fn a_constant_rate_is_exact_from_the_second_report_on() {
        assert!(is_near(rate(&[1000.0]), 0.0));
        assert!(is_near(rate(&[1000.0, 1006.0]), 3.0));
        assert!(is_near(rate(&[1000.0, 1006.0, 1012.0, 1018.0]), 3.0));
    }

    #[test]
    fn sums_that_fall_count_from_zero() {
        assert!(is_near(rate(&[1000.0, 6.0]), 3.0));
        let mut meter = Meter::starting_at([1000.0, 10.0]);
        // The second sum has grown, but only since the restart.
        meter.update([4.0, 12.0], 2.0);
        assert!(is_near(meter.rates()[1] / meter.rates()[0], 3.0));
    }

    #[test]
    fn sums_that_a_restarted_agent_has_forgotten_do_not_change_the_other_rates() {
        let mut meter = Meter::starting_at([1000.0, 0.0, 1000.0, 50.0]);
        meter.update([1006.0, 0.0, 1000.0, 1.0], 2.0);
        let mut coverage = Coverage::default();
        coverage.extend(2.0);
        assert!(is_near(coverage.correct(meter.rates()[0]), 3.0));
        assert!(is_near(meter.rates()[3], 0.0));
    }

    #[test]
    fn rates_fall_when_nothing_happens() {
        let rates = [rate(&[0.0, 20.0]), rate(&[0.0, 20.0, 20.0]), rate(&[0.0, 20.0, 20.0, 20.0])];
        assert!(rates[0] > rates[1] && rates[1] > rates[2] && rates[2] > 0.0, "{rates:?}");
    }
}
