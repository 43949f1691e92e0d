//! Metrics that keep their own values, by labels. They can be statics of the code that they measure.
//!
//! The values of labels must come from the configuration or from a fixed set, unless their owner removes series that are gone.

use crate::{Exposition, Histogram, Kind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Upper bounds in seconds for what takes between a millisecond and some minutes.
pub const SECONDS: &[f64] =
    &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 600.0];

/// A metric family with `N` labels.
#[derive(Debug)]
struct Series<T, const N: usize> {
    name: &'static str,
    help: &'static str,
    labels: [&'static str; N],
    /// Sorted by the values of the labels.
    all: Mutex<Vec<([String; N], T)>>,
}

impl<T, const N: usize> Series<T, N> {
    const fn new(name: &'static str, labels: [&'static str; N], help: &'static str) -> Self {
        Series { name, help, labels, all: Mutex::new(Vec::new()) }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<([String; N], T)>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes a series. Allocates only for a new one.
    fn change(&self, values: [&str; N], new: impl FnOnce() -> T, change: impl FnOnce(&mut T)) {
        let mut all = self.lock();
        let found = all.binary_search_by(|(known, _)| known.each_ref().map(String::as_str).cmp(&values));
        let at = found.unwrap_or_else(|at| {
            all.insert(at, (values.map(str::to_owned), new()));
            at
        });
        change(&mut all[at].1);
    }

    fn pairs<'a>(&self, values: &'a [String; N]) -> [(&'static str, &'a str); N] {
        std::array::from_fn(|at| (self.labels[at], values[at].as_str()))
    }
}

/// Counters or gauges.
#[derive(Debug)]
pub struct Numbers<const N: usize>(Series<i64, N>, Kind);

impl<const N: usize> Numbers<N> {
    /// Numbers that only grow.
    pub const fn counter(name: &'static str, labels: [&'static str; N], help: &'static str) -> Self {
        Numbers(Series::new(name, labels, help), Kind::Counter)
    }

    /// Numbers that go up and down.
    pub const fn gauge(name: &'static str, labels: [&'static str; N], help: &'static str) -> Self {
        Numbers(Series::new(name, labels, help), Kind::Gauge)
    }

    /// Adds to a series. Adding 0 makes it visible, so that its first increase counts in a rate.
    pub fn add(&self, values: [&str; N], amount: i64) {
        self.0.change(values, || 0, |number| *number += amount);
    }

    /// Removes the series for whose values `keep` is false.
    pub fn retain(&self, keep: impl Fn(&[String; N]) -> bool) {
        self.0.lock().retain(|(values, _)| keep(values));
    }

    /// Appends all series.
    pub fn expose(&self, out: &mut Exposition) {
        let mut family = out.family(self.0.name, self.1, self.0.help);
        for (values, number) in self.0.lock().iter() {
            family.sample(&self.0.pairs(values), number);
        }
    }
}

/// Histograms of durations.
#[derive(Debug)]
pub struct Durations<const N: usize>(Series<Histogram, N>, &'static [f64]);

impl<const N: usize> Durations<N> {
    /// Histograms with the bounds [`SECONDS`].
    pub const fn new(name: &'static str, labels: [&'static str; N], help: &'static str) -> Self {
        Self::with_bounds(name, labels, help, SECONDS)
    }

    /// Histograms with these upper bounds in seconds.
    pub const fn with_bounds(
        name: &'static str,
        labels: [&'static str; N],
        help: &'static str,
        bounds: &'static [f64],
    ) -> Self {
        Durations(Series::new(name, labels, help), bounds)
    }

    /// Adds an observation.
    pub fn observe(&self, values: [&str; N], took: Duration) {
        self.0.change(values, || Histogram::new(self.1), |histogram| histogram.observe(took.as_secs_f64()));
    }

    /// Appends all series.
    pub fn expose(&self, out: &mut Exposition) {
        let mut family = out.family(self.0.name, Kind::Histogram, self.0.help);
        for (values, histogram) in self.0.lock().iter() {
            family.observations(&self.0.pairs(values), histogram);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_kept_apart_and_sorted() {
        let (calls, mut out) = (Numbers::counter("calls_total", ["a", "b"], "Calls."), Exposition::default());
        for (values, amount) in [(["y", "1"], 1), (["x", "2"], 0), (["y", "0"], 5), (["y", "1"], 2)] {
            calls.add(values, amount);
        }
        calls.expose(&mut out);
        let waits = Durations::with_bounds("waits", [], "Waits.", &[1.0]);
        waits.observe([], Duration::from_millis(1500));
        waits.expose(&mut out);
        let text = out.into_text();
        assert_eq!(
            text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(),
            [
                r#"calls_total{a="x",b="2"} 0"#,
                r#"calls_total{a="y",b="0"} 5"#,
                r#"calls_total{a="y",b="1"} 3"#,
                r#"waits_bucket{le="1"} 0"#,
                r#"waits_bucket{le="+Inf"} 1"#,
                "waits_sum 1.5",
                "waits_count 1",
            ]
        );
    }
}
