//! Plans the routes of a node from the Node objects and its own addresses, and the changes to the existing
//! routes. Pure functions.
//!
//! Sources: core/v1 `NodeSpec` and `NodeAddress`. Other nodes reach a node at its `InternalIP`, or else its `ExternalIP`;
//! `spec.podCIDRs` has one pod CIDR per family, and `spec.podCIDR` is the first of them.

use crate::addresses::{parse_subnet, pod_cidrs, subnet};
use jiff::Timestamp;
use serde_json::Value;
use skep_agent_common::subnets::tunnel_address;
use skep_base::cidr::IpNet;
use skep_dataplane::TunnelSenders;
use skep_views::{FromTree as _, NodeDetails};
use skep_wireguard::{Key, key};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// Which nodes are reached through the VXLAN tunnel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum TunnelMode {
    /// Nodes in other networks.
    #[default]
    Auto,
    /// All nodes.
    Always,
    /// No node: the host's own routes lead to the pods of nodes in other networks.
    Never,
}

/// How pod traffic between nodes is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Encryption {
    Off,
    Wireguard,
}

/// Flags that concern routes.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Pod CIDR ranges of the cluster.
    pub(crate) cluster: Vec<IpNet>,
    /// Which nodes are reached through the tunnel.
    pub(crate) tunnel: TunnelMode,
    /// Whether all nodes are reached through WireGuard instead.
    pub(crate) is_encrypted: bool,
    /// UDP port of the tunnel.
    pub(crate) tunnel_port: u16,
    /// Who may send into the tunnel, if that is set.
    pub(crate) senders: Option<TunnelSenders>,
    /// MTU of the network between nodes; default: that of the interfaces.
    pub(crate) mtu: Option<u32>,
    /// [`OwnNode::vpn`] of the last plan. It still applies while the VPN is down.
    pub(crate) vpn: Option<LocalAddress>,
}

/// The fields of a Node object that matter for routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeView {
    name: String,
    created: Option<Timestamp>,
    ips: Vec<IpAddr>,
    pods: Vec<IpNet>,
    /// Port of its agent.
    port: Option<u16>,
    /// Its WireGuard key, if it encrypts pod traffic.
    key: Option<Key>,
    /// See [`key::encrypts_only_pods`].
    encrypts_only_pods: bool,
    /// Not planned with, but a change makes the node act at once.
    is_rotation_requested: bool,
}

impl NodeView {
    /// Reads a Node object.
    pub(crate) fn of(object: &Value) -> Self {
        let node = NodeDetails::from_tree(object);
        let mut pods = pod_cidrs(&node);
        if pods.is_empty() {
            pods.extend(parse_subnet(&node.spec.pod_cidr));
        }
        Self {
            name: node.metadata.name.to_string(),
            created: node.metadata.creation_timestamp,
            ips: node.ips_in_cluster(),
            pods,
            port: node.status.agent_port,
            key: Key::of(object),
            encrypts_only_pods: key::encrypts_only_pods(object),
            is_rotation_requested: key::is_requested(object),
        }
    }

    fn ipv4(&self) -> Option<Ipv4Addr> {
        self.ips.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None })
    }
}

/// An address of this node, and the network that is directly connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalAddress {
    /// Index of the interface.
    pub(crate) link: u32,
    /// The address.
    pub(crate) ip: IpAddr,
    /// Prefix length of its network.
    pub(crate) prefix: u8,
    /// Whether any host of the network can be a next hop. Not so on WireGuard and other point-to-point links,
    /// which only carry packets for configured addresses.
    pub(crate) is_shared: bool,
    /// Whether the interface is that of Tailscale, whose routes have a table of their own.
    pub(crate) is_tailscale: bool,
    /// MTU of the interface.
    pub(crate) mtu: u32,
}

/// The local address with the longest prefix whose network contains `ip`, as the kernel selects it. Of several interfaces in that network,
/// such as Ethernet and Wi-Fi, the one with an address of the node, `own`.
fn nearest<'a>(locals: &'a [LocalAddress], own: &[IpAddr], ip: IpAddr) -> Option<&'a LocalAddress> {
    let reaches = |local: &&LocalAddress| subnet(local.ip, local.prefix).is_some_and(|net| net.contains(&ip));
    locals.iter().filter(reaches).max_by_key(|local| (local.prefix, own.contains(&local.ip)))
}

/// Next hop of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextHop {
    /// An unreachable route for the node's own pod CIDR. Each pod has a more specific route, so connections to
    /// deleted pods fail immediately.
    Unreachable,
    /// An unreachable route of lowest precedence for the cluster's pod CIDR range: packets to unassigned pod
    /// IPs must not leave by the default route, where another host may answer.
    Unassigned,
    /// Another node in a directly connected network.
    Node {
        /// The other node's address.
        gateway: IpAddr,
        /// Index of the interface.
        link: u32,
    },
    /// Another node, through the VXLAN tunnel.
    Tunnel {
        /// The other node's IPv4 address.
        node: Ipv4Addr,
        /// This node's address, which other nodes accept; without it, the kernel chooses one. While a VPN with this address is down, the
        /// kernel drops the packets, which would otherwise take the default route in plain text.
        from: Option<Ipv4Addr>,
    },
    /// The WireGuard interface, which selects the node.
    Encrypted,
}

/// The pod CIDRs of other nodes, by their names.
pub(crate) type PodRanges = BTreeMap<String, Vec<IpNet>>;

/// The routes of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoutePlan {
    /// Routes, by destination.
    pub(crate) routes: BTreeMap<IpNet, NextHop>,
    /// Nodes whose pods are unreachable from here, with the reason.
    pub(crate) unreachable: BTreeMap<String, &'static str>,
    /// Addresses of this node for the tunnel.
    pub(crate) own: OwnNode,
    /// Other nodes with IPv4 pods and a route to them.
    pub(crate) peers: Vec<Peer>,
    /// The pod CIDRs that lead to other nodes.
    pub(crate) pods: PodRanges,
    /// The nodes that are reached through WireGuard.
    pub(crate) encrypted: Vec<skep_wireguard::Node>,
    /// Their addresses that pods reach only that way, and this node's own.
    pub(crate) encrypted_addresses: BTreeSet<IpAddr>,
}

/// The addresses at which nodes receive the packets for egress addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoints {
    pub(crate) own: Ipv4Addr,
    /// Those of the other nodes, each with the node's pod CIDRs.
    pub(crate) others: Vec<(Ipv4Addr, Vec<IpNet>)>,
}

/// How packets get to the pods of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    /// With their own addresses.
    Direct,
    Vxlan,
    Wireguard,
}

/// Another node for reachability checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    /// Its name.
    pub(crate) name: String,
    /// IPv4 address of the node.
    pub(crate) node: Ipv4Addr,
    /// Its pod CIDR.
    pub(crate) pods: IpNet,
    /// Port of its agent.
    pub(crate) port: u16,
    /// How its pods are reached.
    pub(crate) path: Path,
}

/// Addresses of this node for its end of the tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnNode {
    /// Its first IPv4 address, if the Node object has one.
    pub(crate) ip: Option<Ipv4Addr>,
    /// Its pod CIDRs.
    pub(crate) ranges: Vec<IpNet>,
    /// That address, if a point-to-point interface has it, or had it last.
    pub(crate) vpn: Option<LocalAddress>,
}

impl RoutePlan {
    /// Adds the way to a pod CIDR of another node. The CIDRs of a node are added one after the other.
    fn add(&mut self, node: &NodeView, net: IpNet, hop: Option<NextHop>) {
        self.routes.extend(hop.map(|hop| (net, hop)));
        self.pods.entry(node.name.clone()).or_default().push(net);
        let path = match hop {
            Some(NextHop::Encrypted) => Path::Wireguard,
            Some(NextHop::Tunnel { .. }) => Path::Vxlan,
            _ => Path::Direct,
        };
        let (name, Some(address)) = (node.name.clone(), node.ipv4()) else { return };
        match self.encrypted.last_mut() {
            Some(last) if last.name == name => last.ranges.push(net),
            _ if path == Path::Wireguard => {
                let (name, key, ranges) = (name.clone(), node.key, vec![net]);
                self.encrypted.push(skep_wireguard::Node { name, address, key, ranges });
            }
            _ => {}
        }
        if node.key.is_some() != (path == Path::Wireguard) {
            self.unreachable.insert(name, if node.key.is_some() { HAS_KEY } else { NO_KEY });
        } else if let (false, Some(port)) = (net.addr().is_ipv6(), node.port) {
            self.peers.push(Peer { name, node: address, pods: net, port, path });
        }
    }

    /// Gives the addresses of nodes to their WireGuard peers. One that several nodes list belongs to the first of them.
    fn add_addresses(&mut self, own: &str, nodes: &[&NodeView], cluster: &[IpNet]) {
        let mut peers: BTreeMap<&str, _> =
            self.encrypted.iter_mut().map(|peer| (peer.name.as_str(), &mut peer.ranges)).collect();
        let mut taken = BTreeSet::new();
        for node in nodes {
            let mut ranges = peers.remove(node.name.as_str());
            if ranges.is_none() && node.name != own {
                continue;
            }
            let is_usable = |ip: &&IpAddr| !cluster.iter().any(|all| all.contains(*ip));
            for &ip in node.ips.iter().filter(is_usable).take(MAX_ADDRESSES).filter(|ip| taken.insert(**ip)) {
                if let Some(ranges) = &mut ranges {
                    ranges.push(ip.into());
                }
                self.encrypted_addresses.extend((!node.encrypts_only_pods).then_some(ip));
            }
        }
    }

    /// With encryption, these are the nodes' addresses in the tunnel. None until this node has a pod CIDR.
    pub(crate) fn endpoints(&self, is_encrypted: bool) -> Option<Endpoints> {
        let endpoint = |node: Ipv4Addr, pods: &IpNet| match tunnel_address(pods) {
            IpAddr::V4(in_tunnel) => Some(if is_encrypted { in_tunnel } else { node }),
            IpAddr::V6(_) => None,
        };
        let of_peer =
            |peer: &Peer| Some((endpoint(peer.node, &peer.pods)?, self.pods.get(&peer.name)?.clone()));
        let own = self.own.ranges.iter().find_map(|pods| endpoint(self.own.ip?, pods))?;
        Some(Endpoints { own, others: self.peers.iter().filter_map(of_peer).collect() })
    }

    /// The nodes that are reached through the VXLAN tunnel.
    pub(crate) fn tunnelled(&self) -> BTreeSet<Ipv4Addr> {
        let node = |hop: &NextHop| if let NextHop::Tunnel { node, .. } = hop { Some(*node) } else { None };
        self.routes.values().filter_map(node).collect()
    }

    /// MTU of the path between tunnel endpoints: the smallest of the interfaces used, where `uplink` is the MTU
    /// of the default route's interface, limited by `--mtu`.
    pub(crate) fn path_mtu(&self, locals: &[LocalAddress], uplink: u32, settings: &Settings) -> u32 {
        let own: Vec<IpAddr> = self.own.ip.into_iter().map(IpAddr::from).collect();
        // Nodes in no network of this one: on many VPNs each has a route, which may lead to the node's own interface.
        let own_mtu = locals.iter().chain(&self.own.vpn).find(|local| own.contains(&local.ip));
        let own_mtu = own_mtu.map_or(uplink, |local| local.mtu);
        let routed = uplink.min(own_mtu);
        let each = self.tunnelled().into_iter().chain(self.encrypted.iter().map(|node| node.address));
        let each = each.map(|end| nearest(locals, &own, end.into()).map_or(routed, |local| local.mtu));
        let narrowest = each.min().unwrap_or(uplink);
        settings.mtu.map_or(narrowest, |mtu| mtu.min(narrowest))
    }
}

/// Whether a range overlaps with one of those that are taken. As these do not overlap with each other, it is enough to look
/// at the two next to it.
fn overlaps(taken: &BTreeSet<IpNet>, net: &IpNet) -> bool {
    let (before, after) = (taken.range(..=*net).next_back(), taken.range(*net..).next());
    before.is_some_and(|taken| taken.contains(net)) || after.is_some_and(|taken| net.contains(taken))
}

/// How many addresses of one node are encrypted, so that no Node object can fill the map.
const MAX_ADDRESSES: usize = 48;

/// Why a node's pods get no route when the agent does not know their range.
const OUTSIDE: &str = "its pod CIDR is outside of --cluster-cidr (clusterCIDR of the chart): set that to a range that contains all pod CIDRs, or list further ones in the key added-cluster-cidrs of the ConfigMap kube-system/skep-config";

/// Why an encrypting node cannot reach the pods of another one.
const NO_KEY: &str = "it has published no WireGuard key, and nothing is sent unencrypted: set pod-encryption to the same value on all nodes, and look at the problems of that node";
/// Why another node drops the packets of one that does not encrypt.
const HAS_KEY: &str = "it has published a WireGuard key, so it accepts only encrypted pod traffic: set pod-encryption to the same value on all nodes";

/// Plans the routes of the node `own`. Pod CIDRs outside the cluster's range get none. If pod CIDRs overlap,
/// this node's own has precedence, then that of the oldest node, also while it cannot be reached: a node
/// may choose its name and its range, but not its age.
pub(crate) fn plan(own: &str, nodes: &[NodeView], locals: &[LocalAddress], settings: &Settings) -> RoutePlan {
    let cluster = &settings.cluster;
    let mut out = RoutePlan::default();
    let own_node = nodes.iter().find(|node| node.name == own);
    let own_ips = own_node.map(|node| node.ips.as_slice()).unwrap_or_default();
    let own_ip = own_node.and_then(NodeView::ipv4);
    let local = locals.iter().chain(&settings.vpn).find(|local| Some(local.ip) == own_ip.map(IpAddr::V4));
    out.own.vpn = local.copied().filter(|local| !local.is_shared);
    let is_checked = local.is_some() && settings.senders != Some(TunnelSenders::Any);
    let from = own_ip.filter(|_| is_checked || out.own.vpn.is_some());
    if let Some(vpn) = &out.own.vpn {
        out.routes.extend(within_vpn(vpn, nodes).into_iter().map(|net| (net, NextHop::Unassigned)));
    }
    let mut sorted: Vec<&NodeView> = nodes.iter().collect();
    sorted.sort_by_key(|node| (node.name != own, node.created.is_none(), node.created, node.name.as_str()));
    let (mut taken, mut uses_host_routes) = (BTreeSet::new(), false);
    for &node in &sorted {
        for &net in &node.pods {
            if !cluster.iter().any(|all| all.contains(&net)) {
                // Pods can do without IPv6, and so can the agent.
                if !net.addr().is_ipv6() {
                    out.unreachable.insert(node.name.clone(), OUTSIDE);
                }
                continue;
            }
            if overlaps(&taken, &net) {
                out.unreachable.insert(node.name.clone(), "its pod CIDR overlaps with that of another node");
                continue;
            }
            taken.insert(net);
            if node.name == own {
                out.own.ip = node.ipv4();
                out.own.ranges.push(net);
                out.routes.insert(net, NextHop::Unreachable);
                continue;
            }
            match next_hop(node, net, locals, own_ips, from, settings) {
                Ok(hop) => {
                    uses_host_routes |= hop.is_none();
                    out.add(node, net, hop);
                }
                Err(why) => drop(out.unreachable.insert(node.name.clone(), why)),
            }
        }
    }
    if settings.is_encrypted {
        out.add_addresses(own, &sorted, cluster);
    }
    for &all in cluster {
        // If nodes have addresses in the range, this route would disconnect them.
        if !uses_host_routes && !nodes.iter().flat_map(|node| &node.ips).any(|ip| all.contains(ip)) {
            out.routes.entry(all).or_insert(NextHop::Unassigned);
        }
    }
    out
}

/// The destinations that must not take the default route while a VPN is down. Their unreachable routes have no effect while it is up: its
/// own route has the same prefix, or is in a table that comes first.
fn within_vpn(vpn: &LocalAddress, nodes: &[NodeView]) -> Vec<IpNet> {
    // Tailscale takes its addresses from 100.64.0.0/10.
    let is_in_tailnet = |ip: &Ipv4Addr| vpn.is_tailscale && ip.octets()[0] == 100 && ip.octets()[1] >> 6 == 1;
    let others = nodes.iter().filter_map(NodeView::ipv4).filter(is_in_tailnet).map(IpAddr::V4);
    others.chain([vpn.ip]).map(IpNet::from).chain(subnet(vpn.ip, vpn.prefix)).collect()
}

/// The next hop to a node's pods in `net`: the node's first address of that family if it is in a directly
/// connected network and the tunnel is not forced, else the tunnel, which uses IPv4. `None` leaves it to the host's routes.
fn next_hop(
    node: &NodeView,
    net: IpNet,
    locals: &[LocalAddress],
    own_ips: &[IpAddr],
    from: Option<Ipv4Addr>,
    settings: &Settings,
) -> Result<Option<NextHop>, &'static str> {
    let gateway = node.ips.iter().copied().find(|ip| ip.is_ipv6() == net.addr().is_ipv6());
    let is_own = |ip: IpAddr| locals.iter().any(|local| local.ip == ip);
    let mode = if settings.is_encrypted { TunnelMode::Always } else { settings.tunnel };
    if let Some(gateway) = gateway.filter(|ip| mode != TunnelMode::Always && !is_own(*ip))
        && let Some(local) = nearest(locals, own_ips, gateway).filter(|local| local.is_shared)
    {
        return Ok(Some(NextHop::Node { gateway, link: local.link }));
    }
    if mode == TunnelMode::Never {
        return Ok(None);
    }
    let end = node.ipv4().ok_or("it has no IPv4 address of type InternalIP")?;
    if is_own(end.into()) {
        return Err("its InternalIP is also assigned to this node");
    }
    if settings.cluster.iter().any(|all| all.contains(&IpAddr::from(end))) {
        return Err("its InternalIP is in the pod CIDR range of the cluster");
    }
    Ok(Some(if settings.is_encrypted { NextHop::Encrypted } else { NextHop::Tunnel { node: end, from } }))
}

/// A change to the kernel's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Adds a route.
    Add(IpNet, NextHop),
    /// Changes the next hop of a route.
    Replace(IpNet, NextHop),
    /// Removes a route.
    Remove(IpNet),
}

impl Change {
    /// The destination.
    pub(crate) fn net(&self) -> IpNet {
        match self {
            Change::Add(net, _) | Change::Replace(net, _) | Change::Remove(net) => *net,
        }
    }
}

/// The changes from the existing routes (`None` is a next hop that this agent does not use) to the planned
/// ones. Additions and changes come before removals.
pub(crate) fn changes(
    present: &BTreeMap<IpNet, Option<NextHop>>,
    planned: &BTreeMap<IpNet, NextHop>,
) -> Vec<Change> {
    let put = planned.iter().flat_map(|(&net, &hop)| match present.get(&net) {
        None => vec![Change::Add(net, hop)],
        Some(now) if *now == Some(hop) => vec![],
        // Routes with different metrics coexist.
        Some(now) if (*now == Some(NextHop::Unassigned)) != (hop == NextHop::Unassigned) => {
            vec![Change::Remove(net), Change::Add(net, hop)]
        }
        Some(_) => vec![Change::Replace(net, hop)],
    });
    let gone = present.keys().filter(|net| !planned.contains_key(net)).map(|net| Change::Remove(*net));
    put.chain(gone).collect()
}

#[cfg(test)]
mod tests;
