//! The times in which the requests to a target failed, waited or were slow.

use crate::course::{Course, Median, Scope, Sums, share};
use std::ops::Range;

/// Number of good slices, and of slices without requests, that an episode may contain in a row.
const GOOD_GAP: usize = 3;
const IDLE_GAP: usize = 12;
/// Number of slices in a minute.
const MINUTE: usize = 12;

/// How requests suffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    Failing,
    Waiting,
    Slow,
}

#[derive(Clone, Debug)]
pub(crate) struct Episode {
    pub(crate) symptom: Symptom,
    pub(crate) slices: Range<usize>,
    pub(crate) is_over: bool,
}

impl Episode {
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.slices.start < other.slices.end && other.slices.start < self.slices.end
    }
}

/// What happened in one slice.
#[derive(Clone, Copy, Default)]
struct Slice {
    all: Sums,
    /// Requests that were much slower than their route had been until then, and the seconds that they have lost.
    slowed: f64,
    lost: f64,
    /// Waiting requests of routes that used to be fast.
    stuck: f64,
    /// Requests of routes that are slow, whatever they were before.
    long: f64,
}

/// The requests to a target over the hour.
pub(crate) struct Signal(Vec<Slice>);

impl Signal {
    /// `parts` are the requests by route. `failures` are attempts that never became a request.
    pub(crate) fn of<'a>(parts: impl IntoIterator<Item = &'a Course>, failures: &[Course]) -> Self {
        let parts = Vec::from_iter(parts);
        let length = parts.iter().copied().chain(failures).map(|course| course.0.len()).max();
        let mut slices = vec![Slice::default(); length.unwrap_or_default()];
        for part in parts {
            compare(part, &mut slices);
        }
        for (index, slice) in slices.iter_mut().enumerate() {
            // Several measures see the same attempts.
            let errors = failures.iter().map(|course| course.at(index).errors).fold(0.0, f64::max);
            slice.all.add(&Sums { count: errors, errors, ..Sums::default() });
        }
        Signal(slices)
    }

    pub(crate) fn sum(&self, slices: &Range<usize>) -> Sums {
        Course(self.0.iter().take(slices.end).map(|slice| slice.all).collect()).sum(slices)
    }

    fn total(&self, slices: &Range<usize>, value: impl Fn(&Slice) -> f64) -> f64 {
        self.0.iter().take(slices.end).skip(slices.start).map(value).sum()
    }

    /// All episodes that are more than noise. Errors are also looked for at a high level, which finds their rise above steady ones.
    pub(crate) fn episodes(&self) -> Vec<Episode> {
        let fails = |level: f64| move |slice: &Slice| share(slice.all.errors, slice.all.count) >= level;
        let runs = [
            self.runs(Symptom::Failing, fails(0.08)),
            self.runs(Symptom::Failing, fails(0.01)),
            self.runs(Symptom::Waiting, |slice| slice.stuck > 0.0),
            self.runs(Symptom::Slow, |slice| share(slice.slowed, slice.all.timed) >= 0.1),
        ];
        runs.into_iter().flatten().filter(|episode| self.is_significant(episode)).collect()
    }

    /// The present time, if most requests are slow or wait, whether or not that is new.
    pub(crate) fn steady(&self) -> Option<Episode> {
        let waits = |slice: &Slice| slice.all.waited >= 5.0 && slice.all.waiting > slice.all.count;
        let runs = [
            self.runs(Symptom::Waiting, waits),
            self.runs(Symptom::Slow, |slice| share(slice.long, slice.all.timed) >= 0.4),
        ];
        let has_enough =
            |run: &Episode| self.total(&run.slices, |slice| slice.long + slice.all.waiting) >= 5.0;
        runs.into_iter().flatten().find(|run| !run.is_over && has_enough(run))
    }

    fn runs(&self, symptom: Symptom, is_bad: impl Fn(&Slice) -> bool) -> Vec<Episode> {
        let (mut runs, mut good, mut idle) = (Vec::<Episode>::new(), 0, 0);
        for (index, slice) in self.0.iter().enumerate() {
            if !slice.all.is_active() {
                idle += 1;
            } else if !is_bad(slice) {
                good += 1;
            } else {
                let is_near = idle <= IDLE_GAP;
                match runs.last_mut() {
                    Some(run) if is_near && good <= GOOD_GAP => run.slices.end = index + 1,
                    newer => {
                        let is_over = newer.is_some() || !is_near || good > 1;
                        runs.push(Episode { symptom, slices: index..index + 1, is_over });
                    }
                }
                (good, idle) = (0, 0);
            }
        }
        runs
    }

    /// A rollout may cost a few requests, and a busy machine may be slow for a moment.
    pub(crate) fn is_significant(&self, episode: &Episode) -> bool {
        let (slices, length) = (&episode.slices, episode.slices.len());
        match episode.symptom {
            Symptom::Failing => {
                let Sums { errors, count, .. } = self.sum(slices);
                are_many(errors, count, length)
            }
            Symptom::Waiting => length > 0,
            Symptom::Slow => {
                let slowed = self.total(slices, |slice| slice.slowed);
                let each = share(self.total(slices, |slice| slice.lost), slowed);
                let brief = if episode.is_over { 0.3 } else { 0.1 };
                let lasts = (each >= brief && length >= 2) || (each >= 0.1 && length >= MINUTE / 2);
                slowed >= 5.0 && (lasts || length >= MINUTE)
            }
        }
    }

    /// The number of requests that have suffered in some slices.
    pub(crate) fn affected(&self, symptom: Symptom, slices: &Range<usize>) -> f64 {
        self.total(slices, |slice| match symptom {
            Symptom::Failing => slice.all.errors,
            Symptom::Waiting => slice.stuck,
            // A slow answer is better than none.
            Symptom::Slow => slice.slowed / 4.0,
        })
    }

    /// Of an episode that goes on, only the end is explained, since its cause may have changed.
    pub(crate) fn scope(&self, episode: &Episode, all: &[Episode]) -> Scope {
        let Range { start, end } = episode.slices;
        let tails = [start + MINUTE / 2, start + 2 * MINUTE].into_iter().filter(|_| !episode.is_over);
        let mut tails = tails.filter(|tail| *tail < end).map(|tail| start..tail);
        let window = tails.find(|tail| self.affected(episode.symptom, tail) >= 20.0).unwrap_or(start..end);
        let earlier = self.0.iter().enumerate().skip(end).filter(|(_, slice)| slice.all.is_active());
        let earlier = Vec::from_iter(earlier.map(|(index, _)| index));
        let is_good = |index: &usize| !all.iter().any(|other| other.slices.contains(index));
        let good = Vec::from_iter(earlier.iter().copied().filter(is_good));
        let mut baseline = if good.len() >= 2 { good } else { earlier };
        // Times with far less traffic, such as those with only probes, say little about the usual rates.
        let count = |index: &usize| self.0.get(*index).map_or(0.0, |slice| slice.all.count);
        let recent = baseline.iter().take(3).map(count).fold(0.0, f64::max);
        baseline.retain(|index| count(index) >= 0.6 * recent);
        Scope { window, baseline }
    }
}

/// Whether the errors among the requests of `length` slices are more than noise.
pub(crate) fn are_many(errors: f64, count: f64, length: usize) -> bool {
    (errors >= 10.0 && errors >= 0.08 * count)
        || (errors >= 2.9 && errors >= 0.5 * count)
        || (errors >= 30.0 && length >= MINUTE)
        || errors >= 100.0
}

/// Adds a route to the slices. Each slice is compared with the good ones before it.
fn compare(route: &Course, slices: &mut [Slice]) {
    let (mut latency, mut count, mut waiting) = (Median::default(), Median::default(), Median::default());
    let mut known = 0.0;
    for (sums, slice) in route.0.iter().zip(slices).rev().filter(|(sums, _)| sums.is_active()) {
        slice.all.add(sums);
        if sums.latency() >= 0.15 {
            slice.long += sums.timed;
        }
        let usual = latency.get().filter(|_| known >= 10.0);
        let slow = usual.filter(|usual| sums.latency() >= (2.0 * usual).max(usual + 0.03));
        let piles_up = sums.waiting >= 5.0 || sums.count < 0.5 * count.get().unwrap_or_default();
        let is_stuck = usual.is_some_and(|usual| usual < 1.0)
            && sums.waited >= 5.0
            && sums.waiting > 2.0 * waiting.get().unwrap_or_default()
            && piles_up;
        if let Some(usual) = slow {
            slice.slowed += sums.timed;
            slice.lost += sums.seconds - usual * sums.timed;
        }
        if is_stuck {
            slice.stuck += sums.waiting;
        }
        // Errors often come faster than answers.
        if slow.is_none() && !is_stuck && sums.errors <= 0.5 * sums.count {
            known += sums.timed;
            count.add(sums.count);
            waiting.add(sums.waiting);
            if sums.timed > 0.0 {
                latency.add(sums.latency());
            }
        }
    }
}
