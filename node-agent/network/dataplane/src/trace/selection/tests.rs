//! Tests of the selection on tables that the planner made.

use super::*;
use crate::model::{Endpoint, Network, PortSpec};
use crate::tables::{Allocator, Tables, plan};
use skep_abi::Range;

const NODE: &str = "192.0.2.10";
/// Cookie of the client's network namespace.
const COOKIE: u64 = 7;

/// Maps in memory.
#[derive(Default)]
struct Memory {
    tables: Tables,
    affinity: Vec<(AffinityKey, Affinity)>,
    /// The last bytes of the excluded addresses.
    excluded: Vec<u8>,
}

impl ServiceMaps for Memory {
    fn service(&self, key: ServiceKey) -> Result<Option<Service>> {
        Ok(self.tables.services.get(&key).copied())
    }

    fn slot(&self, key: SlotKey) -> Result<Option<u32>> {
        Ok(self.tables.slots.get(&key).copied())
    }

    fn backend(&self, id: u32) -> Result<Option<Backend>> {
        Ok(self.tables.backends.get(&id).copied())
    }

    fn affinity(&self, key: AffinityKey) -> Result<Option<Affinity>> {
        Ok(self.affinity.iter().find(|(known, _)| *known == key).map(|(_, affinity)| *affinity))
    }

    /// Compares the first three bytes of IPv4 addresses.
    fn has_source(&self, service: u32, addr: Addr) -> Result<bool> {
        let network = |addr: Addr| addr.words[3].to_ne_bytes()[..3].to_vec();
        let is_same = |range: &Range| range.service == service && network(range.addr) == network(addr);
        Ok(self.tables.ranges.iter().any(|(range, _)| is_same(range)))
    }

    fn node_addr(&self, addr: Addr) -> Result<Option<NodeAddr>> {
        Ok((IpAddr::from(addr).to_string() == NODE).then(NodeAddr::default))
    }

    fn excludes(&self, addr: IpAddr) -> Result<bool> {
        Ok(self.excluded.iter().any(|last| addr == IpAddr::from([10, 244, 0, *last])))
    }
}

/// A Service at 10.96.0.10:80 and node port 30080; endpoints with an even number are on this node.
fn web(endpoints: &[u8]) -> ServiceSpec {
    let endpoint =
        |last: &u8| Endpoint::ready(IpAddr::from([10, 244, 0, *last]), 8080, last.is_multiple_of(2));
    ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![IpAddr::from([10, 96, 0, 10])],
        ports: vec![PortSpec {
            name: String::new(),
            protocol: Protocol::Tcp,
            port: 80,
            node_port: Some(30_080),
            endpoints: endpoints.iter().map(endpoint).collect(),
        }],
        ..ServiceSpec::default()
    }
}

fn memory(service: &ServiceSpec) -> Memory {
    let (sets, _) = sets(&ServiceView::from_iter([service.clone()]));
    let mut memory = Memory::default();
    for write in plan(&memory.tables, &sets, &mut Allocator::starting_after(0)) {
        memory.tables.apply(&write);
    }
    memory
}

fn pod() -> Client {
    let address = IpAddr::from([10, 244, 0, 99]);
    Client { address, netns_cookie: COOKIE, is_node: false, by_packet: false }
}

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn found(memory: &Memory, client: &Client, to: &str) -> Option<Translation> {
    translate(memory, client, at(to), Protocol::Tcp, 100).unwrap()
}

fn choice(memory: &Memory, client: &Client, to: &str) -> Choice {
    found(memory, client, to).unwrap().choice
}

#[test]
fn backends_are_those_that_the_api_says() {
    let service = web(&[2, 3]);
    let memory = memory(&service);
    let translation = found(&memory, &pod(), "10.96.0.10:80").unwrap();
    let backends: BTreeSet<SocketAddr> = translation.backends.iter().copied().collect();
    assert_eq!(backends, BTreeSet::from([at("10.244.0.2:8080"), at("10.244.0.3:8080")]));
    assert_eq!((translation.choice, translation.is_node_port), (Choice::Random, false));
    let planned = |to, is_node_port| planned_backends(&service, at(to), Protocol::Tcp, is_node_port);
    assert_eq!(planned("10.96.0.10:80", false), Some(backends.clone()));
    assert_eq!(planned("192.0.2.10:30080", true), Some(backends));
    assert_eq!(planned("192.0.2.10:30080", false), None);
    for other in ["10.96.0.10:81", "10.244.0.2:8080", "192.0.2.10:80", "192.0.2.99:30080"] {
        assert_eq!(found(&memory, &pod(), other), None, "{other}");
    }
}

#[test]
fn loopback_addresses_are_the_nodes_only_for_its_own_processes() {
    let memory = memory(&web(&[2]));
    let node = Client { is_node: true, ..pod() };
    assert!(found(&memory, &node, "127.0.0.1:30080").is_some_and(|found| found.is_node_port));
    assert_eq!(found(&memory, &pod(), "127.0.0.1:30080"), None);
    assert!(found(&memory, &pod(), "192.0.2.10:30080").is_some_and(|found| found.is_node_port));
}

#[test]
fn refusals_say_whether_other_nodes_have_a_backend() {
    let refusal = |service: &ServiceSpec| choice(&memory(service), &pod(), "10.96.0.10:80");
    assert_eq!(refusal(&web(&[])), Choice::Refusal(DropReason::NoBackend));
    let local = ServiceSpec { internal_local: true, ..web(&[3]) };
    assert_eq!(refusal(&local), Choice::Refusal(DropReason::NoLocalBackend));
    let local = ServiceSpec { internal_local: true, ..web(&[2, 3]) };
    let translation = found(&memory(&local), &pod(), "10.96.0.10:80").unwrap();
    assert!(translation.only_local);
    assert_eq!(translation.backends, [at("10.244.0.2:8080")]);
}

#[test]
fn session_affinity_keeps_a_backend_until_it_expires() {
    let service = ServiceSpec { affinity_seconds: Some(60), ..web(&[2, 3]) };
    let mut memory = memory(&service);
    let (&backend, &Backend { service, .. }) = memory.tables.backends.iter().next_back().unwrap();
    let key = AffinityKey { client: AffinityKey::netns(COOKIE), service };
    memory.affinity.push((key, Affinity { backend, last_seen: 50, seconds: 60 }));
    let kept = address(&memory.tables.backends[&backend]);
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Affinity(kept));
    let other = Client { netns_cookie: COOKIE + 1, ..pod() };
    assert_eq!(choice(&memory, &other, "10.96.0.10:80"), Choice::Random);
    memory.affinity[0].1.last_seen = 39;
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Random, "expired");
    memory.affinity[0].1 = Affinity { backend: backend + 1, last_seen: 50, seconds: 60 };
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Random, "the backend was removed");
}

#[test]
fn client_whose_packets_are_translated_has_the_affinity_of_its_sockets() {
    let service = ServiceSpec { affinity_seconds: Some(60), ..web(&[2, 3]) };
    let mut memory = memory(&service);
    let (&backend, &Backend { service, .. }) = memory.tables.backends.iter().next_back().unwrap();
    let key = AffinityKey { client: AffinityKey::netns(COOKIE), service };
    memory.affinity.push((key, Affinity { backend, last_seen: 50, seconds: 60 }));
    let by_packet = Client { by_packet: true, ..pod() };
    let kept = address(&memory.tables.backends[&backend]);
    assert_eq!(choice(&memory, &by_packet, "10.96.0.10:80"), Choice::Affinity(kept));
    assert!(found(&memory, &by_packet, "10.96.0.10:80").unwrap().by_packet);
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Affinity(kept));
}

#[test]
fn consistent_hashing_selects_one_backend_for_a_client() {
    let memory = memory(&ServiceSpec { consistent: true, ..web(&[1, 2, 3]) });
    let translation = found(&memory, &pod(), "10.96.0.10:80").unwrap();
    assert_eq!(translation.backends.len(), 3, "each once");
    let Choice::Hash(selected) = translation.choice else { panic!("{translation:?}") };
    assert!(translation.backends.contains(&selected));
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Hash(selected));
    let unknown = Client { netns_cookie: 0, ..pod() };
    assert_eq!(choice(&memory, &unknown, "10.96.0.10:80"), Choice::Random, "its hash is not known");
}

#[test]
fn excluded_backends_are_avoided_where_the_service_has_and_wants_others() {
    let kept = ServiceSpec { keeps_unreachable: true, ..web(&[1, 3]) };
    for (service, excluded, expected) in [
        (web(&[1, 3]), vec![], (Avoidance::Complete, 0, 2)),
        (web(&[1, 3]), vec![1], (Avoidance::Complete, 1, 1)),
        (web(&[1, 3]), vec![1, 3], (Avoidance::Impossible, 2, 2)),
        // A backend on this node is never excluded.
        (web(&[1, 2]), vec![1, 2], (Avoidance::Complete, 1, 1)),
        (kept, vec![1], (Avoidance::Disabled, 1, 2)),
    ] {
        let found = found(&Memory { excluded, ..memory(&service) }, &pod(), "10.96.0.10:80").unwrap();
        assert_eq!(
            (found.avoidance, found.excluded.len(), found.candidates().count()),
            expected,
            "{found:?}"
        );
    }
}

#[test]
fn one_remaining_backend_replaces_all_others() {
    for count in 2..20 {
        let slot = |index| Candidate {
            address: at("10.244.0.1:80"),
            is_excluded: index != 1,
            is_avoided: index != 1,
        };
        let slots: Vec<Candidate> = (0..count).map(slot).collect();
        assert!((0..1000).all(|hash| replacement(&slots, Some(hash)).is_some()), "{count} slots");
        assert_eq!(avoidance(&slots, None), Avoidance::Complete, "{count} slots");
    }
}

#[test]
fn session_affinity_to_an_excluded_backend_holds_only_without_another_one() {
    let mut memory = memory(&ServiceSpec { affinity_seconds: Some(60), ..web(&[1, 3]) });
    let kept = at("10.244.0.1:8080");
    let (&backend, &Backend { service, .. }) =
        memory.tables.backends.iter().find(|(_, backend)| address(backend) == kept).unwrap();
    let key = AffinityKey { client: AffinityKey::netns(COOKIE), service };
    memory.affinity.push((key, Affinity { backend, last_seen: 50, seconds: 60 }));
    for (excluded, expected) in
        [(vec![3], Choice::Affinity(kept)), (vec![1], Choice::Random), (vec![1, 3], Choice::Affinity(kept))]
    {
        memory.excluded = excluded;
        assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), expected, "{:?}", memory.excluded);
    }
}

#[test]
fn source_ranges_apply_to_the_address_of_the_client() {
    let service = ServiceSpec {
        load_balancer_ips: vec![IpAddr::from([203, 0, 113, 80])],
        source_ranges: vec![Network { addr: IpAddr::from([198, 51, 100, 0]), prefix: 24 }],
        ..web(&[2])
    };
    let memory = memory(&service);
    assert_eq!(choice(&memory, &pod(), "203.0.113.80:80"), Choice::Refusal(DropReason::SourceRange));
    let inside = Client { address: IpAddr::from([198, 51, 100, 7]), ..pod() };
    assert_eq!(choice(&memory, &inside, "203.0.113.80:80"), Choice::Random);
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Random, "the ClusterIP has no ranges");
}

#[test]
fn service_whose_slots_are_missing_refuses_connections() {
    let mut memory = memory(&web(&[2]));
    memory.tables.slots.clear();
    assert_eq!(choice(&memory, &pod(), "10.96.0.10:80"), Choice::Refusal(DropReason::NoBackend));
}
