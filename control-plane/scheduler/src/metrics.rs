//! Metrics under kube-scheduler's names.

use crate::Scheduler;
use parking_lot::Mutex;
use skep_metrics::{Durations, Exposition, Kind, Numbers};
use std::sync::Weak;
use tokio::time::Instant;

static ATTEMPTS: Numbers<2> = Numbers::counter(
    "scheduler_schedule_attempts_total",
    ["profile", "result"],
    "Attempts to schedule a pod.",
);
static ATTEMPT: Durations<2> = Durations::new(
    "scheduler_scheduling_attempt_duration_seconds",
    ["profile", "result"],
    "Time of an attempt, with the binding.",
);
pub(crate) static ALGORITHM: Durations<0> =
    Durations::new("scheduler_scheduling_algorithm_duration_seconds", [], "Time to choose a node.");
static WHOLE: Durations<1> = Durations::new(
    "scheduler_pod_scheduling_sli_duration_seconds",
    ["attempts"],
    "Time from the arrival of a pod until it is bound.",
);

/// The scheduler of this term, if this server leads.
pub(crate) static RUNNING: Mutex<Weak<Scheduler>> = Mutex::new(Weak::new());

/// Counts an attempt by its result: `scheduled`, `unschedulable` or `error`.
pub(crate) fn attempted(profile: &str, result: &str, began: Instant) {
    ATTEMPTS.add([profile, result], 1);
    ATTEMPT.observe([profile, result], began.elapsed());
}

/// Counts a pod that was bound, by its arrival in the queue and its number of attempts.
pub(crate) fn bound((arrival, attempts): (Instant, u32)) {
    WHOLE.observe([&if attempts < 15 { attempts.to_string() } else { "15+".to_owned() }], arrival.elapsed());
}

/// Appends the metrics of the scheduler.
pub fn expose(out: &mut Exposition) {
    ATTEMPTS.expose(out);
    ATTEMPT.expose(out);
    ALGORITHM.expose(out);
    WHOLE.expose(out);
    let running = RUNNING.lock().upgrade();
    let pending = running.map_or([0; 3], |scheduler| scheduler.state.lock().queue.lengths());
    let mut family = out.family("scheduler_pending_pods", Kind::Gauge, "Pods that wait for a node.");
    for (queue, count) in ["active", "backoff", "unschedulable"].into_iter().zip(pending) {
        family.sample(&[("queue", queue)], count);
    }
}
