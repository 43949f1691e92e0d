//! Sums of requests by the addresses of client and server, for the service map. They are no metrics, and their number is limited.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use skep_abi::{Addr, HttpMessage};

use super::pairing::Exchange;
use crate::{HttpReport, Peer};

/// Maximum number of sums with a client. There may be as many without, for the further clients of each server.
const MAX_SUMS: usize = 1024;
/// Sums without requests for this long are removed.
const IDLE: Duration = Duration::from_secs(600);
/// The first status code of a server's errors.
const SERVER_ERROR: u16 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    client: Option<Addr>,
    server: Addr,
    port: u16,
}

#[derive(Debug, Default)]
struct Sums {
    requests: u64,
    errors: u64,
    timed: u64,
    duration: Duration,
    /// When the last request was answered.
    changed: Duration,
}

/// All sums. Times are those of the programs' clock.
#[derive(Debug, Default)]
pub(super) struct ClientSums(HashMap<Key, Sums>);

impl ClientSums {
    /// Adds a request that this message answers.
    pub(super) fn add(&mut self, response: &HttpMessage, exchange: &Exchange) {
        let (server, port) = (response.server, u16::from_be(response.server_port));
        let has_room = |key: &Key, limit| self.0.len() < limit || self.0.contains_key(key);
        let (own, others) =
            (Key { client: Some(response.client), server, port }, Key { client: None, server, port });
        let key = match has_room(&own, MAX_SUMS) {
            true => own,
            false if has_room(&others, 2 * MAX_SUMS) => others,
            false => return,
        };
        let sums = self.0.entry(key).or_default();
        sums.requests += 1;
        sums.errors += u64::from(exchange.code >= SERVER_ERROR);
        sums.timed += u64::from(exchange.duration.is_some());
        sums.duration += exchange.duration.unwrap_or_default();
        sums.changed = Duration::from_nanos(response.at);
    }

    /// Removes idle sums, and returns the others, with addresses but no names.
    pub(super) fn reports(&mut self, now: Duration) -> Vec<HttpReport> {
        self.0.retain(|_, sums| now.saturating_sub(sums.changed) < IDLE);
        let peer = |address: Addr| Peer { address: IpAddr::from(address).to_string(), ..Peer::default() };
        let report = |(key, sums): (&Key, &Sums)| HttpReport {
            client: key.client.map(peer).unwrap_or_default(),
            server: peer(key.server),
            port: key.port,
            requests: sums.requests,
            errors: sums.errors,
            timed: sums.timed,
            seconds: sums.duration.as_secs_f64(),
        };
        self.0.iter().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::pairing::tests::message;
    use super::*;

    fn add(sums: &mut ClientSums, client: u32, server_port: u16, code: u16, millis: Option<u64>) {
        let client = IpAddr::from(client.to_be_bytes()).into();
        let response = HttpMessage { client, server_port: server_port.to_be(), ..message("HTTP", (0, 0), 0) };
        let duration = millis.map(Duration::from_millis);
        sums.add(&response, &Exchange { method: "GET", route: "/".into(), code, duration });
    }

    #[test]
    fn requests_errors_and_durations_are_summed_until_the_client_is_idle() {
        let mut sums = ClientSums::default();
        for (code, millis) in [(200, Some(200)), (499, Some(50)), (500, None)] {
            add(&mut sums, 1, 80, code, millis);
        }
        let [report] = &sums.reports(IDLE / 2)[..] else { panic!("{sums:?}") };
        assert_eq!(
            (&*report.client.address, &*report.server.address, report.port),
            ("0.0.0.1", "10.244.0.5", 80)
        );
        assert_eq!((report.requests, report.errors, report.timed, report.seconds), (3, 1, 2, 0.25));
        assert_eq!(sums.reports(IDLE), []);
    }

    #[test]
    fn clients_beyond_the_limit_are_summed_by_server() {
        let mut sums = ClientSums::default();
        (0..10_000).for_each(|client| add(&mut sums, client, 80, 200, None));
        let reports = sums.reports(Duration::ZERO);
        let others = reports.iter().find(|report| report.client == Peer::default()).unwrap();
        assert_eq!((reports.len(), others.requests), (MAX_SUMS + 1, 10_000 - MAX_SUMS as u64));
        (0..10_000).for_each(|port| add(&mut sums, 1, port, 200, None));
        assert_eq!(sums.reports(Duration::ZERO).len(), 2 * MAX_SUMS);
    }
}
