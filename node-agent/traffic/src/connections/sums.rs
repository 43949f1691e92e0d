//! Sums by workload, for metrics. Their number is limited: the metrics of all nodes end up in one database. Pure: no clock or I/O.

use super::names::Owner;
use crate::connections::metrics::{WorkloadPair, WorkloadTraffic};
use skep_abi::{Edge, proto};
use skep_reports::ServiceName;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of pairs: 3,000 time series.
const MAX_PAIRS: usize = 3000 / WorkloadPair::SERIES;
/// A sum that has not changed for this long is removed: its workload may be gone.
const QUIET: Duration = Duration::from_secs(3600);

/// Names of what is not a workload.
const NODE: &str = "node";
const NAMELESS: &str = "unknown";
const OUTSIDE: &str = "outside";
pub(super) const OTHER: &str = "other";

struct Total<V> {
    sum: V,
    changed: Duration,
}

/// At most `LIMIT` sums, by their labels. They never decrease; one may disappear, and begin again. Times are those of the programs' clock.
#[derive(Default)]
pub(super) struct LimitedSums<K, V, const LIMIT: usize> {
    totals: BTreeMap<K, Total<V>>,
    /// Of those beyond the limit.
    other: V,
}

impl<K: Clone + Ord, V: Clone + Default + PartialEq, const LIMIT: usize> LimitedSums<K, V, LIMIT> {
    /// The sum that grows now: that of the key, or that of the others if there are too many.
    pub(super) fn sum(&mut self, key: K, now: Duration) -> &mut V {
        let has_room = self.totals.len() < LIMIT || self.totals.contains_key(&key);
        if !has_room {
            return &mut self.other;
        }
        let total = self.totals.entry(key).or_insert_with(|| Total { sum: V::default(), changed: now });
        total.changed = now;
        &mut total.sum
    }

    /// Removes the sums that have not changed for a long time.
    pub(super) fn expire(&mut self, now: Duration) {
        self.totals.retain(|_, total| now.saturating_sub(total.changed) < QUIET);
    }

    /// All sums, that of the others last, with this key.
    pub(super) fn list(&self, other: K) -> Vec<(K, V)> {
        let mut list: Vec<(K, V)> =
            self.totals.iter().map(|(key, total)| (key.clone(), total.sum.clone())).collect();
        if self.other != V::default() {
            list.push((other, self.other.clone()));
        }
        list
    }
}

/// Connections by client and server.
#[derive(Default)]
pub(super) struct WorkloadSums(LimitedSums<WorkloadPair, WorkloadTraffic, MAX_PAIRS>);

/// Namespace and name in the labels.
pub(super) fn label(owner: &Owner) -> (String, String) {
    match owner {
        Owner::Pod(pod) => (pod.namespace.to_string(), pod.workload.to_string()),
        Owner::Node(_) => (String::new(), NODE.to_owned()),
        Owner::Service(service) => (service.namespace.clone(), service.name.clone()),
        Owner::NamelessPod => (String::new(), NAMELESS.to_owned()),
        Owner::Outside => (String::new(), OUTSIDE.to_owned()),
    }
}

/// The labels of connections. The server is the Service, if there is one.
pub(super) fn pair(client: &Owner, server: &Owner, service: Option<&ServiceName>) -> WorkloadPair {
    let (client_namespace, client) = label(client);
    let (server_namespace, server) = match service {
        Some(service) => (service.namespace.clone(), service.name.clone()),
        None => label(server),
    };
    WorkloadPair { client_namespace, client, server_namespace, server }
}

fn add(sums: &mut WorkloadTraffic, counts: &Edge, protocol: u8) {
    sums.opened += counts.opened;
    sums.failed += counts.failed;
    sums.closed += counts.closed;
    sums.sent_bytes += counts.sent;
    sums.received_bytes += counts.received;
    sums.retransmitted += counts.retransmitted;
    sums.rtt_micros += counts.rtt_micros;
    sums.rtts += counts.closed;
    if protocol == proto::TCP {
        sums.timed += counts.opened;
        sums.connect_micros += counts.connect_micros;
    }
}

impl WorkloadSums {
    /// As [`LimitedSums::expire`].
    pub(super) fn expire(&mut self, now: Duration) {
        self.0.expire(now);
    }

    /// Adds connections of a pair; returns its sums.
    pub(super) fn add(
        &mut self,
        pair: WorkloadPair,
        counts: &Edge,
        protocol: u8,
        now: Duration,
    ) -> &mut WorkloadTraffic {
        let sums = self.0.sum(pair, now);
        add(sums, counts, protocol);
        sums
    }

    /// Adds connections of which the pair is not known, because they did not fit into the map.
    pub(super) fn add_other(&mut self, counts: &Edge, protocol: u8) {
        add(&mut self.0.other, counts, protocol);
    }

    /// All sums, those of the others last.
    pub(super) fn list(&self) -> Vec<(WorkloadPair, WorkloadTraffic)> {
        let (client, server) = (OTHER.to_owned(), OTHER.to_owned());
        self.0.list(WorkloadPair { client, server, ..WorkloadPair::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::names::tests::cluster;
    use super::*;

    fn named(client: &str) -> WorkloadPair {
        WorkloadPair { client: client.to_owned(), ..WorkloadPair::default() }
    }

    #[test]
    fn labels_name_workloads_and_services_but_no_addresses() {
        let names = cluster();
        let owner = |ip: &str| names.owner(ip.parse().unwrap());
        let service = ServiceName { namespace: "shop".into(), name: "front".into() };
        let text = |client, server, service| {
            let pair = pair(&owner(client), &owner(server), service);
            format!("{}/{} {}/{}", pair.client_namespace, pair.client, pair.server_namespace, pair.server)
        };
        assert_eq!(text("10.244.0.5", "10.244.1.7", None), "shop/db shop/api");
        assert_eq!(text("10.244.0.5", "10.244.1.7", Some(&service)), "shop/db shop/front");
        assert_eq!(text("198.51.100.1", "192.0.2.1", None), "/outside /node");
        assert_eq!(text("192.0.2.1", "10.244.9.9", None), "/node /unknown");
    }

    #[test]
    fn closed_connections_are_summed_with_their_round_trip_times() {
        let mut sums = WorkloadSums::default();
        for closed in [2, 1] {
            let counts = Edge { closed, rtt_micros: 100 * closed, ..Edge::default() };
            sums.add(named("web"), &counts, proto::TCP, Duration::ZERO);
        }
        let list = sums.list();
        assert_eq!((list[0].1.closed, list[0].1.rtt_micros), (3, 300));
    }

    #[test]
    fn pairs_beyond_the_limit_are_summed_until_others_are_quiet() {
        let (mut sums, began) = (WorkloadSums::default(), Duration::from_secs(100));
        let one = Edge { opened: 1, connect_micros: 5, ..Edge::default() };
        for number in 0..MAX_PAIRS {
            sums.add(named(&format!("{number:03}")), &one, proto::TCP, began);
        }
        sums.add(named("000"), &one, proto::TCP, began + QUIET / 2);
        sums.add(named("late"), &one, proto::UDP, began + QUIET / 2);
        let list = sums.list();
        assert_eq!(list.len(), MAX_PAIRS + 1);
        let (other, traffic) = list.last().unwrap();
        assert_eq!((other.client.as_str(), other.server.as_str()), ("other", "other"));
        assert_eq!((traffic.opened, traffic.timed), (1, 0), "sockets of UDP have no time to connect");
        assert_eq!((list[0].1.opened, list[0].1.timed, list[0].1.connect_micros), (2, 2, 10));

        sums.expire(began + QUIET);
        sums.add(named("late"), &one, proto::TCP, began + QUIET);
        let list = sums.list();
        assert_eq!(list.len(), 3, "quiet ones are gone, and the others keep their sum");
        assert_eq!(list.iter().filter(|(pair, _)| pair.client == "late").count(), 1);
        assert!(list.iter().any(|(pair, _)| pair.client == "000"), "it was not quiet for long enough");
    }
}
