//! A node with open connections of every kind, for tests that replace its agent.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use skep_dataplane::{
    Config, Dataplane, Endpoint, PodAttachment, PortSpec, Protocol, ServiceSpec, ServiceView,
};

use super::{Netns, Sandbox, wire};

const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 10);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const PODS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 244, 0, 5), Ipv4Addr::new(10, 244, 0, 6)];
const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
const WAIT: Option<Duration> = Some(Duration::from_secs(10));

pub fn config(sandbox: &Sandbox) -> Config {
    Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() }
}

pub fn open(sandbox: &Sandbox) -> Dataplane {
    Dataplane::open(config(sandbox)).unwrap_or_else(|e| panic!("{e}"))
}

/// Echoes what it receives, on port 8080.
fn echo(at: Ipv4Addr) {
    let listener = TcpListener::bind((at, 8080)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || {
                let mut buffer = [0; 64];
                while let Ok(n @ 1..) = stream.read(&mut buffer) {
                    stream.write_all(&buffer[..n]).unwrap();
                }
            });
        }
    });
    let socket = UdpSocket::bind((at, 8080)).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((n, from)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..n], from).unwrap();
        }
    });
}

/// An open connection.
enum Connection {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

impl Connection {
    fn tcp(to: impl Into<SocketAddr>) -> Self {
        let stream = TcpStream::connect_timeout(&to.into(), WAIT.unwrap()).unwrap();
        stream.set_read_timeout(WAIT).unwrap();
        Self::Tcp(stream)
    }

    fn udp(to: impl Into<SocketAddr>) -> Self {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(WAIT).unwrap();
        socket.connect(to.into()).unwrap();
        Self::Udp(socket)
    }

    fn port(&self) -> u16 {
        match self {
            Self::Tcp(stream) => stream.local_addr(),
            Self::Udp(socket) => socket.local_addr(),
        }
        .unwrap()
        .port()
    }

    fn peer(&self) -> SocketAddr {
        match self {
            Self::Tcp(stream) => stream.peer_addr(),
            Self::Udp(socket) => socket.peer_addr(),
        }
        .unwrap()
    }

    /// Sends a number and receives it back.
    fn exchange(&mut self, number: u32) {
        let (sent, mut received) = (number.to_be_bytes(), [0; 4]);
        match self {
            Self::Tcp(stream) => {
                stream.write_all(&sent).unwrap();
                stream.read_exact(&mut received).unwrap();
            }
            Self::Udp(socket) => {
                socket.send(&sent).unwrap();
                assert_eq!(socket.recv(&mut received).unwrap(), 4);
            }
        }
        assert_eq!(received, sent);
    }
}

/// A node with two pods, and a connection of each kind that stays open while its agent is replaced.
pub struct Connected {
    pods: [Netns; 2],
    pub veths: [u32; 2],
    pub world: Netns,
    open: Vec<Connection>,
    sent: u32,
}

impl Connected {
    /// Opens the connections; the agent has ended afterwards.
    pub fn new(sandbox: &Sandbox) -> Self {
        for name in ["net/ipv4/ip_forward", "net/ipv4/conf/default/proxy_arp"] {
            std::fs::write(format!("/proc/sys/{name}"), "1").unwrap();
        }
        let (world, pods) = (Netns::new(), [Netns::new(), Netns::new()]);
        wire::address(wire::veth("uplink", &world), NODE, 24);
        world.run(|| {
            wire::address(wire::index("eth0"), WORLD, 24);
            echo(WORLD);
        });
        let dataplane = open(sandbox);
        let mut veths = [0; 2];
        for (i, (netns, addr)) in pods.iter().zip(PODS).enumerate() {
            veths[i] = wire::veth(&format!("veth{i}"), netns);
            wire::address(veths[i], GATEWAY, 32);
            wire::route(veths[i], addr, 32, None);
            netns.run(move || {
                wire::address(wire::index("eth0"), addr, 32);
                wire::route(wire::index("eth0"), Ipv4Addr::UNSPECIFIED, 0, Some(GATEWAY));
            });
            let attachment = PodAttachment {
                ifindex: veths[i],
                addresses: vec![addr.into()],
                uid: format!("uid-{i}"),
                namespace: "default".into(),
                name: format!("pod-{i}"),
            };
            dataplane.attach_pod(&attachment).unwrap();
        }
        pods[1].run(|| echo(PODS[1]));
        dataplane.sync_services(&view()).unwrap();
        // Outside the cgroup, packets get DNAT; inside it, the socket hooks translate addresses.
        let mut open = pods[0].run(|| vec![Connection::tcp((VIP, 80)), Connection::udp((VIP, 80))]);
        // Later sockets of the pod keep off this source port: a closed connection would still hold it when a test wants to share it.
        let port = open[0].port().to_string();
        pods[0].run(move || std::fs::write(RESERVED, port).unwrap());
        open.extend(pods[0].run(|| vec![Connection::tcp((WORLD, 8080)), Connection::udp((WORLD, 8080))]));
        sandbox.enter_cgroup();
        open.extend([Connection::tcp((VIP, 80)), Connection::udp((VIP, 80))]);
        Self { pods, veths, world, open, sent: 0 }
    }

    /// Replaces the node's sockets, which must still work, by new ones.
    pub fn reopen_sockets(&mut self) {
        self.open.drain(4..).for_each(|mut open| open.exchange(1));
        self.open.extend([Connection::tcp((VIP, 80)), Connection::udp((VIP, 80))]);
    }

    /// Asserts that the pod reaches the backend directly from the source port of its open connection with DNAT.
    pub fn assert_port_can_be_shared(&mut self) {
        const RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
        let port = self.open[0].port();
        let mut direct = self.pods[0].run(move || {
            let range = std::fs::read(RANGE).unwrap();
            std::fs::write(RESERVED, "\n").unwrap();
            std::fs::write(RANGE, format!("{port} {port}")).unwrap();
            let direct = Connection::tcp((PODS[1], 8080));
            std::fs::write(RANGE, range).unwrap();
            direct
        });
        assert_eq!(direct.port(), port);
        direct.exchange(1);
        self.open[0].exchange(2);
    }

    /// Asserts that every open connection still works, and that new ones succeed.
    pub fn assert_works(&mut self) {
        self.sent += 1;
        let number = self.sent;
        self.open.iter_mut().for_each(|open| open.exchange(number));
        for socket in &self.open[4..] {
            assert_eq!(socket.peer(), (VIP, 80).into(), "getpeername shows the Service");
        }
        Connection::tcp((VIP, 80)).exchange(number);
        Connection::udp((VIP, 80)).exchange(number);
        self.pods[0].run(move || {
            Connection::tcp((VIP, 80)).exchange(number);
            Connection::udp((WORLD, 8080)).exchange(number);
        });
    }
}

pub fn view() -> ServiceView {
    let port = |protocol| PortSpec {
        name: format!("{protocol:?}"),
        protocol,
        port: 80,
        node_port: None,
        endpoints: vec![Endpoint::ready(PODS[1].into(), 8080, true)],
    };
    ServiceView::from_iter([ServiceSpec {
        namespace: "default".into(),
        name: "web".into(),
        cluster_ips: vec![VIP.into()],
        ports: vec![port(Protocol::Tcp), port(Protocol::Udp)],
        affinity_seconds: Some(600),
        ..ServiceSpec::default()
    }])
}

pub fn pins(sandbox: &Sandbox, layout: u32) -> PathBuf {
    sandbox.dir.join(format!("skep/test/n1_example_org/v{layout}"))
}

/// IDs of all links, by the name of their pins.
pub fn links(sandbox: &Sandbox, layout: u32) -> BTreeMap<String, u32> {
    let mut links = BTreeMap::new();
    for entry in std::fs::read_dir(pins(sandbox, layout).join("links")).unwrap() {
        let entry = entry.unwrap();
        let link = aya::programs::links::PinnedLink::from_pin(entry.path()).unwrap();
        let link = aya::programs::links::FdLink::from(link);
        let id = aya::programs::links::FdLink::info(&link).unwrap().id();
        links.insert(entry.file_name().into_string().unwrap(), id);
    }
    links
}
