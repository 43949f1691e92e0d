//! The metrics, with upstream's names.

use super::statistics::Statistics;
use super::{Level, Limiter, Phase};
use skep_metrics::{Exposition, Histogram, Kind};
use std::collections::BTreeMap;

/// Name, help and value of a metric with one sample for each priority level or FlowSchema.
type Metric<T> = (&'static str, &'static str, fn(&T) -> f64);

const LEVELS: [Metric<Level>; 9] = [
    ("apiserver_flowcontrol_nominal_limit_seats", "Seats by the share of the priority level.", |level| {
        level.bounds.nominal.into()
    }),
    ("apiserver_flowcontrol_lower_limit_seats", "Seats that remain when others borrow.", |level| {
        level.bounds.lower.into()
    }),
    ("apiserver_flowcontrol_upper_limit_seats", "Seats with all that can be borrowed.", |level| {
        level.bounds.upper.into()
    }),
    ("apiserver_flowcontrol_current_limit_seats", "Current number of seats.", |level| level.limit.into()),
    (
        "apiserver_flowcontrol_demand_seats_high_watermark",
        "Maximum demand before the last adjustment.",
        |level| level.demand.statistics.high_watermark.into(),
    ),
    ("apiserver_flowcontrol_demand_seats_average", "Average demand before the last adjustment.", |level| {
        level.demand.statistics.average
    }),
    ("apiserver_flowcontrol_demand_seats_stdev", "Standard deviation of the demand.", |level| {
        level.demand.statistics.deviation
    }),
    ("apiserver_flowcontrol_demand_seats_smoothed", "Smoothed demand.", |level| {
        level.demand.statistics.smoothed
    }),
    ("apiserver_flowcontrol_target_seats", "Seats that the priority level would like to have.", |level| {
        level.target
    }),
];

/// The current requests of a FlowSchema at a priority level.
#[derive(Clone, Copy, Default)]
struct Current {
    queued: u32,
    queued_seats: u32,
    executing: u32,
    executing_seats: u32,
}

const FLOWS: [Metric<Current>; 4] = [
    ("apiserver_flowcontrol_current_inqueue_requests", "Waiting requests.", |now| now.queued.into()),
    ("apiserver_flowcontrol_current_inqueue_seats", "Seats of waiting requests.", |now| {
        now.queued_seats.into()
    }),
    ("apiserver_flowcontrol_current_executing_requests", "Requests that are being handled.", |now| {
        now.executing.into()
    }),
    ("apiserver_flowcontrol_current_executing_seats", "Occupied seats.", |now| now.executing_seats.into()),
];

/// Name, help, additional label, and histograms by the value of that label.
type Distribution = (&'static str, &'static str, &'static str, fn(&Statistics) -> Vec<(&str, &Histogram)>);

const DISTRIBUTIONS: [Distribution; 4] = [
    (
        "apiserver_flowcontrol_request_wait_duration_seconds",
        "Time that requests waited in queues.",
        "execute",
        |of| of.waited.iter().map(|(label, histogram)| (*label, histogram)).collect(),
    ),
    (
        "apiserver_flowcontrol_request_execution_seconds",
        "Time to handle requests, or to start watches.",
        "type",
        |of| of.executed.iter().map(|(label, histogram)| (*label, histogram)).collect(),
    ),
    (
        "apiserver_flowcontrol_request_queue_length_after_enqueue",
        "Length of the queue with each new request.",
        "",
        |of| of.lengths.iter().map(|histogram| ("", histogram)).collect(),
    ),
    ("apiserver_flowcontrol_work_estimated_seats", "Seats of each request.", "", |of| {
        of.seats.iter().map(|histogram| ("", histogram)).collect()
    }),
];

impl Limiter {
    /// Appends all metrics.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        for (name, help, value) in LEVELS {
            let mut family = out.family(name, Kind::Gauge, help);
            for level in self.levels.values() {
                family.sample(&[("priority_level", &*level.config.name)], value(level));
            }
        }
        let help = "Fraction of its target that each priority level gets within its bounds.";
        out.family("apiserver_flowcontrol_seat_fair_frac", Kind::Gauge, help).sample(&[], self.fair_fraction);
        let current = self.current();
        for (name, help, value) in FLOWS {
            let mut family = out.family(name, Kind::Gauge, help);
            for (labels, _) in self.flows() {
                let now = current.get(&(labels[0].1, labels[1].1)).copied().unwrap_or_default();
                family.sample(&labels, value(&now));
            }
        }
        let help = "Requests that got their seats.";
        let mut family = out.family("apiserver_flowcontrol_dispatched_requests_total", Kind::Counter, help);
        for (labels, statistics) in self.flows() {
            family.sample(&labels, statistics.dispatched);
        }
        let help = "Rejected requests.";
        let mut family = out.family("apiserver_flowcontrol_rejected_requests_total", Kind::Counter, help);
        for (labels, statistics) in self.flows() {
            for (reason, count) in &statistics.rejected {
                family.sample(&[labels[0], labels[1], ("reason", *reason)], count);
            }
        }
        for (name, help, label, histograms) in DISTRIBUTIONS {
            let mut family = out.family(name, Kind::Histogram, help);
            for (labels, statistics) in self.flows() {
                for (value, histogram) in histograms(statistics) {
                    let all = [labels[0], labels[1], (label, value)];
                    family.observations(if label.is_empty() { &labels[..] } else { &all[..] }, histogram);
                }
            }
        }
    }

    /// Labels and statistics of all FlowSchemas.
    fn flows(&self) -> impl Iterator<Item = ([(&str, &str); 2], &Statistics)> {
        self.levels.values().flat_map(|level| {
            level.statistics.iter().map(move |(schema, statistics)| {
                ([("flow_schema", &**schema), ("priority_level", &*level.config.name)], statistics)
            })
        })
    }

    /// The current requests by FlowSchema and priority level.
    fn current(&self) -> BTreeMap<(&str, &str), Current> {
        let mut all: BTreeMap<(&str, &str), Current> = BTreeMap::new();
        for request in self.requests.values() {
            let now = all.entry((&*request.schema, &*request.level)).or_default();
            if request.phase == Phase::Waiting {
                now.queued += 1;
                now.queued_seats += request.width.seats();
            } else {
                now.executing += u32::from(matches!(request.phase, Phase::Executing(_)));
                now.executing_seats += request.width.seats();
            }
        }
        all
    }
}
