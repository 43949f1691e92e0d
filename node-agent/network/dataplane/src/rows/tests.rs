//! Tests of front ends and backend sets.

use super::*;

fn endpoint(last: u8, local: bool) -> Endpoint {
    Endpoint::ready(IpAddr::from([10, 244, 0, last]), 8080, local)
}

fn service(endpoints: Vec<Endpoint>) -> ServiceSpec {
    ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![IpAddr::from([10, 96, 0, 1])],
        ports: vec![PortSpec {
            name: String::new(),
            protocol: Protocol::Tcp,
            port: 80,
            node_port: None,
            endpoints,
        }],
        ..ServiceSpec::default()
    }
}

fn sets_of(services: Vec<ServiceSpec>) -> (Vec<Set>, Vec<String>) {
    let (sets, conflicts) = sets(&services.into_iter().collect());
    (sets, conflicts.into_iter().map(|conflict| conflict.claim).collect())
}

fn last_octets(set: &Set) -> Vec<u8> {
    set.targets.iter().map(|t| t.addr.words[3].to_ne_bytes()[3]).collect()
}

fn fronts(set: &Set) -> Vec<(String, u16, u32)> {
    set.fronts
        .iter()
        .map(|(k, f)| (IpAddr::from(k.addr).to_string(), u16::from_be(k.port), f.flags))
        .collect()
}

#[test]
fn conflicting_front_ends_are_reported() {
    let mut rival = service(vec![endpoint(9, true)]);
    (rival.namespace, rival.name) = ("other".into(), "b".into());
    let (sets, conflicts) = sets_of(vec![rival, service(vec![endpoint(1, true)])]);
    assert_eq!((sets.len(), last_octets(&sets[0])), (1, vec![1]));
    assert_eq!(conflicts, ["other/b 10.96.0.1:80 Tcp"]);
}

#[test]
fn external_addresses_yield_to_those_that_the_cluster_has_assigned() {
    let (cluster_ip, balancer) = (IpAddr::from([10, 96, 0, 1]), IpAddr::from([203, 0, 113, 1]));
    let owner = ServiceSpec { load_balancer_ips: vec![balancer], ..service(vec![endpoint(1, true)]) };
    for namespace in ["a", "z"] {
        let rival = ServiceSpec {
            namespace: namespace.into(),
            cluster_ips: vec![IpAddr::from([10, 96, 0, 2])],
            ..service(vec![endpoint(9, true)])
        };
        for (rival, lost) in [
            (ServiceSpec { external_ips: vec![cluster_ip], ..rival.clone() }, cluster_ip),
            (ServiceSpec { external_ips: vec![balancer], ..rival.clone() }, balancer),
            (ServiceSpec { load_balancer_ips: vec![cluster_ip], ..rival.clone() }, cluster_ip),
        ] {
            let (sets, conflicts) = sets_of(vec![rival, owner.clone()]);
            assert_eq!(conflicts, [format!("{namespace}/web {lost}:80 Tcp")]);
            let kept = sets.iter().find(|set| last_octets(set) == [1]).unwrap();
            assert_eq!(fronts(kept), [(cluster_ip.to_string(), 80, 0), (balancer.to_string(), 80, 0)]);
        }
    }
}

#[test]
fn withheld_ports_are_no_front_ends() {
    let [node, other] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
    let withheld = vec![(node, 80, Protocol::Tcp), (other, 80, Protocol::Udp), (other, 81, Protocol::Tcp)];
    let web = ServiceSpec { external_ips: vec![node, other], withheld, ..service(vec![endpoint(1, true)]) };
    let (sets, _) = sets_of(vec![web]);
    assert_eq!(fronts(&sets[0]), [("10.96.0.1".to_owned(), 80, 0), (other.to_string(), 80, 0)]);
}

#[test]
fn addresses_of_a_port_share_a_set_with_their_own_policies() {
    let mut web = service(vec![endpoint(1, true)]);
    web.external_ips = vec![IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 1])];
    web.load_balancer_ips = vec![IpAddr::from([203, 0, 113, 1])];
    web.source_ranges = vec![Network { addr: IpAddr::from([198, 51, 100, 0]), prefix: 24 }];
    web.ports[0].node_port = Some(30_080);
    web.external_local = true;
    let (mut sets, conflicts) = sets_of(vec![web.clone()]);
    let outside = flags::LOCAL_FROM_OUTSIDE;
    assert_eq!(
        fronts(&sets.remove(0)),
        [
            ("10.96.0.1".to_owned(), 80, 0),
            ("203.0.113.1".to_owned(), 80, outside | flags::RESTRICTED),
            ("192.0.2.1".to_owned(), 80, outside),
            ("0.0.0.0".to_owned(), 30_080, outside),
        ]
    );
    assert!(conflicts.is_empty(), "an address listed twice is no conflict: {conflicts:?}");
    web.internal_local = true;
    web.external_local = false;
    let (sets, _) = sets_of(vec![web]);
    assert_eq!(sets[0].fronts[0].1.flags, flags::LOCAL_ONLY);
    assert_eq!(sets[0].fronts[3].1.flags, 0);
    assert_eq!(sets[0].ranges, [(Addr::from(IpAddr::from([198, 51, 100, 0])), 120)].into());
}

#[test]
fn ip_versions_have_separate_sets() {
    let mut web = service(vec![endpoint(1, true)]);
    web.cluster_ips.push("fd00::1".parse().unwrap());
    web.ports[0].node_port = Some(30_080);
    web.ports[0].endpoints.push(Endpoint::ready("fd00::2:1".parse().unwrap(), 8080, false));
    let (sets, _) = sets_of(vec![web.clone()]);
    assert_eq!(sets.len(), 2);
    assert_eq!((last_octets(&sets[0]), fronts(&sets[0])[1].0.as_str()), (vec![1], "0.0.0.0"));
    assert_eq!(IpAddr::from(sets[1].targets[0].addr), "fd00::2:1".parse::<IpAddr>().unwrap());
    assert_eq!(fronts(&sets[1])[1].0, "::");
    web.cluster_ips.pop();
    assert_eq!(
        sets_of(vec![web]).0.len(),
        1,
        "a Service without addresses of an IP version has no NodePort for it"
    );
}

#[test]
fn both_policies_have_contiguous_slots() {
    let slots = |endpoints: Vec<Endpoint>| {
        let set = sets_of(vec![service(endpoints)]).0.remove(0);
        (last_octets(&set), set.local_count, set.cluster_start)
    };
    let mixed =
        vec![endpoint(1, false), endpoint(2, true), endpoint(2, true), endpoint(3, false), endpoint(4, true)];
    assert_eq!(slots(mixed), (vec![2, 4, 1, 3], 2, 0));
    let ending = Endpoint { ready: false, terminating: true, ..endpoint(2, true) };
    assert_eq!(
        slots(vec![endpoint(1, false), ending]),
        (vec![2, 1], 1, 1),
        "the only local endpoint terminates, so it is used for the local policy alone"
    );
    assert_eq!(slots(vec![endpoint(1, false)]), (vec![1], 0, 0));
    assert_eq!(slots(vec![]), (vec![], 0, 0));
}

#[test]
fn clients_with_affinity_keep_only_endpoints_that_a_policy_uses() {
    let ending = Endpoint { ready: false, terminating: true, ..endpoint(2, true) };
    let web = ServiceSpec { affinity_seconds: Some(60), ..service(vec![endpoint(1, false), ending]) };
    let backends = |service: ServiceSpec| last_octets(&sets_of(vec![service]).0[0]);
    assert_eq!(backends(web.clone()), [1], "others are ready");
    assert_eq!(backends(ServiceSpec { internal_local: true, ..web.clone() }), [2, 1]);
    assert_eq!(backends(ServiceSpec { external_local: true, ..web }), [2, 1]);
}

#[test]
fn sockets_of_an_ended_endpoint_are_kept_if_none_serves() {
    let ended = |last| Endpoint { ready: false, serving: false, terminating: true, ..endpoint(last, true) };
    let kept = |other: Endpoint| {
        let mut web = service(vec![ended(1), other]);
        web.ports[0].protocol = Protocol::Udp;
        sets_of(vec![web]).0[0].kept.1.len()
    };
    assert_eq!((kept(endpoint(2, true)), kept(ended(2))), (1, 2));
}

fn host_port(host_ip: Option<&str>, protocol: Protocol, last: u8) -> HostPort {
    HostPort {
        namespace: "default".into(),
        name: format!("pod{last}"),
        host_ip: host_ip.map(|ip| ip.parse().unwrap()),
        host_port: 54_323,
        protocol,
        addr: IpAddr::from([10, 244, 0, last]),
        port: 8080,
    }
}

#[test]
fn host_ports_differ_by_address_and_protocol() {
    let host_ports = vec![
        host_port(Some("127.0.0.1"), Protocol::Tcp, 1),
        host_port(Some("192.0.2.10"), Protocol::Tcp, 2),
        host_port(Some("192.0.2.10"), Protocol::Udp, 3),
        host_port(None, Protocol::Tcp, 4),
        host_port(Some("0.0.0.0"), Protocol::Tcp, 5),
    ];
    let (sets, conflicts) = sets(&ServiceView { host_ports, ..ServiceView::default() });
    let places: Vec<_> =
        sets.iter().map(|s| (fronts(s)[0].0.clone(), s.fronts[0].0.proto, last_octets(s)[0])).collect();
    let expected = [("127.0.0.1", 6, 1), ("192.0.2.10", 6, 2), ("192.0.2.10", 17, 3), ("0.0.0.0", 6, 4)];
    assert_eq!(places, expected.map(|(ip, proto, last)| (ip.to_owned(), proto, last)));
    assert_eq!(conflicts[0].claim, "default/pod5 0.0.0.0:54323 Tcp");
    assert_eq!(conflicts.len(), 1);
}

#[test]
fn consistent_hashing_is_the_same_on_all_nodes() {
    let endpoints = |here: &[u8]| (1..=3).map(|n| endpoint(n, here.contains(&n))).collect::<Vec<_>>();
    let set = |here: &[u8], external_local| {
        let web = ServiceSpec { consistent: true, external_local, ..service(endpoints(here)) };
        let mut sets = sets_of(vec![web]).0;
        assert_eq!(sets[0].fronts[0].1.flags & flags::CONSISTENT, flags::CONSISTENT);
        sets.remove(0)
    };
    let (one, other) = (set(&[1], false), set(&[2, 3], false));
    assert_eq!((one.cluster_start, one.local_count, one.targets.len()), (0, 0, maglev::SIZE));
    assert_eq!(last_octets(&one), last_octets(&other));
    let local = set(&[2], true);
    assert_eq!((local.cluster_start, local.local_count), (maglev::SIZE as u32, maglev::SIZE as u32));
    assert!(last_octets(&local)[..maglev::SIZE].iter().all(|n| *n == 2));
    assert_eq!(last_octets(&local)[maglev::SIZE..], last_octets(&one));
    let all = set(&[1, 2, 3], true);
    assert_eq!(
        (all.cluster_start, all.local_count, all.targets.len()),
        (0, maglev::SIZE as u32, maglev::SIZE)
    );
    let none = sets_of(vec![ServiceSpec { consistent: true, ..service(Vec::new()) }]).0;
    assert_eq!((none[0].targets.len(), none[0].local_count), (0, 0), "connections are refused");
}
