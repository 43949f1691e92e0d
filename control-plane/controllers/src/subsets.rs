//! The subsets of Endpoints: addresses with the same ports, in canonical form. Pure: no clock or I/O.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Maximum number of addresses per object.
pub(crate) const MAX: usize = 1000;

/// Addresses and the ports that all of them serve.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Subset<A = Value> {
    pub(crate) ready: Vec<A>,
    pub(crate) not_ready: Vec<A>,
    /// Empty only for headless Services.
    pub(crate) ports: Vec<Value>,
}

/// An address in a subset.
pub(crate) trait Address: Clone {
    /// What identifies it: the IP address and the uid of its pod.
    fn ip_and_uid(&self) -> (&str, &str);
}

impl Address for Value {
    fn ip_and_uid(&self) -> (&str, &str) {
        (self["ip"].as_str().unwrap_or_default(), self["targetRef"]["uid"].as_str().unwrap_or_default())
    }
}

/// Identifies an address, and sorts by its number.
type Identity<'a> = (Option<IpAddr>, &'a str, &'a str);

fn identity(address: &impl Address) -> Identity<'_> {
    let (ip, uid) = address.ip_and_uid();
    (ip.parse().ok(), ip, uid)
}

impl<A> Subset<A> {
    /// A subset without addresses.
    pub(crate) fn new(ports: Vec<Value>) -> Self {
        Subset { ready: Vec::new(), not_ready: Vec::new(), ports }
    }

    pub(crate) fn add(&mut self, address: A, is_ready: bool) {
        if is_ready { &mut self.ready } else { &mut self.not_ready }.push(address);
    }
}

impl Subset {
    fn read(tree: &Value) -> Self {
        let list = |key: &str| tree[key].as_array().cloned().unwrap_or_default();
        Subset { ready: list("addresses"), not_ready: list("notReadyAddresses"), ports: list("ports") }
    }

    /// As stored, without empty lists.
    pub(crate) fn value(self) -> Value {
        let mut out = json!({});
        let lists = [("addresses", self.ready), ("notReadyAddresses", self.not_ready), ("ports", self.ports)];
        for (key, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
            out[key] = list.into();
        }
        out
    }
}

/// The subsets of an Endpoints object.
pub(crate) fn read(endpoints: &Value) -> Vec<Subset> {
    endpoints["subsets"].as_array().into_iter().flatten().map(Subset::read).collect()
}

/// Merges subsets: ports with the same addresses and readiness become one subset. An address that is both ready and not ready for
/// a port counts as not ready (`RepackSubsets`).
pub(crate) fn repack<A: Address>(subsets: &[Subset<A>]) -> Vec<Subset<A>> {
    let mut known: BTreeMap<Identity<'_>, &A> = BTreeMap::new();
    // Addresses by port, with their readiness.
    let mut by_port: BTreeMap<Option<String>, BTreeMap<Identity<'_>, bool>> = BTreeMap::new();
    for subset in subsets {
        let ports: Vec<Option<String>> = match subset.ports.as_slice() {
            [] => vec![None],
            ports => ports.iter().map(|port| Some(port.to_string())).collect(),
        };
        let all = subset.not_ready.iter().map(|a| (a, false)).chain(subset.ready.iter().map(|a| (a, true)));
        let all: Vec<(Identity<'_>, &A, bool)> = all.map(|(a, ready)| (identity(a), a, ready)).collect();
        for (key, value, _) in &all {
            known.entry(*key).or_insert(*value);
        }
        for port in ports.into_iter().filter(|_| !all.is_empty()) {
            let addresses = by_port.entry(port).or_default();
            for (key, _, ready) in &all {
                *addresses.entry(*key).or_insert(*ready) &= ready;
            }
        }
    }
    let mut groups: BTreeMap<BTreeMap<Identity<'_>, bool>, Vec<Value>> = BTreeMap::new();
    for (port, addresses) in by_port {
        let ports = groups.entry(addresses).or_default();
        ports.extend(port.and_then(|text| serde_json::from_str(&text).ok()));
    }
    let mut packed = Vec::new();
    for (addresses, ports) in groups {
        let mut subset = Subset::new(ports);
        for (key, ready) in addresses {
            known.get(&key).inspect(|value| subset.add(A::clone(value), ready));
        }
        packed.push(subset);
    }
    packed
}

/// Removes addresses beyond the maximum, not ready ones first and proportionally in all subsets. Returns whether any was removed.
pub(crate) fn truncate<A>(subsets: &mut [Subset<A>]) -> bool {
    let ready: usize = subsets.iter().map(|s| s.ready.len()).sum();
    let not_ready: usize = subsets.iter().map(|s| s.not_ready.len()).sum();
    if ready + not_ready <= MAX {
        return false;
    }
    let cut_ready = ready > MAX;
    let (room, total) = if cut_ready { (MAX, ready) } else { (MAX - ready, not_ready) };
    let mut left = room;
    for subset in subsets {
        if cut_ready {
            subset.not_ready.clear();
        }
        let list = if cut_ready { &mut subset.ready } else { &mut subset.not_ready };
        let share = (list.len() * room).div_ceil(total.max(1));
        list.truncate(share.min(left));
        left -= list.len();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ip: &str) -> Value {
        json!({"ip": ip})
    }

    fn port(number: u16) -> Value {
        json!({"port": number, "protocol": "TCP"})
    }

    fn subset(ready: &[&str], not_ready: &[&str], ports: &[u16]) -> Subset {
        Subset {
            ready: ready.iter().map(|ip| at(ip)).collect(),
            not_ready: not_ready.iter().map(|ip| at(ip)).collect(),
            ports: ports.iter().map(|n| port(*n)).collect(),
        }
    }

    #[test]
    fn ports_with_the_same_addresses_are_merged() {
        let apart = [subset(&["10.0.0.2"], &[], &[80]), subset(&["10.0.0.2"], &[], &[81])];
        assert_eq!(repack(&apart), [subset(&["10.0.0.2"], &[], &[80, 81])]);
        let many = [subset(&["10.0.0.10"], &[], &[80]), subset(&["10.0.0.9"], &["10.0.0.8"], &[80])];
        assert_eq!(
            repack(&many),
            [subset(&["10.0.0.9", "10.0.0.10"], &["10.0.0.8"], &[80])],
            "sorted by address"
        );
    }

    #[test]
    fn ports_with_different_addresses_are_not_merged() {
        let named = [
            subset(&["10.0.0.2"], &[], &[8080]),
            subset(&["10.0.0.3"], &[], &[9090]),
            subset(&["10.0.0.2", "10.0.0.3"], &[], &[81]),
        ];
        let mut packed = repack(&named);
        packed.sort_by_key(|s| s.ports[0]["port"].as_u64());
        assert_eq!(packed, [named[2].clone(), named[0].clone(), named[1].clone()]);
    }

    #[test]
    fn an_address_that_is_ready_and_not_ready_counts_as_not_ready() {
        let both = [subset(&["10.0.0.2"], &["10.0.0.2"], &[80])];
        assert_eq!(repack(&both), [subset(&[], &["10.0.0.2"], &[80])]);
        let without = [subset(&["10.0.0.2"], &[], &[])];
        assert_eq!(repack(&without), without);
        assert_eq!(repack(&[subset(&[], &[], &[])]), []);
    }

    fn many(from: usize, number: usize) -> Vec<Value> {
        (from..from + number).map(|n| at(&format!("10.{}.{}.1", n / 250, n % 250))).collect()
    }

    #[test]
    fn truncation_removes_unready_addresses_first_and_proportionally() {
        let mut fits = [Subset { ready: many(0, 600), not_ready: many(600, 400), ports: vec![] }];
        assert!(!truncate(&mut fits));
        let mut over = [
            Subset { ready: many(0, 500), not_ready: many(500, 300), ports: vec![] },
            Subset { ready: many(800, 100), not_ready: many(900, 500), ports: vec![] },
        ];
        assert!(truncate(&mut over));
        let sizes =
            |all: &[Subset]| all.iter().map(|s| (s.ready.len(), s.not_ready.len())).collect::<Vec<_>>();
        assert_eq!(sizes(&over), [(500, 150), (100, 250)]);
        let mut ready = [
            Subset { ready: many(0, 900), not_ready: many(900, 10), ports: vec![] },
            Subset { ready: many(1000, 600), not_ready: vec![], ports: vec![] },
        ];
        assert!(truncate(&mut ready));
        assert_eq!(sizes(&ready), [(600, 0), (400, 0)]);
    }
}
