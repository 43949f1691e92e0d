//! Tests of what the Service maps hold if not everything fits.

use std::net::IpAddr;

use skep_testing::Random;

use super::*;
use crate::maglev;
use crate::model::{Endpoint, Hint, Network, PortSpec, Protocol};
use crate::rows::{Set, sets};
use crate::tables::{Allocator, Tables, plan};

/// What the maps contain once they have these sets.
fn entries(sets: &[Set]) -> Entries {
    let mut tables = Tables::default();
    plan(&tables, sets, &mut Allocator::starting_after(0)).iter().for_each(|write| tables.apply(write));
    let services = tables.services.len() + tables.address_count();
    Entries {
        services,
        slots: tables.slots.len(),
        backends: tables.backends.len(),
        ranges: tables.ranges.len(),
    }
}

fn slots(service: &Arc<ServiceSpec>) -> usize {
    entries(&sets(&ServiceView { services: vec![service.clone()], host_ports: Vec::new() }).0).slots
}

fn reduce(view: &ServiceView, room: &Entries) -> (ServiceView, Shortage) {
    Reducer::default().reduce(view, &[], room)
}

/// A Service with this number of endpoints, created at `created`.
fn service(name: u8, created: u64, endpoints: u8) -> ServiceSpec {
    let endpoint = |last| Endpoint::ready(IpAddr::from([10, 244, name, last]), 8080, false);
    ServiceSpec {
        namespace: "default".into(),
        name: format!("s{name}"),
        created,
        cluster_ips: vec![IpAddr::from([10, 96, 0, name])],
        ports: vec![PortSpec {
            name: String::new(),
            protocol: Protocol::Udp,
            port: 80,
            node_port: None,
            endpoints: (1..=endpoints).map(endpoint).collect(),
        }],
        ..ServiceSpec::default()
    }
}

fn hashed(name: u8, created: u64, endpoints: u8) -> ServiceSpec {
    ServiceSpec { consistent: true, ..service(name, created, endpoints) }
}

/// Room for this number of Services, each with a front end and its address.
const fn room(services: usize, slots: usize) -> Entries {
    Entries { services: 2 * services, slots, backends: 100, ranges: 100 }
}

/// The number of slots of each Service that is left, and the shortage.
fn reduced(services: &[ServiceSpec], room: &Entries) -> (Vec<(String, usize)>, Vec<String>, Vec<String>) {
    let (view, shortage) = reduce(&services.iter().cloned().collect(), room);
    assert!(entries(&sets(&view).0).fit(room));
    let left = view.services.iter().map(|service| (service.name.clone(), slots(service))).collect();
    (left, shortage.refused, shortage.random)
}

#[test]
fn newest_services_are_refused_first() {
    let all = [service(1, 30, 2), service(2, 10, 3), service(3, 20, 4), service(4, 40, 1)];
    let slots = |list: [(&str, usize); 4]| list.map(|(name, count)| (name.to_owned(), count)).to_vec();
    let (left, refused, random) = reduced(&all, &room(4, 8));
    assert_eq!(left, slots([("s1", 0), ("s2", 3), ("s3", 4), ("s4", 1)]), "s4 needs less than s1");
    assert_eq!((refused, random), (vec!["default/s1".to_owned()], vec![]));
    let (left, refused, _) = reduced(&all, &room(3, 100));
    assert_eq!((left.len(), refused), (3, vec!["default/s4".to_owned()]), "there is no room to refuse it");
    assert_eq!(reduced(&all, &room(4, 10)).1, Vec::<String>::new());
}

#[test]
fn tables_of_consistent_hashing_displace_no_service() {
    let all = [hashed(1, 10, 3), hashed(2, 20, 3), service(3, 30, 9)];
    let table = maglev::SIZE;
    let (left, refused, random) = reduced(&all, &room(3, table + 12));
    let count = |name: &str| left.iter().find(|(known, _)| known == name).map(|(_, count)| *count);
    assert_eq!((count("s1"), count("s2"), count("s3")), (Some(table), Some(3), Some(9)));
    assert_eq!((refused, random), (vec![], vec!["default/s2".to_owned()]));
}

#[test]
fn refused_services_keep_the_endpoints_of_sockets() {
    let mut only = service(1, 0, 2);
    only.source_ranges = vec![Network { addr: IpAddr::from([198, 51, 100, 0]), prefix: 24 }];
    let view: ServiceView = [only].into_iter().collect();
    let (view, _) = reduce(&view, &Entries { ranges: 0, ..room(1, 1) });
    let set = sets(&view).0.remove(0);
    assert_eq!((set.targets.len(), set.kept.1.len()), (0, 2));
}

/// A Service with two ports, a NodePort, and an external address that it shares with others.
fn exposed(name: u8, created: u64) -> ServiceSpec {
    let mut service = service(name, created, 1);
    service.external_ips = vec![IpAddr::from([203, 0, 113, 1])];
    service.ports[0].port = 1_000 + u16::from(name);
    service.ports[0].node_port = Some(30_000 + u16::from(name));
    let second = PortSpec { port: 2_000 + u16::from(name), node_port: None, ..service.ports[0].clone() };
    service.ports.push(second);
    service
}

#[test]
fn shared_addresses_need_one_entry() {
    let all = [exposed(1, 10), exposed(2, 20), exposed(3, 30)];
    let needed = entries(&sets(&all.iter().cloned().collect()).0);
    assert_eq!(needed.services, 3 * 5 + 3 + 2, "front ends, ClusterIPs, and the shared addresses");
    assert_eq!(reduced(&all, &needed).1, Vec::<String>::new());
    let less = Entries { services: needed.services - 1, ..needed };
    assert_eq!(reduced(&all, &less).1, ["default/s3"]);
}

/// A Service of any shape. No other number has one of its front ends.
fn generated(random: &mut Random, number: u8) -> ServiceSpec {
    let ip = |v4: bool, kind: u8, last: u8| match v4 {
        true => IpAddr::from([10, kind, number, last]),
        false => IpAddr::from([0xfd00, kind.into(), number.into(), 0, 0, 0, 0, last.into()]),
    };
    let ips = |random: &mut Random, kind, most: u8| -> Vec<IpAddr> {
        (0..random.below(most)).map(|_| ip(random.percent(70), kind, random.below(most))).collect()
    };
    let port = |random: &mut Random, index: u16| {
        let (count, has_hints, ready) = (random.below(12_u8), random.one_in(3), random.pick(&[0, 70, 100]));
        let endpoint = |last| {
            let ready = random.percent(ready);
            Endpoint {
                ready,
                serving: ready || random.one_in(2),
                terminating: !ready && random.one_in(2),
                zone_hint: if has_hints { random.pick(&[Hint::Match, Hint::Mismatch]) } else { Hint::Absent },
                ..Endpoint::ready(ip(random.percent(70), 244, last), 8080, random.one_in(3))
            }
        };
        PortSpec {
            endpoints: (0..count).map(endpoint).collect(),
            name: String::new(),
            protocol: random.pick(&[Protocol::Tcp, Protocol::Udp]),
            port: 80 + index,
            node_port: random.one_in(3).then_some(30_000 + 4 * u16::from(number) + index),
        }
    };
    let families: &[bool] = random.pick(&[&[true][..], &[true], &[false], &[true, false], &[]]);
    ServiceSpec {
        namespace: format!("n{}", random.below(5_u8).saturating_sub(1)),
        name: format!("s{number}"),
        created: random.below(20),
        cluster_ips: families.iter().map(|v4| ip(*v4, 96, 1)).collect(),
        external_ips: ips(random, 1, 3),
        load_balancer_ips: ips(random, 1, 3),
        source_ranges: ips(random, 2, 8).into_iter().map(Network::host).collect(),
        ports: (0..random.below(4)).map(|index| port(random, index)).collect(),
        affinity_seconds: random.one_in(3).then_some(60),
        consistent: random.one_in(12),
        internal_local: random.one_in(4),
        external_local: random.one_in(4),
        ..ServiceSpec::default()
    }
}

#[test]
fn sizes_are_those_of_the_entries() {
    let mut random = Random::new(1);
    let large = [64, 65].map(|endpoints| hashed(1, 0, endpoints));
    for service in (0..600).map(|_| generated(&mut random, 1)).chain(large) {
        let (size, mut sum) = (Size::of(&service, &Entries::ROOM), Sum::default());
        sum.add(size.entries.plus(size.tables()), &size.addresses);
        let real = entries(&sets(&[service.clone()].into_iter().collect()).0);
        // Tables leave out the backends that only a `Local` policy would select.
        assert!(
            real.fit(&sum.entries) && (service.consistent || real == sum.entries),
            "{real:?} {service:?}"
        );
        assert!(real.slots == sum.entries.slots || real.slots < maglev::SIZE, "{real:?} {service:?}");
    }
}

#[test]
fn a_namespace_within_an_equal_share_lacks_nothing_and_the_order_does_not_matter() {
    let (mut random, mut protected) = (Random::new(2), 0);
    for _ in 0..150 {
        let mut all: Vec<ServiceSpec> = (0..16).map(|number| generated(&mut random, number)).collect();
        let (services, slots) = (random.below(200), random.pick(&[60, 150, 5000]));
        let room = Entries { services, slots, backends: random.below(300), ranges: random.below(100) };
        let (view, shortage) = reduce(&all.iter().cloned().collect(), &room);
        assert!(entries(&sets(&view).0).fit(&room));
        let equal = room.with(room, |room, _| room / 4);
        for namespace in ["n0", "n1", "n2", "n3"] {
            let own: ServiceView = all.iter().filter(|one| one.namespace == namespace).cloned().collect();
            if Entries::at_most(&own, &room).surely_fit(&equal) {
                assert!(
                    own.services.iter().all(|one| view.services.contains(one)),
                    "{namespace} {shortage:?}"
                );
                protected += usize::from(!own.services.is_empty() && shortage != Shortage::default());
            }
        }
        all.reverse();
        assert_eq!(reduce(&all.into_iter().collect(), &room).1, shortage);
    }
    assert!(protected > 50, "{protected}");
}

fn of(namespace: &str, service: ServiceSpec) -> ServiceSpec {
    ServiceSpec { namespace: namespace.into(), ..service }
}

#[test]
fn a_namespace_may_use_what_others_leave_but_takes_nothing_from_newer_ones() {
    let old: Vec<_> = (1..=10).map(|name| of("large", service(name, name.into(), 10))).collect();
    assert_eq!(reduced(&old, &room(20, 100)).1, [""; 0]);
    let all = [old, vec![of("small", service(11, 11, 5))]].concat();
    let (_, shortage) = reduce(&all.into_iter().collect(), &room(20, 100));
    assert_eq!((shortage.refused, shortage.shares), (vec!["large/s10".to_owned()], vec![("endpoints", 95)]));

    let tables = [of("large", hashed(1, 1, 3)), of("large", hashed(2, 2, 3)), of("small", hashed(3, 3, 3))];
    assert_eq!(reduced(&tables, &room(3, 2 * maglev::SIZE + 3)).2, ["large/s2"]);
}

#[test]
fn a_service_that_can_never_fit_is_not_built_and_displaces_nothing() {
    // These would be 10⁸ front ends, as many ranges, and more slots.
    let mut huge = of("huge", hashed(1, 1, 70));
    huge.external_ips =
        (0..10_000).map(|number| std::net::Ipv4Addr::from_bits(1 << 24 | number).into()).collect();
    huge.source_ranges = huge.external_ips.iter().copied().map(Network::host).collect();
    huge.ports = (1..=10_000).map(|port| PortSpec { port, ..huge.ports[0].clone() }).collect();
    let (left, refused, _) = reduced(&[huge, service(2, 2, 90)], &room(3, 100));
    assert_eq!((left, refused), (vec![("s2".to_owned(), 90)], vec!["huge/s1".to_owned()]));
}

#[test]
fn host_ports_count_for_their_namespace_and_the_api_address_for_none() {
    let port = |host_port| HostPort {
        namespace: "large".into(),
        name: "pod".into(),
        host_ip: None,
        host_port,
        protocol: Protocol::Tcp,
        addr: IpAddr::from([10, 244, 0, 1]),
        port: 80,
    };
    let view =
        ServiceView { services: vec![service(1, 1, 3).into()], host_ports: (1..=50).map(port).collect() };
    let (left, shortage) = Reducer::default().reduce(&view, &[port(6443)], &room(50, 10));
    assert_eq!((left.services, &left.host_ports[..]), (view.services, &view.host_ports[..6]));
    assert_eq!(shortage.host_ports, ["large/pod"]);
}
