//! Tests of the conversion of API objects.

use super::*;
use serde_json::{Value, json};
use skep_views::{Decoded, View};

const AT: NodeTopology<'_> = NodeTopology { name: "n1", zone: "z1" };

fn service(spec: Value) -> ServiceObject {
    serde_json::from_value(json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec})).unwrap()
}

fn slice(ports: Value, endpoints: Value) -> SliceObject {
    serde_json::from_value(json!({
        "metadata": {"namespace": "ns", "name": "web-a", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": ports, "endpoints": endpoints,
    }))
    .unwrap()
}

/// The same object with another field of its metadata.
fn with_metadata<V: View>(object: &Decoded<V>, field: &str, value: Value) -> Decoded<V> {
    let mut tree = object.object.value();
    tree["metadata"][field] = value;
    serde_json::from_value(tree).unwrap()
}

fn with_ports(ports: Value) -> ServiceObject {
    service(json!({"clusterIPs": ["10.96.0.5"], "ports": ports}))
}

fn spec_of(service: &ServiceObject, slices: &[SliceObject]) -> ServiceSpec {
    service_spec(service, slices, AT).unwrap()
}

fn first(service: &ServiceObject, slices: &[SliceObject]) -> Vec<Endpoint> {
    spec_of(service, slices).ports[0].endpoints.clone()
}

#[test]
fn slice_ports_match_by_name_and_protocol() {
    let svc =
        with_ports(json!([{"name": "http", "port": 80}, {"name": "admin", "protocol": "TCP", "port": 81}]));
    let slices = [
        slice(
            json!([{"name": "http", "port": 53, "protocol": "UDP"}, {"name": "http", "port": 8080},
                   {"name": "admin", "port": 9090, "protocol": "TCP"}]),
            json!([{"addresses": ["10.244.0.1"], "conditions": {"ready": true}, "nodeName": "n1"}]),
        ),
        slice(
            json!([{"name": "http", "port": 8081}]),
            json!([{"addresses": ["10.244.1.1"], "conditions": {}, "nodeName": "n2"}]),
        ),
    ];
    let ports = spec_of(&svc, &slices).ports;
    let places = |i: usize| -> Vec<(String, u16, bool, bool)> {
        let list = ports[i].endpoints.iter();
        list.map(|e| (e.addr.to_string(), e.port, e.ready, e.local)).collect()
    };
    assert_eq!(
        places(0),
        [("10.244.0.1".to_owned(), 8080, true, true), ("10.244.1.1".to_owned(), 8081, true, false)]
    );
    assert_eq!(places(1), [("10.244.0.1".to_owned(), 9090, true, true)]);
}

#[test]
fn ports_with_the_same_number_differ_by_protocol() {
    let each =
        |port: u16| json!(["TCP", "UDP", "SCTP"].map(|p| json!({"name": p, "protocol": p, "port": port})));
    let slices = [slice(each(8080), json!([{"addresses": ["10.244.0.1"]}]))];
    let web = spec_of(&with_ports(each(80)), &slices);
    let ports = web.ports.iter().map(|p| (p.protocol, p.port, p.endpoints[0].port));
    assert_eq!(
        ports.collect::<Vec<_>>(),
        [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(|protocol| (protocol, 80, 8080))
    );
}

#[test]
fn lists_of_a_service_have_no_unused_capacity() {
    let svc = with_ports(json!([{"port": 80}]));
    let spec = spec_of(&svc, &[slice(json!([{"port": 1}]), json!([{"addresses": ["10.244.0.1"]}]))]);
    let capacities = [spec.cluster_ips.capacity(), spec.ports.capacity(), spec.ports[0].endpoints.capacity()];
    assert_eq!(capacities, [1; 3]);
}

#[test]
fn endpoint_conditions_have_defaults() {
    let svc = with_ports(json!([{"port": 80}]));
    let with = |conditions: Value| {
        let endpoints = json!([{"addresses": ["10.244.0.1"], "conditions": conditions}]);
        let e = first(&svc, &[slice(json!([{"name": "", "port": 1}]), endpoints)])[0].clone();
        (e.ready, e.serving, e.terminating, e.local)
    };
    assert_eq!(with(json!({"ready": false})), (false, false, false, false));
    assert_eq!(with(Value::Null), (true, true, false, false));
    let ending = json!({"ready": false, "serving": true, "terminating": true});
    assert_eq!(with(ending), (false, true, true, false));
}

#[test]
fn endpoint_in_two_slices_is_ready_if_one_says_so() {
    let svc = with_ports(json!([{"port": 80}]));
    let with = |ready: bool| {
        let endpoints = json!([{"addresses": ["10.244.0.1"], "conditions": {"ready": ready}}]);
        slice(json!([{"port": 1}]), endpoints)
    };
    for order in [[with(true), with(false)], [with(false), with(true)]] {
        let got = first(&svc, &order);
        assert_eq!(got.len(), 1);
        assert!(got[0].ready);
    }
}

#[test]
fn fqdn_slices_are_ignored() {
    let svc = with_ports(json!([{"port": 80}]));
    let mut s = slice(json!([{"port": 1}]), json!([{"addresses": ["10.244.0.1"]}]));
    assert_eq!(first(&svc, &[s.clone()]).len(), 1);
    s.address_type = "FQDN".into();
    assert!(first(&svc, &[s]).is_empty());
}

#[test]
fn headless_slices_are_ignored() {
    let svc = with_ports(json!([{"port": 80}]));
    let of = |last: u8| slice(json!([{"port": 80}]), json!([{"addresses": [format!("10.244.0.{last}")]}]));
    let labelled = with_metadata(&of(2), "labels", json!({HEADLESS_LABEL: ""}));
    assert_eq!(first(&svc, &[of(1), labelled]), first(&svc, &[of(1)]));
}

#[test]
fn headless_and_external_name_services_have_no_spec() {
    for spec in [
        json!({"clusterIPs": ["None"], "clusterIP": "None", "ports": [{"port": 80}]}),
        json!({"clusterIP": "None"}),
        json!({"type": "ExternalName", "clusterIP": "10.96.0.5"}),
        json!({"type": "ExternalName", "clusterIPs": ["10.96.0.5"]}),
    ] {
        assert!(service_spec(&service(spec.clone()), &[], AT).is_none(), "{spec}");
    }
    let single = service(json!({"clusterIP": "10.96.0.5"}));
    assert_eq!(spec_of(&single, &[]).cluster_ips, cluster_ips(&single));
}

#[test]
fn headless_services_list_their_endpoints_without_a_front_end() {
    let slice = slice(json!([{"port": 5432}]), json!([{"addresses": ["10.244.0.5"]}]));
    let slice = with_metadata(&slice, "labels", json!({HEADLESS_LABEL: ""}));
    let headless =
        service(json!({"clusterIP": "None", "externalIPs": ["192.0.2.9"], "ports": [{"port": 80}]}));
    let spec = headless_spec(&headless, &[slice], AT).unwrap();
    assert_eq!((spec.ports[0].endpoints[0].port, spec.keeps_unreachable), (5432, false));
    assert_eq!(crate::rows::sets(&[spec].into_iter().collect()).0, []);
    let headless = with_metadata(&headless, "annotations", json!({"skep.dev/unreachable-nodes": "keep"}));
    assert!(headless_spec(&headless, &[], AT).unwrap().keeps_unreachable);
    assert_eq!(headless_spec(&with_ports(json!([{"port": 80}])), &[], AT), None);
}

#[test]
fn invalid_ports_do_not_affect_others() {
    let svc = with_ports(json!([{"name": "a", "port": 70000}, {"name": "b", "port": 80}]));
    assert_eq!(spec_of(&svc, &[]).ports.iter().map(|p| p.port).collect::<Vec<_>>(), [80]);
}

#[test]
fn affinity_timeout_has_the_api_default() {
    let affinity = |config: Value| {
        let svc = service(json!({"clusterIP": "10.96.0.5", "sessionAffinity": "ClientIP",
            "sessionAffinityConfig": config}));
        spec_of(&svc, &[]).affinity_seconds
    };
    assert_eq!(affinity(Value::Null), Some(10_800));
    assert_eq!(affinity(json!({"clientIP": {"timeoutSeconds": 7}})), Some(7));
}

#[test]
fn external_addresses_are_converted() {
    let whole = |status: Value| -> ServiceObject {
        serde_json::from_value(json!({
            "metadata": {"namespace": "ns", "name": "web"},
            "spec": {"type": "LoadBalancer", "clusterIPs": ["10.96.0.5"], "externalTrafficPolicy": "Local",
                "externalIPs": ["192.0.2.1", "192.0.2.2"], "healthCheckNodePort": 32001,
                "loadBalancerSourceRanges": [" 198.51.100.0/24 "],
                "ports": [{"port": 80, "nodePort": 30080}]},
            "status": status,
        }))
        .unwrap()
    };
    let status = json!({"loadBalancer": {"ingress": [
        {"ip": "203.0.113.1"}, {"ip": "203.0.113.2", "ipMode": "VIP"},
        {"ip": "203.0.113.3", "ipMode": "Proxy"}, {"hostname": "lb.example.org"}]}});
    let web = spec_of(&whole(status), &[]);
    assert_eq!(web.ports[0].node_port, Some(30080));
    assert_eq!(web.external_ips, [IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])]);
    assert_eq!(web.load_balancer_ips, [IpAddr::from([203, 0, 113, 1]), IpAddr::from([203, 0, 113, 2])]);
    assert_eq!(web.source_ranges, [Network { addr: IpAddr::from([198, 51, 100, 0]), prefix: 24 }]);
    assert_eq!((web.external_local, web.health_check_port), (true, Some(32001)));
}

#[test]
fn addresses_may_have_the_forms_of_older_clusters() {
    let ports = json!([{"port": 80}]);
    let svc =
        service(json!({"clusterIPs": ["010.096.0.5"], "externalIPs": ["::ffff:192.0.2.1"], "ports": ports}));
    let spec = spec_of(&svc, &[slice(json!([{"port": 1}]), json!([{"addresses": ["10.244.000.1"]}]))]);
    let addresses = [spec.cluster_ips[0], spec.external_ips[0], spec.ports[0].endpoints[0].addr];
    assert_eq!(addresses, [[10, 96, 0, 5], [192, 0, 2, 1], [10, 244, 0, 1]].map(IpAddr::from));
}

#[test]
fn source_range_of_length_zero_allows_all_clients() {
    let ranges = |list: Value| {
        let svc = service(json!({"clusterIP": "10.96.0.5", "loadBalancerSourceRanges": list}));
        spec_of(&svc, &[]).source_ranges.len()
    };
    assert_eq!(ranges(json!(["10.0.0.0/8", "0.0.0.0/0"])), 0);
    assert_eq!(ranges(json!(["10.0.0.0/8", "::/0"])), 1);
}

#[test]
fn invalid_source_ranges_allow_nobody() {
    let ranges = |list: Value| {
        let svc = service(json!({"clusterIP": "10.96.0.5", "loadBalancerSourceRanges": list}));
        spec_of(&svc, &[]).source_ranges
    };
    assert_eq!(ranges(json!(["nonsense"])), NO_CLIENTS);
    assert_eq!(ranges(json!(["nonsense", "0.0.0.0/0"])), NO_CLIENTS[1..], "it may have been one for IPv6");
    assert_eq!(ranges(json!(["", " "])), [], "blanks are no ranges");
}

#[test]
fn external_policy_needs_an_external_address() {
    let local = |extra: Value| {
        let mut spec = json!({"clusterIP": "10.96.0.5", "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 32001});
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let web = spec_of(&service(spec), &[]);
        (web.external_local, web.health_check_port.is_some())
    };
    assert_eq!(local(json!({})), (false, false));
    assert_eq!(local(json!({"type": "NodePort"})), (true, false));
    assert_eq!(local(json!({"externalIPs": ["192.0.2.1"]})), (true, false));
    assert_eq!(local(json!({"type": "LoadBalancer"})), (true, true));
}

#[test]
fn services_of_another_proxy_are_ignored() {
    let svc = with_metadata(&with_ports(json!([{"port": 80}])), "labels", json!({OTHER_PROXY_LABEL: "mine"}));
    assert!(service_spec(&svc, &[], AT).is_none());
}

#[test]
fn topology_hints_match_node_and_zone() {
    let svc = with_ports(json!([{"port": 80}]));
    let with = |hints: Value| {
        let endpoints = json!([{"addresses": ["10.244.0.1"], "hints": hints}]);
        let e = first(&svc, &[slice(json!([{"port": 1}]), endpoints)])[0].clone();
        (e.node_hint, e.zone_hint)
    };
    assert_eq!(with(Value::Null), (Hint::Absent, Hint::Absent));
    assert_eq!(with(json!({"forZones": []})), (Hint::Absent, Hint::Absent));
    assert_eq!(with(json!({"forZones": [{"name": "z2"}, {"name": "z1"}]})), (Hint::Absent, Hint::Match));
    assert_eq!(with(json!({"forNodes": [{"name": "n2"}]})), (Hint::Mismatch, Hint::Absent));
}

#[test]
fn annotation_enables_consistent_hashing() {
    let with = |value: &str| -> bool {
        let service: ServiceObject = serde_json::from_value(json!({
            "metadata": {"namespace": "ns", "name": "web", "annotations": {SELECTION_ANNOTATION: value}},
            "spec": {"clusterIPs": ["10.96.0.5"], "ports": [{"port": 80}]},
        }))
        .unwrap();
        spec_of(&service, &[]).consistent
    };
    assert!(with("consistent-hash"));
    assert!(!with("random") && !with(""));
    assert!(!spec_of(&with_ports(json!([{"port": 80}])), &[]).consistent);
}

#[test]
fn older_services_have_smaller_times() {
    let created = |time: Value| {
        let service = with_metadata(&with_ports(json!([{"port": 80}])), "creationTimestamp", time);
        spec_of(&service, &[]).created
    };
    assert_eq!(created(json!("2024-05-01T12:34:56Z")), 20_240_501_123_456);
    assert_eq!(created(json!("2024-05-01T12:34:56.789012Z")), 20_240_501_123_456);
    assert_eq!(created(Value::Null), 0);
}
