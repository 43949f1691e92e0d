//! Tests of the planner: the maps must be consistent after each write of a plan.

use std::net::IpAddr;

use super::*;
use crate::model::{Endpoint, Hint, HostPort, Network, PortSpec, Protocol, ServiceSpec, ServiceView};
use crate::rows::sets;

fn endpoint(last: u8) -> Endpoint {
    Endpoint::ready(IpAddr::from([10, 244, 0, last]), 8080, last.is_multiple_of(2))
}

fn service(name: &str, last: u8, endpoints: &[u8]) -> ServiceSpec {
    ServiceSpec {
        namespace: "default".into(),
        name: name.into(),
        cluster_ips: vec![IpAddr::from([10, 96, 0, last])],
        ports: vec![PortSpec {
            name: "http".into(),
            protocol: Protocol::Tcp,
            port: 80,
            node_port: None,
            endpoints: endpoints.iter().map(|e| endpoint(*e)).collect(),
        }],
        ..ServiceSpec::default()
    }
}

/// The same with a NodePort and an external address, which share the backend set.
fn exposed(name: &str, last: u8, endpoints: &[u8]) -> ServiceSpec {
    let mut service = service(name, last, endpoints);
    service.ports[0].node_port = Some(30_000 + u16::from(last));
    service.load_balancer_ips = vec![IpAddr::from([203, 0, 113, last])];
    service.source_ranges = vec![Network { addr: IpAddr::from([198, 51, 100, 0]), prefix: 24 }];
    service
}

fn view(services: &[ServiceSpec]) -> ServiceView {
    services.iter().cloned().collect()
}

/// The backends of each front end, read as the programs do.
pub(crate) fn reachable(tables: &Tables) -> BTreeMap<ServiceKey, Vec<IpAddr>> {
    tables
        .services
        .iter()
        .map(|(key, service)| {
            let ids = tables.members(service).unwrap_or_else(|| panic!("{key:?} refers to missing slots"));
            let addrs = ids.iter().take(service.count as usize).map(|id| {
                let backend = tables
                    .backends
                    .get(id)
                    .unwrap_or_else(|| panic!("a slot refers to the missing backend {id}"));
                assert_eq!(backend.service, service.id, "a backend of another Service");
                IpAddr::from(backend.addr)
            });
            (*key, addrs.collect())
        })
        .collect()
}

/// Plans, and applies write by write; after each one, every front end has its old or its new backends.
fn step(tables: &mut Tables, ids: &mut Allocator, desired: &ServiceView) -> usize {
    let (sets, conflicts) = sets(desired);
    assert!(conflicts.is_empty());
    let writes = plan(tables, &sets, ids);
    let before = reachable(tables);
    let mut after = tables.clone();
    writes.iter().for_each(|w| after.apply(w));
    let after = reachable(&after);
    for write in &writes {
        tables.apply(write);
        for (key, addrs) in reachable(tables) {
            assert!(
                Some(&addrs) == before.get(&key) || Some(&addrs) == after.get(&key),
                "{key:?} during the update"
            );
        }
    }
    let targets = |set: &Set| set.targets.iter().map(|t| IpAddr::from(t.addr)).collect::<Vec<_>>();
    let expected: BTreeMap<_, Vec<_>> =
        sets.iter().flat_map(|set| set.keys().map(move |key| (key, targets(set)))).collect();
    assert_eq!(reachable(tables), expected);
    assert_eq!(
        tables.slots.len(),
        sets.iter().map(|set| set.targets.len() + set.retained.len()).sum::<usize>(),
        "nothing is left"
    );
    assert_eq!(tables.backends.len(), tables.slots.len());
    assert_eq!(tables.ranges.len(), sets.iter().map(|set| set.ranges.len()).sum::<usize>());
    let numbers: BTreeSet<u32> = tables.services.values().map(|s| s.id).collect();
    assert_eq!(numbers.len(), sets.len(), "every set has its own number");
    writes.len()
}

fn fresh() -> (Tables, Allocator) {
    (Tables::default(), Allocator::starting_after(0))
}

#[test]
fn unchanged_view_needs_no_writes() {
    let (mut tables, mut ids) = fresh();
    let desired = view(&[service("a", 1, &[1, 2, 3]), service("b", 2, &[])]);
    assert_eq!(step(&mut tables, &mut ids, &desired), 3 + 3 + 2);
    assert_eq!(step(&mut tables, &mut ids, &desired), 0);
    let mut after_restart = Allocator::starting_after(7);
    assert_eq!(step(&mut tables, &mut after_restart, &desired), 0, "numbers are read from the maps");
}

#[test]
fn numbers_are_stable_and_not_reused_at_once() {
    let (mut tables, mut ids) = fresh();
    step(&mut tables, &mut ids, &view(&[service("a", 1, &[1, 2])]));
    let before = tables.clone();
    step(&mut tables, &mut ids, &view(&[service("a", 1, &[2, 3])]));
    let id_of = |t: &Tables, last: u8| {
        let addr = Addr::from(IpAddr::from([10, 244, 0, last]));
        t.backends.iter().find(|(_, b)| b.addr == addr).map(|(id, _)| *id)
    };
    assert_eq!(id_of(&before, 2), id_of(&tables, 2));
    assert_ne!(id_of(&before, 1), id_of(&tables, 3), "the freed number is not reused at once");
    assert_eq!(before.services.values().next().unwrap().id, tables.services.values().next().unwrap().id);
}

#[test]
fn service_without_endpoints_refuses_connections() {
    let (mut tables, mut ids) = fresh();
    step(&mut tables, &mut ids, &view(&[service("a", 1, &[1])]));
    step(&mut tables, &mut ids, &view(&[service("a", 1, &[])]));
    assert_eq!(tables.services.values().next().unwrap().count, 0);
    step(&mut tables, &mut ids, &view(&[]));
    assert_eq!(tables, Tables::default());
}

#[test]
fn unready_endpoints_are_no_backends() {
    let (mut tables, mut ids) = fresh();
    let mut svc = service("a", 1, &[1, 2]);
    svc.ports[0].endpoints[0].ready = false;
    step(&mut tables, &mut ids, &view(&[svc]));
    assert_eq!(reachable(&tables).into_values().next().unwrap(), [IpAddr::from([10, 244, 0, 2])]);
}

#[test]
fn terminating_endpoints_keep_datagrams_of_earlier_clients() {
    let (mut tables, mut ids) = fresh();
    let leaving = |protocol: Protocol, affinity_seconds: Option<u32>, serving: bool| {
        let mut svc = ServiceSpec { affinity_seconds, ..service("a", 1, &[1, 2]) };
        svc.ports[0].protocol = protocol;
        let endpoint = &mut svc.ports[0].endpoints[0];
        (endpoint.ready, endpoint.serving, endpoint.terminating) = (false, serving, true);
        view(&[svc])
    };
    let mut ready = service("a", 1, &[1, 2]);
    ready.ports[0].protocol = Protocol::Udp;
    step(&mut tables, &mut ids, &view(&[ready]));
    let before = tables.backends.clone();
    step(&mut tables, &mut ids, &leaving(Protocol::Udp, None, true));
    assert_eq!(tables.backends, before, "the programs find both");
    assert_eq!(reachable(&tables).into_values().next().unwrap(), [IpAddr::from([10, 244, 0, 2])]);
    for (protocol, affinity, serving) in
        [(Protocol::Udp, None, false), (Protocol::Udp, Some(60), true), (Protocol::Tcp, None, true)]
    {
        step(&mut tables, &mut ids, &leaving(protocol, affinity, serving));
        assert_eq!(tables.backends.len(), 1, "{protocol:?} {affinity:?} {serving}");
    }
}

#[test]
fn endpoints_keep_datagrams_of_earlier_clients_if_none_serves() {
    let (mut tables, mut ids) = fresh();
    let serving = |serving: [bool; 2], terminating: bool| {
        let mut svc = service("a", 1, &[1, 2]);
        svc.ports[0].protocol = Protocol::Udp;
        for (endpoint, serves) in svc.ports[0].endpoints.iter_mut().zip(serving) {
            (endpoint.ready, endpoint.serving) = (serves, serves);
            endpoint.terminating = terminating && !serves;
        }
        view(&[svc])
    };
    step(&mut tables, &mut ids, &serving([true; 2], false));
    let before = tables.backends.clone();
    for terminating in [false, true] {
        step(&mut tables, &mut ids, &serving([false; 2], terminating));
        assert_eq!(tables.backends, before, "the programs find both");
        assert_eq!(tables.services.values().next().unwrap().count, 0, "new clients are refused");
    }
    step(&mut tables, &mut ids, &serving([true, false], true));
    assert_eq!(tables.backends.len(), 1);
}

#[test]
fn hints_for_other_endpoints_keep_datagrams_of_earlier_clients() {
    let (mut tables, mut ids) = fresh();
    let hinted = |hints: [Hint; 2]| {
        let mut svc = service("a", 1, &[1, 2]);
        svc.ports[0].protocol = Protocol::Udp;
        for (endpoint, hint) in svc.ports[0].endpoints.iter_mut().zip(hints) {
            endpoint.zone_hint = hint;
        }
        view(&[svc])
    };
    step(&mut tables, &mut ids, &hinted([Hint::Absent; 2]));
    let before = tables.backends.clone();
    step(&mut tables, &mut ids, &hinted([Hint::Mismatch, Hint::Match]));
    assert_eq!(tables.backends, before, "the programs find both");
    assert_eq!(reachable(&tables).into_values().next().unwrap(), [IpAddr::from([10, 244, 0, 2])]);
}

#[test]
fn interrupted_update_is_completed() {
    let first = view(&[service("a", 1, &[1, 2, 3]), service("b", 2, &[4])]);
    let second = view(&[service("a", 1, &[3, 5]), service("c", 3, &[6, 7])]);
    let (mut start, mut ids) = fresh();
    step(&mut start, &mut ids, &first);
    let (desired, _) = sets(&second);
    let writes = plan(&start, &desired, &mut ids.clone());
    for killed_after in 0..=writes.len() {
        let mut tables = start.clone();
        writes[..killed_after].iter().for_each(|w| tables.apply(w));
        let mut recovered = Allocator::starting_after(2);
        step(&mut tables, &mut recovered, &second);
    }
}

#[test]
fn updates_of_full_maps_need_room_for_one_set_only() {
    let services = |changed: u8| {
        view(&[
            service("a", 1, &[1, 2, changed]),
            service("b", 2, &[3, 4, changed]),
            service("c", 3, &[changed]),
        ])
    };
    let (mut start, mut ids) = fresh();
    step(&mut start, &mut ids, &services(7));
    let (desired, _) = sets(&services(8));
    let writes = plan(&start, &desired, &mut ids);
    for killed_after in 0..=writes.len() {
        let mut tables = start.clone();
        writes[..killed_after].iter().for_each(|write| tables.apply(write));
        // The next agent also has to remove what this one has left.
        for write in plan(&tables, &desired, &mut Allocator::starting_after(1_000)) {
            tables.apply(&write);
            let sizes = (tables.slots.len(), tables.backends.len());
            assert!(sizes.0 <= 7 + 3 && sizes.1 <= 7 + 1, "{sizes:?} after {killed_after} and {write:?}");
        }
        assert_eq!((tables.slots.len(), tables.backends.len()), (7, 7));
    }
}

#[test]
fn front_ends_of_a_port_share_backends() {
    let (mut tables, mut ids) = fresh();
    step(&mut tables, &mut ids, &view(&[service("a", 1, &[1, 2])]));
    let id = tables.services.values().next().unwrap().id;
    assert_eq!(
        step(&mut tables, &mut ids, &view(&[exposed("a", 1, &[1, 2])])),
        3,
        "two front ends and a network"
    );
    assert_eq!(tables.services.len(), 3);
    assert!(tables.services.values().all(|s| s.id == id && s.count == 2));
    step(&mut tables, &mut ids, &view(&[exposed("a", 1, &[2, 3])]));
    step(&mut tables, &mut ids, &view(&[service("a", 1, &[2, 3])]));
    assert_eq!((tables.services.len(), tables.services.values().next().unwrap().id), (1, id));
}

#[test]
fn moved_front_end_does_not_duplicate_numbers() {
    let (mut tables, mut ids) = fresh();
    step(&mut tables, &mut ids, &view(&[exposed("b", 1, &[1])]));
    let mut claimant = service("a", 2, &[2]);
    claimant.ports[0].node_port = Some(30_001);
    step(&mut tables, &mut ids, &view(&[claimant, service("b", 1, &[1])]));
}

#[test]
fn host_port_has_its_pod_as_backend() {
    let (mut tables, mut ids) = fresh();
    let mut desired = view(&[service("a", 1, &[1])]);
    desired.host_ports.push(HostPort {
        namespace: "default".into(),
        name: "p".into(),
        host_ip: None,
        host_port: 8080,
        protocol: Protocol::Tcp,
        addr: IpAddr::from([10, 244, 0, 9]),
        port: 80,
    });
    step(&mut tables, &mut ids, &desired);
    assert_eq!(tables.services.len(), 2);
}

#[test]
fn random_updates_keep_maps_consistent() {
    let mut random = skep_testing::Random::new(0x5eed);
    for _ in 0..100 {
        let (mut tables, mut ids) = fresh();
        for _ in 0..10 {
            let services: Vec<ServiceSpec> = (0..random.below(5_u8))
                .map(|n| {
                    let endpoints: Vec<u8> = (0..random.below(6)).map(|_| random.below(9_u8) + 1).collect();
                    let made = if random.one_in(2) { service } else { exposed };
                    ServiceSpec { internal_local: random.one_in(2), ..made(&format!("s{n}"), n, &endpoints) }
                })
                .collect();
            if random.one_in(3) {
                ids = Allocator::starting_after(random.below(12_u32).wrapping_sub(4));
            }
            step(&mut tables, &mut ids, &view(&services));
        }
    }
}

#[test]
fn maglev_table_writes_each_backend_once() {
    let (mut tables, mut ids) = fresh();
    let desired =
        |endpoints: &[u8]| sets(&view(&[ServiceSpec { consistent: true, ..service("a", 1, endpoints) }])).0;
    let count = |writes: &[Write], what: fn(&Write) -> bool| writes.iter().filter(|w| what(w)).count();
    let writes = plan(&tables, &desired(&[1, 2, 3]), &mut ids);
    assert_eq!(count(&writes, |w| matches!(w, Write::PutBackend(..))), 3);
    writes.iter().for_each(|w| tables.apply(w));
    assert_eq!(tables.slots.len(), crate::maglev::SIZE);
    assert!(plan(&tables, &desired(&[3, 2, 1]), &mut ids).is_empty());
    let writes = plan(&tables, &desired(&[1, 2]), &mut ids);
    assert_eq!(count(&writes, |w| matches!(w, Write::PutBackend(..))), 0);
    assert_eq!(count(&writes, |w| matches!(w, Write::DeleteBackend(..))), 1);
    writes.iter().for_each(|w| tables.apply(w));
    assert_eq!(reachable(&tables).values().map(Vec::len).collect::<Vec<_>>(), [crate::maglev::SIZE]);
}
