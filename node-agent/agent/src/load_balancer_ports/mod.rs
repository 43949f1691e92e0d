//! Reports which ports Services of type LoadBalancer may have at this node's addresses: those that neither a server on the node nor
//! the host port of a pod uses. Writes nothing unless the control plane asks ([`skep_object::load_balancer`]).

mod plan;

use crate::services::Informers;
use crate::trace::sockets::server;
use plan::{PortStates, answers};
use serde_json::{Value, json};
use skep_client::{Change, Client, Collection, Patch, WriteOptions};
use skep_dataplane::Protocol;
use skep_dataplane::hostports::host_ports;
use skep_object::Object;
use skep_object::load_balancer::{PORTS, port_name, ports_of, read_ports, render_ports, uses_default};
use skep_views::{FromTree as _, NodeDetails, PodDetails, View as _};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, read_to_string};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Interval between checks.
const PERIOD: Duration = Duration::from_secs(10);

/// The ports of each Service of type LoadBalancer, by namespace and name.
type WantedPorts = BTreeMap<(Box<str>, Box<str>), Vec<String>>;

/// Keeps the report up to date until the watch of Services ends.
pub(crate) async fn follow(client: Arc<dyn Client>, node: String, informers: Informers) {
    let mut changes = informers.services.subscribe();
    informers.synced().await;
    let mut services = WantedPorts::new();
    let mut states: Option<PortStates> = None;
    let mut next_check = Instant::now();
    loop {
        while let Ok(change) = changes.try_recv() {
            note(&mut services, &change);
        }
        let is_due = Instant::now() >= next_check;
        if is_due {
            next_check = Instant::now() + PERIOD;
        }
        let object = informers.node.get("", &node).map(|object| object.value());
        if let Some(object) = &object
            && let Some(present) = read_ports(object)
        {
            let wanted: BTreeSet<String> = services.values().flatten().cloned().collect();
            let used = if wanted.is_empty() { BTreeSet::new() } else { used_ports(object, &informers) };
            let states = states.get_or_insert_with(|| PortStates::of(&present));
            if is_due {
                states.check(&used);
            }
            states.follow(&wanted, &used);
            let report = states.report();
            if report != present {
                let text = render_ports(&report);
                let patch = Patch::Merge(json!({"metadata": {"annotations": {PORTS: text}}}));
                let target = Collection::core("nodes").object(node.as_str());
                if let Err(status) = client.patch(&target, &patch, &WriteOptions::default()).await {
                    tracing::warn!(error = %status.message, "cannot report ports for load balancers; retrying");
                }
            }
        } else {
            states = None;
        }
        // To find out which ports are used takes milliseconds, and a cluster may have thousands of other Services.
        let load_balancer_changed = async {
            while let Some(change) = changes.recv().await {
                if note(&mut services, &change) {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            is_open = load_balancer_changed => if !is_open { return },
            () = sleep_until(next_check) => {}
        }
    }
}

/// Updates the ports of a Service after a change; returns whether it has or had a load balancer.
fn note(services: &mut WantedPorts, change: &Change) -> bool {
    let Some(latest) = change.latest() else { return false };
    let key = (latest.meta().namespace.clone(), latest.meta().name.clone());
    let wanted = |service: &Arc<Object>| {
        let service = service.value();
        uses_default(&service).then(|| ports_of(&service))
    };
    match change.new.as_ref().and_then(wanted) {
        Some(ports) => {
            services.insert(key, ports);
            true
        }
        None => services.remove(&key).is_some(),
    }
}

/// The ports that programs on the node and host ports of its pods use.
fn used_ports(node: &Value, informers: &Informers) -> BTreeSet<String> {
    let node = NodeDetails::from_tree(node).ips().collect();
    let servers = tcp_servers().into_iter().map(|bound| (bound, "TCP"));
    let servers = servers.chain(udp_servers().into_iter().map(|bound| (bound, "UDP")));
    let servers = servers.filter(|(bound, _)| answers(bound.ip(), &node));
    let mut used: BTreeSet<String> =
        servers.map(|(bound, protocol)| port_name(bound.port().into(), protocol)).collect();
    used.extend(sctp_ports().into_iter().map(|port| port_name(port, "SCTP")));
    let pods = informers.pods.list().into_iter();
    let host_ports = pods.flat_map(|pod| host_ports(&PodDetails::decode(&pod)));
    let host_ports = host_ports.filter(|port| port.host_ip.is_none_or(|ip| answers(ip, &node)));
    used.extend(host_ports.map(|port| port_name(port.host_port.into(), protocol_name(port.protocol))));
    used
}

const fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
        Protocol::Sctp => "SCTP",
    }
}

/// The sockets that accept TCP connections. The kernel lists them before all others, of which there may be many.
fn tcp_servers() -> Vec<SocketAddr> {
    let tables = ["tcp", "tcp6"].into_iter();
    let tables = tables.filter_map(|name| File::open(format!("/proc/thread-self/net/{name}")).ok());
    let servers = |table: File| {
        let lines = BufReader::new(table).lines().skip(1);
        lines.map_while(|line| server(&line.ok()?, Protocol::Tcp)).collect::<Vec<_>>()
    };
    tables.flat_map(servers).collect()
}

fn udp_servers() -> Vec<SocketAddr> {
    let table = table("udp") + &table("udp6");
    table.lines().filter_map(|line| server(line, Protocol::Udp)).collect()
}

/// The ports of SCTP servers, from a table of another form.
fn sctp_ports() -> Vec<u64> {
    let table = table("sctp/eps");
    table.lines().skip(1).filter_map(|line| line.split_whitespace().nth(5)?.parse().ok()).collect()
}

/// A table of the kernel; empty if it does not exist, as without IPv6 or SCTP.
fn table(name: &str) -> String {
    read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream, UdpSocket};

    #[test]
    fn servers_of_this_machine_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let client = TcpStream::connect(at).unwrap();
        let found = tcp_servers();
        assert!(found.contains(&at), "{found:?}");
        assert!(!found.contains(&client.local_addr().unwrap()), "a client");
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(udp_servers().contains(&socket.local_addr().unwrap()));
        socket.connect(at).unwrap();
        assert!(!udp_servers().contains(&socket.local_addr().unwrap()), "a client");
    }

    #[test]
    fn a_service_without_a_load_balancer_wants_no_port() {
        let object = |kind: &str| {
            let tree = json!({"metadata": {"name": "a", "namespace": "d"},
                "spec": {"type": kind, "ports": [{"port": 80}]}});
            Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
        };
        let mut services = WantedPorts::new();
        note(&mut services, &Change { old: None, new: object("LoadBalancer") });
        assert_eq!(services.values().flatten().collect::<Vec<_>>(), ["80/TCP"]);
        note(&mut services, &Change { old: object("LoadBalancer"), new: object("NodePort") });
        assert!(services.is_empty());
        note(&mut services, &Change { old: None, new: object("LoadBalancer") });
        note(&mut services, &Change { old: object("LoadBalancer"), new: None });
        assert!(services.is_empty());
    }

    #[test]
    fn only_changes_of_load_balancers_matter() {
        let change = |kind: &str| {
            let tree = json!({"metadata": {"name": "a", "namespace": "d"}, "spec": {"type": kind}});
            Change { old: None, new: Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap())) }
        };
        let mut services = WantedPorts::new();
        let kinds = ["ClusterIP", "LoadBalancer", "LoadBalancer", "ClusterIP", "ClusterIP"];
        let matter = kinds.map(|kind| note(&mut services, &change(kind)));
        assert_eq!(matter, [false, true, true, true, false]);
    }
}
