//! Tests of what the Service maps hold if not everything fits.

use std::net::IpAddr;

use super::*;
use crate::maglev;
use crate::model::{Endpoint, Network, PortSpec, Protocol};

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
    assert!(Entries::of(&sets(&view).0).fit(room));
    let left = view.services.iter().map(|service| (service.name.clone(), slots(service))).collect();
    (left, shortage.refused, shortage.random)
}

#[test]
fn newest_services_are_refused_first() {
    let all = [service(1, 30, 2), service(2, 10, 3), service(3, 20, 4), service(4, 40, 1)];
    let slots = |list: [(&str, usize); 4]| list.map(|(name, count)| (name.to_owned(), count)).to_vec();
    let (left, refused, random) = reduced(&all, &room(4, 8));
    assert_eq!(left, slots([("s2", 3), ("s3", 4), ("s1", 0), ("s4", 1)]), "s4 needs less than s1");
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
    let needed = Entries::of(&sets(&all.iter().cloned().collect()).0);
    assert_eq!(needed.services, 3 * 5 + 3 + 2, "front ends, ClusterIPs, and the shared addresses");
    assert_eq!(reduced(&all, &needed).1, Vec::<String>::new());
    let less = Entries { services: needed.services - 1, ..needed };
    assert_eq!(reduced(&all, &less).1, ["default/s3"]);
}

#[test]
fn entries_after_an_update_are_counted() {
    use crate::tables::{Allocator, plan};
    let all = |list: &[ServiceSpec]| sets(&list.iter().cloned().collect()).0;
    let (mut tables, mut ids) = (Tables::default(), Allocator::starting_after(0));
    for services in [
        vec![service(1, 0, 3), hashed(2, 0, 2)],
        vec![service(1, 0, 2), exposed(2, 0), exposed(3, 0)],
        vec![exposed(1, 0), exposed(3, 0)],
        vec![hashed(1, 0, 2)],
    ] {
        let sets = all(&services);
        let writes = plan(&tables, &sets, &mut ids);
        let expected = Entries::of(&sets);
        assert_eq!(Entries::after(&tables, &writes), expected);
        writes.iter().for_each(|write| tables.apply(write));
        assert_eq!(Entries::after(&tables, &[]), expected);
    }
}
