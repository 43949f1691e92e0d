//! Services of type LoadBalancer at addresses of a pool, as hosts on the nodes' network see them, also in the events of
//! `cargo xtask bench failover`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use skep_tests::connectivity::demo_on;
use skep_tests::{TestCluster, sample};
use xtask::bench::failover::nodes::{Nodes, PORT, addresses};
use xtask::bench::failover::round::{self, Event, Group, Machine};
use xtask::bench::failover::watch::Watcher;
use xtask::cluster::lan;
use xtask::kernel;
use xtask::run::captured;

/// Rounds of each event in the gate, and with `cargo xtask test --long`. Two rounds have both families and both Services.
const ROUNDS: (usize, usize) = (2, 8);
/// Time limit for a reply that is asked for again.
const REPLY: Duration = Duration::from_secs(1);
/// Host number of a machine that has an address of the pool, too.
const STRANGER: u8 = 101;

struct Lab<'a> {
    cluster: &'a TestCluster,
    nodes: Nodes<'a>,
    watcher: Watcher,
}

mod slow {
    use super::*;

    #[test]
    fn addresses_of_a_pool_have_one_holder_whatever_happens_to_nodes_and_servers() -> Result<()> {
        let cluster = TestCluster::start_nodes(3)?;
        let nodes = Nodes::deploy(&cluster.config, &cluster.layout, &cluster.api)?;
        let lab = Lab { cluster: &cluster, nodes, watcher: Watcher::new(&cluster.config)? };
        let families = cluster.node(1)?.ips().count();
        assert_eq!(lab.addresses().collect::<BTreeSet<_>>().len(), 2 * families);
        lab.addresses().try_for_each(|address| lab.is_served(address))?;
        lab.local_keeps_the_address_of_the_client()?;
        lab.survives_events().with_context(|| cluster.logs())?;
        for (name, before) in [("local", &lab.nodes.local), ("cluster", &lab.nodes.cluster)] {
            let service =
                cluster.api.get(&format!("/api/v1/namespaces/default/services/{name}"))?.success()?;
            assert_eq!(addresses(&service), *before, "after restarts of the server");
        }
        lab.stranger_is_named()?;
        lab.deleted_service_is_not_answered()
    }
}

impl Lab<'_> {
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.nodes.local.iter().chain(&self.nodes.cluster).copied()
    }

    fn on_client<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        kernel::in_netns(Some(&self.watcher.client), work).map_err(io::Error::other)?
    }

    /// What the Service at an address answers to the client, which asks until it does.
    fn answer(&self, address: IpAddr, path: &str) -> Result<String> {
        let mut response = None;
        self.cluster.wait(&format!("an answer at {address}"), || {
            response = self.on_client(|| skep_images::load::get((address, PORT).into(), path, REPLY)).ok();
            response.is_some()
        })?;
        Ok(response.context("no response")?.body)
    }

    /// The node that alone answers for an address.
    fn holder(&self, address: IpAddr) -> Result<&Machine> {
        let mut holder = None;
        self.cluster.wait(&format!("one holder of {address}"), || {
            let holders = self.watcher.holders(address).unwrap_or_default();
            holder = self.nodes.machines().iter().find(|machine| holders == [machine.mac].into());
            holder.is_some()
        })?;
        holder.context("no holder")
    }

    fn is_served(&self, address: IpAddr) -> Result<()> {
        self.answer(address, "/")?;
        self.cluster.wait(&format!("an echo from {address}"), || self.on_client(|| ping(address)).is_ok())?;
        self.cluster.wait(&format!("the refusal of an unused port of {address}"), || {
            let connected = self.on_client(|| TcpStream::connect_timeout(&(address, 81).into(), REPLY));
            connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        })?;
        let target = SocketAddr::new(address, PORT).to_string();
        for node in 1..=3 {
            demo_on(self.cluster, node, &format!("get {target}"))?;
        }
        let from_pod = ["exec", "node-1", "--", "/skep-demo", "get", &target];
        self.cluster.kubectl(&from_pod).map(drop)
    }

    fn local_keeps_the_address_of_the_client(&self) -> Result<()> {
        let lan = self.cluster.config.lan.context("no network")?;
        let client: [IpAddr; 2] = [lan.external_client().into(), lan.external_client6().into()];
        for (&address, client) in self.nodes.local.iter().zip(client) {
            // Pods have the names of their nodes.
            let expected = format!("{} {client}", self.holder(address)?.name);
            assert_eq!(self.answer(address, "/whence")?, expected);
        }
        Ok(())
    }

    /// A round fails unless the address works before, during and after the event, at another node if the event demands that.
    fn survives_events(&self) -> Result<()> {
        for &event in Event::all() {
            self.nodes.amid(event, || {
                for number in 0..sample(ROUNDS) {
                    let round = round::run(&self.nodes, &self.watcher, event, number)?;
                    assert_eq!(round.moves(event) > 0, event.moves(), "{event:?}, round {number}");
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    fn stranger_is_named(&self) -> Result<()> {
        let address = self.nodes.local[0];
        let status =
            || self.cluster.shell("kubectl skep status").map(|output| output.stdout).unwrap_or_default();
        let holder = &self.holder(address)?.name;
        self.cluster.wait("the holder in the status", || {
            status().lines().any(|line| line.contains(&address.to_string()) && line.contains(holder))
        })?;
        let stranger =
            Machine::new("stranger", lan::external_host(&self.cluster.config, "stranger", STRANGER)?)?;
        captured(&mut lan::ip_in(&stranger.netns, &format!("addr add {address}/32 dev eth0")))?;
        let mac = stranger.mac.map(|byte| format!("{byte:02x}")).join(":");
        self.cluster.wait("the stranger in the status", || status().contains(&mac)).with_context(status)
    }

    fn deleted_service_is_not_answered(&self) -> Result<()> {
        self.cluster.kubectl(&["delete", "service", "cluster"])?;
        for &address in &self.nodes.cluster {
            let is_silent = || self.watcher.holders(address).is_ok_and(|holders| holders.is_empty());
            self.cluster.wait(&format!("silence at {address}"), is_silent)?;
        }
        Ok(())
    }
}

/// Sends an echo request and receives the reply. The kernel writes and verifies identifier and checksum.
fn ping(address: IpAddr) -> io::Result<()> {
    kernel::set_sysctl("net/ipv4/ping_group_range", "0 0").map_err(io::Error::other)?;
    let (family, protocol, request) = match address {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp, 8),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6, 128),
    };
    let socket = UdpSocket::from(socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, protocol)?);
    socket.set_read_timeout(Some(REPLY))?;
    socket.send_to(&[request, 0, 0, 0, 0, 0, 0, 1, b'h', b'i'], (address, 0))?;
    let mut reply = [0; 16];
    let (length, from) = socket.recv_from(&mut reply)?;
    assert_eq!((from.ip(), &reply[6..length]), (address, &[0, 1, b'h', b'i'][..]));
    Ok(())
}
