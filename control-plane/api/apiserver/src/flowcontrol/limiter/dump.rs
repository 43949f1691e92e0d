//! The debug pages: tables with upstream's columns.

use super::{Limiter, Phase, Request, distinguish};
use jiff::Timestamp;
use std::time::Duration;

/// When the server started, to print times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(pub(crate) Timestamp);

/// The start of a waiting request.
const NEVER: &str = "0001-01-01T00:00:00Z";
/// Minimum width of a column.
const MIN_WIDTH: usize = 8;

const LEVELS: [&str; 10] = [
    "PriorityLevelName",
    "ActiveQueues",
    "IsIdle",
    "IsQuiescing",
    "WaitingRequests",
    "ExecutingRequests",
    "DispatchedRequests",
    "RejectedRequests",
    "TimedoutRequests",
    "CancelledRequests",
];
const QUEUES: [&str; 9] = [
    "PriorityLevelName",
    "Index",
    "PendingRequests",
    "ExecutingRequests",
    "SeatsInUse",
    "NextDispatchR",
    "InitialSeatsSum",
    "MaxSeatsSum",
    "TotalWorkSum",
];
const REQUESTS: [&str; 10] = [
    "PriorityLevelName",
    "FlowSchemaName",
    "QueueIndex",
    "RequestIndexInQueue",
    "FlowDistingsher", // upstream's spelling, which scripts expect
    "ArriveTime",
    "InitialSeats",
    "FinalSeats",
    "AdditionalLatency",
    "StartTime",
];
const DETAILS: [&str; 8] =
    ["UserName", "Verb", "APIPath", "Namespace", "Name", "APIVersion", "Resource", "SubResource"];

type Row = Vec<String>;

fn header(columns: &[&str]) -> Row {
    columns.iter().map(|column| (*column).to_owned()).collect()
}

/// Aligns the columns of rows, which are separated by commas.
fn table(rows: &[Row]) -> String {
    let with_commas = |row: &Row| {
        let Some((last, others)) = row.split_last() else { return Row::new() };
        let others = others.iter().map(|cell| format!("{:MIN_WIDTH$}", format!("{cell}, ")));
        others.chain([last.clone()]).collect()
    };
    skep_base::text::table(&rows.iter().map(with_commas).collect::<Vec<_>>(), 0)
}

/// Seat-seconds in upstream's format.
fn seat_seconds(work: i128) -> String {
    let (seconds, rest) = (work.div_euclid(1_000_000_000), work.rem_euclid(1_000_000_000));
    format!("{seconds}.{:08}ss", rest / 10)
}

fn instant(clock: Clock, at: Duration) -> String {
    clock.0.checked_add(at).map_or_else(|_| NEVER.to_owned(), |time| time.to_string())
}

impl Limiter {
    /// The table of priority levels.
    pub(crate) fn dump_levels(&self) -> String {
        let mut rows = vec![header(&LEVELS)];
        for level in self.levels.values() {
            let statistics = || level.statistics.values();
            let rejected = |reason: Option<&str>| -> u64 {
                let counts = statistics().flat_map(|one| &one.rejected);
                counts
                    .filter(|(label, _)| reason.is_none_or(|reason| reason == **label))
                    .map(|(_, n)| n)
                    .sum()
            };
            let queues = &level.queues;
            rows.push(vec![
                level.config.name.to_string(),
                queues.iter().filter(|queue| queue.length() > 0).count().to_string(),
                queues.is_idle().to_string(),
                level.is_deleted.to_string(),
                queues.waiting.to_string(),
                queues.executing.to_string(),
                statistics().map(|one| one.dispatched).sum::<u64>().to_string(),
                rejected(None).to_string(),
                rejected(Some("time-out")).to_string(),
                rejected(Some("cancelled")).to_string(),
            ]);
        }
        table(&rows)
    }

    /// The table of queues that are in use.
    pub(crate) fn dump_queues(&self) -> String {
        let mut rows = vec![header(&QUEUES)];
        for level in self.levels.values() {
            for queue in level.queues.iter() {
                rows.push(vec![
                    level.config.name.to_string(),
                    queue.index.to_string(),
                    queue.length().to_string(),
                    queue.executing.to_string(),
                    queue.seats.to_string(),
                    seat_seconds(queue.next),
                    queue.widths().map(|width| width.initial).sum::<u32>().to_string(),
                    queue.widths().map(|width| width.seats()).sum::<u32>().to_string(),
                    seat_seconds(queue.waiting_work),
                ]);
            }
        }
        table(&rows)
    }

    /// The table of requests, if required with what they ask for.
    pub(crate) fn dump_requests(&self, with_details: bool, clock: Clock) -> String {
        let mut columns = header(&REQUESTS);
        if with_details {
            columns.extend(header(&DETAILS));
        }
        let current = self.requests.iter().filter(|(_, request)| request.phase != Phase::Lingering);
        let mut current: Vec<(&u64, &Request)> = current.collect();
        current.sort_by(|(a, x), (b, y)| (&x.level, x.queue, a).cmp(&(&y.level, y.queue, b)));
        let mut rows = vec![columns];
        for (id, request) in current {
            let mut row = self.request_row(*id, request, clock);
            if with_details {
                let info = &request.info;
                let version = match info.group.as_str() {
                    "" => info.version.clone(),
                    group => format!("{group}/{}", info.version),
                };
                row.extend([request.user.to_string(), info.verb.clone(), info.path.clone()]);
                row.extend([info.namespace.clone(), info.name.clone(), version]);
                row.extend([info.resource.clone(), info.subresource.clone()]);
            }
            rows.push(row);
        }
        table(&rows)
    }

    fn request_row(&self, id: u64, request: &Request, clock: Clock) -> Row {
        let queue = request.queue.and_then(|index| self.levels.get(&request.level)?.queues.get(index));
        let number = |number: Option<usize>| number.map_or_else(|| "-1".to_owned(), |n| n.to_string());
        let width = request.width;
        let lingering =
            if width.lingering.is_zero() { "0s".to_owned() } else { format!("{:?}", width.lingering) };
        vec![
            request.level.to_string(),
            request.schema.to_string(),
            number(request.queue.map(|index| index as usize)),
            number(queue.and_then(|queue| queue.position(id))),
            distinguish(request.distinguisher, &request.user, &request.info).to_owned(),
            instant(clock, request.arrived),
            width.initial.to_string(),
            width.last.to_string(),
            lingering,
            match request.phase {
                Phase::Executing(since) => instant(clock, since),
                Phase::Waiting | Phase::Lingering => NEVER.to_owned(),
            },
        ]
    }
}
