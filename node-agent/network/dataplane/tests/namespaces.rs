//! For which sockets the hooks translate addresses of Services: for those of the node and of its pods, but not for those
//! of other clusters on the same machine.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use common::node::{V4, pod};
use common::{Netns, sandboxed, wire};
use skep_dataplane::{Dataplane, Endpoint, PortSpec, Protocol, ServiceSpec, ServiceView, SocketScope};

/// With the port at which the hooks translate UDP of pods, too.
const VIP: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 96, 0, 10), 53);
const BACKEND: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 2), 8080);
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

/// A Service whose backend is in each namespace, so that every client can reach it.
fn view() -> ServiceView {
    let port = |protocol| PortSpec {
        name: format!("{protocol:?}"),
        protocol,
        port: VIP.1,
        node_port: None,
        endpoints: vec![Endpoint::ready(BACKEND.0.into(), BACKEND.1, true)],
    };
    ServiceView::from_iter([ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![VIP.0.into()],
        ports: vec![port(Protocol::Tcp), port(Protocol::Udp)],
        ..ServiceSpec::default()
    }])
}

/// Replies with its own address, over TCP and UDP.
fn serve(at: (Ipv4Addr, u16)) {
    let text = SocketAddr::from(at).to_string();
    let (listener, socket) = (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap());
    let same = text.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(same.as_bytes());
        }
    });
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
            let _ = socket.send_to(text.as_bytes(), from);
        }
    });
}

/// Starts the Service's backend in this namespace, and a server that has the Service's address itself.
fn serve_both() {
    wire::address(1, VIP.0, 32);
    serve(VIP);
    serve(BACKEND);
}

/// A namespace with both servers.
fn namespace() -> Netns {
    let netns = Netns::new();
    netns.run(serve_both);
    netns
}

/// Whether the Service's address leads to its backend in this namespace, and not to the server that has the address.
fn is_translated() -> bool {
    let mut stream = TcpStream::connect(VIP).unwrap();
    stream.set_read_timeout(TIMEOUT).unwrap();
    let mut by_tcp = String::new();
    stream.read_to_string(&mut by_tcp).unwrap();
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(TIMEOUT).unwrap();
    socket.send_to(b"?", VIP).unwrap();
    let mut buffer = [0; 64];
    let (length, from) = socket.recv_from(&mut buffer).unwrap();
    assert_eq!(from, VIP.into());
    assert_eq!(by_tcp.as_bytes(), &buffer[..length], "TCP and UDP lead to the same server");
    by_tcp == SocketAddr::from(BACKEND).to_string()
}

/// Attaches a pod without adding its namespace.
fn attach(dataplane: &Dataplane, name: &str, netns: &Netns) -> u32 {
    let ifindex = wire::veth(name, netns);
    dataplane.attach_pod(&pod(ifindex, &[V4.pod_a], name)).unwrap();
    ifindex
}

/// Number of namespaces in the map.
fn listed(dataplane: &Dataplane) -> u64 {
    let status = dataplane.status().unwrap();
    status.maps.iter().find(|map| map.name == "NAMESPACES").unwrap().entries
}

#[test]
fn another_cluster_on_the_machine_keeps_its_servers_at_a_cluster_ip_of_ours() {
    sandboxed(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        dataplane.sync_services(&view()).unwrap();
        serve_both();
        let (wired, other) = (namespace(), namespace());
        let ifindex = attach(&dataplane, "veth0", &wired);
        dataplane.add_namespace(ifindex, &wired.path()).unwrap();
        let translated = || [is_translated(), wired.run(is_translated), other.run(is_translated)];
        assert_eq!(translated(), [true; 3], "until the agent has listed its pods");
        assert!(dataplane.set_socket_scope(&SocketScope::AttachedPods).unwrap());
        assert_eq!(translated(), [true, true, false]);
        assert!(!dataplane.set_socket_scope(&SocketScope::AttachedPods).unwrap(), "nothing changes");

        let later = namespace();
        assert!(!later.run(is_translated));
        let ifindex = attach(&dataplane, "veth1", &later);
        dataplane.add_namespace(ifindex, &later.path()).unwrap();
        assert!(later.run(is_translated), "its first connection");
        assert!(dataplane.set_socket_scope(&SocketScope::All).unwrap());
        assert_eq!(translated(), [true; 3]);
    });
}

#[test]
fn containers_outside_the_cluster_reach_node_ports() {
    sandboxed(|sandbox| {
        let node = Ipv4Addr::new(192, 0, 2, 10);
        wire::address(1, node, 32);
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let mut view = view();
        Arc::make_mut(&mut view.services[0]).ports[0].node_port = Some(30_080);
        dataplane.sync_services(&view).unwrap();
        let other = namespace();
        dataplane.set_socket_scope(&SocketScope::AttachedPods).unwrap();
        assert!(!other.run(is_translated));
        let answer = other.run(move || {
            let mut text = String::new();
            let mut stream = TcpStream::connect((node, 30_080)).unwrap();
            stream.set_read_timeout(TIMEOUT).unwrap();
            stream.read_to_string(&mut text).unwrap();
            text
        });
        assert_eq!(answer, SocketAddr::from(BACKEND).to_string());
    });
}

#[test]
fn running_pods_keep_their_services_when_the_agent_is_replaced() {
    sandboxed(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        dataplane.sync_services(&view()).unwrap();
        let (wired, other) = (namespace(), namespace());
        let ifindex = attach(&dataplane, "veth0", &wired);
        drop(dataplane);
        let translated = || [wired.run(is_translated), other.run(is_translated)];

        // The agent was killed before it added the namespace.
        let dataplane = sandbox.open();
        assert_eq!(translated(), [true; 2]);
        dataplane.attach_pod(&pod(ifindex, &[V4.pod_a], "veth0")).unwrap();
        dataplane.add_namespace(ifindex, &wired.path()).unwrap();
        dataplane.set_socket_scope(&SocketScope::AttachedPods).unwrap();
        assert_eq!(translated(), [true, false]);
        drop(dataplane);
        assert_eq!(translated(), [true, false], "without an agent");

        let dataplane = sandbox.open();
        dataplane.attach_pod(&pod(ifindex, &[V4.pod_a], "veth0")).unwrap();
        assert_eq!(translated(), [true, false], "with the next one");
    });
}

#[test]
fn namespaces_of_deleted_pods_leave_the_map() {
    sandboxed(|sandbox| {
        let dataplane = sandbox.open();
        let (one, two) = (Netns::new(), Netns::new());
        let [first, second] =
            [("veth0", &one), ("veth1", &two)].map(|(name, to)| attach(&dataplane, name, to));
        // A pod with two interfaces.
        dataplane.add_namespace(first, &one.path()).unwrap();
        dataplane.add_namespace(second, &one.path()).unwrap();
        assert_eq!(listed(&dataplane), 1);
        dataplane.detach_pod(first).unwrap();
        assert_eq!(listed(&dataplane), 1, "the other interface is in use");
        dataplane.add_namespace(second, &two.path()).unwrap();
        assert_eq!(listed(&dataplane), 1, "the interface belongs to another namespace now");
        wire::netlink(async |h| h.link().del(second).execute().await);
        dataplane.detach_gone().unwrap();
        assert_eq!(listed(&dataplane), 0, "the interface is gone");
        assert!(dataplane.add_namespace(second, &two.path()).is_err());
    });
}

#[test]
fn pods_of_another_cni_plugin_are_found_by_their_cgroup() {
    sandboxed(|sandbox| {
        let dataplane = sandbox.open();
        dataplane.sync_services(&view()).unwrap();
        serve_both();
        let other = namespace();
        let pods = sandbox.cgroup.join("kubepods");
        let pod = pods.join("pod1");
        fs::create_dir_all(&pod).unwrap();
        let changed = dataplane.set_socket_scope(&SocketScope::Cgroup(pods.clone()));
        let mut translated = Vec::new();
        for cgroup in [&sandbox.cgroup, &pods, &pod] {
            fs::write(cgroup.join("cgroup.procs"), "0").unwrap();
            translated.push((is_translated(), other.run(is_translated)));
        }
        sandbox.enter_cgroup();
        fs::remove_dir(pod).unwrap();
        fs::remove_dir(&pods).unwrap();
        assert!(changed.unwrap());
        assert_eq!(translated, [(true, false), (true, true), (true, true)]);
        let error = dataplane.set_socket_scope(&SocketScope::Cgroup(pods)).unwrap_err().to_string();
        assert!(error.contains("kubepods"), "{error}");
    });
}
