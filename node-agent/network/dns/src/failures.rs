//! Failed lookups, until the node's agent takes them for `kubectl skep flows --since`. Pure: no clock or I/O.

use crate::clients::Exchange;
use hickory_proto::rr::RecordType;
use jiff::Timestamp;
use skep_reports::{FlowEvent, Repetitions};
use std::collections::HashMap;
use std::net::IpAddr;

/// Maximum number of different failures of a client.
const PER_CLIENT: usize = 16;
/// Maximum number of clients.
const MAX_CLIENTS: usize = 64;

#[derive(Debug)]
struct Failure {
    exchange: Exchange,
    first: Timestamp,
    last: Timestamp,
    repetitions: u64,
}

/// Failures by client; equal ones are merged.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    clients: HashMap<IpAddr, Vec<Failure>>,
    /// Number of those that did not fit, and the time of the last one.
    omitted: (u64, Timestamp),
}

impl Failures {
    /// Keeps a failure, or counts it if there is no room.
    pub(crate) fn add(&mut self, exchange: Exchange, now: Timestamp) {
        let client = exchange.client.ip();
        if self.clients.len() < MAX_CLIENTS || self.clients.contains_key(&client) {
            let failures = self.clients.entry(client).or_default();
            let is_same = |known: &Exchange| known.code == exchange.code && known.query == exchange.query;
            if let Some(known) = failures.iter_mut().find(|known| is_same(&known.exchange)) {
                (known.first, known.last) = (known.first.min(now), known.last.max(now));
                known.repetitions += 1;
                return;
            }
            if failures.len() < PER_CLIENT {
                return failures.push(Failure { exchange, first: now, last: now, repetitions: 0 });
            }
        }
        self.omitted = (self.omitted.0 + 1, now);
    }

    /// The failures, with addresses but no names. A lookup of both kinds of addresses is the failure of its query for IPv4.
    pub(crate) fn into_events(self) -> Vec<FlowEvent> {
        let event = |Failure { exchange, first, last, repetitions }| FlowEvent {
            repeated: (repetitions > 0)
                .then(|| Repetitions { times: repetitions, until: format!("{last:.6}") }),
            ..exchange.event(first)
        };
        let (omitted, at) = self.omitted;
        let omission = (omitted > 0).then(|| FlowEvent::omission(format!("{at:.6}"), omitted));
        let without_twins = |failures: Vec<Failure>| {
            let queries = failures.iter().map(|failure| &failure.exchange.query);
            let of_ipv4: Vec<_> = queries
                .filter(|query| query.query_type() == RecordType::A)
                .map(|query| query.name().clone())
                .collect();
            failures.into_iter().filter(move |failure| {
                let query = &failure.exchange.query;
                query.query_type() != RecordType::AAAA || !of_ipv4.contains(query.name())
            })
        };
        self.clients.into_values().flat_map(without_twins).map(event).chain(omission).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::tests::exchange;
    use hickory_proto::op::ResponseCode;

    #[test]
    fn equal_failures_are_merged_and_a_client_leaves_room_for_others() {
        let mut failures = Failures::default();
        let mut fail = |client: u8, name: &str, second| {
            let client = ([10, 244, 0, client], 4000).into();
            let exchange = Exchange { client, ..exchange(name, ResponseCode::ServFail) };
            failures.add(exchange, Timestamp::from_second(second).unwrap());
        };
        (0..100).for_each(|number| fail(0, &format!("n{number}.example."), 0));
        (1..4).for_each(|second| fail(1, "a.example.", second));
        (2..100).for_each(|client| fail(client, "b.example.", 4));
        let events = failures.into_events();
        let kept = PER_CLIENT + MAX_CLIENTS - 1;
        assert_eq!((events.len(), events[kept].omitted as usize), (kept + 1, 199 - kept));
        let merged = events.iter().find(|event| event.client.address == "10.244.0.1").unwrap();
        assert_eq!((merged.times(), &merged.at[17..19], &merged.until()[17..19]), (3, "01", "03"));
    }
}
