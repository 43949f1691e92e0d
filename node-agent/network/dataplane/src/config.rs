//! Configuration of a node's dataplane.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;

use crate::error::Error;

/// An IPv4 network in CIDR notation, such as `10.244.0.0/16`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv4Cidr {
    /// The address before the slash.
    pub addr: Ipv4Addr,
    /// The prefix length, at most 32.
    pub prefix: u8,
}

impl FromStr for Ipv4Cidr {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::Invalid(format!("{text:?} is not an IPv4 network such as 10.244.0.0/16"));
        let (addr, prefix) = text.split_once('/').ok_or_else(bad)?;
        let prefix: u8 = prefix.parse().map_err(|_| bad())?;
        if prefix > 32 {
            return Err(bad());
        }
        Ok(Self { addr: addr.parse().map_err(|_| bad())?, prefix })
    }
}

impl From<Ipv4Cidr> for skep_abi::Ipv4Net {
    fn from(net: Ipv4Cidr) -> Self {
        Self::new(net.addr, net.prefix)
    }
}

/// An IPv6 network in CIDR notation, such as `fd00:10:244::/56`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Cidr {
    /// The address before the slash.
    pub addr: Ipv6Addr,
    /// The prefix length, at most 128.
    pub prefix: u8,
}

impl FromStr for Ipv6Cidr {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::Invalid(format!("{text:?} is not an IPv6 network such as fd00:10:244::/56"));
        let (addr, prefix) = text.split_once('/').ok_or_else(bad)?;
        let addr: Ipv6Addr = addr.parse().map_err(|_| bad())?;
        let prefix: u8 = prefix.parse().map_err(|_| bad())?;
        // IPv4-mapped addresses are how the maps store IPv4.
        if prefix > 128 || addr.to_ipv4_mapped().is_some() {
            return Err(bad());
        }
        Ok(Self { addr, prefix })
    }
}

impl From<Ipv6Cidr> for skep_abi::Ipv6Net {
    fn from(net: Ipv6Cidr) -> Self {
        Self::new(net.addr, net.prefix)
    }
}

/// Configuration of the dataplane of one node. A node is a name, a network namespace and a cgroup: the calling process
/// must be in the node's network namespace.
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of the cluster; part of the path of the pins.
    pub cluster: String,
    /// Name of the node; part of the path of the pins.
    pub node: String,
    /// Mount point of the BPF file system, usually `/sys/fs/bpf`; mounted if it is not yet.
    pub bpffs: PathBuf,
    /// Root cgroup (version 2) of this node: the socket hooks apply to all processes below it.
    pub cgroup_root: PathBuf,
    /// The eBPF object file.
    pub object: PathBuf,
    /// The cluster's IPv4 pod CIDR.
    pub cluster_cidr: Ipv4Cidr,
    /// The IPv4 Service CIDR.
    pub service_cidr: Ipv4Cidr,
    /// The cluster's IPv6 pod CIDR. IPv6 packets are only processed if this, the IPv6 Service CIDR or `node_addr6` is
    /// set.
    pub cluster_cidr6: Option<Ipv6Cidr>,
    /// The IPv6 Service CIDR.
    pub service_cidr6: Option<Ipv6Cidr>,
    /// The interfaces to networks outside the cluster; without one there is no SNAT. They can change later, see
    /// [`crate::Dataplane::sync_uplinks`].
    pub uplinks: Uplinks,
    /// The node's own IPv4 address; by default that of the first uplink.
    pub node_addr: Option<Ipv4Addr>,
    /// The node's own IPv6 address; by default that of the first uplink.
    pub node_addr6: Option<Ipv6Addr>,
    /// The networks of those addresses of the node at which NodePorts are served. A family without any serves them at all addresses.
    pub node_port_networks: Vec<crate::Network>,
    /// How programs are attached to interfaces.
    pub tc: TcMode,
    /// Whether to run XDP in the driver of the main uplink.
    pub xdp: XdpMode,
    /// How replies of backends on other nodes reach external clients.
    pub lb: LbMode,
    /// Factor for the sizes of the maps of Services, network policies and nodes; at least 1.
    pub map_scale: u32,
    /// Memory of the machine in bytes. Small machines get smaller maps.
    pub memory: u64,
}

/// An interface to networks outside the cluster. Connections of pods leave it with SNAT, and NodePorts and external
/// addresses of Services are served on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    /// Index of the interface.
    pub ifindex: u32,
    /// Whether its packets have an Ethernet header, or begin with the IP header.
    pub ethernet: bool,
    /// The node's IPv4 address on the uplink, for SNAT. Without an address, IPv4 packets on the uplink are not translated.
    pub v4: Option<Ipv4Addr>,
    /// The node's IPv6 address on it, likewise.
    pub v6: Option<Ipv6Addr>,
}

/// All uplinks of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uplinks {
    /// In any order.
    pub all: Vec<Uplink>,
    /// Index of the interface with the default route, if it is known. [`XdpMode`] applies to it.
    pub main: Option<u32>,
}

/// What forwards the packets of pods to and from other machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Forwarding {
    /// The kernel, with all rules of the host.
    #[default]
    Kernel,
    /// As [`Self::Ebpf`] for packets between pods, and the kernel for all others.
    BetweenPods,
    /// The programs, for a host without rules that apply to these packets. Fragments, packets with IP options and those whose source
    /// the kernel may refuse are left to the kernel.
    Ebpf,
    /// The programs, whatever the host's rules say. Only replies to packets that netfilter has translated are left to the kernel.
    Bypass,
}

/// How replies of pods on other nodes reach external clients that connect through this node. Nodes may use different modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LbMode {
    /// Through this node: it forwards the connection with SNAT to its own address.
    #[default]
    Snat,
    /// Directly from the pod's node (direct server return, DSR): pods see the client's address. The network must accept
    /// packets with an unknown IP option, and let a node send with another node's address. Connections through the
    /// VXLAN tunnel, and to endpoints that are not pods, still get SNAT.
    Dsr,
}

impl FromStr for LbMode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "snat" => Ok(Self::Snat),
            "dsr" => Ok(Self::Dsr),
            _ => Err(Error::Invalid(format!("{text:?} is neither snat nor dsr"))),
        }
    }
}

/// Whether XDP in the uplink's driver forwards packets for Services with backends on other nodes, before the kernel
/// allocates socket buffers. Without it, the programs at tc do the same with more work. Many drivers interrupt traffic
/// when a program is attached or detached, and the host's netfilter rules do not see such packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum XdpMode {
    /// Do not use XDP.
    #[default]
    Off,
    /// Use XDP if the driver supports it, except on a veth pair: that drops packets which XDP sends back, unless the
    /// other end has an XDP program, too, which this end cannot see.
    Auto,
    /// Use XDP if the driver supports it, also on a veth pair.
    Always,
}

impl FromStr for XdpMode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            "always" => Ok(Self::Always),
            _ => Err(Error::Invalid(format!("{text:?} is none of off, auto and always"))),
        }
    }
}

/// The VXLAN interface to nodes on other networks, or the WireGuard interface to all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// Index of the interface; 0 without one.
    pub ifindex: u32,
    /// The node's addresses on it, at most one per IP version, for SNAT: replies to them return through the tunnel.
    pub addresses: Vec<IpAddr>,
}

/// Who may send to the UDP port of the tunnel, and so choose the source addresses of packets to pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelSenders {
    /// All machines, since nodes may send from addresses that their Node objects do not list. Pods may not send to that port
    /// at the known addresses of nodes.
    Any,
    /// Only the addresses of nodes ([`crate::Dataplane::sync_nodes`]). Pods may send to that port only at other pods.
    Nodes,
}

impl FromStr for TunnelSenders {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "any" => Ok(Self::Any),
            "nodes" => Ok(Self::Nodes),
            _ => Err(Error::Invalid(format!("{text:?} is neither any nor nodes"))),
        }
    }
}

/// How programs are attached to interfaces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TcMode {
    /// TCX links if the kernel supports them (6.6), else clsact filters.
    #[default]
    Probe,
    /// Always clsact filters.
    Clsact,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_networks_are_rejected() {
        let net: Ipv4Cidr = "10.244.0.0/16".parse().unwrap();
        assert_eq!(net, Ipv4Cidr { addr: Ipv4Addr::new(10, 244, 0, 0), prefix: 16 });
        for bad in ["10.244.0.0", "10.244.0.0/33", "fd00::/8", "10.244.0/16", "10.244.0.0/-1", ""] {
            assert!(bad.parse::<Ipv4Cidr>().is_err(), "{bad}");
        }
        let net: Ipv6Cidr = "fd00:10:244::/56".parse().unwrap();
        assert_eq!(net, Ipv6Cidr { addr: "fd00:10:244::".parse().unwrap(), prefix: 56 });
        for bad in ["fd00::", "fd00::/129", "10.244.0.0/16", "::ffff:10.0.0.0/104", "fd00/8", ""] {
            assert!(bad.parse::<Ipv6Cidr>().is_err(), "{bad}");
        }
    }
}
