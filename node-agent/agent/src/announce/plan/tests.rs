use super::*;
use crate::addresses::parse_subnet;
use Interest::{LastResort, Willing};
use serde_json::{Value, json};
use skep_dataplane::{Endpoint, PortSpec, Protocol};

const NONE: Interest = Interest::None;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn pool(mut spec: Value) -> Vec<Arc<Pool>> {
    spec["addresses"] = json!(["192.0.2.240/28", "2001:db8::100/120"]);
    vec![Arc::new(Pool::parse(&json!({"metadata": {"name": "pool"}, "spec": spec})).unwrap())]
}

fn node(mut parts: Value) -> Object {
    (parts["apiVersion"], parts["kind"], parts["metadata"]["name"]) =
        (json!("v1"), json!("Node"), json!("a"));
    Object::from_value(parts, 1, &[]).unwrap()
}

/// A Service at 192.0.2.241. `endpoints` makes it `Local`: `H` is a ready one here, `T` there; lower case is not ready.
fn service(endpoints: Option<&str>) -> ServiceSpec {
    let endpoint = |letter: char| Endpoint {
        ready: letter.is_uppercase(),
        ..Endpoint::ready(ip("10.244.0.5"), 80, letter.eq_ignore_ascii_case(&'h'))
    };
    let all = endpoints.unwrap_or_default().chars().map(endpoint).collect();
    ServiceSpec {
        namespace: "shop".into(),
        load_balancer_ips: vec![ip("192.0.2.241")],
        external_local: endpoints.is_some(),
        ports: vec![PortSpec {
            name: String::new(),
            protocol: Protocol::Tcp,
            port: 80,
            node_port: None,
            endpoints: all,
        }],
        ..ServiceSpec::default()
    }
}

fn interests(services: Vec<ServiceSpec>, pools: &[Arc<Pool>], node: Option<&Object>) -> Vec<Interest> {
    served(&ServiceView::from_iter(services), pools, node).iter().map(|served| served.interest).collect()
}

#[test]
fn local_services_need_a_ready_endpoint_on_the_node() {
    let cases: [(&[Option<&str>], Interest); 8] = [
        (&[None], Willing),
        (&[Some("HT")], Willing),
        (&[Some("hT")], NONE),
        (&[Some("ht")], LastResort),
        (&[Some("")], LastResort),
        (&[Some("H"), Some("T")], NONE),
        (&[Some("H"), Some("t")], Willing),
        (&[None, Some("T")], NONE),
    ];
    for (sharing, expected) in cases {
        let services = sharing.iter().copied().map(service).collect();
        assert_eq!(interests(services, &pool(json!({})), Some(&node(json!({})))), [expected], "{sharing:?}");
    }
    let held = BTreeSet::from([ip("192.0.2.241")]);
    let lost = |endpoints| without_endpoint(&ServiceView::from_iter([service(endpoints)]), &held).len();
    assert_eq!([None, Some("HT"), Some("hT"), Some("ht")].map(lost), [0, 0, 1, 0]);
    let dual =
        ServiceSpec { load_balancer_ips: vec![ip("192.0.2.241"), ip("2001:db8::101")], ..service(Some("H")) };
    assert_eq!(interests(vec![dual], &pool(json!({})), Some(&node(json!({})))), [Willing, LastResort]);
}

#[test]
fn nodes_that_leave_or_are_not_selected_hand_over() {
    let edge = || json!({"labels": {"edge": "yes"}});
    let shutdown = json!({"conditions": [{"type": "Ready", "status": "False", "message": "[x, node is shutting down]"}]});
    let unknown =
        json!({"conditions": [{"type": "Ready", "status": "Unknown", "message": "stopped posting"}]});
    let cases = [
        (json!({"metadata": edge()}), Willing),
        (json!({"metadata": edge(), "status": unknown}), Willing),
        (json!({"metadata": edge(), "status": shutdown}), LastResort),
        (json!({"metadata": edge(), "spec": {"unschedulable": true}}), LastResort),
        (json!({"metadata": {"labels": {"edge": "yes", EXCLUDE_FROM_LOAD_BALANCERS: ""}}}), NONE),
        (json!({}), NONE),
    ];
    let pools = pool(json!({"nodeSelector": {"matchLabels": {"edge": "yes"}}}));
    for (parts, expected) in cases {
        assert_eq!(interests(vec![service(None)], &pools, Some(&node(parts.clone()))), [expected], "{parts}");
        let view = ServiceView::from_iter([service(None)]);
        let is_routed = expected == Willing || parts["spec"]["unschedulable"] == true;
        assert_eq!(served(&view, &pools, Some(&node(parts.clone())))[0].attracts, is_routed, "{parts}");
    }
    assert_eq!(interests(vec![service(None)], &pool(json!({})), None), [NONE], "a deleted node");
}

#[test]
fn only_addresses_of_pools_that_admit_the_namespace_are_served() {
    let external = |namespace: &str, address| ServiceSpec {
        namespace: namespace.into(),
        load_balancer_ips: Vec::new(),
        external_ips: vec![ip(address)],
        ..service(None)
    };
    let view = ServiceView::from_iter([
        external("shop", "192.0.2.242"),
        external("shop", "192.0.2.1"),
        external("other", "192.0.2.243"),
    ]);
    let found = served(&view, &pool(json!({"namespaces": ["shop"]})), Some(&node(json!({}))));
    assert_eq!(found.iter().map(|served| served.address).collect::<Vec<_>>(), [ip("192.0.2.242")]);
}

#[test]
fn an_address_is_announced_on_its_network_or_a_named_interface() {
    let segment = |ifindex: u32, network| Segment {
        name: format!("eth{ifindex}"),
        link: Link { ifindex, mac: [2, 0, 0, 0, 0, 1].into() },
        networks: vec![parse_subnet(network).unwrap()],
    };
    let segments = [segment(1, "10.0.0.0/8"), segment(2, "10.1.0.0/16"), segment(3, "10.1.0.0/16")];
    let chosen = |named: &[&str], address| {
        let named: Vec<String> = named.iter().map(|&name| name.to_owned()).collect();
        link(&segments, &named, ip(address)).map(|link| link.ifindex)
    };
    assert_eq!(
        [chosen(&[], "10.1.0.9"), chosen(&[], "10.2.0.9"), chosen(&[], "192.0.2.9")],
        [Some(2), Some(1), None]
    );
    assert_eq!(chosen(&["eth9", "eth3", "eth1"], "192.0.2.9"), Some(3));
    assert_eq!([chosen(&["eth1"], "10.1.0.9"), chosen(&["eth9"], "10.1.0.9")], [Some(1), None]);
}
