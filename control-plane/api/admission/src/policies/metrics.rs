//! Metrics of policies, with upstream's names.

use super::configuration::Configurations;
use crate::webhooks::configuration::Step;
use parking_lot::Mutex;
use skep_metrics::{Exposition, Histogram, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Upper bounds of the histogram buckets, in seconds.
static BUCKETS: [f64; 5] = [0.000_000_5, 0.001, 0.01, 0.1, 1.0];
/// Maximum number of time series of each kind of policy. Further policies share the name `other`.
const MAX_SERIES: usize = 2000;

/// Policy, binding, type of error, and for validating policies the action.
type Labels = (String, String, &'static str, &'static str);

/// The expressions of one kind of policy: their number is that of the observed durations.
#[derive(Default)]
struct Evaluations(Mutex<BTreeMap<Labels, (u64, Histogram)>>);

impl Evaluations {
    fn observe(
        &self,
        (policy, binding): (&str, &str),
        error_type: &'static str,
        action: &'static str,
        took: Duration,
    ) {
        let mut all = self.0.lock();
        let mut labels = (policy.to_owned(), binding.to_owned(), error_type, action);
        if all.len() >= MAX_SERIES && !all.contains_key(&labels) {
            (labels.0, labels.1) = ("other".to_owned(), "other".to_owned());
        }
        let (count, durations) = all.entry(labels).or_insert_with(|| (0, Histogram::new(&BUCKETS)));
        *count += 1;
        durations.observe(took.as_secs_f64());
    }

    fn expose(&self, out: &mut Exposition, kind: &str, what: &str) {
        let all = self.0.lock();
        let pairs = |labels: &Labels| -> Vec<(&'static str, String)> {
            let mut pairs = Vec::new();
            if !labels.3.is_empty() {
                pairs.push(("enforcement_action", labels.3.to_owned()));
            }
            pairs.push(("error_type", labels.2.to_owned()));
            pairs.push(("policy", labels.0.clone()));
            pairs.push(("policy_binding", labels.1.clone()));
            pairs
        };
        let name = format!("apiserver_{kind}_admission_policy_check_duration_seconds");
        let mut family =
            out.family(&name, Kind::Histogram, &format!("Time of evaluating {what}, in seconds."));
        for (labels, (_, durations)) in all.iter() {
            let pairs = pairs(labels);
            family.observations(&borrowed(&pairs), durations);
        }
        let name = format!("apiserver_{kind}_admission_policy_check_total");
        let mut family = out.family(&name, Kind::Counter, &format!("Number of evaluated {what}."));
        for (labels, (count, _)) in all.iter() {
            let pairs = pairs(labels);
            family.sample(&borrowed(&pairs), count);
        }
    }
}

fn borrowed<'a>(pairs: &'a [(&'static str, String)]) -> Vec<(&'a str, &'a str)> {
    pairs.iter().map(|(label, text)| (*label, text.as_str())).collect()
}

/// The metrics of all policies.
#[derive(Default)]
pub(super) struct Metrics {
    validating: Evaluations,
    mutating: Evaluations,
}

impl Metrics {
    /// Counts a validation that had an effect: `allow`, `deny`, `warn` or `audit`. `names` are those of policy and binding.
    pub(super) fn validated(
        &self,
        names: (&str, &str),
        error_type: &'static str,
        action: &'static str,
        took: Duration,
    ) {
        self.validating.observe(names, error_type, action, took);
    }

    /// Counts a mutation. `names` are those of policy and binding.
    pub(super) fn mutated(&self, names: (&str, &str), error_type: &'static str, took: Duration) {
        self.mutating.observe(names, error_type, "", took);
    }

    /// Drops the series of policies and bindings that are not active any more.
    pub(super) fn retain(&self, all: &Configurations) {
        for (step, evaluations) in [(Step::Validating, &self.validating), (Step::Mutating, &self.mutating)] {
            let active = all.active(step);
            let names: BTreeSet<(&str, &str)> = active
                .iter()
                .flat_map(|active| {
                    active.bindings.iter().map(|binding| (&*active.policy.name, &*binding.name))
                })
                .collect();
            evaluations.0.lock().retain(|(policy, binding, ..), _| names.contains(&(&**policy, &**binding)));
        }
    }

    /// Appends all metrics.
    pub(super) fn expose(&self, out: &mut Exposition) {
        self.validating.expose(out, "validating", "validations");
        self.mutating.expose(out, "mutating", "mutations");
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
    fn evaluations_are_counted_by_policy_and_effect() {
        let metrics = Metrics::default();
        metrics.validated(("p", "b"), "invalid_error", "deny", Duration::from_millis(5));
        metrics.validated(("p", "b"), "invalid_error", "deny", Duration::from_millis(5));
        metrics.mutated(("m", "b"), "no_error", Duration::ZERO);
        let text = text(&metrics);
        let labels =
            "enforcement_action=\"deny\",error_type=\"invalid_error\",policy=\"p\",policy_binding=\"b\"";
        for line in [
            format!("apiserver_validating_admission_policy_check_total{{{labels}}} 2"),
            format!("apiserver_validating_admission_policy_check_duration_seconds_bucket{{{labels},le=\"0.01\"}} 2"),
            "apiserver_mutating_admission_policy_check_total{error_type=\"no_error\",policy=\"m\",policy_binding=\"b\"} 1"
                .to_owned(),
        ] {
            assert!(text.contains(&format!("{line}\n")), "{line}\n{text}");
        }
    }

    #[test]
    fn number_of_time_series_is_bounded() {
        let metrics = Metrics::default();
        let observe = |name: usize| metrics.mutated((&*name.to_string(), "b"), "no_error", Duration::ZERO);
        (0..=MAX_SERIES).for_each(observe);
        let lines = text(&metrics).lines().count();
        (0..2 * MAX_SERIES).for_each(observe);
        assert_eq!(text(&metrics).lines().count(), lines);
    }
}
