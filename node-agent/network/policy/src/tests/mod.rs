//! Tests of whole clusters: what the programs decide with the tables.

mod api;
mod cluster_policies;
mod domains;
mod limits;
mod model;
mod netpol;
mod random;
mod replay;
mod reports;

use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use skep_abi::policy::{ANY_CLASS, rule_set, verdict, verdict_prefix};
use skep_abi::proto::{SCTP, TCP, UDP};
use skep_abi::{Addr, VerdictKey};
use skep_dataplane::PolicyTables;
use skep_object::Object;

use crate::{Cluster, Compiler, Labels, LocalPod, NamedPort, Pod, Update};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Ingress,
    Egress,
}

/// A new connection of a pod on this node.
#[derive(Clone, Copy, Debug)]
struct Connection {
    /// The pod's interface.
    pod: u32,
    direction: Direction,
    peer: IpAddr,
    proto: u8,
    /// The server's port.
    port: u16,
}

/// Whether the programs allow a connection with these tables.
fn allowed(tables: &PolicyTables, connection: &Connection) -> bool {
    let Some(pod) = tables.pods.get(&connection.pod) else { return false };
    let set = match connection.direction {
        Direction::Ingress => pod.ingress,
        Direction::Egress => pod.egress,
    };
    if set < rule_set::FIRST {
        return set == rule_set::OPEN;
    }
    let of_class = |class| find_verdict(tables, set, class, connection);
    of_class(find_class(tables, connection.peer)).or_else(|| of_class(ANY_CLASS)) == Some(verdict::ALLOW)
}

fn find_class(tables: &PolicyTables, address: IpAddr) -> u64 {
    let address = Addr::from(address);
    let bits = |address: Addr| {
        address.words.iter().fold(0_u128, |bits, word| bits << 32 | u128::from(u32::from_be(*word)))
    };
    let contains = |&(base, length): &(Addr, u32)| {
        (bits(base) ^ bits(address)).checked_shr(128 - length).unwrap_or_default() == 0
    };
    let blocks = tables.blocks.iter().filter(|(block, _)| contains(block));
    let of_block = blocks.max_by_key(|((_, length), _)| *length).map(|(_, class)| *class);
    tables.classes.get(&address).copied().or(of_block).unwrap_or(ANY_CLASS)
}

fn find_verdict(tables: &PolicyTables, set: u64, class: u64, connection: &Connection) -> Option<u32> {
    let first = (VerdictKey { set, class, ..VerdictKey::default() }, 0);
    let rows =
        tables.verdicts.range(first..).take_while(|((key, _), _)| (key.set, key.class) == (set, class));
    let applies = |(key, length): &(VerdictKey, u32)| match length.checked_sub(verdict_prefix::PROTO) {
        None => true,
        Some(bits) => {
            let ignored = u16::BITS - bits;
            let ports = [connection.port, u16::from_be_bytes(key.port)];
            key.proto == connection.proto && u32::from(ports[0]) >> ignored == u32::from(ports[1]) >> ignored
        }
    };
    rows.filter(|(row, _)| applies(row)).max_by_key(|((_, length), _)| *length).map(|(_, verdict)| *verdict)
}

fn labels(pairs: &[(&str, &str)]) -> Arc<Labels> {
    Arc::new(pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
}

fn port(name: &str, protocol: u8, port: u16) -> NamedPort {
    NamedPort { name: name.into(), protocol, port }
}

/// Ports 80 and 81 of all protocols, with names such as `serve-80-tcp`.
fn server_ports() -> Vec<NamedPort> {
    let protocols = [("sctp", SCTP), ("tcp", TCP), ("udp", UDP)];
    let named =
        |number| protocols.map(|(name, proto)| port(&format!("serve-{number}-{name}"), proto, number));
    [80, 81].into_iter().flat_map(named).collect()
}

fn network_policy(namespace: &str, name: &str, spec: &Value) -> Arc<Object> {
    let object = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": name}, "spec": spec});
    Arc::new(Object::from_value(object, 1, &[]).unwrap())
}

fn cluster_policy(name: &str, spec: &Value) -> Arc<Object> {
    let object = json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
        "metadata": {"name": name}, "spec": spec});
    Arc::new(Object::from_value(object, 1, &[]).unwrap())
}

/// A cluster with policies, whose pods are all on this node: `namespace/name`, with the label `pod: name`.
struct Network {
    pods: Vec<String>,
    cluster: Cluster,
    compiler: Compiler,
    tables: PolicyTables,
}

impl Network {
    fn new(pods: &[&str]) -> Self {
        let mut network = Self {
            pods: pods.iter().map(|&pod| pod.to_owned()).collect(),
            cluster: Cluster::default(),
            compiler: Compiler::default(),
            tables: PolicyTables::default(),
        };
        for pod in pods {
            let (namespace, name) = pod.split_once('/').unwrap();
            let own = labels(&[("kubernetes.io/metadata.name", namespace)]);
            network.cluster.namespaces.insert(namespace.into(), own);
            network.set_pod(pod, &[("pod", name)], &server_ports());
        }
        network
    }

    fn index(&self, pod: &str) -> u8 {
        let index = self.pods.iter().position(|one| one == pod).unwrap();
        u8::try_from(index).unwrap() + 1
    }

    /// The pod's IPv4 and IPv6 address.
    fn addresses(&self, pod: &str) -> [IpAddr; 2] {
        let index = self.index(pod);
        [IpAddr::from([10, 244, 0, index]), IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(index)])]
    }

    fn set_pod(&mut self, name: &str, pairs: &[(&str, &str)], ports: &[NamedPort]) {
        let namespace = name.split('/').next().unwrap().into();
        let pod = Arc::new(Pod { namespace, labels: labels(pairs), ports: ports.into() });
        for address in self.addresses(name) {
            self.cluster.addresses.insert(address, pod.clone());
        }
        let ifindex = u32::from(self.index(name));
        self.cluster.local.retain(|local| local.ifindex != ifindex);
        self.cluster.local.push(LocalPod { ifindex, pod: Some(pod), any_source: false });
    }

    /// Replaces all NetworkPolicies by these, given by namespace and `spec`.
    fn apply(&mut self, policies: &[(&str, Value)]) -> Update {
        let numbered = policies.iter().enumerate();
        let objects =
            numbered.map(|(i, (namespace, spec))| network_policy(namespace, &format!("p{i}"), spec));
        self.cluster.policies = objects.collect();
        self.update()
    }

    /// Writes what follows from the state of the cluster.
    fn update(&mut self) -> Update {
        let update = self.compiler.update(&self.cluster);
        let connections = self.connections(TCP, 80);
        replay::replay(&mut self.tables, &update.steps, &connections);
        update
    }

    /// Replaces the compiler, as a restart of the agent does.
    fn restart(&mut self) {
        self.compiler = Compiler::default();
        self.compiler.resume(self.tables.clone());
    }

    /// Connections of all pods with all addresses of pods.
    fn connections(&self, proto: u8, port: u16) -> Vec<Connection> {
        let mut connections = Vec::new();
        for pod in self.pods.iter().map(|pod| u32::from(self.index(pod))) {
            for &peer in self.cluster.addresses.keys() {
                let both = [Direction::Ingress, Direction::Egress];
                connections.extend(both.map(|direction| Connection { pod, direction, peer, proto, port }));
            }
        }
        connections
    }

    /// Whether one pod can connect to another, which both must allow; the same with IPv4 and IPv6.
    fn connects(&self, from: &str, to: &str, proto: u8, port: u16) -> bool {
        let [ipv4, ipv6] = [0, 1].map(|family| {
            let side = |pod: &str, direction, peer: &str| {
                let (pod, peer) = (self.index(pod).into(), self.addresses(peer)[family]);
                allowed(&self.tables, &Connection { pod, direction, peer, proto, port })
            };
            side(from, Direction::Egress, to) && side(to, Direction::Ingress, from)
        });
        assert_eq!(ipv4, ipv6, "{from} to {to}: IPv4 and IPv6 differ");
        ipv4
    }

    /// Whether a pod can connect to an address outside the cluster.
    fn reaches(&self, from: &str, peer: &str, proto: u8, port: u16) -> bool {
        let (pod, peer) = (self.index(from).into(), peer.parse().unwrap());
        allowed(&self.tables, &Connection { pod, direction: Direction::Egress, peer, proto, port })
    }

    /// Whether an address outside the cluster can connect to a pod.
    fn accepts(&self, to: &str, peer: &str, proto: u8, port: u16) -> bool {
        let (pod, peer) = (self.index(to).into(), peer.parse().unwrap());
        allowed(&self.tables, &Connection { pod, direction: Direction::Ingress, peer, proto, port })
    }
}
