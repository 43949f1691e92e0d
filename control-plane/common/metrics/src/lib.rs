//! Writer for the Prometheus text format, version 0.0.4, shared by all programs.

mod process;
mod series;

pub use process::{ProcessUsage, process};
pub use series::{Durations, Numbers, SECONDS};

use std::fmt::{Display, Write};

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

/// Metrics in the text format.
#[derive(Debug, Default)]
pub struct Exposition(String);

impl Exposition {
    /// Starts a metric family; all of its samples must be added before the next one starts.
    pub fn family<'a>(&'a mut self, name: &'a str, kind: Kind, help: &str) -> Family<'a> {
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
            Kind::Summary => "summary",
        };
        let help = help.replace('\\', "\\\\").replace('\n', "\\n");
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        Family { name, text: &mut self.0 }
    }

    /// The text.
    pub fn into_text(self) -> String {
        self.0
    }
}

/// A metric family.
#[derive(Debug)]
pub struct Family<'a> {
    name: &'a str,
    text: &'a mut String,
}

impl Family<'_> {
    /// Adds a sample. Label values are escaped.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) -> &mut Self {
        self.write("", labels, None, value);
        self
    }

    /// Adds a sample with the time of its measurement, in milliseconds since the epoch.
    pub fn sample_at(&mut self, labels: &[(&str, &str)], value: impl Display, at: i64) -> &mut Self {
        self.write("", labels, None, format_args!("{value} {at}"));
        self
    }

    /// Adds a histogram. `buckets` are upper bounds with cumulative counts, without the last one, which is `count`.
    pub fn histogram(
        &mut self,
        labels: &[(&str, &str)],
        buckets: impl IntoIterator<Item = (f64, u64)>,
        (sum, count): (f64, u64),
    ) -> &mut Self {
        for (bound, count) in buckets {
            self.write("_bucket", labels, Some(&bound.to_string()), count);
        }
        self.write("_bucket", labels, Some("+Inf"), count);
        self.write("_sum", labels, None, sum);
        self.write("_count", labels, None, count);
        self
    }

    /// Adds a summary without quantiles.
    pub fn summary(&mut self, labels: &[(&str, &str)], (sum, count): (f64, u64)) -> &mut Self {
        self.write("_sum", labels, None, sum);
        self.write("_count", labels, None, count);
        self
    }

    /// Adds the samples of a [`Histogram`].
    pub fn observations(&mut self, labels: &[(&str, &str)], observed: &Histogram) -> &mut Self {
        let buckets = observed.bounds.iter().copied().zip(observed.counts.iter().copied());
        self.histogram(labels, buckets, (observed.sum, observed.count))
    }

    fn write(&mut self, suffix: &str, labels: &[(&str, &str)], bound: Option<&str>, value: impl Display) {
        self.text.push_str(self.name);
        self.text.push_str(suffix);
        let mut separator = '{';
        for (label, text) in labels.iter().copied().chain(bound.map(|bound| ("le", bound))) {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.text, "{separator}{label}=\"{text}\"");
            separator = ',';
        }
        let end = if separator == ',' { "}" } else { "" };
        let _ = writeln!(self.text, "{end} {value}");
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
