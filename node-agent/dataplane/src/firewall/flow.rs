//! The connections for which rules are evaluated.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;

use crate::config::Ipv4Cidr;

/// A hook of netfilter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Packets that arrive, before their route is known.
    Prerouting,
    /// Packets to the host itself.
    Input,
    /// Forwarded packets.
    Forward,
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
    pub(super) port: Option<u16>,
    /// The state of their connections in conntrack.
    pub(super) state: Option<&'static str>,
    pub(super) mark: Option<u32>,
}

/// The first packet of a connection.
#[derive(Clone, Debug)]
pub struct Flow {
    /// What the connection is for.
    pub(super) name: String,
    /// The hook that it passes.
    pub(super) hook: Hook,
    /// The input interface.
    pub(super) input: String,
    /// The output interface, if it is forwarded.
    pub(super) output: String,
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    /// `tcp` or `udp`.
    pub(super) protocol: &'static str,
    pub(super) port: u16,
    /// The source addresses of such connections, for the remedy.
    pub(super) network: String,
}

impl Flow {
    pub(super) fn packets(&self) -> Packets<'_> {
        Packets {
            input: &self.input,
            output: (self.hook == Hook::Forward).then_some(&self.output),
            source: self.source.into(),
            destination: self.destination.into(),
            protocol: Some(self.protocol),
            port: Some(self.port),
            state: Some("new"),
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

/// Name of a pod's interface.
const POD: &str = "skep00000000000";

impl Machine<'_> {
    /// Forwarded connections: from pods to external addresses, and the other way.
    #[must_use]
    pub fn forwarded(&self) -> [Flow; 2] {
        let outside = IpAddr::from([198, 51, 100, 7]); // documentation address (RFC 5737)
        let out = Flow {
            name: "traffic of pods".to_owned(),
            hook: Hook::Forward,
            input: POD.to_owned(),
            output: self.uplink.to_owned(),
            source: self.pod(),
            destination: outside,
            protocol: "tcp",
            port: 443,
            network: self.pod_network(),
        };
        let back = Flow {
            input: self.uplink.to_owned(),
            output: POD.to_owned(),
            source: outside,
            destination: self.pod(),
            ..out.clone()
        };
        [out, back]
    }

    /// Connections to the machine itself.
    #[must_use]
    pub fn received(&self) -> Vec<Flow> {
        let flow = |port: &Port, input: &str, source, network| Flow {
            name: format!("{} ({} port {})", port.name, port.protocol.to_uppercase(), port.port),
            hook: Hook::Input,
            input: input.to_owned(),
            output: String::new(),
            source,
            destination: self.address.into(),
            protocol: port.protocol,
            port: port.port,
            network,
        };
        let pods = self.from_pods.iter().map(|port| flow(port, POD, self.pod(), self.pod_network()));
        // Other machines are usually on the same network.
        let machines = self.from_machines.iter().map(|port| {
            flow(port, self.uplink, self.address.into(), "ADDRESS of each other node".to_owned())
        });
        pods.chain(machines).collect()
    }

    fn pod(&self) -> IpAddr {
        Ipv4Addr::from_bits(self.pods.addr.to_bits().saturating_add(2)).into()
    }

    fn pod_network(&self) -> String {
        format!("{}/{}", self.pods.addr, self.pods.prefix)
    }
}
