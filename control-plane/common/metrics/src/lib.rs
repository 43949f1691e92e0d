//! Collects the metrics of a program when they are asked for. The crate `prometheus` has their model and their text format.

mod process;
mod series;

pub use process::{ProcessUsage, process};
pub use series::{Durations, Numbers, SECONDS};

pub use prometheus::proto;

use proto::{Bucket, Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType, Summary};

/// The media type of the format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only increases.
    Counter,
    /// Goes up and down.
    Gauge,
    /// Distribution of observations over buckets.
    Histogram,
    /// Sum and number of observations.
    Summary,
}

/// A distribution of observations over buckets.
#[derive(Clone, Debug)]
pub struct Histogram {
    /// Upper bounds of the buckets except the last one, which has none.
    bounds: &'static [f64],
    /// Cumulative counts, one for each bound.
    counts: Vec<u64>,
    count: u64,
    sum: f64,
}

impl Histogram {
    /// An empty histogram with these upper bounds.
    pub fn new(bounds: &'static [f64]) -> Self {
        Histogram { bounds, counts: vec![0; bounds.len()], count: 0, sum: 0.0 }
    }

    /// Adds an observation.
    pub fn observe(&mut self, value: f64) {
        self.count += 1;
        self.sum += value;
        for (count, bound) in self.counts.iter_mut().zip(self.bounds) {
            *count += u64::from(value <= *bound);
        }
    }
}

/// Metrics with their present values.
#[derive(Debug, Default)]
pub struct Exposition(Vec<MetricFamily>);

impl Exposition {
    /// Starts a metric family. One without samples is left out.
    pub fn family(&mut self, name: &str, kind: Kind, help: &str) -> Family<'_> {
        let family = self.0.push_mut(MetricFamily::default());
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(match kind {
            Kind::Counter => MetricType::COUNTER,
            Kind::Gauge => MetricType::GAUGE,
            Kind::Histogram => MetricType::HISTOGRAM,
            Kind::Summary => MetricType::SUMMARY,
        });
        Family(family)
    }

    /// These metrics, followed by others.
    #[must_use]
    pub fn and(mut self, others: Exposition) -> Self {
        self.0.extend(others.0);
        self
    }

    /// The families that have samples.
    pub fn into_families(mut self) -> Vec<MetricFamily> {
        self.0.retain(|family| !family.get_metric().is_empty());
        self.0
    }

    /// The text format.
    pub fn into_text(self) -> String {
        // It fails only for a family without a name or without samples.
        let text = prometheus::TextEncoder.encode_to_string(&self.into_families()).unwrap_or_default();
        // The library spells infinity as Rust does, not as the format does.
        text.replace(" inf\n", " +Inf\n")
    }
}

/// The value of a sample.
pub trait Number: Copy {
    /// The value as Prometheus stores it.
    fn to_f64(self) -> f64;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Number for $type {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}

numbers!(u8, u32, u64, usize, i32, i64, f64);

impl<T: Number> Number for &T {
    fn to_f64(self) -> f64 {
        (*self).to_f64()
    }
}

/// A metric family.
#[derive(Debug)]
pub struct Family<'a>(&'a mut MetricFamily);

impl Family<'_> {
    /// Adds a sample of a counter or gauge.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Number) -> &mut Self {
        self.number(labels, value.to_f64());
        self
    }

    /// Adds a sample with the time of its measurement, in milliseconds since the epoch.
    pub fn sample_at(&mut self, labels: &[(&str, &str)], value: impl Number, at: i64) -> &mut Self {
        self.number(labels, value.to_f64()).set_timestamp_ms(at);
        self
    }

    /// Adds a histogram. `buckets` are upper bounds with cumulative counts, without the last one, which is `count`.
    pub fn histogram(
        &mut self,
        labels: &[(&str, &str)],
        buckets: impl IntoIterator<Item = (f64, u64)>,
        (sum, count): (f64, u64),
    ) -> &mut Self {
        let bucket = |(bound, count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(count);
            bucket
        };
        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets.into_iter().map(bucket).collect());
        histogram.set_sample_sum(sum);
        histogram.set_sample_count(count);
        self.series(labels).set_histogram(histogram);
        self
    }

    /// Adds a summary without quantiles.
    pub fn summary(&mut self, labels: &[(&str, &str)], (sum, count): (f64, u64)) -> &mut Self {
        let mut summary = Summary::default();
        summary.set_sample_sum(sum);
        summary.set_sample_count(count);
        self.series(labels).set_summary(summary);
        self
    }

    /// Adds the samples of a [`Histogram`].
    pub fn observations(&mut self, labels: &[(&str, &str)], observed: &Histogram) -> &mut Self {
        let buckets = observed.bounds.iter().copied().zip(observed.counts.iter().copied());
        self.histogram(labels, buckets, (observed.sum, observed.count))
    }

    /// The family's kind decides which of the two values counts.
    fn number(&mut self, labels: &[(&str, &str)], value: f64) -> &mut Metric {
        let (mut counter, mut gauge, series) = (Counter::default(), Gauge::default(), self.series(labels));
        counter.set_value(value);
        gauge.set_value(value);
        series.set_counter(counter);
        series.set_gauge(gauge);
        series
    }

    fn series(&mut self, labels: &[(&str, &str)]) -> &mut Metric {
        let pair = |&(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_owned());
            pair.set_value(value.to_owned());
            pair
        };
        self.0.mut_metric().push_mut(Metric::from_label(labels.iter().map(pair).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_and_histograms_are_written_with_escaped_labels() {
        let mut metrics = Exposition::default();
        metrics.family("up", Kind::Gauge, "Whether it runs.").sample(&[], 1).sample_at(
            &[("a", "b")],
            0.5,
            1700,
        );
        metrics
            .family("reads_total", Kind::Counter, "Reads.")
            .sample(&[("path", "a\"b\\c\nd"), ("x", "")], 2);
        metrics.family("unused", Kind::Gauge, "Nothing.");
        let buckets = [(0.5, 1), (2.0, 3)];
        metrics.family("seconds", Kind::Histogram, "Time.").histogram(&[("verb", "GET")], buckets, (7.25, 4));
        let mut observed = Histogram::new(&[1.0]);
        [0.5, 1.5].into_iter().for_each(|value| observed.observe(value));
        metrics.family("sizes", Kind::Histogram, "Sizes.").observations(&[], &observed);
        metrics.family("waits", Kind::Summary, "Waits.").summary(&[("verb", "GET")], (0.5, 2));
        let expected = r#"# HELP up Whether it runs.
# TYPE up gauge
up 1
up{a="b"} 0.5 1700
# HELP reads_total Reads.
# TYPE reads_total counter
reads_total{path="a\"b\\c\nd",x=""} 2
# HELP seconds Time.
# TYPE seconds histogram
seconds_bucket{verb="GET",le="0.5"} 1
seconds_bucket{verb="GET",le="2"} 3
seconds_bucket{verb="GET",le="+Inf"} 4
seconds_sum{verb="GET"} 7.25
seconds_count{verb="GET"} 4
# HELP sizes Sizes.
# TYPE sizes histogram
sizes_bucket{le="1"} 1
sizes_bucket{le="+Inf"} 2
sizes_sum 2
sizes_count 2
# HELP waits Waits.
# TYPE waits summary
waits_sum{verb="GET"} 0.5
waits_count{verb="GET"} 2
"#;
        assert_eq!(metrics.into_text(), expected);
    }
}
