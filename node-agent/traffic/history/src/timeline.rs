//! Adds up periods to the timeline of a response. Pure: no clock or I/O.

use crate::period::{Millis, Span, subject_of};
use foldhash::fast::RandomState;
use skep_reports::{Figures, Interval, Peer, Subject, Timeline};
use std::collections::HashMap;

/// Maximum number of figures in a response. Beyond it, the intervals are longer than asked for.
pub(crate) const MAX_SAMPLES: usize = 40_000;
/// Maximum number of subjects. The last quarter is for the sums of those that have lost their client.
const MAX_SUBJECTS: usize = 24_000;

/// An interval, with its figures by the index of their subject.
type Sums = (Span, HashMap<usize, Figures, RandomState>);

/// A timeline while periods are added, the oldest one first.
pub(crate) struct Builder<'a> {
    step: Millis,
    is_wanted: &'a dyn Fn(&Subject) -> bool,
    subjects: Vec<Subject>,
    /// Their indexes by their JSON, and `None` for some that are not wanted.
    indexes: HashMap<Box<[u8]>, Option<usize>, RandomState>,
    intervals: Vec<Sums>,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(step: Millis, is_wanted: &'a dyn Fn(&Subject) -> bool) -> Self {
        Builder {
            step: step.max(1),
            is_wanted,
            subjects: Vec::new(),
            indexes: HashMap::default(),
            intervals: Vec::new(),
        }
    }

    /// The index of a subject, if it is wanted. Counts one for which there is no room.
    fn index(&mut self, encoded: &[u8], omitted: &mut u64) -> Option<usize> {
        if let Some(known) = self.indexes.get(encoded) {
            return *known;
        }
        let subject = subject_of(encoded);
        if !(self.is_wanted)(&subject) {
            if self.indexes.len() < 2 * MAX_SUBJECTS {
                self.indexes.insert(encoded.into(), None);
            }
            return None;
        }
        if self.subjects.len() < MAX_SUBJECTS / 4 * 3 {
            return Some(self.insert(encoded, subject));
        }
        *omitted += 1;
        let others = Subject { client: Peer::default(), ..subject };
        let encoded = serde_json::to_vec(&others).ok()?;
        let known = self.indexes.get(&*encoded).copied().flatten();
        known.or_else(|| (self.subjects.len() < MAX_SUBJECTS).then(|| self.insert(&encoded, others)))
    }

    fn insert(&mut self, encoded: &[u8], subject: Subject) -> usize {
        self.indexes.insert(encoded.into(), Some(self.subjects.len()));
        self.subjects.push(subject);
        self.subjects.len() - 1
    }

    /// The figures of the interval to which a span belongs.
    fn interval(intervals: &mut Vec<Sums>, span: Span, step: Millis) -> Option<&mut Sums> {
        match intervals.last_mut().filter(|(last, _)| last.slot(step) == span.slot(step)) {
            Some((last, _)) => *last = last.join(span),
            None => intervals.push((span, HashMap::default())),
        }
        intervals.last_mut()
    }

    pub(crate) fn add(&mut self, mut span: Span, samples: impl Iterator<Item = (impl AsRef<[u8]>, Figures)>) {
        let samples = samples
            .filter_map(|(subject, one)| Some((self.index(subject.as_ref(), &mut span.omitted)?, one)));
        let samples = Vec::from_iter(samples);
        self.append(span, samples);
        while self.intervals.len() > 1
            && self.intervals.iter().map(|(_, sums)| sums.len()).sum::<usize>() > MAX_SAMPLES
        {
            self.step = self.step.saturating_mul(2).max(15_000);
            std::mem::take(&mut self.intervals).into_iter().for_each(|(span, sums)| self.append(span, sums));
        }
    }

    fn append(&mut self, span: Span, samples: impl IntoIterator<Item = (usize, Figures)>) {
        if let Some((_, sums)) = Self::interval(&mut self.intervals, span, self.step) {
            samples.into_iter().for_each(|(index, figures)| sums.entry(index).or_default().append(&figures));
        }
    }

    /// The timeline with ages before this time.
    pub(crate) fn finish(self, end: Millis) -> Timeline {
        let seconds = |millis: Millis| millis as f64 / 1e3;
        let interval = |(span, sums): Sums| Interval {
            from: seconds(end - span.from),
            until: seconds(end - span.until),
            figures: sums.into_iter().collect(),
            omitted: span.omitted,
            missing: seconds(span.missing),
        };
        Timeline {
            subjects: self.subjects,
            intervals: self.intervals.into_iter().map(interval).collect(),
            ..Timeline::default()
        }
    }
}
