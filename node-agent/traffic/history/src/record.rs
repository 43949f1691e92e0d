//! The columns of the archive: figures as a message of Protocol Buffers, and events as a JSON array. Both are compressed by zlib, whose
//! checksum also finds damage. Pure: no clock or I/O.

use crate::figures::StoredFigures;
use crate::period::{Period, Span};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use prost::Message;
use skep_reports::{Figures, FlowEvent};
use std::io::{Read as _, Write as _};

/// More than any column has when it is inflated.
const MAX_BYTES: u64 = 64 << 20;

/// The column with the figures of a minute or an hour.
#[derive(Clone, PartialEq, Message)]
struct StoredPeriod {
    #[prost(int64, tag = "1")]
    from: i64,
    #[prost(int64, tag = "2")]
    until: i64,
    #[prost(int64, tag = "3")]
    missing: i64,
    #[prost(uint64, tag = "4")]
    omitted: u64,
    /// As JSON. They are sorted, so that alike ones are close.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    subjects: Vec<Bytes>,
    /// In the same order.
    #[prost(message, repeated, tag = "6")]
    figures: Vec<StoredFigures>,
}

/// An empty column stays empty.
fn deflated(bytes: &[u8]) -> Vec<u8> {
    if bytes.is_empty() {
        return Vec::new();
    }
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::new(3));
    encoder.write_all(bytes).and_then(|()| encoder.finish()).unwrap_or_default()
}

fn inflated(column: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(8 * column.len());
    flate2::bufread::ZlibDecoder::new(column).take(MAX_BYTES).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// A row of the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Row {
    /// The end of its time.
    pub(crate) until: i64,
    pub(crate) figures: Vec<u8>,
    pub(crate) events: Vec<u8>,
}

impl Row {
    pub(crate) fn new(until: i64, period: Option<&Period>, events: &[FlowEvent]) -> Self {
        let figures = period.map(|period| {
            let Span { from, until, missing, omitted } = period.span;
            let mut samples = Vec::from_iter(period.samples());
            samples.sort_unstable_by_key(|(subject, _)| *subject);
            let samples =
                samples.into_iter().map(|(subject, one)| (Bytes::from_owner(subject.clone()), one.into()));
            let (subjects, figures) = samples.unzip::<_, StoredFigures, _, _>();
            StoredPeriod { from, until, missing, omitted, subjects, figures }.encode_to_vec()
        });
        let events =
            if events.is_empty() { Vec::new() } else { serde_json::to_vec(events).unwrap_or_default() };
        Row { until, figures: deflated(&figures.unwrap_or_default()), events: deflated(&events) }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.figures.len() + self.events.len()
    }

    /// The figures with their subjects as JSON; `None` if there are none, or they are damaged.
    pub(crate) fn figures(&self) -> Option<(Span, impl Iterator<Item = (Bytes, Figures)> + use<>)> {
        let stored = StoredPeriod::decode(Bytes::from(inflated(&self.figures)?)).ok()?;
        let StoredPeriod { from, until, missing, omitted, subjects, figures } = stored;
        let samples = subjects.into_iter().zip(figures.into_iter().map(Figures::from));
        (from < until).then_some((Span { from, until, missing, omitted }, samples))
    }

    /// `None` if they are damaged.
    pub(crate) fn events(&self) -> Option<Vec<FlowEvent>> {
        if self.events.is_empty() {
            Some(Vec::new())
        } else {
            serde_json::from_slice(&inflated(&self.events)?).ok()
        }
    }
}
