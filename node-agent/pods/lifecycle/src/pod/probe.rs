//! Thresholds and timing of probes. Source: kubelet `prober/worker.go`.

use super::env::{Budget, TooLarge};
use super::observed::Outcome;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Probe};
use std::collections::BTreeMap;

/// Kind of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Decides whether the container receives traffic.
    Readiness,
    /// Decides whether the container is restarted.
    Liveness,
    /// Delays the other probes until it succeeds.
    Startup,
}

impl Kind {
    /// Name in events and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
            Self::Startup => "Startup",
        }
    }
}

/// The command of an exec probe. `$(NAME)` is expanded to literal values in the container's `env`; variables
/// with another source are empty.
pub fn command(words: &[String], c: &Container) -> Result<Vec<String>, TooLarge> {
    let variables = c.env.iter().flatten();
    let values: BTreeMap<String, String> =
        variables.map(|v| (v.name.clone(), v.value.clone().unwrap_or_default())).collect();
    Budget::of("the command").expand_all(words, &values)
}

/// Reason and message of the event about a result. A success has one only if it comes with a warning. `is_unknown`: the probe could
/// not run.
pub fn event(kind: Kind, result: Outcome, is_unknown: bool, text: &str) -> Option<(&'static str, String)> {
    let kind = kind.as_str();
    match result {
        _ if is_unknown => {
            Some(("Unhealthy", format!("{kind} probe errored and resulted in unknown state: {text}")))
        }
        Outcome::Failure => Some(("Unhealthy", format!("{kind} probe failed: {text}"))),
        Outcome::Success if text.is_empty() => None,
        Outcome::Success => Some(("ProbeWarning", format!("{kind} probe warning: {text}"))),
    }
}

/// Timing and thresholds of a probe, with the API's defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Delay after the container's start.
    pub initial_delay: SignedDuration,
    /// Interval between probes.
    pub period: SignedDuration,
    /// Timeout.
    pub timeout: SignedDuration,
    /// Consecutive successes after which the probe has succeeded.
    pub success: u32,
    /// Consecutive failures after which the probe has failed.
    pub failure: u32,
}

impl Timing {
    /// Reads the timing of a probe.
    pub fn of(p: &Probe) -> Self {
        let secs =
            |v: Option<i32>, d: i32| SignedDuration::from_secs(i64::from(v.filter(|v| *v > 0).unwrap_or(d)));
        let count =
            |v: Option<i32>, d: u32| v.and_then(|v| u32::try_from(v).ok()).filter(|v| *v > 0).unwrap_or(d);
        Self {
            initial_delay: secs(p.initial_delay_seconds, 0),
            period: secs(p.period_seconds, 10),
            timeout: secs(p.timeout_seconds, 1),
            success: count(p.success_threshold, 1),
            failure: count(p.failure_threshold, 3),
        }
    }

    /// Whether to ignore the result of a probe that began at this age of the container.
    ///
    /// The first probe runs as soon as the initial delay ends, but the kubelet's runs up to a period later. A failure in that period
    /// must therefore not count towards a restart.
    pub fn ignores(&self, kind: Kind, result: Outcome, age: SignedDuration) -> bool {
        kind != Kind::Readiness && result == Outcome::Failure && age < self.initial_delay + self.period
    }
}

/// Consecutive equal results of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counter {
    last: Option<Outcome>,
    /// Number of consecutive results that equal the last one.
    run: u32,
    /// Whether the probe never runs again for this container.
    held: bool,
}

/// Whether a probe is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Run it now.
    Now,
    /// Not yet.
    NotYet,
    /// Never again for this container.
    Never,
}

impl Counter {
    /// Whether to run the probe now. `started`: the startup probe has succeeded, or there is none.
    pub fn due(
        &self,
        kind: Kind,
        t: &Timing,
        started: bool,
        terminating: bool,
        container_started: Timestamp,
        now: Timestamp,
    ) -> Due {
        if self.held || (terminating && kind != Kind::Readiness) {
            return Due::Never;
        }
        if now.duration_since(container_started) < t.initial_delay {
            return Due::NotYet;
        }
        if started == (kind == Kind::Startup) {
            return Due::NotYet;
        }
        Due::Now
    }

    /// Counts a result; returns it if its threshold is reached.
    pub fn count(&mut self, kind: Kind, t: &Timing, result: Outcome) -> Option<Outcome> {
        if self.last == Some(result) {
            self.run = self.run.saturating_add(1);
        } else {
            self.last = Some(result);
            self.run = 1;
        }
        let needed = if result == Outcome::Success { t.success } else { t.failure };
        if self.run < needed {
            return None;
        }
        if kind == Kind::Startup || (kind == Kind::Liveness && result == Outcome::Failure) {
            self.held = true;
            self.run = 0;
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_variables_in_commands() {
        let container = serde_json::json!({"name": "c", "env": [
            {"name": "PGUSER", "value": "app"},
            {"name": "SECRET", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]});
        let container: Container = serde_json::from_value(container).unwrap();
        let words = ["pg_isready", "-U", "$(PGUSER)", "$(SECRET)", "$(OTHER)", "$$(PGUSER)", "$PGUSER"];
        let words: Vec<String> = words.into_iter().map(str::to_owned).collect();
        let expanded = ["pg_isready", "-U", "app", "", "$(OTHER)", "$(PGUSER)", "$PGUSER"];
        assert_eq!(command(&words, &container).unwrap(), expanded);
        let large = serde_json::json!({"name": "c", "env": [{"name": "A", "value": "a".repeat(1 << 20)}]});
        assert!(command(&vec!["$(A)".to_owned(); 9], &serde_json::from_value(large).unwrap()).is_err());
    }

    #[test]
    fn container_has_a_whole_period_for_each_allowed_failure() {
        for (delay, threshold) in [(0, 1), (0, 30), (15, 3)] {
            let probe = serde_json::json!({"initialDelaySeconds": delay, "failureThreshold": threshold});
            let t = Timing::of(&serde_json::from_value(probe).unwrap());
            let decided_at = |kind, result| {
                let mut counter = Counter::default();
                (delay..1000).step_by(10).find(|age| {
                    !t.ignores(kind, result, SignedDuration::from_secs(*age))
                        && counter.count(kind, &t, result).is_some()
                })
            };
            for kind in [Kind::Startup, Kind::Liveness] {
                assert_eq!(decided_at(kind, Outcome::Failure), Some(delay + threshold * 10));
                assert_eq!(decided_at(kind, Outcome::Success), Some(delay));
            }
            assert!(!t.ignores(Kind::Readiness, Outcome::Failure, t.initial_delay));
        }
    }

    #[test]
    fn successful_probe_has_an_event_only_with_a_warning() {
        let of = |result, is_unknown, text| event(Kind::Readiness, result, is_unknown, text);
        assert_eq!(of(Outcome::Success, false, ""), None);
        let warning = "Readiness probe warning: redirected".to_owned();
        assert_eq!(of(Outcome::Success, false, "redirected"), Some(("ProbeWarning", warning)));
        let failure = "Readiness probe failed: refused".to_owned();
        assert_eq!(of(Outcome::Failure, false, "refused"), Some(("Unhealthy", failure)));
        let unknown = "Readiness probe errored and resulted in unknown state: no runtime".to_owned();
        assert_eq!(of(Outcome::Failure, true, "no runtime"), Some(("Unhealthy", unknown)));
    }
}
