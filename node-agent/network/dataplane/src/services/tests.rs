//! Incremental plans must have the same result as complete ones.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::*;
use crate::model::{Endpoint, Network, PortSpec, Protocol};
use crate::tables::tests::reachable;

/// A Service with an address of its own, optionally a shared one, and an endpoint per number, of which 9 terminates.
fn service(name: u8, shared: Option<u8>, endpoints: &[u8]) -> Arc<ServiceSpec> {
    let endpoint = |last: &u8| Endpoint {
        ready: *last != 9,
        terminating: *last == 9,
        ..Endpoint::ready(IpAddr::from([10, 244, 0, *last]), 8080, last.is_multiple_of(2))
    };
    Arc::new(ServiceSpec {
        namespace: "default".into(),
        name: format!("s{name}"),
        cluster_ips: vec![IpAddr::from([10, 96, 0, name])],
        external_ips: shared.map(|last| IpAddr::from([203, 0, 113, last])).into_iter().collect(),
        ports: vec![PortSpec {
            name: String::new(),
            protocol: Protocol::Udp,
            port: 80,
            node_port: None,
            endpoints: endpoints.iter().map(endpoint).collect(),
        }],
        ..ServiceSpec::default()
    })
}

fn view(services: &BTreeMap<u8, Arc<ServiceSpec>>) -> ServiceView {
    ServiceView { services: services.values().cloned().collect(), ..ServiceView::default() }
}

/// Updates the maps to a view; returns whether the plan was incremental, and whether an endpoint was removed.
fn update(services: &mut Services, view: &ServiceView) -> (bool, bool) {
    let plan = services.plan(view);
    let before = reachable(services.tables());
    let mut after = services.tables().clone();
    plan.writes.iter().for_each(|write| after.apply(write));
    let after = reachable(&after);
    for write in &plan.writes {
        services.apply(write);
        for (key, addrs) in reachable(services.tables()) {
            assert!([before.get(&key), after.get(&key)].contains(&Some(&addrs)), "{key:?} during the update");
        }
    }
    let (desired, conflicts) = sets(view);
    assert_eq!(plan.conflicts, conflicts);
    let remaining = tables::plan(services.tables(), &desired, &mut services.ids.clone());
    assert_eq!(remaining, [], "a complete plan has no writes");
    let incremental = plan.old_ids.is_some();
    let lost = services.applied(view, plan);
    let mut complete = Services::new(services.tables().clone(), 7);
    let plan = complete.plan(view);
    complete.applied(view, plan);
    assert_eq!(services.endpoints, complete.endpoints, "endpoints whose sockets are kept");
    (incremental, lost)
}

#[test]
fn incremental_plans_equal_complete_ones() {
    let mut random = skep_testing::Random::new(0x5eed);
    let mut incremental = 0;
    for _ in 0..100 {
        let mut services = Services::new(Tables::default(), 0);
        let mut current = BTreeMap::new();
        for _ in 0..20 {
            for _ in 0..=random.below(3) {
                let name = random.below(8_u8);
                let endpoints: Vec<u8> = (0..random.below(4)).map(|_| random.below(9_u8) + 1).collect();
                let shared = random.one_in(4).then(|| random.below(3_u8));
                match random.below(4) {
                    0 => drop(current.remove(&name)),
                    _ => drop(current.insert(name, service(name, shared, &endpoints))),
                }
            }
            incremental += usize::from(update(&mut services, &view(&current)).0);
        }
    }
    assert!(
        (500..1_900).contains(&incremental),
        "both kinds of plans occur: {incremental} of 2,000 incremental"
    );
}

#[test]
fn conflicts_and_failures_need_complete_plans() {
    let mut services = Services::new(Tables::default(), 0);
    let mut current: BTreeMap<u8, _> = (1..5).map(|n| (n, service(n, None, &[n]))).collect();
    assert_eq!(update(&mut services, &view(&current)), (false, true), "there was no earlier view");
    current.insert(1, service(1, Some(1), &[1]));
    assert_eq!(update(&mut services, &view(&current)), (true, false));
    current.insert(2, service(2, Some(1), &[2]));
    assert_eq!(update(&mut services, &view(&current)), (false, false), "another Service has the address");
    current.insert(3, service(3, None, &[4]));
    assert_eq!(
        update(&mut services, &view(&current)),
        (true, true),
        "the conflict does not concern this Service"
    );
    current.insert(1, service(1, None, &[1]));
    assert_eq!(update(&mut services, &view(&current)), (false, false), "the other Service gets the address");
    current.remove(&4);
    let _not_applied = services.plan(&view(&current));
    assert!(!update(&mut services, &view(&current)).0);
}

#[test]
fn numbers_have_the_names_of_their_services() {
    let mut services = Services::new(Tables::default(), 0);
    let mut current: BTreeMap<u8, _> = (1..4).map(|n| (n, service(n, Some(n), &[n]))).collect();
    update(&mut services, &view(&current));
    let id = |services: &Services, ip: [u8; 4]| {
        let key = ServiceKey::new(Addr::from(IpAddr::from(ip)), 80_u16.to_be(), Protocol::Udp.number());
        services.tables().services[&key].id
    };
    for name in 1..4 {
        for ip in [[10, 96, 0, name], [203, 0, 113, name]] {
            let id = id(&services, ip);
            assert_eq!(services.name(id), Some(format!("default/s{name}")), "{ip:?}");
        }
    }
    let removed = id(&services, [10, 96, 0, 2]);
    current.remove(&2);
    update(&mut services, &view(&current));
    assert_eq!(services.name(removed), None);
    let kept = id(&services, [10, 96, 0, 3]);
    let _not_applied = services.plan(&view(&current));
    assert_eq!(services.name(kept).as_deref(), Some("default/s3"), "names are known during an update");
}

#[test]
fn services_without_room_get_it_when_others_are_removed() {
    let mut services = Services::new(Tables::default(), 0);
    services.room = Entries { slots: 5, ..Entries::ROOM };
    let mut current: BTreeMap<u8, _> =
        [(1, service(1, None, &[1, 2])), (2, service(2, None, &[3, 4]))].into();
    let mut update = |current: &BTreeMap<u8, Arc<ServiceSpec>>| {
        let plan = services.plan(&view(current));
        let refused = plan.shortage.refused.clone();
        plan.writes.iter().for_each(|write| services.apply(write));
        services.applied(&view(current), plan);
        (refused, reachable(services.tables()).into_values().map(|addrs| addrs.len()).collect::<Vec<_>>())
    };
    assert_eq!(update(&current), (vec![], vec![2, 2]));
    current.insert(3, service(3, None, &[5, 6]));
    assert_eq!(update(&current), (vec!["default/s3".to_owned()], vec![2, 2, 0]));
    current.insert(2, service(2, None, &[3]));
    assert_eq!(update(&current), (vec![], vec![2, 1, 2]));
}

#[test]
fn the_api_address_needs_no_view_and_no_service_takes_it() {
    let (address, server) = (IpAddr::from([203, 0, 113, 7]), IpAddr::from([192, 0, 2, 1]));
    let (namespace, name, protocol) = (String::new(), String::new(), Protocol::Udp);
    let api = [HostPort {
        namespace,
        name,
        host_ip: Some(address),
        host_port: 80,
        protocol,
        addr: server,
        port: 80,
    }];
    let mut services = Services::new(Tables::default(), 0);
    services.set_api(&api).iter().for_each(|write| services.apply(write));
    let alone = reachable(services.tables());
    assert_eq!(alone.len(), 1);
    assert_eq!(Services::new(services.tables().clone(), 7).set_api(&api), [], "the next agent adopts it");

    for claimants in [vec![service(1, Some(7), &[1])], vec![service(1, Some(7), &[2])], Vec::new()] {
        let view = ServiceView { services: claimants, ..ServiceView::default() };
        let plan = services.plan(&view);
        assert_eq!(plan.conflicts().count(), view.services.len());
        plan.writes.iter().for_each(|write| services.apply(write));
        services.applied(&view, plan);
        let all = reachable(services.tables());
        assert!(alone.iter().all(|(key, backends)| all.get(key) == Some(backends)), "{all:?}");
    }
    services.set_api(&[]).iter().for_each(|write| services.apply(write));
    assert_eq!(services.tables(), &Tables::default());
}

#[test]
fn no_update_overfills_a_map_and_a_shortage_needs_no_complete_plans() {
    let (size, mut random) = (2048, skep_testing::Random::new(3));
    let room = Entries::in_maps(1000, 32_768, 32_768, size);
    let mut services = Services::new(Tables::default(), 0).with_room(room);
    let (mut current, mut shortages) = (BTreeMap::new(), 0);
    for step in 0..80_u32 {
        let name = random.below(8_u8);
        let range = |number| Network::host(std::net::Ipv4Addr::from_bits(step << 16 | number).into());
        let spec = ServiceSpec {
            namespace: format!("n{}", name % 3),
            source_ranges: (0..random.pick(&[0, 200, 250, 500, 1000, 1500])).map(range).collect(),
            ..ServiceSpec::clone(&service(name, None, &[1, 2]))
        };
        current.insert(name, Arc::new(spec));
        let plan = services.plan(&view(&current));
        for write in &plan.writes {
            services.apply(write);
            assert!(services.tables().ranges.len() <= size as usize, "step {step}");
        }
        assert!(plan.old_ids.is_some() || step == 0);
        let restarted = Services::new(services.tables().clone(), 7).with_room(room).plan(&view(&current));
        assert_eq!((&restarted.writes[..], &restarted.shortage), (&[][..], &plan.shortage), "step {step}");
        shortages += usize::from(!plan.shortage.refused.is_empty());
        services.applied(&view(&current), plan);
        let plan = services.plan(&view(&current));
        assert!(plan.sets.is_empty(), "unchanged Services are not built again");
        services.applied(&view(&current), plan);
    }
    assert!(shortages > 20, "{shortages}");
}
