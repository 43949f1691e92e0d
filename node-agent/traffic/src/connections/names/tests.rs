use super::*;
use serde_json::{Value, json};
use skep_agent_common::subnets::parse_subnet;

fn object(value: Value) -> Arc<Object> {
    Arc::new(Object::from_value(value, 1, &[]).unwrap())
}

/// A pod with these addresses, and more fields of its spec and status.
fn pod(name: &str, ips: &[&str], spec: Value, phase: &str) -> Arc<Object> {
    let ips: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
    let owner = json!([{"kind": "StatefulSet", "name": "db", "controller": true}]);
    object(json!({
        "apiVersion": "v1", "kind": "Pod", "spec": spec, "status": {"phase": phase, "podIPs": ips},
        "metadata": {"namespace": "shop", "name": name, "ownerReferences": owner},
    }))
}

fn slice(name: &str, endpoints: &[(&str, &str)]) -> Arc<Object> {
    let endpoint =
        |(ip, pod): &(&str, &str)| json!({"addresses": [ip], "targetRef": {"kind": "Pod", "name": pod}});
    let endpoints: Vec<Value> = endpoints.iter().map(endpoint).collect();
    let metadata = json!({"namespace": "shop", "name": name});
    object(
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata, "endpoints": endpoints}),
    )
}

fn node(name: &str, ip: &str) -> Arc<Object> {
    let addresses = json!([{"type": "InternalIP", "address": ip}, {"type": "Hostname", "address": name}]);
    object(json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {"addresses": addresses},
        "spec": {"podCIDRs": ["10.244.7.0/24", "172.16.0.0/24"]},
    }))
}

fn change(old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) -> Change {
    Change { old: old.cloned(), new: new.cloned() }
}

/// Names of a cluster with the pod range 10.244.0.0/16, the node `n1` at 192.0.2.1, its pod `shop/db-0` at 10.244.0.5, the pod
/// `shop/api-7d9f8c6b5d-x2k4z` of another node at 10.244.1.7, and the Service `shop/api` at 10.96.0.7.
pub(in super::super) fn cluster() -> Names {
    let mut names = Names::new(vec![parse_subnet("10.244.0.0/16").unwrap()]);
    names.node_changed(&change(None, Some(&node("n1", "192.0.2.1"))));
    names.pod_changed(&change(None, Some(&pod("db-0", &["10.244.0.5"], json!({}), "Running"))));
    names.slice_changed(&change(None, Some(&slice("api-1", &[("10.244.1.7", "api-7d9f8c6b5d-x2k4z")]))));
    let metadata = json!({"namespace": "shop", "name": "api"});
    let spec = json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"]});
    let service = object(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}));
    names.service_changed(&change(None, Some(&service)));
    names
}

/// Replaces the pod at 10.244.0.5 by another one.
pub(in super::super) fn replace_pod(names: &mut Names, name: &str) {
    let key: (Box<str>, Box<str>) = ("shop".into(), "db-0".into());
    names.own.remove(&key);
    names.pod_changed(&change(None, Some(&pod(name, &["10.244.0.5"], json!({}), "Running"))));
}

/// Deletes the pod `shop/db-0`.
pub(in super::super) fn delete_pod(names: &mut Names) {
    names.pod_changed(&change(Some(&pod("db-0", &["10.244.0.5"], json!({}), "Running")), None));
}

fn names_of(names: &Names, ip: &str) -> [String; 4] {
    let peer = names.peer(ip.parse().unwrap());
    assert_eq!(peer.address, ip);
    [peer.namespace, peer.pod, peer.workload, peer.node]
}

#[test]
fn addresses_are_named() {
    let names = cluster();
    assert_eq!(names_of(&names, "10.244.0.5"), ["shop", "db-0", "db", ""]);
    assert_eq!(names_of(&names, "10.244.1.7"), ["shop", "api-7d9f8c6b5d-x2k4z", "api", ""]);
    assert_eq!(names_of(&names, "192.0.2.1"), ["", "", "", "n1"]);
    assert_eq!(names_of(&names, "10.244.7.1"), ["", "", "", "n1"], "the node's end of the tunnel");
    assert_eq!(names_of(&names, "10.244.7.0"), ["", "", "", "n1"], "the source of its checks of other nodes");
    assert_eq!(names.owner("10.244.9.9".parse().unwrap()), Owner::NamelessPod);
    assert_eq!(names.owner("198.51.100.1".parse().unwrap()), Owner::Outside);
    assert_eq!(
        names.owner("172.16.0.1".parse().unwrap()),
        Owner::Outside,
        "no range of pods of this network"
    );
    let service = |ip: &str| names.service(ip.parse().unwrap()).map(|service| service.name.as_str());
    assert_eq!([service("10.96.0.7"), service("10.96.0.8")], [Some("api"), None]);
    let api = names.peer("10.96.0.7".parse().unwrap());
    assert_eq!((api.namespace.as_str(), api.service.as_str(), api.pod.as_str()), ("shop", "api", ""));
    assert_eq!(names.peer("::".parse().unwrap()), Peer::default(), "a refused call has no server");
}

#[test]
fn an_address_belongs_to_the_running_pod() {
    let mut names = cluster();
    let ended = pod("job", &["10.244.0.5"], json!({}), "Succeeded");
    names.pod_changed(&change(None, Some(&ended)));
    assert_eq!(names_of(&names, "10.244.0.5")[1], "db-0");
    let host = pod("proxy", &["192.0.2.1"], json!({"hostNetwork": true}), "Running");
    names.pod_changed(&change(None, Some(&host)));
    assert_eq!(
        names_of(&names, "192.0.2.1")[3],
        "n1",
        "a pod in the node's network has no address of its own"
    );
}

#[test]
fn a_deleted_pod_is_known_until_its_connections_were_read() {
    let mut names = cluster();
    delete_pod(&mut names);
    assert_eq!(names_of(&names, "10.244.0.5")[1], "db-0");
    names.forget_deleted();
    assert_eq!(names.owner("10.244.0.5".parse().unwrap()), Owner::NamelessPod);
}

#[test]
fn an_endpoint_is_known_while_any_slice_has_it() {
    let mut names = cluster();
    let pod_at = |names: &Names| names_of(names, "10.244.1.7")[1].clone();
    let first = slice("api-1", &[("10.244.1.7", "api-7d9f8c6b5d-x2k4z")]);
    let second = slice("other-1", &[("10.244.1.7", "api-7d9f8c6b5d-x2k4z"), ("10.244.1.8", "b")]);
    names.slice_changed(&change(None, Some(&second)));
    names.slice_changed(&change(Some(&first), None));
    assert_eq!(pod_at(&names), "api-7d9f8c6b5d-x2k4z");
    // The address gets another pod in one slice before the other slice loses the old one.
    let third = slice("new-1", &[("10.244.1.7", "next")]);
    names.slice_changed(&change(None, Some(&third)));
    names.slice_changed(&change(Some(&second), None));
    assert_eq!(pod_at(&names), "next");
    names.slice_changed(&change(Some(&third), None));
    assert_eq!(pod_at(&names), "");
    assert!(names.endpoints.is_empty());
}

#[test]
fn a_node_that_takes_over_an_address_keeps_it() {
    let mut names = cluster();
    names.node_changed(&change(None, Some(&node("n2", "192.0.2.1"))));
    names.node_changed(&change(Some(&node("n1", "192.0.2.1")), None));
    assert_eq!(names_of(&names, "192.0.2.1")[3], "n2");
}

#[test]
fn api_servers_are_the_endpoints_of_their_service() {
    let slice = |namespace: &str| {
        let metadata =
            json!({"namespace": namespace, "name": "kubernetes", "labels": {SERVICE_NAME: "kubernetes"}});
        object(json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "endpoints": [{"addresses": ["192.0.2.9"]}], "ports": [{"port": 6443}]}))
    };
    let mut names = cluster();
    names.slice_changed(&change(None, Some(&slice("shop"))));
    assert_eq!(names.api_servers(), []);
    names.slice_changed(&change(None, Some(&slice("default"))));
    names.slice_changed(&change(Some(&slice("shop")), None));
    assert_eq!(names.api_servers(), [SocketAddr::from(([192, 0, 2, 9], 6443))]);
    names.slice_changed(&change(Some(&slice("default")), None));
    assert_eq!(names.api_servers(), []);
}
