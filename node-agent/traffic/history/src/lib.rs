//! A week of the node's traffic, for `/skep/flows?since=`.
//!
//! `latest` has the figures of the last minutes, and `events` the events of the present one. At the end of each minute, both become a row
//! in the `archive`. A response takes each time from one of them: `timeline` adds the figures up. Times are those of the node's clock.

mod archive;
mod events;
mod figures;
mod latest;
mod period;
mod record;
#[cfg(test)]
mod tests;
mod timeline;

pub use archive::DIRECTORY;

use anyhow::Context as _;
use archive::{Archive, Table};
use events::EventLog;
use jiff::Timestamp;
use latest::Latest;
use parking_lot::Mutex;
use period::{HOUR, MINUTE, Millis, Period, SECOND};
use record::Row;
use skep_reports::{
    Events, FlowEvent, FlowHistory, HistoryQuery, Measure, Peer, RefusalReport, Subject, Team, Timeline,
    TrafficReport, WEEK,
};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use timeline::Builder;

/// Minutes without traffic are written only when this many rows wait.
const IDLE_ROWS: usize = 10;
/// How long a response waits for a disk that hangs. Then it has only what is in memory.
const PATIENCE: Duration = Duration::from_secs(2);
/// Without a step, the events of a longer period are merged by the hour.
const BY_MINUTE: Millis = 6 * HOUR;

/// What a node keeps. Whoever holds `archive` may take the other locks, but not the other way round.
pub struct Past {
    latest: Mutex<Latest>,
    failures: Mutex<EventLog>,
    /// Successful connections.
    singles: Mutex<EventLog>,
    /// With whether a row that waits has any traffic.
    archive: Mutex<(Archive, bool)>,
}

impl std::fmt::Debug for Past {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Past")
    }
}

impl Past {
    /// Continues the history in an agent's data directory, which is not read yet.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        let [failures, singles] = [(); 2].map(|()| Mutex::new(EventLog::new(MINUTE)));
        Past {
            latest: Mutex::default(),
            failures,
            singles,
            archive: Mutex::new((Archive::new(data_dir), false)),
        }
    }

    /// Adds what is new in a report. `monotonic` is the time by a clock that does not jump.
    pub fn record(&self, report: &TrafficReport, now: Timestamp, monotonic: Duration) {
        let now = now.as_millisecond();
        self.latest.lock().record(report, now, monotonic.as_millis() as Millis);
        [&self.failures, &self.singles].iter().for_each(|log| log.lock().expire(now));
    }

    /// The time since the last report, or before it after a jump of the clock.
    pub fn age(&self, now: Timestamp) -> Option<Duration> {
        self.latest.lock().read.map(|read| Duration::from_millis(now.as_millisecond().abs_diff(read)))
    }

    /// Keeps an event.
    pub fn add(&self, event: &FlowEvent) {
        if event.is_success() { &self.singles } else { &self.failures }.lock().add(event);
    }

    /// Counts failures that were lost.
    pub fn omit(&self, events: u64, at: Timestamp) {
        self.failures.lock().omit(events, at);
    }

    /// What network policies have refused lately, the latest first.
    pub fn refusals(&self, now: Timestamp) -> Vec<RefusalReport> {
        self.failures.lock().refusals(now)
    }

    /// Writes the minutes that have ended, and if `is_last` the present one, too. Blocks.
    ///
    /// # Errors
    /// When the disk refuses. The next call tries again.
    pub fn save(&self, is_last: bool) -> anyhow::Result<()> {
        let (archive, has_traffic) = &mut *self.archive.lock();
        let minutes = self.latest.lock().take_minutes(is_last);
        for minute in minutes {
            let until = minute.span.until;
            let (failures, mut singles) = (self.failures.lock().take(until), self.singles.lock().take(until));
            // The figures tell how many there were.
            singles.retain(|event| event.omitted == 0);
            *has_traffic |= minute.len() > 0 || !failures.is_empty();
            archive.push(Table::Minutes, Row::new(until, Some(&minute), &failures));
            if !singles.is_empty() {
                archive.push(Table::Singles, Row::new(until, None, &singles));
            }
        }
        if *has_traffic || is_last || archive.waiting() >= IDLE_ROWS {
            let written = archive.write();
            let directory = archive.directory.display();
            written.with_context(|| {
                format!("cannot write the traffic history in {directory}; check its disk")
            })?;
            *has_traffic = false;
        }
        Ok(())
    }

    /// The answer to a query, without the node's name. Blocks.
    #[must_use]
    pub fn answer(&self, query: &HistoryQuery, team: Option<&Team>, now: Timestamp) -> FlowHistory {
        let end = query.until.map_or(now.as_millisecond(), |until| Millis::from(until) * SECOND);
        let times = end - Millis::from(query.since.min(WEEK)) * SECOND..end;
        let is_wanted = |subject: &Subject| {
            query.step.is_some()
                && (!query.only_connections || subject.measure == Measure::Connections)
                && team.is_none_or(|team| team.sees(subject))
                && query.filter.may_admit(subject)
        };
        let step = query.step.map(|step| Millis::from(step) * SECOND);
        let is_coarse = step.map_or(end - times.start > BY_MINUTE, |step| step >= HOUR);
        let mut figures = Builder::new(step.unwrap_or(HOUR), &is_wanted);
        let mut events = Collected { log: EventLog::for_response(), times: &times, query, team };

        let mut archive = self.archive.try_lock_for(PATIENCE);
        let in_memory = self.latest.lock().periods.first().map_or(Millis::MAX, |first| first.span.from);
        let is_needed = times.start < in_memory || query.events != Events::None;
        if let Some((archive, _)) = archive.as_deref_mut().filter(|_| is_needed) {
            let suffices = |hour: Range<Millis>| {
                is_coarse && hour.start >= times.start && hour.end <= end.min(in_memory)
            };
            // Events take as long to decode as figures, so another thread does that meanwhile.
            let read = std::thread::scope(|threads| {
                let (sender, rows) = std::sync::mpsc::sync_channel::<Row>(4);
                threads.spawn(|| rows.into_iter().for_each(|row| events.add_row(&row)));
                let pass = |row: &Row| {
                    drop(sender.send(Row {
                        until: row.until,
                        figures: Vec::new(),
                        events: row.events.clone(),
                    }))
                };
                archive.read(&times, suffices, &mut |row| {
                    let wanted = (row.until <= in_memory).then(|| row.figures()).flatten();
                    if let Some((span, samples)) = wanted.filter(|(span, _)| span.overlaps(&times)) {
                        figures.add(span, samples);
                    }
                    pass(row);
                })?;
                if query.events == Events::All {
                    archive.read_singles(&times, &mut |row| pass(row))
                } else {
                    Ok(())
                }
            });
            // The timeline shows the gap, and the next write reports the problem.
            read.unwrap_or_else(|error| tracing::debug!(%error, "cannot read the traffic history"));
        }
        let latest = self.latest.lock();
        for period in latest.periods.iter().filter(|Period { span, .. }| span.overlaps(&times)) {
            figures.add(period.span, period.samples());
        }
        let mut timeline = figures.finish(end);
        let known = latest.counted.iter().filter(|(_, since)| query.until.is_none() || **since < end);
        let pods = known.map(|(pod, _)| pod).chain(query.until.iter().flat_map(|_| counted(&timeline)));
        timeline.counted = BTreeSet::from_iter(pods).into_iter().cloned().collect();
        drop(latest);
        timeline.counted.retain(|pod| team.is_none_or(|team| team.has(pod)));
        timeline.at = format!("{:.6}", Timestamp::from_millisecond(end).unwrap_or(now));
        if query.events != Events::None {
            self.failures.lock().events().for_each(|event| events.add(event));
        }
        if query.events == Events::All {
            self.singles
                .lock()
                .events()
                .filter(|event| event.omitted == 0)
                .for_each(|event| events.add(event));
        }
        FlowHistory {
            events: events.log.into_events(),
            until: query.until,
            kept_seconds: timeline.intervals.first().map_or(0, |first| first.from as u64),
            timeline: query.step.map(|_| timeline),
        }
    }
}

/// The pods that have figures which only a counted pod can have.
fn counted(timeline: &Timeline) -> impl Iterator<Item = &Peer> {
    timeline.subjects.iter().filter_map(|subject| match subject.measure {
        Measure::Calls | Measure::ServerTurns => Some(&subject.server),
        Measure::ClientTurns => Some(&subject.client),
        _ => None,
    })
}

/// The events of a response.
struct Collected<'a> {
    log: EventLog,
    times: &'a Range<Millis>,
    query: &'a HistoryQuery,
    team: Option<&'a Team>,
}

impl Collected<'_> {
    fn add(&mut self, event: FlowEvent) {
        let time = |text: &str| text.parse().map(Timestamp::as_millisecond).unwrap_or_default();
        let is_in_time = time(event.until()) >= self.times.start
            && (self.query.until.is_none() || time(&event.at) < self.times.end);
        if is_in_time && (event.omitted > 0 || self.query.filter.may_admit(&event)) {
            let visible = match self.team {
                Some(team) => team.event(event),
                None => Some(event),
            };
            visible.iter().for_each(|event| self.log.add(event));
        }
    }

    fn add_row(&mut self, row: &Row) {
        if self.query.events != Events::None {
            // At least one is missing if they are damaged.
            let lost = || {
                vec![FlowEvent::omission(
                    Timestamp::from_millisecond(row.until - 1).unwrap_or_default().to_string(),
                    1,
                )]
            };
            row.events().unwrap_or_else(lost).into_iter().for_each(|event| self.add(event));
        }
    }
}
