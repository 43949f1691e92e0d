//! Open connections of real sockets to endpoints that are removed, or whose machine is excluded.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::sync::Arc;

use common::world::{NODE_PORT, Node, Plan, WAIT, both, far_pod, node, service};
use common::{Netns, Sandbox, wire};
use skep_abi::Remote;
use skep_dataplane::{Network, Protocol, ServiceSpec, SocketCleanup, SocketScope, TcMode};

/// A node whose external machine is another node with a pod. Only the first pod has the socket hooks; the second one is in a mesh.
fn cluster(sandbox: &Sandbox, p: &'static Plan) -> Node {
    let node = node(sandbox, p, TcMode::Probe);
    for (veth, netns) in node.veths.iter().zip(&node.pods) {
        node.dataplane.add_namespace(*veth, &netns.path()).unwrap();
    }
    node.dataplane.translate_by_packet("default", "pod-1", true).unwrap();
    node.dataplane.set_socket_scope(&SocketScope::AttachedPods).unwrap();
    far_pod(&node, p);
    node
}

/// Does all runs that are due, and returns the numbers of aborted and of reconnected sockets.
fn settle(node: &Node) -> (usize, usize) {
    let runs = [(); 3].map(|()| node.dataplane.abort_stale_sockets().unwrap());
    assert!(runs[2].retry_after.is_none_or(|delay| delay.as_secs() > 1), "{runs:?}");
    let sum = |of: fn(&SocketCleanup) -> usize| runs.iter().map(of).sum();
    (sum(|run| run.aborted), sum(|run| run.reconnected))
}

/// Gives the Service ready and unready endpoints.
fn serve(
    node: &Node,
    p: &Plan,
    protocol: Protocol,
    [ready, unready]: [&[IpAddr]; 2],
    keeps: bool,
) -> (usize, usize) {
    let mut view = service(p, protocol, &[ready, unready].concat());
    let spec: &mut ServiceSpec = Arc::make_mut(&mut view.services[0]);
    spec.keeps_unreachable = keeps;
    spec.load_balancer_ips = vec![balancer(p)];
    for endpoint in &mut spec.ports[0].endpoints[ready.len()..] {
        (endpoint.ready, endpoint.serving) = (false, false);
    }
    node.dataplane.sync_services(&view).unwrap();
    settle(node)
}

fn balancer(p: &Plan) -> IpAddr {
    if p.bits == 32 { "203.0.113.80" } else { "2001:db8:113::80" }.parse().unwrap()
}

fn exclude(node: &Node, addr: IpAddr, is_excluded: bool) -> (usize, usize) {
    let remote = Remote { excluded_until: if is_excluded { u64::MAX } else { 0 }, ..Remote::new(0) };
    node.dataplane.remotes().unwrap().set(&Network::host(addr), remote).unwrap();
    node.dataplane.exclusions_changed();
    settle(node)
}

/// A child process, which ends with the test.
struct Sleeper(Child);

impl Sleeper {
    fn start(command: &mut Command) -> Self {
        Self(command.arg("120").spawn().unwrap())
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Both sockets of a TCP connection.
struct Connection(TcpStream, TcpStream);

impl Connection {
    /// Connects from a namespace, or from the node.
    fn open(from: Option<&Netns>, to: (IpAddr, u16), listener: &TcpListener) -> Self {
        let connect = move || TcpStream::connect_timeout(&to.into(), WAIT.unwrap()).unwrap();
        let both = [from.map_or_else(connect, |netns| netns.run(connect)), listener.accept().unwrap().0];
        both.iter().for_each(|stream| stream.set_read_timeout(WAIT).unwrap());
        let [client, server] = both;
        Self(client, server)
    }

    fn assert_works(&self) {
        for (mut from, mut to) in [(&self.0, &self.1), (&self.1, &self.0)] {
            from.write_all(b"?").unwrap();
            to.read_exact(&mut [0]).unwrap();
        }
    }

    fn error(&self) -> ErrorKind {
        (&self.0).read(&mut [0]).unwrap_err().kind()
    }
}

#[test]
fn idle_connections_are_aborted_when_their_endpoint_is_both_withdrawn_and_excluded() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        let listeners =
            [8080, 22].map(|port| node.world.run(move || TcpListener::bind((p.any, port)).unwrap()));
        sandbox.enter_cgroup();
        // A pod, and an endpoint with the other node's address.
        for lost in [p.far_pod, p.world] {
            for (is_excluded_first, unready) in
                [(true, &[lost][..]), (true, &[]), (false, &[lost]), (false, &[])]
            {
                println!("{lost}, excluded first: {is_excluded_first}, unready: {unready:?}");
                exclude(&node, lost, false);
                serve(&node, p, Protocol::Tcp, [&[lost], &[]], false);
                let clients = [None, Some(&node.pods[0]), Some(&node.pods[1])];
                let open = |to| clients.map(|from| Connection::open(from, to, &listeners[0]));
                let connections = [(p.vip, 80), (lost, 8080)].map(open);
                let others = clients.map(|from| Connection::open(from, (lost, 22), &listeners[1]));
                // As for a pod beyond its share.
                common::pool::empty(&sandbox.map("SOCKETS"));
                let step = |excludes| match excludes {
                    true => exclude(&node, lost, true),
                    false => serve(&node, p, Protocol::Tcp, [&[], unready], false),
                };
                assert_eq!(step(is_excluded_first), (0, 0));
                connections.iter().flatten().for_each(Connection::assert_works);
                assert_eq!(step(!is_excluded_first), (6, 0));
                connections
                    .iter()
                    .flatten()
                    .for_each(|one| assert_eq!(one.error(), ErrorKind::ConnectionAborted));
                others.iter().for_each(Connection::assert_works);
            }
        }
    });
}

#[test]
fn service_that_keeps_unreachable_nodes_keeps_its_connections() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        let listener = node.world.run(move || TcpListener::bind((p.far_pod, 8080)).unwrap());
        sandbox.enter_cgroup();
        serve(&node, p, Protocol::Tcp, [&[p.far_pod], &[]], true);
        let connections = node.pods.each_ref().map(|pod| Connection::open(Some(pod), (p.vip, 80), &listener));
        for unready in [&[p.far_pod][..], &[]] {
            assert_eq!(serve(&node, p, Protocol::Tcp, [&[], unready], true), (0, 0));
            assert_eq!(exclude(&node, p.far_pod, true), (0, 0));
            connections.iter().for_each(Connection::assert_works);
        }
    });
}

#[test]
fn external_clients_of_a_lost_endpoint_get_a_reset_with_their_next_packet() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        node.world.run(move || wire::route(wire::index("eth0"), balancer(p), p.bits, Some(p.node)));
        let listener = node.world.run(move || TcpListener::bind((p.far_pod, 8080)).unwrap());
        for remaining in [&[p.pods[0]][..], &[]] {
            exclude(&node, p.far_pod, false);
            serve(&node, p, Protocol::Tcp, [&[p.far_pod], &[]], false);
            let open = |to| Connection::open(Some(&node.world), to, &listener);
            let connections = [(p.node, NODE_PORT), (balancer(p), 80)].map(open);
            serve(&node, p, Protocol::Tcp, [remaining, &[p.far_pod]], false);
            connections.iter().for_each(Connection::assert_works);
            exclude(&node, p.far_pod, true);
            for connection in connections {
                // The next packet may have been a delayed acknowledgement.
                let error =
                    (&connection.0).write_all(b"?").map_or_else(|e| e.kind(), |()| connection.error());
                assert_eq!(error, ErrorKind::ConnectionReset, "{:?} {remaining:?}", connection.0);
            }
        }
    });
}

#[test]
fn connections_outside_the_socket_scope_are_left_alone() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        sandbox.enter_cgroup();
        // Another cluster on the machine has a pod with the same address.
        let other = Netns::new();
        let (listener, _process) = other.run(move || {
            wire::address(1, p.far_pod, p.bits);
            (TcpListener::bind((p.far_pod, 8080)).unwrap(), Sleeper::start(&mut Command::new("sleep")))
        });
        let connection = Connection::open(Some(&other), (p.far_pod, 8080), &listener);
        serve(&node, p, Protocol::Tcp, [&[], &[p.far_pod]], false);
        assert_eq!(exclude(&node, p.far_pod, true), (0, 0));
        connection.assert_works();
        node.dataplane.set_socket_scope(&SocketScope::Cgroup(sandbox.cgroup.clone())).unwrap();
        assert_eq!(exclude(&node, p.far_pod, true), (1, 0), "a pod of another CNI plugin");
    });
}

/// UDP servers in the pod of the other node, and in the first pod of this one.
fn udp_servers(node: &Node, p: &'static Plan) -> [UdpSocket; 2] {
    [(&node.world, p.far_pod), (&node.pods[0], p.pods[0])].map(|(netns, at)| netns.run(move || udp(at, 8080)))
}

fn udp(at: IpAddr, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((at, port)).unwrap();
    socket.set_read_timeout(WAIT).unwrap();
    socket
}

/// A socket of the node that is connected to an address.
fn udp_client(p: &Plan, to: (IpAddr, u16)) -> UdpSocket {
    let socket = udp(if to.0.is_ipv4() { p.any } else { Ipv6Addr::UNSPECIFIED.into() }, 0);
    socket.connect(to).unwrap();
    socket
}

/// Asserts that a client reaches a server, whose answer comes from the client's peer. Returns the client as the server sees it.
fn exchange(client: &UdpSocket, server: &UdpSocket) -> SocketAddr {
    client.send(b"?").unwrap();
    let from = server.recv_from(&mut [0]).unwrap().1;
    server.send_to(b"!", from).unwrap();
    assert_eq!(client.recv_from(&mut [0]).unwrap().1, client.peer_addr().unwrap());
    from
}

#[test]
fn connected_udp_sockets_of_another_process_follow_the_service_from_the_same_port() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        let [far, near] = udp_servers(&node, p);
        sandbox.enter_cgroup();
        serve(&node, p, Protocol::Udp, [&[p.far_pod], &[]], false);
        let dual_stack = if let IpAddr::V4(ip) = p.vip { ip.to_ipv6_mapped().into() } else { p.vip };
        let addresses = [(p.vip, 80), (dual_stack, 80), (p.node, NODE_PORT)];
        let clients = addresses.map(|to| udp_client(p, to));
        let share = |client: &UdpSocket| {
            Sleeper::start(Command::new("sleep").stdin(OwnedFd::from(client.try_clone().unwrap())))
        };
        let _owners = clients.each_ref().map(share);
        sandbox.leave_cgroup();
        let sources = clients.each_ref().map(|client| exchange(client, &far));
        for (backend, server) in [(p.pods[0], &near), (p.far_pod, &far)] {
            assert_eq!(serve(&node, p, Protocol::Udp, [&[backend], &[]], false), (0, 3));
            assert_eq!(clients.each_ref().map(|client| exchange(client, server)), sources);
            assert_eq!(clients.each_ref().map(|c| c.peer_addr().unwrap()), addresses.map(SocketAddr::from));
        }
        assert_eq!(serve(&node, p, Protocol::Udp, [&[], &[]], false), (3, 0), "no backend is left");
        assert_eq!(clients[0].recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
    });
}

#[test]
fn connected_udp_socket_leaves_an_excluded_backend_only_for_another_one() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        let [far, near] = udp_servers(&node, p);
        sandbox.enter_cgroup();
        let with = |backends: &[IpAddr], keeps| serve(&node, p, Protocol::Udp, [backends, &[]], keeps);
        let all = [p.far_pod, p.pods[0]];
        with(&[p.far_pod], false);
        let first = udp_client(p, (p.vip, 80));
        assert_eq!(exclude(&node, p.far_pod, true), (0, 0), "the only backend");
        assert_eq!(with(&all, true), (0, 0), "the Service keeps it");
        exchange(&first, &far);
        assert_eq!(with(&all, false), (0, 1));
        exchange(&first, &near);

        exclude(&node, p.far_pod, false);
        assert_eq!(with(&[p.far_pod], false), (0, 1));
        assert_eq!(with(&all, false), (0, 0));
        exchange(&first, &far);
        assert_eq!(exclude(&node, p.far_pod, true), (0, 1), "the same backend is excluded again");
        exchange(&first, &near);
    });
}

#[test]
fn udp_socket_of_an_unseen_process_is_aborted_by_a_removal_but_not_by_an_exclusion() {
    both(|sandbox, p| {
        let node = cluster(sandbox, p);
        let [far, _near] = udp_servers(&node, p);
        sandbox.enter_cgroup();
        let with = |backends: &[IpAddr]| serve(&node, p, Protocol::Udp, [backends, &[]], false);
        with(&[p.far_pod]);
        let client = udp_client(p, (p.vip, 80));
        sandbox.leave_cgroup();
        with(&[p.far_pod, p.pods[0]]);
        assert_eq!(exclude(&node, p.far_pod, true), (0, 0));
        exchange(&client, &far);
        assert_eq!(with(&[p.pods[0]]), (1, 0));
        assert_eq!(client.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
    });
}
