//! Which workloads have been connected, and the labels of their pods. Pure: no clock or I/O; times are seconds since 1970.

use skep_reports::{OutsideName, Peer, SeenConnection, SeenPod, SeenTraffic, ServiceName};
use std::collections::{BTreeMap, HashMap};

/// Version of the format.
pub(super) const VERSION: u32 = 1;
/// Maximum number of connections. Beyond it, the client with the most loses its oldest ones.
const MAX_CONNECTIONS: usize = 2048;
/// Maximum number of pods that have ended.
const MAX_FORMER_PODS: usize = 256;
/// Maximum number of addresses of the side of a connection that is no pod.
const MAX_ADDRESSES: usize = 16;
/// Records are removed this long after their last use.
const KEPT: i64 = 45 * 86_400;

/// Who a side is, beyond the life of a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Party {
    Workload(String, String),
    /// A pod of another node, or a Service, of which only the address is known.
    Address(String),
    Nodes,
    /// With its DNS name, if it has one.
    Outside(String),
}

/// Client, server, port, protocol, and the Service, whose other pods the client may reach next.
type Key = (Party, Party, u16, String, Option<ServiceName>);

/// How much the records differ from the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    /// Only in times.
    #[default]
    Times,
    /// In pods or addresses.
    Details,
    /// There is a new connection.
    Connections,
}

/// The records of this node.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    since: i64,
    pub(super) until: i64,
    omitted_at: Option<i64>,
    connections: BTreeMap<Key, SeenConnection>,
    /// By namespace and name.
    pods: BTreeMap<(String, String), SeenPod>,
    pub(super) change: Change,
}

/// Whether an address belongs to a pod CIDR.
pub(super) type IsPod<'a> = &'a dyn Fn(&str) -> bool;

fn party(peer: &Peer, is_pod: IsPod<'_>) -> Party {
    if !peer.workload.is_empty() {
        Party::Workload(peer.namespace.clone(), peer.workload.clone())
    } else if !peer.node.is_empty() {
        Party::Nodes
    } else if !peer.service.is_empty() || is_pod(&peer.address) {
        Party::Address(peer.address.clone())
    } else {
        Party::Outside(peer.domain.clone())
    }
}

fn key(seen: &SeenConnection, is_pod: IsPod<'_>) -> Key {
    (
        party(&seen.client, is_pod),
        party(&seen.server, is_pod),
        seen.port,
        seen.protocol.clone(),
        seen.service.clone(),
    )
}

impl Ledger {
    /// Records that begin now.
    pub(super) fn new(now: i64) -> Self {
        Self { since: now, until: now, change: Change::Connections, ..Self::default() }
    }

    /// The records of an earlier process.
    pub(super) fn of(
        SeenTraffic { since, until, omitted_at, connections, pods, .. }: SeenTraffic,
        is_pod: IsPod<'_>,
    ) -> Self {
        let connections = connections.into_iter().map(|seen| (key(&seen, is_pod), seen)).collect();
        let pods = pods.into_iter().map(|pod| ((pod.namespace.clone(), pod.name.clone()), pod)).collect();
        Self { since, until, omitted_at, connections, pods, change: Change::Times }
    }

    /// The number of connections and pods.
    pub(super) fn len(&self) -> usize {
        self.connections.len() + self.pods.len()
    }

    /// The DNS names in the records, for connections that are still open.
    pub(super) fn domains(&self) -> impl Iterator<Item = OutsideName> {
        let named = self.connections.values().filter(|seen| !seen.server.domain.is_empty());
        named.flat_map(|seen| {
            let name = |address| {
                Some(OutsideName {
                    client: seen.client.address.parse().ok()?,
                    address,
                    name: seen.server.domain.as_str().into(),
                })
            };
            seen.addresses.iter().copied().filter_map(name)
        })
    }

    /// Records connections of one client to one server, unless neither is a pod.
    pub(super) fn add(&mut self, mut new: SeenConnection, is_pod: IsPod<'_>) {
        let key = key(&new, is_pod);
        let address = match key {
            (Party::Nodes | Party::Outside(_), Party::Nodes | Party::Outside(_), ..) => return,
            (Party::Nodes | Party::Outside(_), ..) => new.client.address.parse().ok(),
            (_, Party::Nodes | Party::Outside(_), ..) => new.server.address.parse().ok(),
            _ => None,
        };
        match self.connections.remove(&key) {
            Some(known) if known.last > new.last => new = known,
            Some(known) => (new.addresses, new.has_more) = (known.addresses, known.has_more),
            None => self.change = Change::Connections,
        }
        if let Some(address) = address.filter(|address| !new.addresses.contains(address)) {
            new.addresses.push(address);
            if new.addresses.len() > MAX_ADDRESSES {
                new.addresses.remove(0);
                new.has_more = true;
            }
            self.change = self.change.max(if new.has_more { Change::Details } else { Change::Connections });
        }
        self.connections.insert(key, new);
    }

    /// Whether such connections are recorded with a Service in between.
    pub(super) fn has_service(&self, seen: &SeenConnection, is_pod: IsPod<'_>) -> bool {
        let (client, server, port, protocol, _) = key(seen, is_pod);
        let first = (client, server, port, protocol, Some(ServiceName::default()));
        let next = self.connections.range(&first..).next();
        next.is_some_and(|(key, _)| {
            (&key.0, &key.1, key.2, &key.3) == (&first.0, &first.1, first.2, &first.3)
        })
    }

    /// Notes that the eBPF programs had no room for connections.
    pub(super) fn omit(&mut self, now: i64) {
        (self.omitted_at, self.change) = (Some(now), self.change.max(Change::Details));
    }

    /// Records a version of a pod.
    pub(super) fn set_pod(&mut self, mut pod: SeenPod) {
        let key = (pod.namespace.clone(), pod.name.clone());
        let known = self.pods.get(&key).filter(|known| known.from == pod.from);
        pod.until = known.and_then(|known| known.until).or(pod.until).filter(|_| pod.until.is_some());
        if known != Some(&pod) {
            self.pods.insert(key, pod);
            self.change = self.change.max(Change::Details);
        }
    }

    /// Ends the pods that do not exist any more.
    pub(super) fn end_pods(&mut self, exists: impl Fn(&str, &str) -> bool, now: i64) {
        for pod in
            self.pods.values_mut().filter(|pod| pod.until.is_none() && !exists(&pod.namespace, &pod.name))
        {
            pod.until = Some(now);
            self.change = self.change.max(Change::Details);
        }
    }

    /// Ends a reading, and applies the limits.
    pub(super) fn advance(&mut self, now: i64) {
        // By the previous reading, so that one wrong time removes nothing.
        let oldest = self.until.min(now) - KEPT;
        (self.since, self.until) = (self.since.clamp(oldest, now), now);
        self.connections.retain(|_, seen| seen.last >= oldest);
        self.pods.retain(|_, pod| pod.until.is_none_or(|until| until >= oldest));
        if self.connections.len() > MAX_CONNECTIONS {
            let entries = self.connections.iter().map(|(key, seen)| (key, &key.0, seen.last));
            surplus(entries, MAX_CONNECTIONS).iter().for_each(|key| drop(self.connections.remove(key)));
            self.omit(now);
        }
        let former = self
            .pods
            .iter()
            .filter_map(|(key, pod)| Some((key, (&pod.namespace, &pod.workload), pod.until?)));
        surplus(former, MAX_FORMER_PODS).iter().for_each(|key| drop(self.pods.remove(key)));
    }

    /// The records, without the facts of the cluster.
    pub(super) fn report(&self) -> SeenTraffic {
        SeenTraffic {
            version: VERSION,
            since: self.since,
            until: self.until,
            omitted_at: self.omitted_at,
            connections: self.connections.values().cloned().collect(),
            pods: self.pods.values().cloned().collect(),
            ..SeenTraffic::default()
        }
    }
}

/// The keys of the entries beyond a limit: the oldest ones of the largest groups. An entry is its key, its group and its time.
fn surplus<'a, K: Clone + 'a, G: Eq + std::hash::Hash>(
    entries: impl Iterator<Item = (&'a K, G, i64)>,
    limit: usize,
) -> Vec<K> {
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_key(|(_, _, time)| std::cmp::Reverse(*time));
    let mut counts: HashMap<G, usize> = HashMap::new();
    let ranked = entries
        .into_iter()
        .map(|(key, group, _)| (*counts.entry(group).and_modify(|count| *count += 1).or_default(), key));
    let mut ranked: Vec<(usize, &K)> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().skip(limit).map(|(_, key)| key.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const IS_POD: IsPod<'static> = &|address| address.starts_with("10.");

    fn peer(name: &str, address: &str) -> Peer {
        let workload = name.split('-').next().unwrap().into();
        Peer { address: address.into(), pod: name.into(), workload, ..Peer::default() }
    }

    fn seen(client: Peer, server: Peer, port: u16, last: i64) -> SeenConnection {
        SeenConnection { client, server, port, protocol: "TCP".into(), last, ..SeenConnection::default() }
    }

    #[test]
    fn pods_of_a_workload_and_clients_outside_share_a_record_that_survives_a_restart() {
        let mut ledger = Ledger::new(0);
        for number in 0..100 {
            let web = || peer(&format!("web-{number}"), &format!("10.0.0.{number}"));
            ledger.add(seen(web(), peer("db-0", "10.0.1.1"), 5432, number), IS_POD);
            ledger.add(seen(peer("", &format!("192.0.2.{number}")), web(), 80, number), IS_POD);
            ledger.add(
                seen(web(), Peer { domain: "example.com".into(), ..peer("", "192.0.2.1") }, 443, number),
                IS_POD,
            );
            ledger.add(
                seen(Peer { node: "n".into(), ..peer("", "192.0.2.7") }, peer("", "192.0.2.1"), 443, number),
                IS_POD,
            );
        }
        let report = ledger.report();
        let rows =
            report.connections.iter().map(|one| (one.port, one.addresses.len(), one.has_more, one.last));
        assert_eq!(
            rows.collect::<Vec<_>>(),
            [(5432, 0, false, 99), (443, 1, false, 99), (80, MAX_ADDRESSES, true, 99)]
        );

        let mut next = Ledger::of(report.clone(), IS_POD);
        next.add(seen(peer("web-7", "10.0.0.7"), peer("db-1", "10.0.1.2"), 5432, 50), IS_POD);
        assert_eq!((next.report(), next.change), (report, Change::Times));
        assert_eq!(next.domains().map(|one| one.name).collect::<Vec<_>>(), ["example.com".into()]);
    }

    #[test]
    fn each_service_that_leads_to_a_workload_has_a_record() {
        let mut ledger = Ledger::new(0);
        for name in ["cart", "cart-stable", "cart"] {
            let service = Some(ServiceName { name: name.into(), ..ServiceName::default() });
            let seen = seen(peer("web", "10.0.0.1"), peer("stable", "10.0.1.1"), 80, 1);
            ledger.add(SeenConnection { service, ..seen }, IS_POD);
        }
        assert_eq!(ledger.report().connections.len(), 2);
    }

    #[test]
    fn busy_workloads_displace_only_their_own_records() {
        let mut ledger = Ledger::new(0);
        let pod = |name: String, until| SeenPod {
            workload: peer(&name, "").workload,
            name,
            until: Some(until),
            ..SeenPod::default()
        };
        ledger.add(seen(peer("monthly", "10.0.0.1"), peer("db", "10.0.1.1"), 5432, 1), IS_POD);
        ledger.set_pod(pod("monthly".into(), 1));
        for port in 0..20_480 {
            ledger.add(seen(peer("scanner", "10.0.0.2"), peer("db", "10.0.1.1"), port, 2), IS_POD);
            ledger.set_pod(pod(format!("scanner-{port}"), 2));
        }
        ledger.advance(3);
        let report = ledger.report();
        assert_eq!(
            (report.connections.len(), report.pods.len(), report.omitted_at),
            (MAX_CONNECTIONS, MAX_FORMER_PODS, Some(3))
        );
        assert_eq!((&*report.connections[0].client.pod, &*report.pods[0].name), ("monthly", "monthly"));
    }

    #[test]
    fn old_records_expire_but_not_by_one_wrong_time() {
        let mut ledger = Ledger::new(0);
        ledger.add(seen(peer("web", "10.0.0.1"), peer("db", "10.0.1.1"), 5432, 1), IS_POD);
        [10 * KEPT, 2, KEPT + 2].into_iter().for_each(|now| ledger.advance(now));
        assert_eq!(ledger.report().connections.len(), 1);
        ledger.advance(KEPT + 3);
        assert_eq!((ledger.report().connections.len(), ledger.since), (0, 2));
    }
}
