//! Metrics in the Prometheus format.

use crate::clients::Clients;
use crate::failures::Failures;
use crate::lookups::{Lookups, Verdict};
use crate::protocol::{CODE_NAMES, code_index};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use parking_lot::Mutex;
use skep_metrics::{Exposition, Kind};
use skep_reports::OutsideNames;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Values of the label `proto`.
pub const TRANSPORTS: [&str; 2] = ["udp", "tcp"];
/// Record types with their own counter.
const TYPES: [RecordType; 7] = [
    RecordType::A,
    RecordType::AAAA,
    RecordType::SRV,
    RecordType::PTR,
    RecordType::CNAME,
    RecordType::TXT,
    RecordType::SOA,
];
/// Upper bounds of the histogram, in microseconds.
const BOUNDS: [u64; 10] = [100, 250, 500, 1000, 4000, 16_000, 64_000, 256_000, 1_024_000, 4_096_000];

/// Source of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnsweredBy {
    /// The zone.
    Zone,
    /// Upstream servers, or the cache of their responses.
    Upstream,
}

#[derive(Default)]
struct Histogram {
    buckets: [AtomicU64; BOUNDS.len() + 1],
    micros: AtomicU64,
}

/// All metrics.
#[derive(Default)]
pub struct Metrics {
    requests: [[AtomicU64; TYPES.len() + 1]; TRANSPORTS.len()],
    responses: [AtomicU64; CODE_NAMES.len()],
    durations: [Histogram; 2],
    /// Queries answered from the cache.
    pub hits: AtomicU64,
    /// Queries not found in the cache.
    pub misses: AtomicU64,
    /// Forwarded queries without a response.
    pub unanswered: AtomicU64,
    /// Queries dropped because too many were in flight.
    pub overloaded: AtomicU64,
    /// Datagrams and connections that were dropped unread.
    pub dropped: AtomicU64,
    /// Queries that an upstream server sent back.
    pub loops: AtomicU64,
    /// Responses by client, for `/clients` and `/queries`.
    pub clients: Clients,
    /// The errors that are not yet among the responses by client or the failures.
    pub(crate) lookups: Mutex<Lookups>,
    /// Failed lookups, for `/failures`.
    pub(crate) failures: Mutex<Failures>,
    /// The addresses that clients have got for names outside the cluster, for `/answers`.
    pub(crate) answers: Mutex<OutsideNames>,
}

fn add(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

impl Metrics {
    /// Increments a counter.
    pub fn count(&self, counter: &AtomicU64) {
        add(counter, 1);
    }

    /// Counts a query.
    pub fn request(&self, tcp: bool, kind: RecordType) {
        let row = TYPES.iter().position(|one| *one == kind).unwrap_or(TYPES.len());
        add(&self.requests[usize::from(tcp)][row], 1);
    }

    /// Counts a response.
    pub fn response(&self, code: ResponseCode, by: AnsweredBy, took: Duration) {
        add(&self.responses[code_index(code)], 1);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let histogram = &self.durations[usize::from(by == AnsweredBy::Upstream)];
        let bucket = BOUNDS.iter().position(|bound| micros <= *bound).unwrap_or(BOUNDS.len());
        add(&histogram.buckets[bucket], 1);
        add(&histogram.micros, micros);
    }

    /// Counts errors by client, and keeps the failed lookups.
    pub(crate) fn record(&self, verdicts: Vec<Verdict>) {
        for verdict in verdicts {
            match verdict {
                Verdict::Search(client, took) => self.clients.count_search(client, took),
                Verdict::Failed(exchange, at) => {
                    self.clients.count(exchange.client.ip(), exchange.code, exchange.took);
                    self.failures.lock().add(exchange, at);
                }
            }
        }
    }

    /// Records the lookups that have not gone on after an error.
    pub(crate) fn settle(&self, now: jiff::Timestamp) {
        let verdicts = self.lookups.lock().settle(now);
        self.record(verdicts);
    }

    /// All metrics as text. `source`: the source of the zone data; `kept`: the number of cached responses.
    pub fn render(&self, source: &str, kept: usize) -> String {
        let mut out = Exposition::default();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut family = out.family("skep_dns_requests_total", Kind::Counter, "DNS queries.");
        for (proto, row) in TRANSPORTS.iter().zip(&self.requests) {
            let names = TYPES.iter().map(ToString::to_string).chain(["other".to_owned()]);
            for (kind, counter) in names.zip(row) {
                family.sample(&[("proto", proto), ("type", &kind)], read(counter));
            }
        }
        let mut family = out.family("skep_dns_responses_total", Kind::Counter, "DNS responses.");
        for (code, counter) in CODE_NAMES.iter().zip(&self.responses) {
            family.sample(&[("rcode", code)], read(counter));
        }
        let help = "Time to answer a query.";
        let mut family = out.family("skep_dns_request_duration_seconds", Kind::Histogram, help);
        for (by, histogram) in ["zone", "forward"].iter().zip(&self.durations) {
            let mut count = 0;
            let cumulative = histogram.buckets.each_ref().map(|bucket| {
                count += read(bucket);
                count
            });
            let buckets = BOUNDS.iter().map(|bound| *bound as f64 / 1e6).zip(cumulative);
            family.histogram(&[("by", by)], buckets, (read(&histogram.micros) as f64 / 1e6, count));
        }
        for (name, help, counter) in [
            ("skep_dns_cache_hits_total", "Queries answered from the cache.", &self.hits),
            ("skep_dns_cache_misses_total", "Queries not found in the cache.", &self.misses),
            (
                "skep_dns_forward_unanswered_total",
                "Queries that no upstream server answered.",
                &self.unanswered,
            ),
            (
                "skep_dns_forward_overloaded_total",
                "Queries dropped because too many were in flight.",
                &self.overloaded,
            ),
            (
                "skep_dns_dropped_total",
                "Datagrams and connections dropped because a client exceeded its share, and connections of clients that are not allowed.",
                &self.dropped,
            ),
            (
                "skep_dns_forward_loops_total",
                "Queries that an upstream server sent back to this one.",
                &self.loops,
            ),
        ] {
            out.family(name, Kind::Counter, help).sample(&[], read(counter));
        }
        out.family("skep_dns_cache_entries", Kind::Gauge, "Responses in the cache.").sample(&[], kept);
        let help = "Source of the zone data: 1 for the current one.";
        let mut family = out.family("skep_dns_view", Kind::Gauge, help);
        for one in ["nothing", "snapshot", "api"] {
            family.sample(&[("source", one)], u8::from(one == source));
        }
        out.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_all_metrics() {
        let metrics = Metrics::default();
        metrics.request(true, RecordType::SRV);
        metrics.request(false, RecordType::HTTPS);
        metrics.response(ResponseCode::NXDomain, AnsweredBy::Upstream, Duration::from_micros(300));
        metrics.count(&metrics.hits);
        let text = metrics.render("snapshot", 7);
        for line in [
            "skep_dns_requests_total{proto=\"tcp\",type=\"SRV\"} 1",
            "skep_dns_requests_total{proto=\"udp\",type=\"other\"} 1",
            "skep_dns_responses_total{rcode=\"NXDOMAIN\"} 1",
            "skep_dns_request_duration_seconds_bucket{by=\"forward\",le=\"0.00025\"} 0",
            "skep_dns_request_duration_seconds_bucket{by=\"forward\",le=\"0.0005\"} 1",
            "skep_dns_request_duration_seconds_bucket{by=\"forward\",le=\"+Inf\"} 1",
            "skep_dns_request_duration_seconds_sum{by=\"forward\"} 0.0003",
            "skep_dns_cache_hits_total 1",
            "skep_dns_cache_entries 7",
            "skep_dns_view{source=\"snapshot\"} 1",
            "skep_dns_view{source=\"api\"} 0",
        ] {
            assert!(text.lines().any(|one| one == line), "{line} is not in\n{text}");
        }
    }
}
