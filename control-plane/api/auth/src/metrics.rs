//! Counts and durations of calls to webhooks and issuers, and digests as labels.

use parking_lot::Mutex;
use skep_metrics::{Exposition, Histogram, Kind};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

/// Upper bounds of the histogram buckets, in seconds.
static BUCKETS: [f64; 12] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Calls by the values of their labels. The values must come from the configuration or from a fixed set.
#[derive(Debug)]
pub(crate) struct Calls {
    labels: &'static [&'static str],
    series: Mutex<BTreeMap<Vec<String>, (u64, Histogram)>>,
}

impl Calls {
    /// No calls, with these labels.
    pub(crate) fn new(labels: &'static [&'static str]) -> Self {
        Calls { labels, series: Mutex::default() }
    }

    /// Counts a call.
    pub(crate) fn observe(&self, values: &[&str], took: Duration) {
        let key = values.iter().map(|value| (*value).to_owned()).collect();
        let mut series = self.series.lock();
        let (count, durations) = series.entry(key).or_insert_with(|| (0, Histogram::new(&BUCKETS)));
        *count += 1;
        durations.observe(took.as_secs_f64());
    }

    fn pairs<'a>(&self, values: &'a [String]) -> Vec<(&'static str, &'a str)> {
        self.labels.iter().copied().zip(values.iter().map(String::as_str)).collect()
    }

    /// Appends the number of calls.
    pub(crate) fn expose_counts(&self, out: &mut Exposition, name: &str, help: &str) {
        let mut family = out.family(name, Kind::Counter, help);
        for (values, (count, _)) in &*self.series.lock() {
            family.sample(&self.pairs(values), count);
        }
    }

    /// Appends the durations of calls.
    pub(crate) fn expose_durations(&self, out: &mut Exposition, name: &str, help: &str) {
        let mut family = out.family(name, Kind::Histogram, help);
        for (values, (_, durations)) in &*self.series.lock() {
            family.observations(&self.pairs(values), durations);
        }
    }
}

/// The SHA-256 digest of a text.
pub(crate) fn digest(text: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, text).as_ref());
    out
}

/// A digest as a label, in upstream's form; empty for an empty text.
pub fn digest_label(text: &[u8]) -> String {
    if text.is_empty() {
        return String::new();
    }
    digest(text).iter().fold("sha256:".to_owned(), |mut label, byte| {
        let _ = write!(label, "{byte:02x}");
        label
    })
}

/// The label `apiserver_id_hash` of this server.
pub(crate) fn server_label() -> String {
    digest_label(b"skep-server")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_by_label() {
        let calls = Calls::new(&["name", "result"]);
        for result in ["success", "success", "timeout"] {
            calls.observe(&["a", result], Duration::from_millis(20));
        }
        let mut out = Exposition::default();
        calls.expose_counts(&mut out, "calls_total", "Calls.");
        calls.expose_durations(&mut out, "seconds", "Time.");
        let text = out.into_text();
        assert!(text.contains("calls_total{name=\"a\",result=\"success\"} 2\n"), "{text}");
        assert!(text.contains("seconds_bucket{name=\"a\",result=\"timeout\",le=\"0.025\"} 1\n"), "{text}");
    }

    #[test]
    fn digests_have_upstreams_form() {
        let label = digest_label(b"abc");
        assert!(label.starts_with("sha256:ba7816bf") && label.len() == 71, "{label}");
        assert_eq!(digest_label(b""), "");
    }
}
