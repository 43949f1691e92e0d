//! The connections for which rules are evaluated.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use nix::net::if_::InterfaceFlags;

use skep_dataplane::Ipv4Cidr;

/// A hook of netfilter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Packets that arrive, before their route is known.
    Prerouting,
    /// Packets to the host itself.
    Input,
    /// Forwarded packets.
    Forward,
    /// Packets of the host itself.
    Output,
    /// Packets that leave.
    Postrouting,
}

/// A set of packets. A property that is `None` differs among them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packets<'a> {
    /// The input interface. With `*` at its end, the name stands for all that begin like it.
    pub(super) input: &'a str,
    /// The output interface, named in the same way; `None` for packets to the host itself.
    pub(super) output: Option<&'a str>,
    pub(super) source: IpNet,
    pub(super) destination: IpNet,
    pub(super) protocol: Option<&'static str>,
    /// The first and the last of their destination ports.
    pub(super) ports: Option<(u16, u16)>,
    /// The state of their connections in conntrack.
    pub(super) state: Option<&'static str>,
    pub(super) mark: Option<u32>,
}

impl Packets<'_> {
    /// All forwarded packets with these addresses.
    pub(super) fn between(source: IpNet, destination: IpNet) -> Self {
        Self {
            input: "*",
            output: Some("*"),
            source,
            destination,
            protocol: None,
            ports: None,
            state: None,
            mark: None,
        }
    }
}

/// The other end of a flow. Unless it is known, its address in the flow is only an example.
#[derive(Clone, Copy, Debug)]
pub(super) enum Peer {
    Known,
    /// Any host outside the cluster.
    Outside,
    /// Another machine of the cluster that has this pod CIDR.
    Machine(IpNet),
}

/// Examples of hosts outside the cluster, to which nothing is sent. Firewalls often drop the addresses for documentation.
pub(super) const OUTSIDE: [Ipv4Addr; 2] = [Ipv4Addr::new(11, 22, 33, 44), Ipv4Addr::new(198, 51, 100, 7)];

/// An example of a port that no rule names.
pub(super) const ANY_PORT: u16 = 45_678;

/// The first packet of a connection, or of its replies.
#[derive(Clone, Debug)]
pub struct Flow {
    /// What the connection is for.
    pub(super) name: String,
    /// The hook that it passes.
    pub(super) hook: Hook,
    /// The input interface.
    pub(super) input: String,
    /// The output interface, unless it is for the host itself.
    pub(super) output: String,
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    /// `tcp` or `udp`.
    pub(super) protocol: &'static str,
    pub(super) port: u16,
    /// The addresses that the remedy names.
    pub(super) network: String,
    /// Its state in conntrack.
    pub(super) state: &'static str,
    pub(super) peer: Peer,
}

impl Flow {
    /// Ordinary connections from a pod to an external address, and the other way.
    pub(super) fn forwarded(pods: IpNet, uplink: &str) -> [Self; 2] {
        let outside = match pods {
            IpNet::V4(_) => IpAddr::V4(OUTSIDE[0]),
            IpNet::V6(_) => IpAddr::from([0x2a00, 1, 2, 3, 4, 5, 6, 7]),
        };
        let out = Self {
            name: "traffic of pods".to_owned(),
            hook: Hook::Forward,
            input: POD.to_owned(),
            output: uplink.to_owned(),
            source: pods.hosts().nth(1).unwrap_or(pods.addr()),
            destination: outside,
            protocol: "tcp",
            port: 443,
            network: pods.to_string(),
            state: "new",
            peer: Peer::Outside,
        };
        [out.clone(), out.reversed()]
    }

    /// The replies to a forwarded connection.
    #[must_use]
    pub fn replies(self) -> Self {
        Self {
            name: format!("the reply to {}", self.name),
            port: ANY_PORT,
            state: "established",
            ..self.reversed()
        }
    }

    fn reversed(self) -> Self {
        Self {
            input: self.output,
            output: self.input,
            source: self.destination,
            destination: self.source,
            ..self
        }
    }

    /// The same flow with another address of its peer.
    pub(super) fn with_peer(&self, address: IpAddr) -> Self {
        if self.hook == Hook::Output || self.input == POD {
            Self { destination: address, ..self.clone() }
        } else {
            Self { source: address, ..self.clone() }
        }
    }

    pub(super) fn packets(&self) -> Packets<'_> {
        Packets {
            input: &self.input,
            output: (self.hook != Hook::Input).then_some(&self.output),
            source: self.source.into(),
            destination: self.destination.into(),
            protocol: Some(self.protocol),
            ports: Some((self.port, self.port)),
            state: Some(self.state),
            mark: Some(0),
        }
    }
}

/// A port that a machine of a cluster serves.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    /// The purpose of the connection, such as `DNS of pods`.
    pub name: &'static str,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// Its number.
    pub port: u16,
}

/// A machine of a cluster, as far as firewall rules matter.
#[derive(Clone, Copy, Debug)]
pub struct Machine<'a> {
    /// The interface to other machines.
    pub uplink: &'a str,
    /// Its address.
    pub address: Ipv4Addr,
    /// The pod CIDR.
    pub pods: Ipv4Cidr,
    /// Ports that pods connect to.
    pub from_pods: &'a [Port],
    /// Ports that other machines of the cluster connect to.
    pub from_machines: &'a [Port],
}

/// The interface on which other machines reach an address of this one; `None` if none has it but the loopback interface.
#[must_use]
pub fn interface_of(address: Ipv4Addr) -> Option<String> {
    let mut all =
        nix::ifaddrs::getifaddrs().ok()?.filter(|one| !one.flags.contains(InterfaceFlags::IFF_LOOPBACK));
    let found =
        all.find(|one| one.address.and_then(|own| Some(own.as_sockaddr_in()?.ip())) == Some(address))?;
    // The name of an alias has a suffix.
    found.interface_name.split(':').next().map(str::to_owned)
}

/// The interfaces that have a routable IPv4 address, except those of Skep.
#[must_use]
pub fn addressed_interfaces() -> Vec<String> {
    let name = |one: nix::ifaddrs::InterfaceAddress| {
        let address = one.address?.as_sockaddr_in()?.ip();
        let name = one.interface_name.split(':').next()?;
        let is_local = one.flags.contains(InterfaceFlags::IFF_LOOPBACK) || address.is_link_local();
        (!is_local && !name.starts_with("skep")).then(|| name.to_owned())
    };
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(name).collect()
}

/// Name of a pod's interface.
pub(super) const POD: &str = "skep00000000000";

impl Machine<'_> {
    /// Forwarded connections: from pods to external addresses, and the other way.
    #[must_use]
    pub fn forwarded(&self) -> [Flow; 2] {
        Flow::forwarded(self.pod_network(), self.uplink)
    }

    /// Connections to the machine itself.
    #[must_use]
    pub fn received(&self) -> Vec<Flow> {
        let pods = self.from_pods.iter().map(|port| self.of_pod(port));
        pods.chain(self.from_machines.iter().map(|port| self.of_machine(port))).collect()
    }

    /// What the machine itself sends: connections to pods and to these ports of other machines, and replies to both.
    #[must_use]
    pub fn sent(&self, to_machines: &[Port]) -> Vec<Flow> {
        let any = Port { name: "", protocol: "tcp", port: ANY_PORT };
        let sent = |name: &str, state, flow: Flow| Flow {
            name: format!("output {name}"),
            hook: Hook::Output,
            state,
            ..flow.reversed()
        };
        let mut all = vec![
            sent("for probes of pods", "new", self.of_pod(&any)),
            sent("of replies to pods", "established", self.of_pod(&any)),
            sent("of replies to other nodes", "established", self.of_machine(&any)),
        ];
        let connections = to_machines.iter().map(|port| self.of_machine(port));
        all.extend(connections.map(|flow| sent(&format!("for {}", flow.name), "new", flow)));
        all
    }

    /// A connection of a pod to the machine.
    fn of_pod(&self, port: &Port) -> Flow {
        let [outward, _] = self.forwarded();
        Flow {
            name: format!("{} ({} port {})", port.name, port.protocol.to_uppercase(), port.port),
            hook: Hook::Input,
            output: String::new(),
            destination: self.address.into(),
            protocol: port.protocol,
            port: port.port,
            peer: Peer::Known,
            ..outward
        }
    }

    /// A connection of another machine, which is usually on the same network.
    fn of_machine(&self, port: &Port) -> Flow {
        Flow {
            input: self.uplink.to_owned(),
            source: self.address.into(),
            network: "ADDRESS of each other node".to_owned(),
            peer: Peer::Machine(self.pod_network()),
            ..self.of_pod(port)
        }
    }

    fn pod_network(&self) -> IpNet {
        Ipv4Net::new(self.pods.addr, self.pods.prefix).unwrap_or_default().into()
    }
}
