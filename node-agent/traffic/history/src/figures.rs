//! Figures as a message of Protocol Buffers.

use prost::Message;
use skep_reports::{Durations, Figures};
use std::collections::BTreeMap;

/// [`Figures`], with times in microseconds.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredFigures {
    #[prost(uint64, tag = "1")]
    count: u64,
    #[prost(uint64, tag = "2")]
    errors: u64,
    #[prost(uint64, tag = "3")]
    unanswered: u64,
    #[prost(string, tag = "4")]
    last_error: String,
    #[prost(uint64, tag = "5")]
    unknown: u64,
    #[prost(uint64, tag = "6")]
    timed: u64,
    #[prost(uint64, tag = "7")]
    micros: u64,
    #[prost(btree_map = "uint32, uint64", tag = "8")]
    durations: BTreeMap<u32, u64>,
    #[prost(uint64, tag = "9")]
    irregular: u64,
    #[prost(uint64, tag = "10")]
    sent_bytes: u64,
    #[prost(uint64, tag = "11")]
    received_bytes: u64,
    #[prost(uint64, tag = "12")]
    segments: u64,
    #[prost(uint64, tag = "13")]
    retransmitted: u64,
    #[prost(uint64, tag = "14")]
    waiting: u64,
    #[prost(uint64, tag = "15")]
    waited_micros: u64,
    #[prost(uint64, tag = "16")]
    rejected: u64,
}

impl From<Figures> for StoredFigures {
    fn from(one: Figures) -> Self {
        let micros = |seconds: f64| (seconds * 1e6).round() as u64;
        Self {
            count: one.count,
            errors: one.errors,
            unanswered: one.unanswered,
            last_error: one.last_error,
            rejected: one.rejected,
            unknown: one.unknown,
            timed: one.timed,
            micros: micros(one.seconds),
            durations: one.durations.0,
            irregular: one.irregular,
            sent_bytes: one.sent_bytes,
            received_bytes: one.received_bytes,
            segments: one.segments,
            retransmitted: one.retransmitted,
            waiting: one.waiting,
            waited_micros: micros(one.waited_seconds),
        }
    }
}

impl From<StoredFigures> for Figures {
    fn from(one: StoredFigures) -> Self {
        Self {
            count: one.count,
            errors: one.errors,
            unanswered: one.unanswered,
            last_error: one.last_error,
            rejected: one.rejected,
            unknown: one.unknown,
            timed: one.timed,
            seconds: one.micros as f64 / 1e6,
            durations: Durations(one.durations),
            irregular: one.irregular,
            sent_bytes: one.sent_bytes,
            received_bytes: one.received_bytes,
            segments: one.segments,
            retransmitted: one.retransmitted,
            waiting: one.waiting,
            waited_seconds: one.waited_micros as f64 / 1e6,
        }
    }
}
