//! Metrics of the audit log, and messages about events that are lost.

use super::policy::Level;
use skep_metrics::{Exposition, Kind};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A part of the audit log that can lose events.
#[derive(Debug)]
pub(super) struct Plugin {
    /// The label `plugin`.
    name: &'static str,
    /// Number of lost events.
    errors: AtomicU64,
    /// Whether the last event was lost.
    failing: AtomicBool,
}

impl Plugin {
    fn new(name: &'static str) -> Self {
        Plugin { name, errors: AtomicU64::new(0), failing: AtomicBool::new(false) }
    }

    /// Counts lost events. Only the first of a series is logged.
    pub(super) fn failed(&self, events: usize, error: &dyn Display) {
        self.errors.fetch_add(events as u64, Ordering::Relaxed);
        if !self.failing.swap(true, Ordering::Relaxed) {
            tracing::error!(
                plugin = self.name, %error,
                "audit events are being lost; apiserver_audit_error_total counts them, and the end of this state is logged"
            );
        }
    }

    /// Notes that an event was taken.
    pub(super) fn succeeded(&self) {
        if self.failing.load(Ordering::Relaxed) && self.failing.swap(false, Ordering::Relaxed) {
            let lost = self.lost();
            tracing::warn!(plugin = self.name, lost, "audit events are recorded again");
        }
    }

    /// Number of events lost since the start.
    pub(super) fn lost(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }
}

/// The counters that `/metrics` serves.
#[derive(Debug)]
pub(super) struct Counters {
    /// Events of all stages.
    pub(super) events: AtomicU64,
    /// Requests that failed because their event could not be written.
    pub(super) rejected: AtomicU64,
    /// Requests by level.
    levels: [AtomicU64; Level::ALL.len()],
    pub(super) log: Plugin,
    pub(super) webhook: Plugin,
    pub(super) buffer: Plugin,
    pub(super) truncate: Plugin,
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            events: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            levels: Default::default(),
            log: Plugin::new("log"),
            webhook: Plugin::new("webhook"),
            buffer: Plugin::new("buffered"),
            truncate: Plugin::new("truncate"),
        }
    }
}

impl Counters {
    /// Counts a request to which the policy assigned this level.
    pub(super) fn observe(&self, level: Level) {
        self.levels[level as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Appends the metrics.
    pub(super) fn expose(&self, out: &mut Exposition) {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        out.family("apiserver_audit_event_total", Kind::Counter, "Audit events of all stages.")
            .sample(&[], read(&self.events));
        let mut errors = out.family("apiserver_audit_error_total", Kind::Counter, "Lost audit events.");
        for plugin in [&self.buffer, &self.log, &self.truncate, &self.webhook] {
            errors.sample(&[("plugin", plugin.name)], plugin.lost());
        }
        let help = "Requests that failed because their audit event could not be written.";
        out.family("apiserver_audit_requests_rejected_total", Kind::Counter, help)
            .sample(&[], read(&self.rejected));
        let help = "Requests by the level that the audit policy assigns to them.";
        let mut levels = out.family("apiserver_audit_level_total", Kind::Counter, help);
        for (level, count) in Level::ALL.iter().zip(&self.levels) {
            levels.sample(&[("level", level.as_str())], read(count));
        }
    }
}
