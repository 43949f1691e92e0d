//! The requests that pods serve: from what the eBPF programs report to metrics. Pure: no clock or I/O.
//!
//! `skep_protocols` finds the calls. `sums` counts them for the metrics, with names from `routes`, and `clients` for the reports.

mod clients;
mod routes;
mod sums;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clients::{ClientSums, Link, OperationSums};
pub(crate) use routes::Patterns;
use skep_abi::segment::{Ends, Segment, flags};
use skep_metrics::{Exposition, Kind};
use skep_protocols::{Connection, Findings, Operation, Pending, Protocol, Side, Unread, tls};
use skep_reports::{CallReport, OperationReport, OutsideName, OutsideNames};
use sums::{RequestSums, WorkloadSums, in_metrics, is_doubtful, labels};

use crate::recent::Recent;

/// Bytes of memory for the state of connections. Half of it holds about 5,000 of HTTP/2, or 20,000 of HTTP/1 or a database.
const MEMORY: usize = 32 << 20;
/// The calls of a client that has ended its side are unanswered after this much silence.
const HALF_CLOSED: Duration = Duration::from_secs(30);
/// The calls of a connection that is silent for this long do not count as waiting, because its end may not have been reported.
const SILENT: Duration = Duration::from_secs(3600);
/// The same time if segments were lost since its last one.
const SILENT_AFTER_LOSS: Duration = Duration::from_secs(120);

/// The workload of a pod that serves requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ServerWorkload {
    /// Its namespace.
    pub(crate) namespace: String,
    /// Its name.
    pub(crate) name: String,
}

/// A pod whose requests are counted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerPod {
    pub(crate) workload: Arc<ServerWorkload>,
    /// Whether other protocols are not counted.
    pub(crate) is_http1_only: bool,
    /// The routes that it declares.
    pub(crate) patterns: Patterns,
}

/// Which further bytes of a connection are needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interest {
    /// None are.
    pub(crate) is_ignored: bool,
    /// By [`Side`]: the sequence number before which bytes are not needed.
    pub(crate) skip_until: [Option<u32>; 2],
    /// The beginning of each message suffices.
    pub(crate) is_http1: bool,
    /// It does not, because the client pipelines its requests.
    pub(crate) needs_all: bool,
}

/// A connection that is followed.
struct Followed {
    connection: Connection,
    /// The sequence number of the client's first byte, or 0.
    origin: u32,
    /// The time of its last segment.
    at: u64,
    /// `None` while the pod is not known.
    pod: Option<Arc<ServerPod>>,
}

impl Followed {
    /// The pod, if it counts the calls of this connection.
    fn counting_pod(&self) -> Option<&ServerPod> {
        self.pod.as_deref().filter(|pod| !pod.is_http1_only || self.connection.is_http1())
    }

    fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(Duration::from_nanos(self.at))
    }

    fn interest(&mut self) -> Interest {
        Interest {
            is_ignored: self.connection.is_ignored(),
            skip_until: [Side::Client, Side::Server].map(|side| self.connection.skip_until(side)),
            is_http1: self.connection.is_http1(),
            needs_all: self.connection.is_pipelined(),
        }
    }
}

fn link(ends: &Ends) -> Link {
    Link { client: ends.peer, server: ends.pod, port: u16::from_be(ends.pod_port) }
}

/// The calls that have ended.
#[derive(Debug, Default)]
struct Counts {
    /// Empty between two segments.
    findings: Findings,
    sums: RequestSums,
    clients: ClientSums,
    operations: OperationSums,
}

impl Counts {
    /// Moves the findings to the sums.
    fn count(&mut self, ends: &Ends, followed: &Followed, at: u64) {
        if self.findings.is_empty() {
            return;
        }
        let Some(pod) = followed.counting_pod() else {
            self.findings = Findings::default();
            return;
        };
        let (link, sums) = (link(ends), self.sums.of(&pod.workload, at));
        for (mut call, count) in self.findings.calls.drain(..) {
            let connection = is_doubtful(&call.operation, &pod.patterns).then_some(*ends);
            sums.add(&mut call, count, &pod.patterns, connection);
            self.clients.add((link, Some(call.operation.protocol)), &call, count, at);
            let operation = Operation { path: call.operation.path.take(), ..call.operation };
            self.operations.add((link.of_all_clients(), operation), &call, count, at);
        }
        for mut call in self.findings.truncated.drain(..) {
            sums.add_truncated(&mut call, &pod.patterns);
            self.clients.add_late_error((link, Some(call.operation.protocol)), call.code, at);
            self.operations.add_late_error((link.of_all_clients(), call.operation), call.code, at);
        }
        if self.findings.unread == Some(Unread::Encrypted) {
            self.clients.add_encrypted(link, at);
        }
        sums.take_missed(&mut self.findings);
    }

    fn close(&mut self, ends: &Ends, followed: &mut Followed, at: u64) {
        followed.connection.close(at, &mut self.findings);
        self.count(ends, followed, at);
    }
}

/// Requests by workload, operation and response code. Times are those of the programs' clock.
#[derive(Debug)]
pub(crate) struct Requests {
    connections: Recent<Ends, Followed>,
    counts: Counts,
    server_names: OutsideNames,
    omitted_messages: u64,
    lost_segments: u64,
    /// The time of the last segment, and what that was when segments were last lost.
    latest: u64,
    last_loss: Option<u64>,
}

impl Default for Requests {
    fn default() -> Self {
        Self {
            connections: Recent::new(MEMORY, |followed| {
                size_of::<(Ends, [u64; 3])>() + followed.connection.weight()
            }),
            counts: Counts::default(),
            server_names: OutsideNames::default(),
            omitted_messages: 0,
            lost_segments: 0,
            latest: 0,
            last_loss: None,
        }
    }
}

impl Requests {
    /// Reads a segment; they must come in the order in which they were reported. `pod` has the server's address: the calls
    /// of unknown servers are not counted.
    pub(crate) fn read_segment(
        &mut self,
        segment: &Segment,
        bytes: &[u8],
        pod: Option<&Arc<ServerPod>>,
    ) -> Interest {
        let Segment { at, ends, origin, seq, ack, .. } = *segment;
        let has = |flag: u32| segment.flags & flag != 0;
        if has(flags::CLIENT_HELLO) {
            tls::server_name(bytes)
                .inspect(|name| self.server_names.add(ends.pod.into(), ends.peer.into(), name));
            return Interest::default();
        }
        self.latest = at;
        let side = if has(flags::SENT) { Side::Server } else { Side::Client };
        let payload = skep_protocols::Segment { side, seq, ack, at, bytes };
        let new = || {
            let connection = Connection::new(&payload, Some(origin).filter(|origin| *origin != 0));
            Followed { connection, origin, at, pod: None }
        };
        let counts = &mut self.counts;
        let interest = self.connections.update(ends, new, |followed| {
            if origin != followed.origin && origin != 0 {
                // The end of the earlier connection was not reported.
                followed.connection.pending(|pending| counts.findings.missed_calls += pending.count);
                counts.count(&ends, followed, at);
                *followed = new();
            }
            if followed.pod.as_ref().map(Arc::as_ptr) != pod.map(Arc::as_ptr) {
                followed.pod = pod.cloned();
            }
            followed.at = at;
            followed.connection.read(&payload, &mut counts.findings);
            if has(flags::LAST) {
                followed.connection.end(&payload, &mut counts.findings);
            } else if has(flags::FIN) && side == Side::Client {
                followed.connection.half_close(&payload, &mut counts.findings);
            }
            counts.count(&ends, followed, at);
            followed.interest()
        });
        if has(flags::LAST) {
            self.connections.remove(&ends);
            return Interest::default();
        }
        interest
    }

    /// Counts the HTTP/1 messages and the segments that were lost before they could be read.
    pub(crate) fn omit(&mut self, messages: u64, segments: u64) {
        self.omitted_messages = self.omitted_messages.saturating_add(messages);
        self.lost_segments = self.lost_segments.saturating_add(segments);
        if messages > 0 || segments > 0 {
            self.last_loss = Some(self.latest);
        }
    }

    /// Forgets what has been of no use for a long time before `now`, and the connections of pods that are not observed any more.
    pub(crate) fn expire(&mut self, now: Duration, is_observed: impl Fn(IpAddr) -> bool) {
        self.connections
            .retain(|ends, followed| !followed.connection.is_ignored() && is_observed(ends.pod.into()));
        let is_left = |followed: &Followed| {
            followed.connection.is_half_closed() && followed.silence(now) >= HALF_CLOSED
        };
        let left: Vec<Ends> =
            self.connections.iter().filter(|(_, one)| is_left(one)).map(|(ends, _)| *ends).collect();
        for ends in left {
            if let Some(mut followed) = self.connections.remove(&ends) {
                self.counts.close(&ends, &mut followed, u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
            }
        }
        self.counts.sums.expire(now);
        self.counts.clients.expire(now);
        self.counts.operations.expire(now);
    }

    /// The server names in the TLS handshakes that pods have begun since the last call.
    pub(crate) fn take_server_names(&mut self) -> Vec<OutsideName> {
        self.server_names.take()
    }

    /// Passes on the calls that wait, each with the time for which it has.
    fn waiting<'a>(&'a self, now: Duration, mut each: impl FnMut(Link, &'a ServerPod, Pending, Duration)) {
        for (ends, followed) in self.connections.iter() {
            let has_loss = self.last_loss.is_some_and(|loss| loss >= followed.at);
            let is_alive = followed.silence(now) < if has_loss { SILENT_AFTER_LOSS } else { SILENT };
            if let Some(pod) = followed.counting_pod().filter(|_| is_alive) {
                followed.connection.pending(|pending| {
                    let waited = now.saturating_sub(Duration::from_nanos(pending.began));
                    each(link(ends), pod, pending, waited);
                });
            }
        }
    }

    /// The sums by client, server and protocol, with addresses but no names.
    #[must_use]
    pub(crate) fn by_client(&self, now: Duration) -> Vec<CallReport> {
        let mut table = self.counts.clients.clone();
        self.waiting(now, |link, _, pending, waited| {
            table.add_waiting((link, Some(pending.operation.protocol)), pending.count, waited);
        });
        table.reports()
    }

    /// The sums by server and operation, with addresses but no names.
    #[must_use]
    pub(crate) fn by_operation(&self, now: Duration) -> Vec<OperationReport> {
        let (mut table, none) = (self.counts.operations.clone(), WorkloadSums::default());
        self.waiting(now, |link, pod, pending, waited| {
            let sums = self.counts.sums.get(&pod.workload).unwrap_or(&none);
            let operation = sums.name_of(pending.operation, pending.may_be_made_up, &pod.patterns);
            table.add_waiting((link.of_all_clients(), operation), pending.count, waited);
        });
        table.reports()
    }

    /// All sums in the Prometheus format; empty if there are none.
    #[must_use]
    pub(crate) fn metrics(&self, now: Duration) -> Exposition {
        let sums = &self.counts.sums;
        let mut waiting: BTreeMap<(&ServerWorkload, Protocol), (u64, Duration)> =
            sums.protocols().map(|key| (key, (0, Duration::ZERO))).collect();
        self.waiting(now, |_, pod, pending, waited| {
            let (count, longest) =
                waiting.entry((&pod.workload, in_metrics(pending.operation.protocol))).or_default();
            (*count, *longest) = (*count + pending.count, waited.max(*longest));
        });
        if sums.is_empty() && waiting.is_empty() && self.omitted_messages == 0 && self.lost_segments == 0 {
            return Exposition::default();
        }
        let mut out = Exposition::default();
        sums.write(&mut out);
        let help =
            "HTTP requests and calls that wait for their responses, without blocking commands and streams.";
        let mut family = out.family("skep_calls_waiting", Kind::Gauge, help);
        for ((workload, protocol), (count, _)) in &waiting {
            family.sample(&labels(workload, &[("protocol", protocol.name())]), count);
        }
        let mut family = out.family(
            "skep_calls_longest_wait_seconds",
            Kind::Gauge,
            "How long the oldest of them has waited.",
        );
        for ((workload, protocol), (_, longest)) in &waiting {
            family.sample(&labels(workload, &[("protocol", protocol.name())]), longest.as_secs_f64());
        }
        let help =
            "HTTP/1 requests and responses that were not read in time, and are missing in the counters.";
        out.family("skep_http_omitted_messages_total", Kind::Counter, help)
            .sample(&[], self.omitted_messages);
        let help = "TCP segments of other protocols that were not read in time.";
        out.family("skep_call_omitted_segments_total", Kind::Counter, help).sample(&[], self.lost_segments);
        out
    }
}
