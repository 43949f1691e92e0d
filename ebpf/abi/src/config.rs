//! Configuration of the eBPF programs, and what the agent stores for its next start.

use crate::{Addr, Ipv4Net, Ipv6Net};

/// The only value of `CONFIG` (key 0). All zero, its initial value, means: leave all packets alone.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The cluster's IPv4 pod CIDR; packets to it never get SNAT.
    pub cluster_cidr: Ipv4Net,
    /// The IPv4 Service CIDR.
    pub service_cidr: Ipv4Net,
    /// The node's own IPv4 address, network byte order; zero without one.
    pub node_addr: u32,
    /// Unused.
    pub reserved: u32,
    /// Bits of [`features`].
    pub features: u32,
    /// Lowest port or ICMP identifier for SNAT, machine order.
    pub snat_port_min: u16,
    /// Highest port for SNAT, inclusive, machine order.
    pub snat_port_max: u16,
    /// Bits of [`flags`].
    pub flags: u32,
    /// The node's IPv4 address on the VXLAN interface to nodes on other networks, network byte order; zero without one.
    pub tunnel_addr: u32,
    /// Cookie of the node's network namespace (`SO_NETNS_COOKIE`); zero if the kernel does not provide it.
    pub netns_cookie: u64,
    /// The cluster's IPv6 pod CIDR.
    pub cluster_cidr6: Ipv6Net,
    /// The IPv6 Service CIDR.
    pub service_cidr6: Ipv6Net,
    /// The node's own IPv6 address; all zero without one.
    pub node_addr6: Addr,
    /// The node's IPv6 address on the VXLAN interface.
    pub tunnel_addr6: Addr,
}

impl Config {
    /// The UDP port of the tunnel on all nodes, in machine order; zero if the programs do not check who sends to it.
    #[inline(always)]
    pub const fn tunnel_port(&self) -> u16 {
        (self.flags >> flags::TUNNEL_PORT.trailing_zeros()) as u16
    }

    /// The same configuration with another [`Config::tunnel_port`].
    #[must_use]
    pub const fn with_tunnel_port(self, port: u16) -> Self {
        let bits = (port as u32) << flags::TUNNEL_PORT.trailing_zeros();
        Self { flags: self.flags & !flags::TUNNEL_PORT | bits, ..self }
    }
}

/// Bits of [`Config::flags`].
pub mod flags {
    /// Packets between pods of this node are redirected to the receiver (`bpf_redirect_peer`) instead of passing the
    /// host's network stack.
    pub const REDIRECT_PEER: u32 = 1;
    /// DNAT at tc for packets that bypassed the socket hooks.
    pub const PER_PACKET_SERVICES: u32 = 2;
    /// Programs are attached to interfaces as clsact filters, not by pinned links. Not read by programs.
    pub const CLSACT: u32 = 4;
    /// Direct server return for new external connections to backends on other nodes.
    pub const DIRECT_RETURN: u32 = 8;
    /// Redirect packets past netfilter's FORWARD hook, because its rules drop packets of pods.
    pub const BYPASS_FORWARD: u32 = 16;
    /// The socket hooks translate only for the node's network namespace, for those in `NAMESPACES`, and for processes
    /// in the cgroup `PODS_CGROUP`. Set when these maps are complete; without it, they translate for all sockets.
    pub const ONLY_PODS: u32 = 32;
    /// The cluster has network policies: the source addresses of pods' packets are checked, and so are connections of
    /// pods with [`crate::pod::endpoint_flags::ISOLATED`]. Set when the maps with the policies are complete.
    pub const POLICIES: u32 = 64;
    /// Somebody watches single events: programs write all of them to `EVENTS`, without quotas.
    pub const WATCHED: u32 = 128;
    /// SNAT also uses [`crate::snat::MORE_PORTS`]: the kernel gives none of them to the node's own connections.
    pub const MORE_SNAT_PORTS: u32 = 256;
    /// The tunnel accepts packets only from addresses in `NODES`, and pods send to its port only at other pods.
    pub const TUNNEL_FOR_NODES: u32 = 512;
    /// The socket hooks leave UDP of the pods in `NAMESPACES` alone, so that its packets get DNAT: the kernel cannot abort a
    /// socket that is connected to a removed backend.
    pub const UDP_BY_PACKET: u32 = 1024;
    /// `POD_RANGES` has entries.
    pub const ADDED_POD_RANGES: u32 = 2048;
    /// Redirect packets past the kernel's IP forwarding if it would forward them unchanged: no rule of the host applies to them.
    pub const HOST_ROUTING: u32 = 4096;
    /// `POOL_ADDRESSES` has entries.
    pub const POOL_ADDRESSES: u32 = 8192;
    /// As [`HOST_ROUTING`], but only for packets between pods: rules of the host may apply to others.
    pub const ROUTING_BETWEEN_PODS: u32 = 16_384;
    /// The tunnel is a WireGuard interface, and the only way to pods of other nodes: uplinks drop packets from and to them.
    pub const ENCRYPTED: u32 = 32_768;
    /// The bits with [`super::Config::tunnel_port`].
    pub const TUNNEL_PORT: u32 = 0xffff << 16;
}

/// Bits of [`Config::features`]. Version 0.4 keeps a length in the lowest byte.
pub mod features {
    /// `EGRESS_RULES` has entries.
    pub const EGRESS_RULES: u32 = 1 << 8;
    /// `EGRESS_ADDRESSES` has entries.
    pub const EGRESS_ADDRESSES: u32 = 1 << 9;
    /// `POD_POLICIES` has the entries for the node itself ([`crate::policy::node`]).
    pub const NODE_POLICIES: u32 = 1 << 10;
    /// All of them.
    pub const ALL: u32 = EGRESS_RULES | EGRESS_ADDRESSES | NODE_POLICIES;
}

/// Value of `UPLINKS`, whose key is the index of an interface to networks outside the cluster. Packets on interfaces
/// without an entry are left alone.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uplink {
    /// The node's IPv6 address on it, for SNAT; all zero leaves IPv6 packets alone.
    pub addr6: Addr,
    /// The node's IPv4 address on it, for SNAT, network byte order; zero leaves IPv4 packets alone.
    pub addr: u32,
    /// Bytes before the IP header: 14 on Ethernet, 0 without a link-layer header, as on WireGuard.
    pub l2_len: u32,
}

/// The only value of `TUNNEL` (key 0): the VXLAN or WireGuard interface to other nodes. All zero without one.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// Index of the interface.
    pub ifindex: u32,
    /// Its MTU.
    pub mtu: u32,
}

/// The only value of `META` (key 0): identifies the loaded object, so that an agent knows at its start whether the
/// pinned programs are those of its own object. Not read by programs.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// [`crate::LAYOUT`] of the object.
    pub layout: u32,
    /// Progress of the agent that wrote it: one of [`stage`].
    pub complete: u32,
    /// SHA-256 of the object file.
    pub object: [u8; 32],
    /// When it was loaded, in seconds since the epoch.
    pub loaded_at: u64,
}

/// Values of [`Meta::complete`].
pub mod stage {
    /// No program of this layout is attached yet; without an older layout, not all of them are.
    pub const FILLING: u32 = 0;
    /// All programs and links of the object are in place.
    pub const COMPLETE: u32 = 1;
    /// Links of an older layout are being updated to programs of this one.
    pub const MOVING: u32 = 2;
    /// Programs of this layout are attached, and are being replaced by those of another object.
    pub const RELOADING: u32 = 3;
}
