//! Sums of requests to each port of a pod, by client and by operation. They are no metrics, and their number is limited.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::time::Duration;

use foldhash::fast::RandomState;
use skep_abi::Addr;
use skep_protocols::{Call, Code, Operation, Outcome, Protocol, Unread};
use skep_reports::{CallReport, HttpReport, OperationReport, Peer};

use super::sums::other;

/// Maximum number of exact sums of a table. There may be as many again for the further clients or operations of each server.
const MAX_SUMS: usize = 1024;
/// Sums without requests for this long are removed.
const IDLE: Duration = Duration::from_secs(600);
/// Only the beginning of an encrypted connection is seen, so its mark stays for this long while there is room.
const ENCRYPTED: Duration = Duration::from_secs(30 * 86_400);

/// A client and a port of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Link {
    /// All zero for many clients.
    pub(super) client: Addr,
    pub(super) server: Addr,
    pub(super) port: u16,
}

impl Link {
    pub(super) fn of_all_clients(self) -> Self {
        Self { client: Addr::default(), ..self }
    }
}

/// What sums belong to.
pub(super) trait Key: Clone + Eq + Hash {
    /// The key under which it is counted beyond the limit.
    fn coarse(&self) -> Self;

    /// Whether the sums only mark an encrypted connection.
    fn is_mark(&self) -> bool {
        false
    }
}

/// The protocol is `None` for encrypted connections.
impl Key for (Link, Option<Protocol>) {
    fn coarse(&self) -> Self {
        (self.0.of_all_clients(), self.1)
    }

    fn is_mark(&self) -> bool {
        self.1.is_none()
    }
}

impl Key for (Link, Operation) {
    fn coarse(&self) -> Self {
        (self.0, other(&self.1))
    }
}

#[derive(Clone, Debug, Default)]
struct Sums {
    requests: u64,
    errors: u64,
    unanswered: u64,
    last_error: Option<Code>,
    rejected: u64,
    unknown: u64,
    waiting: u64,
    waited: Duration,
    timed: u64,
    seconds: f64,
    /// When the last request has ended.
    changed: Duration,
}

impl Sums {
    fn add(&mut self, call: &Call, count: u64) {
        self.requests += count;
        match call.outcome {
            Outcome::Ok if matches!(call.code, Code::Number(400..500)) => self.rejected += count,
            Outcome::Ok => {}
            Outcome::Error => (self.errors, self.last_error) = (self.errors + count, Some(call.code)),
            Outcome::Unknown => self.unknown += count,
        }
        self.unanswered += if call.is_unanswered { count } else { 0 };
        if let Some(duration) = call.duration.filter(|_| !call.is_blocking) {
            self.timed += count;
            self.seconds += duration.as_secs_f64() * count as f64;
        }
    }

    fn report(&self, link: &Link) -> HttpReport {
        let peer = |address: Addr| Peer { address: IpAddr::from(address).to_string(), ..Peer::default() };
        HttpReport {
            client: if link.client == Addr::default() { Peer::default() } else { peer(link.client) },
            server: peer(link.server),
            port: link.port,
            requests: self.requests,
            errors: self.errors,
            unanswered: self.unanswered,
            last_error: self.last_error.map(|code| code.to_string()).unwrap_or_default(),
            rejected: self.rejected,
            unknown: self.unknown,
            waiting: self.waiting,
            waited_seconds: self.waited.as_secs_f64(),
            timed: self.timed,
            seconds: self.seconds,
        }
    }
}

/// Sums by a key. Times are those of the programs' clock.
#[derive(Clone, Debug)]
pub(super) struct Table<K>(HashMap<K, Sums, RandomState>);

pub(super) type ClientSums = Table<(Link, Option<Protocol>)>;
pub(super) type OperationSums = Table<(Link, Operation)>;

impl<K> Default for Table<K> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<K: Key> Table<K> {
    /// Adds equal calls that have ended at the time `at`.
    pub(super) fn add(&mut self, key: K, call: &Call, count: u64, at: u64) {
        if let Some(sums) = self.sums(key) {
            sums.changed = Duration::from_nanos(at);
            sums.add(call, count);
        }
    }

    /// Notes that a call which was added as a success has failed at the time `at`.
    pub(super) fn add_late_error(&mut self, key: K, code: Code, at: u64) {
        if let Some(sums) = self.sums(key) {
            (sums.errors, sums.last_error, sums.changed) =
                (sums.errors + 1, Some(code), Duration::from_nanos(at));
            // The sums with the call itself may have been removed.
            sums.requests = sums.requests.max(sums.errors + sums.unknown);
        }
    }

    /// Adds calls that have waited for some time. That is for a copy of the table, from which reports are made.
    pub(super) fn add_waiting(&mut self, key: K, count: u64, waited: Duration) {
        if let Some(sums) = self.sums(key) {
            (sums.waiting, sums.waited) = (sums.waiting + count, sums.waited.max(waited));
        }
    }

    fn sums(&mut self, own: K) -> Option<&mut Sums> {
        let has_room = |key: &K, limit| self.0.len() < limit || self.0.contains_key(key);
        let key = if has_room(&own, MAX_SUMS) {
            own
        } else {
            Some(own.coarse()).filter(|key| has_room(key, 2 * MAX_SUMS))?
        };
        Some(self.0.entry(key).or_default())
    }

    /// Removes idle sums.
    pub(super) fn expire(&mut self, now: Duration) {
        let of_marks = if self.0.len() < MAX_SUMS / 2 { ENCRYPTED } else { IDLE };
        self.0.retain(|key, sums| {
            now.saturating_sub(sums.changed) < if key.is_mark() { of_marks } else { IDLE }
        });
    }
}

impl ClientSums {
    /// Notes that a client has an encrypted connection.
    pub(super) fn add_encrypted(&mut self, link: Link, at: u64) {
        if let Some(sums) = self.sums((link, None)) {
            sums.changed = Duration::from_nanos(at);
        }
    }

    /// The sums, with addresses but no names.
    pub(super) fn reports(&self) -> Vec<CallReport> {
        let reports = self.0.iter().map(|((link, protocol), sums)| CallReport {
            protocol: protocol.map_or(Unread::Encrypted.name(), Protocol::name).to_owned(),
            sums: sums.report(link),
        });
        reports.collect()
    }
}

impl OperationSums {
    /// The sums, with addresses but no names.
    pub(super) fn reports(&self) -> Vec<OperationReport> {
        let reports =
            self.0.iter().map(|((link, Operation { protocol, verb, path }), sums)| OperationReport {
                protocol: protocol.name().to_owned(),
                operation: format!("{verb} {}", path.as_deref().unwrap_or_default()).trim().to_owned(),
                sums: sums.report(link),
            });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::get;
    use super::*;

    fn add(sums: &mut ClientSums, client: u32, port: u16, code: u16, millis: Option<u64>) {
        let [client, server] =
            [client.to_be_bytes(), [10, 244, 0, 5]].map(|octets| IpAddr::from(octets).into());
        sums.add((Link { client, server, port }, Some(Protocol::Http1)), &get("/", code, millis), 1, 0);
    }

    #[test]
    fn requests_errors_and_durations_are_summed_until_the_client_is_idle() {
        let mut sums = ClientSums::default();
        for (code, millis) in [(200, Some(200)), (499, Some(50)), (500, None)] {
            add(&mut sums, 1, 80, code, millis);
        }
        sums.expire(IDLE / 2);
        let [CallReport { protocol, sums: report }] = &sums.reports()[..] else { panic!("{sums:?}") };
        assert_eq!(
            (&**protocol, &*report.client.address, &*report.server.address, report.port),
            (CallReport::HTTP, "0.0.0.1", "10.244.0.5", 80)
        );
        assert_eq!((report.requests, report.errors, report.timed, report.seconds), (3, 1, 2, 0.25));
        sums.expire(IDLE);
        assert_eq!(sums.reports(), []);
    }

    #[test]
    fn clients_beyond_the_limit_are_summed_by_server() {
        let mut sums = ClientSums::default();
        (0..10_000).for_each(|client| add(&mut sums, client, 80, 200, None));
        let reports = sums.reports();
        let others = reports.iter().find(|report| report.sums.client == Peer::default()).unwrap();
        assert_eq!((reports.len(), others.sums.requests), (MAX_SUMS + 1, 10_000 - MAX_SUMS as u64));
        (0..10_000).for_each(|port| add(&mut sums, 1, port, 200, None));
        assert_eq!(sums.reports().len(), 2 * MAX_SUMS);
    }
}
