//! The figures of some time, and how they are kept within a limit. Pure: no clock or I/O.

use crate::figures::StoredFigures;
use foldhash::fast::RandomState;
use prost::Message as _;
use skep_reports::{Figures, Peer, Subject};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

/// A time since 1970, or a duration, in milliseconds.
pub(crate) type Millis = i64;

pub(crate) const SECOND: Millis = 1000;
pub(crate) const MINUTE: Millis = 60 * SECOND;
pub(crate) const HOUR: Millis = 60 * MINUTE;

/// The last multiple of a length that is not after a time.
pub(crate) const fn floor(time: Millis, length: Millis) -> Millis {
    time - time.rem_euclid(length)
}

/// The time of some figures, and what they lack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) from: Millis,
    pub(crate) until: Millis,
    /// The part of it in which no agent has counted.
    pub(crate) missing: Millis,
    /// The most subjects that a part of it lacks.
    pub(crate) omitted: u64,
}

impl Span {
    /// The end of the minute, hour or other step to which it belongs.
    pub(crate) const fn slot(&self, length: Millis) -> Millis {
        floor(self.until - 1, length) + length
    }

    pub(crate) const fn overlaps(&self, times: &Range<Millis>) -> bool {
        self.until > times.start && self.from < times.end
    }

    /// Both, and the time between them.
    pub(crate) fn join(self, other: Self) -> Self {
        let known = |one: Self| one.until - one.from - one.missing;
        let (from, until) = (self.from.min(other.from), self.until.max(other.until));
        let missing = (until - from - known(self) - known(other)).max(0);
        Span { from, until, missing, omitted: self.omitted.max(other.omitted) }
    }
}

/// A [`Subject`] as JSON, which has a third of the size.
pub(crate) type Stored = Arc<[u8]>;
pub(crate) type Samples = HashMap<Stored, Figures, RandomState>;

pub(crate) fn subject_of(stored: &[u8]) -> Subject {
    serde_json::from_slice(stored).unwrap_or_default()
}

/// The figures of some time.
pub(crate) struct Period {
    pub(crate) span: Span,
    subjects: Box<[Stored]>,
    /// Those of each subject, encoded.
    figures: Box<[u8]>,
}

impl Period {
    pub(crate) fn samples(&self) -> impl Iterator<Item = (&Stored, Figures)> {
        let mut bytes = &*self.figures;
        let mut next = move || StoredFigures::decode_length_delimited(&mut bytes).ok();
        self.subjects.iter().map_while(move |subject| Some((subject, next()?.into())))
    }

    pub(crate) fn len(&self) -> usize {
        self.subjects.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.subjects) + self.figures.len()
    }
}

/// One copy of each subject.
#[derive(Default)]
pub(crate) struct Subjects(HashSet<Stored, RandomState>);

impl Subjects {
    pub(crate) fn store(&mut self, subject: &Subject) -> Stored {
        self.store_encoded(&serde_json::to_vec(subject).unwrap_or_default())
    }

    pub(crate) fn store_encoded(&mut self, subject: &[u8]) -> Stored {
        self.0.get(subject).cloned().unwrap_or_else(|| {
            let new = Stored::from(subject);
            self.0.insert(new.clone());
            new
        })
    }

    /// Removes those that no period has, and returns the size of the others.
    pub(crate) fn shrink(&mut self) -> usize {
        /// An allocation, and a place in the set.
        const OVERHEAD: usize = 64;
        self.0.retain(|subject| Arc::strong_count(subject) > 1);
        self.0.shrink_to(2 * self.0.len());
        self.0.iter().map(|subject| subject.len() + OVERHEAD).sum()
    }

    /// A period with at most `limit` of these samples.
    pub(crate) fn period(&mut self, mut span: Span, mut samples: Samples, limit: usize) -> Period {
        span.omitted += self.reduce(&mut samples, limit);
        let mut bytes = Vec::new();
        let subjects = samples.into_iter().map(|(subject, figures)| {
            // A vector has room for all.
            let _ = StoredFigures::from(figures).encode_length_delimited(&mut bytes);
            subject
        });
        Period { span, subjects: subjects.collect(), figures: bytes.into() }
    }

    /// The sum of consecutive periods; `None` without any.
    pub(crate) fn merged(&mut self, periods: &[Period], limit: usize) -> Option<Period> {
        let span = periods.iter().map(|period| period.span).reduce(Span::join)?;
        let mut sums = Samples::default();
        for (subject, figures) in periods.iter().flat_map(Period::samples) {
            sums.entry(subject.clone()).or_default().append(&figures);
        }
        Some(self.period(span, sums, limit))
    }

    /// Reduces samples to at most `limit`, and returns how many have lost their client or are missing. The namespaces with most samples
    /// lose first, and failures stay longest. The other clients of a server are summed, so that its totals stay right as long as possible.
    pub(crate) fn reduce(&mut self, samples: &mut Samples, limit: usize) -> u64 {
        if samples.len() <= limit {
            return 0;
        }
        let mut all: Vec<(Stored, Figures)> = samples.drain().collect();
        all.sort_by_key(|(_, one)| Reverse((one.errors > 0 || one.waiting > 0, one.count, one.segments)));
        let mut counts: HashMap<(bool, String), usize, RandomState> = HashMap::default();
        all.sort_by_cached_key(|(subject, _)| {
            let Subject { client, server, .. } = subject_of(subject);
            // The clients from outside of a namespace must not displace its own pods.
            let is_own = !client.namespace.is_empty();
            let count =
                counts.entry((is_own, if is_own { client.namespace } else { server.namespace })).or_default();
            *count += 1;
            *count
        });
        let rest = all.split_off(limit / 4 * 3);
        samples.extend(all);
        for (subject, figures) in &rest {
            let others = self.store(&Subject { client: Peer::default(), ..subject_of(subject) });
            if samples.len() < limit || samples.contains_key(&others) {
                samples.entry(others).or_default().add(figures);
            }
        }
        rest.len() as u64
    }
}
