//! The socket hooks with real sockets, in a cgroup and a network namespace of their own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use common::{Netns, preloaded, sandboxed, wire};
use skep_dataplane::{Config, Dataplane, Endpoint, HostPort, PortSpec, Protocol, ServiceSpec, ServiceView};
use skep_testing::wait;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

fn view(protocol: Protocol, backends: &[SocketAddr]) -> ServiceView {
    let endpoint = |at: &SocketAddr| Endpoint::ready(at.ip(), at.port(), true);
    let endpoints = backends.iter().map(endpoint).collect();
    ServiceView::from_iter([ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![VIP.into(), "fd00:96::10".parse().unwrap()],
        ports: vec![PortSpec { name: String::new(), protocol, port: 80, node_port: None, endpoints }],
        ..ServiceSpec::default()
    }])
}

/// A server on a loopback address that replies with its own address.
fn tcp_server(ip: &str) -> SocketAddr {
    let listener = TcpListener::bind((ip.parse::<IpAddr>().unwrap(), 0)).unwrap();
    let at = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let _ = stream.write_all(at.to_string().as_bytes());
        }
    });
    at
}

fn udp_server(ip: &str) -> SocketAddr {
    udp_server_at((ip.parse::<IpAddr>().unwrap(), 0).into())
}

fn udp_server_at(at: SocketAddr) -> SocketAddr {
    let socket = UdpSocket::bind(at).unwrap();
    let at = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(at.to_string().as_bytes(), from);
        }
    });
    at
}

fn ask(to: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}

fn vip() -> SocketAddr {
    (VIP, 80).into()
}

fn ask_udp(socket: &UdpSocket, to: SocketAddr) -> (String, SocketAddr) {
    socket.send_to(b"?", to).unwrap();
    receive(socket)
}

fn receive(socket: &UdpSocket) -> (String, SocketAddr) {
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut buffer = [0; 64];
    let (n, from) = socket.recv_from(&mut buffer).unwrap();
    (String::from_utf8_lossy(&buffer[..n]).into_owned(), from)
}

#[test]
fn tcp_connects_to_all_backends_and_sees_the_service_address() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let servers = ["127.0.0.2", "127.0.0.3", "127.0.0.4"].map(tcp_server);
        dataplane.sync_services(&view(Protocol::Tcp, &servers)).unwrap();
        let mut answers: BTreeMap<String, usize> = BTreeMap::new();
        for _ in 0..300 {
            *answers.entry(ask(vip()).unwrap()).or_default() += 1;
        }
        let names: BTreeSet<String> = servers.iter().map(ToString::to_string).collect();
        assert_eq!(answers.keys().cloned().collect::<BTreeSet<_>>(), names);
        // 300 random selections of three: fewer than 40 for one have a probability below 1 in 10^14.
        assert!(answers.values().all(|n| *n >= 40), "{answers:?}");
        let stream = TcpStream::connect(vip()).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), vip(), "getpeername shows the Service");
        // Another port of the address belongs to no Service.
        assert_ne!(SocketAddr::from((VIP, 81)), stream.peer_addr().unwrap());
    });
}

#[test]
fn dual_stack_sockets_reach_services() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let (four, six) = (tcp_server("127.0.0.2"), tcp_server("::1"));
        dataplane.sync_services(&view(Protocol::Tcp, &[four, six])).unwrap();
        let mapped = SocketAddr::from((VIP.to_ipv6_mapped(), 80));
        assert_eq!(ask(mapped).unwrap(), four.to_string());
        assert_eq!(TcpStream::connect(mapped).unwrap().peer_addr().unwrap(), mapped);
        assert_eq!(ask("[fd00:96::10]:80".parse().unwrap()).unwrap(), six.to_string());
    });
}

#[test]
fn service_without_ready_endpoints_refuses_connections() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        dataplane.sync_services(&view(Protocol::Tcp, &[])).unwrap();
        let error = ask(vip()).unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied),
            "{error:?}"
        );
        let drops = dataplane.counters().unwrap().node_drops;
        assert_eq!(drops.iter().map(|(_, d)| d.packets).sum::<u64>(), 1, "{drops:?}");
        let server = tcp_server("127.0.0.2");
        let mut unready = view(Protocol::Tcp, &[server]);
        Arc::make_mut(&mut unready.services[0]).ports[0].endpoints[0].ready = false;
        dataplane.sync_services(&unready).unwrap();
        ask(vip()).unwrap_err();
        dataplane.sync_services(&view(Protocol::Tcp, &[server])).unwrap();
        assert_eq!(ask(vip()).unwrap(), server.to_string());
    });
}

#[test]
fn udp_replies_come_from_the_service_address() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let servers = ["127.0.0.2", "127.0.0.3"].map(udp_server);
        dataplane.sync_services(&view(Protocol::Udp, &servers)).unwrap();
        let mut seen = BTreeSet::new();
        for _ in 0..64 {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            let (first, from) = ask_udp(&socket, vip());
            assert_eq!(from, vip(), "the answer shows the Service");
            assert_eq!(ask_udp(&socket, vip()).0, first, "a socket keeps its backend");
            seen.insert(first);
            let connected = UdpSocket::bind("0.0.0.0:0").unwrap();
            connected.connect(vip()).unwrap();
            connected.send(b"?").unwrap();
            assert_eq!(receive(&connected).1, vip());
            assert_eq!(connected.peer_addr().unwrap(), vip());
        }
        // 64 random selections of two: all equal with probability 1 in 10^19.
        assert_eq!(seen.len(), 2);
        let dual = UdpSocket::bind("[::]:0").unwrap();
        let mapped = SocketAddr::from((VIP.to_ipv6_mapped(), 80));
        assert_eq!(ask_udp(&dual, mapped).1, mapped);
    });
}

#[test]
fn unconnected_udp_socket_changes_from_a_removed_backend() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let servers = ["127.0.0.2", "127.0.0.3"].map(udp_server);
        dataplane.sync_services(&view(Protocol::Udp, &servers)).unwrap();
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let (first, _) = ask_udp(&socket, vip());
        let other = *servers.iter().find(|s| s.to_string() != first).unwrap();
        dataplane.sync_services(&view(Protocol::Udp, &[other])).unwrap();
        assert_eq!(ask_udp(&socket, vip()), (other.to_string(), vip()));
    });
}

/// A socket that is connected to this backend through the Service.
fn connected_to(server: SocketAddr) -> UdpSocket {
    let connected = |_| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect(vip()).unwrap();
        socket.send(b"?").unwrap();
        (receive(&socket).0 == server.to_string()).then_some(socket)
    };
    (0..1000).find_map(connected).unwrap()
}

fn assert_aborted(socket: &UdpSocket) {
    assert_eq!(socket.recv(&mut [0; 8]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
}

#[test]
fn connected_udp_sockets_of_removed_backends_follow_the_service() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let [gone, stays] = ["127.0.0.2", "127.0.0.3"].map(udp_server);
        dataplane.sync_services(&view(Protocol::Udp, &[gone, stays])).unwrap();
        let pod = Netns::new();
        // A namespace is found by its processes.
        let start = || std::process::Command::new("sleep").arg("120").spawn().unwrap();
        let mut process = pod.run(start);
        let in_pod = pod.run(move || {
            assert_eq!([gone, stays].map(udp_server_at), [gone, stays]);
            [connected_to(gone), connected_to(stays)]
        });
        let here = [connected_to(gone), connected_to(stays)];
        let direct = UdpSocket::bind("0.0.0.0:0").unwrap();
        direct.connect(gone).unwrap();
        let unconnected = UdpSocket::bind("0.0.0.0:0").unwrap();
        ask_udp(&unconnected, vip());

        assert_eq!(dataplane.abort_stale_sockets().unwrap().aborted, 0, "no endpoint was removed");
        dataplane.abort_stale_sockets().unwrap();
        for (serving, terminating) in [(false, false), (true, true)] {
            let mut leaving = view(Protocol::Udp, &[gone, stays]);
            let endpoint = &mut Arc::make_mut(&mut leaving.services[0]).ports[0].endpoints[0];
            (endpoint.ready, endpoint.serving, endpoint.terminating) = (false, serving, terminating);
            dataplane.sync_services(&leaving).unwrap();
            let cleanup = dataplane.abort_stale_sockets().unwrap();
            assert_eq!(
                cleanup.aborted + cleanup.reconnected,
                0,
                "unready and terminating endpoints keep their connections"
            );
        }
        dataplane.sync_services(&view(Protocol::Udp, &[stays])).unwrap();
        let cleanup = dataplane.abort_stale_sockets().unwrap();
        assert!(cleanup.supported, "this kernel cannot abort sockets (CONFIG_INET_DIAG_DESTROY)");
        assert_eq!((cleanup.reconnected, cleanup.aborted), (2, 0));
        assert_eq!(cleanup.retry_after, Some(Duration::from_secs(1)));
        for socket in here.iter().chain(&in_pod) {
            socket.send(b"?").unwrap();
            assert_eq!(receive(socket), (stays.to_string(), vip()));
        }
        direct.send(b"?").unwrap();
        assert_eq!(
            receive(&direct).0,
            gone.to_string(),
            "a socket that is connected to the endpoint itself is kept"
        );
        assert_eq!(ask_udp(&unconnected, vip()).0, stays.to_string());
        let cleanup = dataplane.abort_stale_sockets().unwrap();
        assert_eq!((cleanup.aborted, cleanup.retry_after), (0, None));

        // The next agent handles endpoints that were removed while none was running.
        let late = connected_to(stays);
        drop(dataplane);
        let dataplane = sandbox.open();
        dataplane.sync_services(&ServiceView::default()).unwrap();
        assert_eq!(dataplane.abort_stale_sockets().unwrap().aborted, 5, "the Service was deleted");
        assert_aborted(&late);
        process.kill().unwrap();
        process.wait().unwrap();
    });
}

#[test]
fn udp_sockets_keep_an_endpoint_that_stops_serving_until_another_one_serves() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let [first, second] = ["127.0.0.2", "127.0.0.3"].map(udp_server);
        let without_first = |backends: &[SocketAddr]| {
            let mut view = view(Protocol::Udp, backends);
            let endpoint = &mut Arc::make_mut(&mut view.services[0]).ports[0].endpoints[0];
            (endpoint.ready, endpoint.serving, endpoint.terminating) = (false, false, true);
            view
        };
        dataplane.sync_services(&view(Protocol::Udp, &[first])).unwrap();
        let (connected, unconnected) = (connected_to(first), UdpSocket::bind("0.0.0.0:0").unwrap());
        assert_eq!(ask_udp(&unconnected, vip()).0, first.to_string());

        dataplane.sync_services(&without_first(&[first])).unwrap();
        assert_eq!(dataplane.abort_stale_sockets().unwrap().aborted, 0);
        assert_eq!(ask_udp(&unconnected, vip()).0, first.to_string());
        connected.send(b"?").unwrap();
        assert_eq!(receive(&connected).0, first.to_string());
        let new = UdpSocket::bind("0.0.0.0:0").unwrap();
        new.send_to(b"?", vip()).unwrap_err();

        dataplane.sync_services(&without_first(&[first, second])).unwrap();
        assert_eq!(dataplane.abort_stale_sockets().unwrap().reconnected, 1);
        connected.send(b"?").unwrap();
        assert_eq!(receive(&connected).0, second.to_string());
        assert_eq!(ask_udp(&unconnected, vip()).0, second.to_string());
    });
}

#[test]
fn tcp_connections_are_aborted_when_the_removed_endpoint_is_unresponsive() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let pod = Netns::new();
        wire::address(wire::veth("pod", &pod), Ipv4Addr::new(192, 0, 2, 1), 24);
        let listener = pod.run(|| {
            wire::address(wire::index("eth0"), Ipv4Addr::new(192, 0, 2, 2), 24);
            TcpListener::bind("192.0.2.2:0").unwrap()
        });
        let at = listener.local_addr().unwrap();
        let served = |ready| {
            let mut view = view(Protocol::Tcp, &[at]);
            let endpoint = &mut Arc::make_mut(&mut view.services[0]).ports[0].endpoints[0];
            (endpoint.ready, endpoint.serving) = (ready, ready);
            view
        };
        dataplane.sync_services(&served(true)).unwrap();
        let mut client = TcpStream::connect(vip()).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let mut server = listener.accept().unwrap().0;
        let abort_stale = || dataplane.abort_stale_sockets().unwrap();
        assert_eq!((abort_stale().aborted, abort_stale().aborted), (0, 0));
        for left in [served(false), view(Protocol::Tcp, &[])] {
            dataplane.sync_services(&left).unwrap();
            assert_eq!((abort_stale().aborted, abort_stale().aborted), (0, 0));
            let mut word = [0; 1];
            server.write_all(b"!").unwrap();
            client.read_exact(&mut word).unwrap();
            assert_eq!(&word, b"!", "connections to a responsive endpoint are kept");
        }
        assert_eq!(
            abort_stale().retry_after,
            Some(Duration::from_secs(10)),
            "the endpoint may become unresponsive later"
        );
        pod.run(|| wire::down(wire::index("eth0")));
        client.write_all(b"?").unwrap();
        let is_aborted = wait::within(Duration::from_secs(20), || abort_stale().aborted == 1);
        assert!(is_aborted, "20 s without an answer");
        assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
    });
}

const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 10);

/// The Service with a NodePort.
fn on_node_port(protocol: Protocol, backends: &[SocketAddr]) -> ServiceView {
    let mut view = view(protocol, backends);
    Arc::make_mut(&mut view.services[0]).ports[0].node_port = Some(30_080);
    view
}

#[test]
fn node_port_is_served_on_all_addresses_and_loopback() {
    preloaded(|sandbox| {
        wire::address(1, NODE, 32);
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let server = tcp_server("127.0.0.2");
        dataplane.sync_services(&on_node_port(Protocol::Tcp, &[server])).unwrap();
        for ip in [NODE, Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 9, 9, 9), Ipv4Addr::UNSPECIFIED] {
            assert_eq!(ask((ip, 30_080).into()).unwrap(), server.to_string(), "{ip}");
        }
        let mapped = SocketAddr::from((NODE.to_ipv6_mapped(), 30_080));
        assert_eq!(ask(mapped).unwrap(), server.to_string());
        let stream = TcpStream::connect((NODE, 30_080)).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), (NODE, 30_080).into());
        assert!(ask((NODE, 30_081).into()).is_err(), "another port");
        // An address that is added to the node later.
        let late = Ipv4Addr::new(192, 0, 2, 11);
        wire::address(1, late, 32);
        assert!(ask((late, 30_080).into()).is_err());
        assert_eq!(dataplane.sync_addresses().unwrap(), 1);
        assert_eq!(ask((late, 30_080).into()).unwrap(), server.to_string());
        assert_eq!(dataplane.sync_addresses().unwrap(), 0);
        // Loopback addresses in a pod are the pod's own, even with the same port.
        let pod = Netns::new();
        let own = pod.run(|| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 30_080)).unwrap();
            std::thread::spawn(move || listener.accept().unwrap().0.write_all(b"mine").unwrap());
            ask((Ipv4Addr::LOCALHOST, 30_080).into()).unwrap()
        });
        assert_eq!(own, "mine");
        dataplane.sync_services(&on_node_port(Protocol::Tcp, &[])).unwrap();
        let error = ask((NODE, 30_080).into()).unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied),
            "{error:?}"
        );
    });
}

#[test]
fn udp_replies_come_from_the_node_port() {
    preloaded(|sandbox| {
        wire::address(1, NODE, 32);
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let server = udp_server("127.0.0.2");
        dataplane.sync_services(&on_node_port(Protocol::Udp, &[server])).unwrap();
        let at = SocketAddr::from((NODE, 30_080));
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        assert_eq!(ask_udp(&socket, at), (server.to_string(), at));
        socket.connect(at).unwrap();
        socket.send(b"?").unwrap();
        assert_eq!(receive(&socket).1, at);
    });
}

#[test]
fn affinity_keeps_one_backend_per_client() {
    preloaded(|sandbox| {
        wire::address(1, NODE, 32);
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let servers = ["127.0.0.2", "127.0.0.3", "127.0.0.4"].map(tcp_server);
        let sticky = |backends: &[SocketAddr]| {
            let mut view = on_node_port(Protocol::Tcp, backends);
            Arc::make_mut(&mut view.services[0]).affinity_seconds = Some(3600);
            view
        };
        let reached = |n: usize| -> BTreeSet<String> { (0..n).map(|_| ask(vip()).unwrap()).collect() };
        // 60 random selections of three: only one or two with probability 1 in 10^10.
        dataplane.sync_services(&on_node_port(Protocol::Tcp, &servers)).unwrap();
        assert!(reached(60).len() > 1);
        dataplane.sync_services(&sticky(&servers)).unwrap();
        let first = reached(60);
        assert_eq!(first.len(), 1, "affinity is enabled");
        assert_eq!(ask((NODE, 30_080).into()).unwrap(), *first.first().unwrap(), "by the node port as well");
        let left: Vec<SocketAddr> = servers.into_iter().filter(|s| !first.contains(&s.to_string())).collect();
        dataplane.sync_services(&sticky(&left)).unwrap();
        let second = reached(60);
        assert_eq!(second.len(), 1, "the backend is gone, and another takes its place");
        assert!(first.is_disjoint(&second));
        drop(dataplane);
        let dataplane = sandbox.open();
        dataplane.sync_services(&sticky(&servers)).unwrap();
        assert_eq!(reached(60), second, "another agent changes nothing");
        dataplane.sync_services(&on_node_port(Protocol::Tcp, &servers)).unwrap();
        assert!(reached(60).len() > 1, "affinity is disabled");
    });
}

#[test]
fn clients_with_affinity_leave_an_endpoint_that_terminates() {
    preloaded(|sandbox| {
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let [here, elsewhere] = ["127.0.0.2", "127.0.0.3"].map(tcp_server);
        let sticky = |backends: &[SocketAddr]| {
            let mut view = view(Protocol::Tcp, backends);
            Arc::make_mut(&mut view.services[0]).affinity_seconds = Some(3600);
            view
        };
        dataplane.sync_services(&sticky(&[here])).unwrap();
        assert_eq!(ask(vip()).unwrap(), here.to_string());
        let mut leaving = sticky(&[here, elsewhere]);
        let [first, second] = &mut Arc::make_mut(&mut leaving.services[0]).ports[0].endpoints[..] else {
            panic!("two endpoints")
        };
        (first.ready, first.terminating, second.local) = (false, true, false);
        dataplane.sync_services(&leaving).unwrap();
        assert_eq!(ask(vip()).unwrap(), elsewhere.to_string());
    });
}

#[test]
fn host_ports_reach_pods_by_address_and_protocol() {
    preloaded(|sandbox| {
        wire::address(1, NODE, 32);
        let dataplane = sandbox.open();
        sandbox.enter_cgroup();
        let (one, two, all) = (tcp_server("127.0.0.2"), tcp_server("127.0.0.3"), tcp_server("127.0.0.4"));
        let three = udp_server("127.0.0.5");
        let port = |host_ip: Option<Ipv4Addr>, host_port, protocol, to: SocketAddr| HostPort {
            namespace: "default".into(),
            name: to.to_string(),
            host_ip: host_ip.map(IpAddr::from),
            host_port,
            protocol,
            addr: to.ip(),
            port: to.port(),
        };
        let host_ports = vec![
            port(Some(Ipv4Addr::LOCALHOST), 54_323, Protocol::Tcp, one),
            port(Some(NODE), 54_323, Protocol::Tcp, two),
            port(Some(NODE), 54_323, Protocol::Udp, three),
            port(None, 54_324, Protocol::Tcp, all),
        ];
        dataplane.sync_services(&ServiceView { host_ports, ..ServiceView::default() }).unwrap();
        assert_eq!(ask((Ipv4Addr::LOCALHOST, 54_323).into()).unwrap(), one.to_string());
        assert_eq!(ask((NODE, 54_323).into()).unwrap(), two.to_string());
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        assert_eq!(ask_udp(&socket, (NODE, 54_323).into()).0, three.to_string());
        for ip in [NODE, Ipv4Addr::LOCALHOST] {
            assert_eq!(ask((ip, 54_324).into()).unwrap(), all.to_string());
        }
    });
}

/// The object with one more byte: another object with the same programs.
fn other_object(config: &Config) -> std::path::PathBuf {
    let mut bytes = std::fs::read(&config.object).unwrap();
    bytes.push(0);
    let path = std::env::temp_dir().join(format!("skep-dataplane-test-{}.o", std::process::id()));
    std::fs::write(&path, bytes).unwrap();
    path
}

#[test]
fn new_agent_adopts_pins() {
    sandboxed(|sandbox| {
        let server = tcp_server("127.0.0.2");
        let desired = view(Protocol::Tcp, &[server]);
        let first = sandbox.open();
        assert_eq!((first.opened().maps_adopted, first.opened().programs_adopted), (0, 0));
        let programs = first.opened().programs_loaded;
        let links = first.opened().links_created;
        assert_eq!((programs, links), (18, 10));
        first.sync_services(&desired).unwrap();
        assert!(matches!(Dataplane::open(sandbox.config()), Err(skep_dataplane::Error::Locked { .. })));
        let before = first.status().unwrap();
        for program in &before.programs {
            println!(
                "{}: {:?} instructions verified, {} bytes of machine code, at {:?}",
                program.name, program.verified_instructions, program.jited_bytes, program.attach_points
            );
        }
        drop(first);

        sandbox.enter_cgroup();
        assert_eq!(ask(vip()).unwrap(), server.to_string(), "traffic goes on without an agent");
        let second = sandbox.open();
        let opened = second.opened();
        assert_eq!((opened.maps_created, opened.programs_loaded, opened.links_created), (0, 0, 0));
        assert_eq!((opened.programs_adopted, opened.links_adopted), (programs, links));
        assert_eq!(second.sync_services(&desired).unwrap().writes, 0);
        let ids = |s: &skep_dataplane::Status| s.programs.iter().map(|p| p.id).collect::<Vec<_>>();
        assert_eq!(ids(&second.status().unwrap()), ids(&before));
        drop(second);

        let config = Config { object: other_object(&sandbox.config()), ..sandbox.config() };
        let third = Dataplane::open(config.clone()).unwrap();
        assert_eq!((third.opened().programs_loaded, third.opened().links_created), (programs, 0));
        let status = third.status().unwrap();
        assert!(ids(&status).iter().all(|id| !ids(&before).contains(id)), "every program was replaced");
        let cgroup = status.programs.iter().filter(|p| !p.attach_points.is_empty()).count();
        assert_eq!(cgroup, links, "and every link has its new program");
        assert_eq!(third.sync_services(&desired).unwrap().writes, 0);
        assert_eq!(ask(vip()).unwrap(), server.to_string());
        std::fs::remove_file(config.object).unwrap();
        drop(third);

        assert!(skep_dataplane::remove_all(&sandbox.dir, "test", "n1.example.org").unwrap());
        assert!(!sandbox.dir.join("skep").exists(), "no pin is left");
        assert!(!skep_dataplane::remove_all(&sandbox.dir, "test", "n1.example.org").unwrap());
    });
}

mod slow {
    use super::*;

    #[test]
    fn no_connection_fails_during_updates_and_restarts() {
        sandboxed(|sandbox| {
            let servers = ["127.0.0.2", "127.0.0.3", "127.0.0.4"].map(tcp_server);
            let mut dataplane = sandbox.open();
            dataplane.sync_services(&view(Protocol::Tcp, &servers)).unwrap();
            sandbox.enter_cgroup();
            let objects = [sandbox.config().object, other_object(&sandbox.config())];
            let (stop, connections) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
            let clients: Vec<_> = (0..2)
                .map(|_| {
                    let (stop, connections) = (Arc::clone(&stop), Arc::clone(&connections));
                    std::thread::spawn(move || {
                        while !stop.load(Ordering::Relaxed) {
                            ask(vip()).unwrap();
                            connections.fetch_add(1, Ordering::Relaxed);
                        }
                    })
                })
                .collect();
            for round in 0..if skep_testing::run::is_long() { 20 } else { 4 } {
                drop(dataplane);
                let object = objects[round % 2].clone();
                dataplane = Dataplane::open(Config { object, ..sandbox.config() }).unwrap();
                for turn in 0..50 {
                    let some: Vec<SocketAddr> =
                        (0..3).filter(|i| (turn + i) % 3 != 0).map(|i| servers[i]).collect();
                    dataplane.sync_services(&view(Protocol::Tcp, &some)).unwrap();
                }
            }
            stop.store(true, Ordering::Relaxed);
            for client in clients {
                client.join().expect("a connection failed");
            }
            assert!(connections.load(Ordering::Relaxed) > 0);
            std::fs::remove_file(&objects[1]).unwrap();
        });
    }
}
