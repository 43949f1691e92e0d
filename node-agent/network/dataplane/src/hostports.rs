//! Converts Pods to ports of the node (`hostPort`).
//!
//! Rules of the API (core/v1 `ContainerPort`): pods in the host's network need no translation; init containers have no
//! ports, except sidecars (`restartPolicy: Always`); an absent or unspecified `hostIP` means all addresses of the node;
//! pods that have ended have no ports.

use std::net::IpAddr;

use skep_views::PodDetails;
use skep_views::pod::ContainerPort;

use crate::model::{HostPort, Protocol};

fn addresses(pod: &PodDetails) -> Vec<IpAddr> {
    let all: Vec<IpAddr> = pod.status.pod_ips.iter().filter_map(|one| one.ip.parse().ok()).collect();
    if all.is_empty() { Vec::from_iter(pod.status.pod_ip.parse::<IpAddr>().ok()) } else { all }
}

/// The host ports of a pod of the node, sorted.
pub fn host_ports(pod: &PodDetails) -> Vec<HostPort> {
    if pod.spec.host_network || pod.is_finished() {
        return Vec::new();
    }
    let (ports, addresses) = (pod.long_running().flat_map(|container| &container.ports), addresses(pod));
    let mut all: Vec<HostPort> =
        ports.flat_map(|port| addresses.iter().filter_map(|addr| of_port(pod, port, *addr))).collect();
    all.sort();
    all
}

fn of_port(pod: &PodDetails, port: &ContainerPort, addr: IpAddr) -> Option<HostPort> {
    let host_ip = match port.host_ip.non_empty() {
        None => None,
        Some(text) => Some(text.parse::<IpAddr>().ok()?),
    };
    if host_ip.is_some_and(|ip| ip.is_ipv4() != addr.is_ipv4()) {
        return None;
    }
    Some(HostPort {
        namespace: pod.metadata.namespace.to_string(),
        name: pod.metadata.name.to_string(),
        host_ip: host_ip.filter(|ip| !ip.is_unspecified()),
        host_port: Some(port.host_port).filter(|p| *p != 0)?,
        protocol: Protocol::from_api(port.protocol.non_empty())?,
        addr,
        port: port.container_port,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    fn of(spec: Value, status: Value) -> Vec<String> {
        let object = json!({"metadata": {"namespace": "ns", "name": "p"}, "spec": spec, "status": status});
        let pod = PodDetails::from_tree(&object);
        let shown = |p: HostPort| {
            let host = p.host_ip.map_or("*".to_owned(), |ip| ip.to_string());
            format!("{host}:{}/{:?} -> {}:{}", p.host_port, p.protocol, p.addr, p.port)
        };
        host_ports(&pod).into_iter().map(shown).collect()
    }

    fn running() -> Value {
        json!({"phase": "Running", "podIP": "10.244.0.5", "podIPs": [{"ip": "10.244.0.5"}, {"ip": "fd00::5"}]})
    }

    fn one(port: Value) -> Value {
        json!({"containers": [{"name": "c", "ports": [port]}]})
    }

    #[test]
    fn host_ports_have_address_and_protocol() {
        let port =
            json!({"containerPort": 8080, "hostPort": 54323, "hostIP": "127.0.0.1", "protocol": "UDP"});
        assert_eq!(of(one(port), running()), ["127.0.0.1:54323/Udp -> 10.244.0.5:8080"]);
        let port = json!({"containerPort": 9, "hostPort": 9999, "hostIP": "fd00::1", "protocol": "SCTP"});
        assert_eq!(of(one(port), running()), ["fd00::1:9999/Sctp -> fd00::5:9"]);
        for any in [json!(null), json!(""), json!("0.0.0.0")] {
            let port = json!({"containerPort": 80, "hostPort": 8080, "hostIP": any});
            assert_eq!(of(one(port), running())[0], "*:8080/Tcp -> 10.244.0.5:80");
        }
        let both = json!({"containerPort": 80, "hostPort": 8080});
        assert_eq!(of(one(both), running()).len(), 2, "one per IP version");
    }

    #[test]
    fn pods_in_the_host_network_or_ended_have_no_host_ports() {
        let port = || json!({"containerPort": 80, "hostPort": 8080});
        assert!(of(one(json!({"containerPort": 80})), running()).is_empty());
        assert!(of(one(json!({"containerPort": 80, "hostPort": 0})), running()).is_empty());
        assert!(of(one(json!({"containerPort": 80, "hostPort": 70000})), running()).is_empty());
        assert!(of(one(port()), json!({"phase": "Pending"})).is_empty(), "the pod has no address yet");
        for phase in ["Succeeded", "Failed"] {
            assert!(of(one(port()), json!({"phase": phase, "podIP": "10.244.0.5"})).is_empty());
        }
        let mut spec = one(port());
        spec["hostNetwork"] = json!(true);
        assert!(of(spec, running()).is_empty());
    }

    #[test]
    fn only_sidecar_init_containers_have_host_ports() {
        let init = |policy: Value| {
            let ports = json!([{"containerPort": 80, "hostPort": 8080}]);
            json!({"containers": [], "initContainers": [{"restartPolicy": policy, "ports": ports}]})
        };
        assert_eq!(of(init(json!("Always")), json!({"podIP": "10.244.0.5"})).len(), 1);
        assert!(of(init(Value::Null), json!({"podIP": "10.244.0.5"})).is_empty());
    }
}
