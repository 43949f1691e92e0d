//! Metrics of calls to webhooks, with upstream's names.

use super::configuration::Step;
use parking_lot::Mutex;
use skep_metrics::{Exposition, Histogram, Kind};
use skep_registry::hooks::Operation;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Upper bounds of the histogram buckets, in seconds.
static BUCKETS: [f64; 8] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
/// Maximum number of webhooks with time series of their own. Further ones share the name `other`.
const MAX_NAMES: usize = 500;
/// Larger status codes are counted as this one.
const MAX_CODE: u16 = 600;

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The request was allowed.
    Allowed,
    /// The webhook denied the request with this code.
    Denied(u16),
    /// The call failed with this code, and the request was rejected.
    Failed(u16),
    /// The call failed with this code, and the request was allowed all the same.
    Ignored(u16),
    /// The server could not use the answer, and rejected the request.
    InternalError,
}

impl Outcome {
    fn code(self) -> u16 {
        match self {
            Outcome::Allowed => 200,
            Outcome::Denied(code) | Outcome::Failed(code) | Outcome::Ignored(code) => code.min(MAX_CODE),
            Outcome::InternalError => 0,
        }
    }

    /// The label `error_type` of a rejection.
    fn rejection(self) -> Option<&'static str> {
        match self {
            Outcome::Allowed | Outcome::Ignored(_) => None,
            Outcome::Denied(_) => Some("no_error"),
            Outcome::Failed(_) => Some("calling_webhook_error"),
            Outcome::InternalError => Some("apiserver_internal_error"),
        }
    }
}

/// Labels of a call: name, type and operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Labels(String, &'static str, &'static str);

impl Labels {
    fn pairs<'a>(&'a self, more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        let own = [("name", self.0.as_str()), ("operation", self.2), ("type", self.1)];
        let mut pairs = [&own[..], more].concat();
        pairs.sort_unstable();
        pairs
    }
}

#[derive(Default)]
struct Inner {
    names: BTreeSet<String>,
    /// By labels and whether the request was rejected.
    durations: BTreeMap<(Labels, bool), Histogram>,
    /// By labels, code and whether the request was rejected.
    requests: BTreeMap<(Labels, u16, bool), u64>,
    /// By labels, error type and code.
    rejections: BTreeMap<(Labels, &'static str, u16), u64>,
    /// By name and type.
    ignored: BTreeMap<(String, &'static str), u64>,
}

impl Inner {
    /// The label for a webhook's name.
    fn name(&mut self, name: &str) -> String {
        if !self.names.contains(name) {
            if self.names.len() >= MAX_NAMES {
                return "other".to_owned();
            }
            self.names.insert(name.to_owned());
        }
        name.to_owned()
    }
}

/// The metrics of all webhooks.
#[derive(Default)]
pub(crate) struct Metrics {
    inner: Mutex<Inner>,
}

fn step_label(step: Step) -> &'static str {
    match step {
        Step::Mutating => "admit",
        Step::Validating => "validating",
    }
}

impl Metrics {
    /// Counts a call.
    pub(crate) fn observe(
        &self,
        webhook: &str,
        step: Step,
        operation: Operation,
        outcome: Outcome,
        took: Duration,
    ) {
        let mut inner = self.inner.lock();
        let name = inner.name(webhook);
        if matches!(outcome, Outcome::Ignored(_)) {
            *inner.ignored.entry((name.clone(), step_label(step))).or_default() += 1;
        }
        let labels = Labels(name, step_label(step), operation.as_str());
        let (code, rejection) = (outcome.code(), outcome.rejection());
        if let Some(error_type) = rejection {
            *inner.rejections.entry((labels.clone(), error_type, code)).or_default() += 1;
        }
        let rejected = rejection.is_some();
        *inner.requests.entry((labels.clone(), code, rejected)).or_default() += 1;
        let durations = inner.durations.entry((labels, rejected));
        durations.or_insert_with(|| Histogram::new(&BUCKETS)).observe(took.as_secs_f64());
    }

    /// Drops the series of all webhooks except these.
    pub(crate) fn retain(&self, webhooks: &BTreeSet<&str>) {
        let Inner { names, durations, requests, rejections, ignored } = &mut *self.inner.lock();
        names.retain(|name| webhooks.contains(name.as_str()));
        durations.retain(|(labels, _), _| names.contains(&labels.0));
        requests.retain(|(labels, ..), _| names.contains(&labels.0));
        rejections.retain(|(labels, ..), _| names.contains(&labels.0));
        ignored.retain(|(name, _), _| names.contains(name));
    }

    /// Appends all metrics.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        let inner = self.inner.lock();
        let rejected_label = |rejected: bool| if rejected { "true" } else { "false" };
        let mut family = out.family(
            "apiserver_admission_webhook_admission_duration_seconds",
            Kind::Histogram,
            "Time of calls to admission webhooks, in seconds.",
        );
        for ((labels, rejected), durations) in &inner.durations {
            family.observations(&labels.pairs(&[("rejected", rejected_label(*rejected))]), durations);
        }
        let mut family = out.family(
            "apiserver_admission_webhook_request_total",
            Kind::Counter,
            "Calls to admission webhooks.",
        );
        for ((labels, code, rejected), count) in &inner.requests {
            let code = code.to_string();
            let more = [("code", code.as_str()), ("rejected", rejected_label(*rejected))];
            family.sample(&labels.pairs(&more), count);
        }
        let mut family = out.family(
            "apiserver_admission_webhook_rejection_count",
            Kind::Counter,
            "Requests rejected because of an admission webhook.",
        );
        for ((labels, error_type, code), count) in &inner.rejections {
            let code = code.to_string();
            let more = [("error_type", *error_type), ("rejection_code", code.as_str())];
            family.sample(&labels.pairs(&more), count);
        }
        let mut family = out.family(
            "apiserver_admission_webhook_fail_open_count",
            Kind::Counter,
            "Requests allowed although the call to an admission webhook failed.",
        );
        for ((name, step), count) in &inner.ignored {
            family.sample(&[("name", name.as_str()), ("type", *step)], count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(metrics: &Metrics) -> String {
        let mut out = Exposition::default();
        metrics.expose(&mut out);
        out.into_text()
    }

    #[test]
    fn the_series_of_a_webhook_go_with_it() {
        let metrics = Metrics::default();
        for name in ["kept", "gone"] {
            for outcome in [Outcome::Denied(403), Outcome::Ignored(500)] {
                metrics.observe(name, Step::Mutating, Operation::Create, outcome, Duration::ZERO);
            }
        }
        let kept = text(&metrics).matches("kept").count();
        metrics.retain(&BTreeSet::from(["kept"]));
        assert_eq!(["kept", "gone"].map(|name| text(&metrics).matches(name).count()), [kept, 0]);
    }

    #[test]
    fn calls_are_counted_by_webhook_and_outcome() {
        let metrics = Metrics::default();
        let observe = |outcome| {
            metrics.observe("w", Step::Mutating, Operation::Create, outcome, Duration::from_millis(50));
        };
        for outcome in [Outcome::Allowed, Outcome::Denied(999), Outcome::Failed(503), Outcome::Ignored(503)] {
            observe(outcome);
        }
        let text = text(&metrics);
        for line in [
            "duration_seconds_bucket{name=\"w\",operation=\"CREATE\",rejected=\"false\",type=\"admit\",le=\"0.1\"} 2",
            "request_total{code=\"200\",name=\"w\",operation=\"CREATE\",rejected=\"false\",type=\"admit\"} 1",
            "request_total{code=\"503\",name=\"w\",operation=\"CREATE\",rejected=\"false\",type=\"admit\"} 1",
            "rejection_count{error_type=\"no_error\",name=\"w\",operation=\"CREATE\",rejection_code=\"600\",type=\"admit\"} 1",
            "rejection_count{error_type=\"calling_webhook_error\",name=\"w\",operation=\"CREATE\",rejection_code=\"503\",type=\"admit\"} 1",
            "fail_open_count{name=\"w\",type=\"admit\"} 1",
        ] {
            assert!(text.contains(&format!("{line}\n")), "{line}\n{text}");
        }
    }

    #[test]
    fn number_of_time_series_is_bounded() {
        let metrics = Metrics::default();
        let observe = |name: usize| {
            let name = format!("w{name}");
            metrics.observe(&name, Step::Validating, Operation::Delete, Outcome::Allowed, Duration::ZERO);
        };
        (0..=MAX_NAMES).for_each(observe);
        let lines = text(&metrics).lines().count();
        (0..2 * MAX_NAMES).for_each(observe);
        assert_eq!(text(&metrics).lines().count(), lines);
    }
}
