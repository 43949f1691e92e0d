//! The neighbour's objects: on each node a server and its client, and Services and policies of which the last ones do not fit.
//!
//! The client's policy lets it send only datagrams, and only to the server. No traffic goes to the other addresses in these objects.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_images::crowd::FIRST_PORT;

use crate::api::Api;
use crate::cluster::Config;
use crate::cluster::containerd::DEMO_IMAGE;

pub(super) const NAMESPACE: &str = "busy-neighbour";
/// Ports of each Service; an EndpointSlice has room for so many.
const PORTS: u16 = 100;
/// Services for datagrams. Each of their ports has an entry in `AFFINITIES` and in `EDGES`.
const ECHOES: u32 = 21;
/// Streams to each of these ports, with two entries in `CONNTRACK` and one in `FLOWS`.
const STREAMS: u32 = 8;
/// Stray packets, for `POLICY_FLOWS` and the maps of fragments.
const STRAYS: u32 = 20_000;
/// Containers, and connections that each tries to open, for `SOCKETS` and `STREAMS`. A process may have only so many files.
const DIALS: (u32, u32) = (3, 14_000);
/// Number of large Services and of large policies. Each needs more than this part of its maps.
const LARGE: u32 = 16;

pub(super) fn create(config: &Config, api: &Api) -> Result<()> {
    let namespace = json!({"metadata": {"name": NAMESPACE, "labels": {"pod-security.kubernetes.io/enforce": "privileged"}}});
    api.apply("/api/v1/namespaces", &namespace)?;
    let add = |group: &str, resource: &str, object: Value| {
        api.apply(&format!("{group}/namespaces/{NAMESPACE}/{resource}"), &object)
    };
    let add_policy = |name: &str, mut spec: Value| {
        spec["podSelector"] = json!({"matchLabels": {"app": "client"}});
        add(
            "/apis/networking.k8s.io/v1",
            "networkpolicies",
            json!({"metadata": {"name": name}, "spec": spec}),
        )
    };
    let add_service = |name: &str, spec: Value| {
        let service = add("/api/v1", "services", json!({"metadata": {"name": name}, "spec": spec}))?;
        service["spec"]["clusterIP"].as_str().map(str::to_owned).context("a Service has no address")
    };

    let to_server =
        json!({"to": [{"podSelector": {"matchLabels": {"app": "server"}}}], "ports": [{"protocol": "UDP"}]});
    add_policy("client", json!({"policyTypes": ["Ingress", "Egress"], "egress": [to_server]}))?;
    let denied = add_service("denied", of_server(ports("TCP", |port| port), "None"))?;
    let echo = |number| add_service(&format!("echo-{number}"), of_server(ports("UDP", |_| 8080), "ClientIP"));
    let echoes = (0..ECHOES).map(echo).collect::<Result<Vec<_>>>()?.join(" ");
    for node in &config.nodes {
        super::wait(|| add("/api/v1", "pods", pod("server", &node.name, &["serve".to_owned()])))?;
    }
    for node in &config.nodes {
        let server = super::wait(|| {
            let pod =
                api.get(&format!("/api/v1/namespaces/{NAMESPACE}/pods/server-{}", node.name))?.success()?;
            pod["status"]["podIP"]
                .as_str()
                .map(str::to_owned)
                .context("the neighbour's server has no address")
        })?;
        let mut commands =
            vec![format!("dial {denied} --ports {PORTS} --count {}", DIALS.1); DIALS.0 as usize];
        commands.push(format!(
            "crowd {server}:8080 {echoes} --ports {PORTS} --streams {STREAMS} --strays {STRAYS}"
        ));
        add("/api/v1", "pods", pod("client", &node.name, &commands))?;
    }
    for number in 0..LARGE {
        let name = format!("large-{number}");
        add("/apis/discovery.k8s.io/v1", "endpointslices", large_slice(&name))?;
        add_service(&name, large_service())?;
        let ingress = Value::from_iter(addresses(number, 61).map(|ip| json!({"ip": ip})));
        let path = format!("/api/v1/namespaces/{NAMESPACE}/services/{name}/status");
        api.merge(&path, &json!({"status": {"loadBalancer": {"ingress": ingress}}}))?.success()?;
        add_policy(&name, large_policy(number))?;
    }
    Ok(())
}

/// A pod with a container for each command of the demo program.
fn pod(app: &str, node: &str, commands: &[String]) -> Value {
    let container = |(number, command): (usize, &String)| {
        json!({
            "name": format!("{app}-{number}"), "image": DEMO_IMAGE, "imagePullPolicy": "IfNotPresent",
            "args": Vec::from_iter(command.split(' ')),
            "securityContext": {"runAsUser": 0, "capabilities": {"add": ["NET_RAW", "NET_BIND_SERVICE"]}},
        })
    };
    json!({
        "metadata": {"name": format!("{app}-{node}"), "labels": {"app": app}},
        "spec": {
            "nodeName": node, "enableServiceLinks": false, "tolerations": [{"operator": "Exists"}],
            "containers": Value::from_iter(commands.iter().enumerate().map(container)),
        },
    })
}

fn ports(protocol: &str, target: fn(u16) -> u16) -> Value {
    let port = |port| json!({"name": format!("p{port}"), "protocol": protocol, "port": port, "targetPort": target(port)});
    (FIRST_PORT..FIRST_PORT + PORTS).map(port).collect()
}

/// A Service for the server on the client's node.
fn of_server(ports: Value, affinity: &str) -> Value {
    json!({"selector": {"app": "server"}, "internalTrafficPolicy": "Local", "sessionAffinity": affinity, "ports": ports})
}

/// The addresses of a large object, from the range for benchmarks (RFC 2544). No two are adjacent.
fn addresses(object: u32, count: u32) -> impl Iterator<Item = Ipv4Addr> {
    let first = Ipv4Addr::new(198, 18, 0, 0).to_bits() + object * 4096;
    (0..count).map(move |number| Ipv4Addr::from_bits(first + 2 * number))
}

/// With the addresses of its load balancer, it has 6,200 entries in `SERVICES` and 900 in `RANGES`.
fn large_service() -> Value {
    json!({
        "type": "LoadBalancer", "loadBalancerClass": "example.com/none", "allocateLoadBalancerNodePorts": false,
        "ports": ports("TCP", |port| port),
        "loadBalancerSourceRanges": Value::from_iter(addresses(0, 9).map(|ip| format!("{ip}/32"))),
    })
}

/// 14,400 entries in `SLOTS` and `BACKENDS`.
fn large_slice(service: &str) -> Value {
    let mut ports = ports("TCP", |port| port);
    ports
        .as_array_mut()
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
        .for_each(|port| drop(port.remove("targetPort")));
    json!({
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}}, "addressType": "IPv4", "ports": ports,
        "endpoints": Value::from_iter(addresses(LARGE, 144).map(|ip| json!({"addresses": [ip]}))),
    })
}

/// 1,040 entries in `BLOCK_CLASSES`. Its 4 rules tell as many classes apart, and each gets the ports of all policies in `VERDICTS`.
fn large_policy(number: u32) -> Value {
    let blocks =
        Vec::from_iter(addresses(number, 1040).map(|ip| json!({"ipBlock": {"cidr": format!("{ip}/32")}})));
    let part = |(part, from): (usize, &[Value])| json!({"from": from, "ports": [{"port": 1 + 8 * number as usize + 2 * part}]});
    let ports = Value::from_iter((0..260).map(|port| json!({"port": 2000 + 2 * (260 * number + port)})));
    let for_all = json!({"from": [{"ipBlock": {"cidr": "198.18.0.0/15"}}], "ports": ports});
    json!({"ingress": Value::from_iter(blocks.chunks(260).enumerate().map(part).chain([for_all]))})
}
