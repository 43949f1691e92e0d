//! Figures on a common time scale, and how a window of it differs from the time before.

use skep_reports::{Figures, Measure};
use std::ops::Range;

/// Length of a slice of time in seconds. Slices are numbered from now backwards.
pub(crate) const SLICE: f64 = 5.0;
/// Number of slices in the hour that the nodes keep.
pub(crate) const SLICES: usize = 720;

/// The age in seconds of the end of a slice, which is the beginning of the next newer one.
pub(crate) fn age(slice: usize) -> f64 {
    slice as f64 * SLICE
}

/// `part / whole`, and 0 without a whole.
pub(crate) fn share(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}

/// As [`Figures`], but divisible, since the nodes' intervals differ.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sums {
    pub(crate) count: f64,
    pub(crate) errors: f64,
    pub(crate) unanswered: f64,
    pub(crate) rejected: f64,
    pub(crate) unknown: f64,
    pub(crate) timed: f64,
    pub(crate) seconds: f64,
    /// The seconds including the longest turns. For each second of time, that is the mean number of calls in progress.
    pub(crate) busy: f64,
    pub(crate) segments: f64,
    pub(crate) resent: f64,
    /// Calls that waited, if the oldest one had done so for a second.
    pub(crate) waiting: f64,
    pub(crate) waited: f64,
}

/// Turns do not tell long polls and blocking commands from other calls, so the longest tenth counts as if it were like the rest.
fn usual_seconds(figures: &Figures) -> f64 {
    let all: f64 = figures.durations.0.values().map(|count| *count as f64).sum();
    let kept = (0.9 * all).ceil();
    if kept == all {
        return figures.seconds;
    }
    let (mut left, mut seconds) = (kept, 0.0);
    for (micros, count) in &figures.durations.0 {
        let taken = left.min(*count as f64);
        (left, seconds) = (left - taken, seconds + taken * f64::from(*micros) / 1e6);
    }
    seconds / kept * figures.timed as f64
}

/// The retransmissions that indicate loss. Repeated attempts to connect have other causes, such as a policy or a server's full queue,
/// and each of them adds a second to the time to connect.
fn resent(figures: &Figures) -> f64 {
    let only_attempts = figures.errors > 0 && figures.timed == 0 && figures.received_bytes == 0;
    if only_attempts { 0.0 } else { (figures.retransmitted as f64 - figures.seconds.floor()).max(0.0) }
}

impl Sums {
    pub(crate) fn of(measure: Measure, figures: &Figures) -> Self {
        let is_turns = matches!(measure, Measure::ClientTurns | Measure::ServerTurns);
        // The last message of a client, such as that which ends TLS, needs no answer. Timeouts also show as waiting turns.
        let has_errors = !is_turns || figures.waited_seconds >= 0.3 || figures.errors == figures.count;
        let waits = figures.waited_seconds >= 1.0 && figures.irregular <= figures.timed;
        let has_late_errors = matches!(measure, Measure::Calls | Measure::Operations);
        let only = |condition: bool, value: u64| if condition { value as f64 } else { 0.0 };
        Sums {
            // A response that is truncated fails later than its request is counted.
            count: (figures.count as f64).max(only(has_late_errors, figures.errors)),
            errors: only(has_errors, figures.errors),
            unanswered: only(has_errors, figures.unanswered),
            rejected: figures.rejected as f64,
            unknown: figures.unknown as f64,
            timed: figures.timed as f64,
            seconds: usual_seconds(figures),
            busy: figures.seconds,
            segments: figures.segments as f64,
            resent: resent(figures),
            waiting: only(waits, figures.waiting),
            waited: if waits { figures.waited_seconds } else { 0.0 },
        }
    }

    /// Adds a share of the counters.
    pub(crate) fn count_in(&mut self, other: &Self, share: f64) {
        self.count += other.count * share;
        self.errors += other.errors * share;
        self.unanswered += other.unanswered * share;
        self.rejected += other.rejected * share;
        self.unknown += other.unknown * share;
        self.timed += other.timed * share;
        self.seconds += other.seconds * share;
        self.busy += other.busy * share;
        self.segments += other.segments * share;
        self.resent += other.resent * share;
        self.waited = self.waited.max(other.waited);
    }

    /// Adds other traffic of the same time.
    pub(crate) fn add(&mut self, other: &Self) {
        self.count_in(other, 1.0);
        self.waiting += other.waiting;
    }

    pub(crate) fn latency(&self) -> f64 {
        share(self.seconds, self.timed)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.count > 0.0 || self.waiting > 0.0
    }
}

/// The figures between two ages.
#[derive(Clone, Debug)]
pub(crate) struct Point<'a> {
    pub(crate) from: f64,
    pub(crate) until: f64,
    pub(crate) sums: Sums,
    /// The code of the last error.
    pub(crate) code: &'a str,
}

impl Point<'_> {
    /// The share of it that lies in some slices.
    pub(crate) fn within(&self, slices: &Range<usize>) -> f64 {
        let overlap = self.from.min(age(slices.end)) - self.until.max(age(slices.start));
        share(overlap.max(0.0), self.from - self.until)
    }
}

/// Figures by slice.
#[derive(Clone, Debug, Default)]
pub(crate) struct Course(pub(crate) Vec<Sums>);

impl Course {
    pub(crate) fn add(&mut self, point: &Point<'_>) {
        let end = ((point.from / SLICE).ceil() as usize).min(SLICES);
        if self.0.len() < end {
            self.0.resize(end, Sums::default());
        }
        for (slice, sums) in self.0.iter_mut().enumerate().take(end).skip((point.until / SLICE) as usize) {
            sums.count_in(&point.sums, point.within(&(slice..slice + 1)));
            if (point.until..point.from).contains(&(age(slice) + SLICE / 2.0)) {
                sums.waiting += point.sums.waiting;
            }
        }
    }

    pub(crate) fn at(&self, slice: usize) -> Sums {
        self.0.get(slice).copied().unwrap_or_default()
    }

    /// The sums of some slices, with the most calls that waited at one time.
    pub(crate) fn sum(&self, slices: &Range<usize>) -> Sums {
        let mut total = Sums::default();
        for sums in self.0.iter().take(slices.end).skip(slices.start) {
            total.count_in(sums, 1.0);
            total.waiting = total.waiting.max(sums.waiting);
        }
        total
    }
}

/// The values of the slices so far, in their order of size.
#[derive(Default)]
pub(crate) struct Median(Vec<f64>);

impl Median {
    pub(crate) fn add(&mut self, value: f64) {
        self.0.insert(self.0.partition_point(|other| *other < value), value);
    }

    /// The lower one of two.
    pub(crate) fn get(&self) -> Option<f64> {
        self.0.get(self.0.len().saturating_sub(1) / 2).copied()
    }
}

/// The time that is explained, and the slices to compare it with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope {
    pub(crate) window: Range<usize>,
    pub(crate) baseline: Vec<usize>,
}

impl Scope {
    pub(crate) fn seconds(&self) -> f64 {
        age(self.window.len())
    }
}

/// How some traffic in a window differs from its baseline.
#[derive(Clone, Debug, Default)]
pub(crate) struct Harm {
    /// All of the window.
    pub(crate) now: Sums,
    /// Whether there was such traffic in the baseline. Otherwise all errors and times count as harm.
    pub(crate) is_compared: bool,
    /// The count that the baseline has in as much time.
    pub(crate) usual_count: f64,
    /// Errors beyond the usual ones.
    pub(crate) failed: f64,
    /// Those of them that came late or got no response.
    pub(crate) failed_late: f64,
    /// Seconds beyond the usual ones, the calls that have lost them, and the time that these calls usually take together.
    pub(crate) lost: f64,
    pub(crate) slowed: f64,
    pub(crate) usual_seconds: f64,
    /// Calls that wait unusually long.
    pub(crate) stuck: f64,
}

impl Harm {
    /// Each part is compared with its own past, so that more requests for a slow route are no harm.
    pub(crate) fn of<'a>(parts: impl IntoIterator<Item = &'a Course>, scope: &Scope) -> Self {
        let parts = Vec::from_iter(parts.into_iter().map(|part| Self::of_part(part, scope)));
        let is_compared = parts.iter().any(|part| part.is_compared);
        let timed: f64 = parts.iter().map(|part| part.now.timed).sum();
        let mut all = Harm { is_compared, ..Harm::default() };
        for part in parts {
            all.now.add(&part.now);
            all.usual_count += part.usual_count;
            all.failed += part.failed;
            all.failed_late += part.failed_late;
            all.stuck += part.stuck;
            // A rare route without a past may be slow by nature.
            if part.usual_seconds > 0.0 || part.now.timed >= 0.2 * timed {
                all.lost += part.lost;
                all.slowed += part.slowed;
                all.usual_seconds += part.usual_seconds;
            }
        }
        all
    }

    fn of_part(course: &Course, scope: &Scope) -> Self {
        let now = course.sum(&scope.window);
        let before = Vec::from_iter(scope.baseline.iter().map(|slice| course.at(*slice)));
        let active = Vec::from_iter(before.iter().copied().filter(Sums::is_active));
        let usual = |of: &[Sums], value: &dyn Fn(&Sums) -> Option<f64>| {
            let mut median = Median::default();
            of.iter().filter_map(value).for_each(|value| median.add(value));
            median.get().unwrap_or_default()
        };
        let slices = scope.window.len() as f64;
        let usual_count = usual(&before, &|sums| Some(sums.count)) * slices;
        let latency = usual(&active, &|sums| (sums.timed > 0.0).then(|| sums.latency()));
        // Rare errors have no median. The newest slices may already have some of the incident.
        let older = before.get(before.len().min(6) / 2..).unwrap_or_default();
        let errors = share(older.iter().map(|sums| sums.errors).sum(), older.len() as f64);
        let failed = (now.errors - 1.5 * errors * slices).max(0.0);
        let is_slow = now.latency() >= 1.5 * latency && now.latency() >= latency + 0.005;
        let slowed = if is_slow { now.timed } else { 0.0 };
        let lost = slowed * (now.latency() - latency);
        let has_more = now.waiting > 1.5 * usual(&active, &|sums| Some(sums.waiting.max(sums.busy / SLICE)));
        let has_stopped =
            now.count < 0.3 * usual_count && now.waited > 3.0 * usual(&active, &|sums| Some(sums.waited));
        let is_stuck = now.waited >= 2.0 && now.waited >= 3.0 * latency && (has_more || has_stopped);
        let is_late = now.unanswered >= 0.3 * now.errors || lost >= 0.25 * failed;
        Harm {
            now,
            is_compared: active.len() >= 2,
            usual_count,
            failed,
            failed_late: if is_late { failed } else { 0.0 },
            lost,
            slowed,
            usual_seconds: slowed * latency,
            stuck: if is_stuck { now.waiting } else { 0.0 },
        }
    }

    /// Whether most of the usual calls are missing or fail.
    pub(crate) fn has_collapsed(&self) -> bool {
        self.usual_count >= 5.0 && self.now.count - self.now.errors < 0.3 * self.usual_count
    }

    /// The mean time of the slowed calls.
    pub(crate) fn slow_latency(&self) -> f64 {
        share(self.lost + self.usual_seconds, self.slowed)
    }
}
