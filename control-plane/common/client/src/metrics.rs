//! Metrics of all clients and work queues of this process, under client-go's names.

use skep_metrics::{Durations, Exposition, Numbers};
use std::time::Duration;

static REQUESTS: Numbers<3> =
    Numbers::counter("rest_client_requests_total", ["code", "host", "method"], "Requests to API servers.");
static LATENCIES: Durations<2> = Durations::new(
    "rest_client_request_duration_seconds",
    ["host", "verb"],
    "Time until an API server answered.",
);

pub(crate) static DEPTH: Numbers<1> =
    Numbers::gauge("workqueue_depth", ["name"], "Keys that wait for a worker.");
pub(crate) static ADDS: Numbers<1> =
    Numbers::counter("workqueue_adds_total", ["name"], "Keys that were queued.");
pub(crate) static RETRIES: Numbers<1> =
    Numbers::counter("workqueue_retries_total", ["name"], "Keys whose work failed.");
pub(crate) static WAITS: Durations<1> =
    Durations::new("workqueue_queue_duration_seconds", ["name"], "Time that keys waited for a worker.");
pub(crate) static WORK: Durations<1> =
    Durations::new("workqueue_work_duration_seconds", ["name"], "Time of the work on a key.");

/// Counts a request, with the status code of its response if there was one.
pub fn count_request(host: &str, method: &str, code: Option<http::StatusCode>, took: Duration) {
    REQUESTS.add([code.as_ref().map_or("<error>", http::StatusCode::as_str), host, method], 1);
    LATENCIES.observe([host, method], took);
}

/// Appends all of them.
pub fn expose(out: &mut Exposition) {
    REQUESTS.expose(out);
    LATENCIES.expose(out);
    [&DEPTH, &ADDS, &RETRIES].into_iter().for_each(|numbers| numbers.expose(out));
    [&WAITS, &WORK].into_iter().for_each(|durations| durations.expose(out));
}
