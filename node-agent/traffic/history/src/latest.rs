//! The figures of the last minutes, which are finer than those in the archive: the differences between reports, with the names of their
//! time. Older ones are merged. If the memory does not suffice, the least active subjects lose their client, and then their figures. Pure:
//! no clock or I/O.

use crate::figures::StoredFigures;
use crate::period::{HOUR, MINUTE, Millis, Period, SECOND, Samples, Span, Subjects, floor};
use foldhash::fast::RandomState;
use prost::Message as _;
use skep_reports::{Figures, Measure, Peer, Subject, TrafficReport};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher;

/// Periods are removed at this age if the archive has them, and otherwise after an hour.
const KEPT: Millis = 5 * MINUTE;
/// Periods from an age on are merged within the multiples of a length.
const LENGTHS: [(Millis, Millis); 2] = [(KEPT, MINUTE), (MINUTE, 15 * SECOND)];
/// A report that is at most this late for the end of a minute ends that minute.
const LATE: Millis = 5 * SECOND;
/// Maximum size of all periods and their subjects.
const MAX_BYTES: usize = 7 << 20;
/// Maximum number of subjects of a period.
pub(crate) const MAX_SUBJECTS: usize = 8192;
/// How long the sums of another program are remembered while it does not answer. Otherwise, all of them would be new afterwards.
const SILENCE: Millis = 10 * MINUTE;

/// What a node has in memory.
#[derive(Default)]
pub(crate) struct Latest {
    /// The time of the last report.
    pub(crate) read: Option<Millis>,
    /// By how much the clock was then ahead of the monotonic one.
    offset: Millis,
    /// Its sums, encoded, by a hash of their addresses; each with the monotonic time until which it is remembered.
    sums: HashMap<u64, (Box<[u8]>, Millis), RandomState>,
    /// The connections and bytes that it has in no edge.
    omitted: (u64, u64),
    /// The pods whose requests are counted, each with the time since which that is known.
    pub(crate) counted: BTreeMap<Peer, Millis>,
    /// The oldest one first.
    pub(crate) periods: Vec<Period>,
    /// The archive has got the periods that end by this time.
    archived: Millis,
    subjects: Subjects,
}

impl Latest {
    /// Adds what is new in a report. The first one has sums of an unknown time, and is only remembered.
    pub(crate) fn record(&mut self, report: &TrafficReport, now: Millis, monotonic: Millis) {
        self.follow_clock(now - monotonic);
        let samples = self.new_samples(report, monotonic);
        let since = |pod: &Peer| (pod.clone(), self.counted.get(pod).copied().unwrap_or(now));
        self.counted = report.counted.iter().map(since).collect();
        let omitted = (report.omitted, report.omitted_bytes);
        let before = std::mem::replace(&mut self.omitted, omitted);
        let Some(from) = self.read else { return self.read = Some(now) };
        let minute = floor(now, MINUTE);
        let until = if from < minute && now - minute <= LATE { minute } else { now.max(from + 1) };
        self.read = Some(until);
        let span = Span { from, until, missing: 0, omitted: u64::from(omitted != before) };
        self.periods.push(self.subjects.period(span, samples, MAX_SUBJECTS));
        self.merge_old(now);
        self.make_room();
    }

    /// After a jump of the clock, moves the periods with it. Those in the archive stay at their former time.
    fn follow_clock(&mut self, offset: Millis) {
        let jump = offset - self.offset;
        if jump.abs() > SECOND {
            self.periods.retain(|period| period.span.until > self.archived);
            for Period { span, .. } in &mut self.periods {
                (span.from, span.until) = (span.from + jump, span.until + jump);
            }
            (self.read, self.archived, self.offset) =
                (self.read.map(|read| read + jump), Millis::MIN, offset);
        }
    }

    fn new_samples(&mut self, report: &TrafficReport, now: Millis) -> Samples {
        let mut samples = Samples::default();
        for (number, subject, total) in report.figures() {
            let Subject { measure, client, server, port, protocol, name, .. } = &subject;
            let identity = (number, measure, &client.address, &server.address, port, protocol, name);
            let is_own = !matches!(measure, Measure::Routed | Measure::Lookups);
            // Both sums are rounded alike.
            let total = StoredFigures::from(total);
            let kept = (total.encode_to_vec().into(), if is_own { now } else { now + SILENCE });
            let before = self.sums.insert(self.sums.hasher().hash_one(identity), kept);
            let before =
                before.and_then(|(bytes, _)| StoredFigures::decode(&*bytes).ok()).unwrap_or_default();
            let new = Figures::from(total).since(&before.into());
            if new != Figures::default() && self.read.is_some() {
                samples.entry(self.subjects.store(&subject)).or_default().add(&new);
            }
        }
        self.sums.retain(|_, (_, until)| *until >= now);
        self.sums.shrink_to(2 * self.sums.len());
        samples
    }

    fn merge_old(&mut self, now: Millis) {
        self.periods.retain(|Period { span, .. }| {
            now - span.slot(MINUTE) < if span.until <= self.archived { KEPT } else { HOUR }
        });
        let mut at = 0;
        while let Some(pair @ [Period { span: first, .. }, Period { span: second, .. }]) =
            self.periods.get(at..at + 2)
        {
            let is_short = |(age, length): &(Millis, Millis)| {
                // A regular report comes a moment after its time.
                let slot = |span: &Span| floor(span.from + (span.until - span.from) / 2, *length);
                now - second.until >= *age
                    && slot(first) == slot(second)
                    && first.slot(MINUTE) == second.slot(MINUTE)
            };
            if LENGTHS.iter().any(is_short) && first.until != self.archived {
                let both = self.subjects.merged(pair, MAX_SUBJECTS);
                self.periods.splice(at..at + 2, both);
            } else {
                at += 1;
            }
        }
    }

    /// Reduces the largest periods until all fit: first those that the archive has.
    fn make_room(&mut self) {
        while self.subjects.shrink() + self.periods.iter().map(Period::bytes).sum::<usize>() > MAX_BYTES {
            if let Some(Period { span, .. }) =
                self.periods.first().filter(|first| first.span.until <= self.archived)
            {
                let minute = span.slot(MINUTE).min(self.archived);
                self.periods.retain(|period| period.span.until > minute);
                continue;
            }
            let sizes = self.periods.iter().map(Period::len).enumerate();
            let Some((at, size)) = sizes.max_by_key(|(at, size)| (*size, Reverse(*at))) else { return };
            let smaller = self.subjects.merged(self.periods.get(at..=at).unwrap_or_default(), size / 4 * 3);
            self.periods.splice(at..=at, smaller);
        }
    }

    /// The minutes that have ended since the last call, for the archive. If `is_last`, the present one, too.
    pub(crate) fn take_minutes(&mut self, is_last: bool) -> Vec<Period> {
        let end = self.read.map_or(Millis::MIN, |read| if is_last { read } else { floor(read, MINUTE) });
        let [first, last] =
            [self.archived, end].map(|time| self.periods.partition_point(|one| one.span.until <= time));
        let minutes = self.periods.get(first..last).unwrap_or_default();
        let minutes = minutes.chunk_by(|a, b| a.span.slot(MINUTE) == b.span.slot(MINUTE));
        let minutes = Vec::from_iter(minutes.filter_map(|parts| self.subjects.merged(parts, MAX_SUBJECTS)));
        self.archived = minutes.last().map_or(self.archived, |minute| minute.span.until);
        minutes
    }
}
