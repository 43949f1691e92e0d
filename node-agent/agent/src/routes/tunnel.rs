//! The VXLAN tunnel (RFC 7348) to nodes in other networks: one interface in external mode, where each route
//! sets the remote node (`encap ip`, lightweight tunnels).
//!
//! The MAC address of each end is derived from the node's IPv4 address, so neighbours are permanent entries and
//! nothing is learned. The interface has the second address of each of the node's pod CIDRs, which no pod gets:
//! it is the source address for connections of the node itself to pods through the tunnel, so that replies
//! return the same way.

use super::tunnel_address;
use futures::TryStreamExt as _;
use netlink_packet_route::address::{AddressAttribute, AddressFlags};
use netlink_packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVxlan};
use skep_base::cidr::IpNet;
use skep_dataplane::Tunnel;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Name of the interface.
pub(super) const NAME: &str = "skep-vxlan";
/// VXLAN network identifier.
pub(super) const VNI: u64 = 83;
/// Encapsulation overhead: IPv4, UDP and VXLAN headers and the inner Ethernet header (RFC 7348, section 5).
pub(super) const OVERHEAD: u32 = 50;

/// MAC address of a node's end: locally administered, derived from its IPv4 address.
fn mac_address(node: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = node.octets();
    [0x02, 0x53, a, b, c, d]
}

/// The gateway address that stands for a node in routes through the tunnel.
pub(super) fn next_hop(node: Ipv4Addr, v6: bool) -> IpAddr {
    if v6 { Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(node.to_bits())).into() } else { node.into() }
}

/// The interface with this name.
pub(super) async fn find(handle: &Handle, name: &str) -> Result<Option<LinkMessage>, rtnetlink::Error> {
    match handle.link().get().match_name(name.to_owned()).execute().try_next().await {
        Ok(link) => Ok(link),
        Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -nix::libc::ENODEV => Ok(None),
        Err(e) => Err(e),
    }
}

pub(super) fn mtu(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|a| if let LinkAttribute::Mtu(mtu) = a { Some(*mtu) } else { None })
}

fn address(link: &LinkMessage) -> Option<&[u8]> {
    link.attributes
        .iter()
        .find_map(|a| if let LinkAttribute::Address(a) = a { Some(a.as_slice()) } else { None })
}

/// The UDP port of an interface.
fn port(link: &LinkMessage) -> Option<u16> {
    let infos = link.attributes.iter().find_map(|a| match a {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    })?;
    infos.iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Vxlan(all)) => all.iter().find_map(|one| match one {
            InfoVxlan::Port(port) => Some(*port),
            _ => None,
        }),
        _ => None,
    })
}

/// Desired configuration of this node's end of the tunnel.
pub(super) struct Endpoint<'a> {
    /// The node's address.
    pub(super) ip: Ipv4Addr,
    /// The pod CIDRs of the node.
    pub(super) ranges: &'a [IpNet],
    /// UDP port.
    pub(super) port: u16,
    /// MTU of the interface.
    pub(super) mtu: u32,
    /// The remote nodes that need neighbour entries.
    pub(super) others: &'a BTreeSet<Ipv4Addr>,
}

/// Sets a VXLAN or WireGuard interface up, with its MTU, addresses and neighbours. IPv6 errors are returned beside the
/// tunnel, since IPv4 works without them.
///
/// # Errors
/// Errors that affect IPv4.
pub(super) async fn configure(
    handle: &Handle,
    link: &LinkMessage,
    end: &Endpoint<'_>,
) -> Result<(Tunnel, Option<rtnetlink::Error>), rtnetlink::Error> {
    let index = link.header.index;
    let mut up = LinkUnspec::new_with_index(index).up();
    if mtu(link) != Some(end.mtu) {
        up = up.mtu(end.mtu);
    }
    handle.link().change(up.build()).execute().await?;
    let mut made = Tunnel { ifindex: index, addresses: Vec::new() };
    let mut refused = None;
    let known = neighbours(handle, index).await?;
    for range in end.ranges {
        match configure_family(handle, index, range, end.others, &known).await {
            Ok(own) => made.addresses.push(own),
            // IPv6 is unavailable with `ipv6.disable=1` and on interfaces with an MTU below 1280.
            Err(error) if range.addr().is_ipv6() => refused = Some(error),
            Err(error) => return Err(error),
        }
    }
    let hops = |node: &Ipv4Addr| [next_hop(*node, false), next_hop(*node, true)];
    let current: BTreeSet<IpAddr> = end.others.iter().flat_map(hops).collect();
    for (_, entry) in known.into_iter().filter(|(ip, _)| !current.contains(ip)) {
        handle.neighbours().del(entry).execute().await?;
    }
    Ok((made, refused))
}

/// Creates the VXLAN interface if it is missing.
///
/// # Errors
/// When the kernel refuses.
pub(super) async fn ensure_interface(
    handle: &Handle,
    end: &Endpoint<'_>,
) -> Result<LinkMessage, rtnetlink::Error> {
    ensure_vxlan(handle, NAME, mac_address(end.ip), end.port, end.mtu).await
}

/// Creates a VXLAN interface in external mode, unless it exists with this MAC address and UDP port. A new one is down.
pub(super) async fn ensure_vxlan(
    handle: &Handle,
    name: &str,
    mac: [u8; 6],
    udp_port: u16,
    mtu: u32,
) -> Result<LinkMessage, rtnetlink::Error> {
    match find(handle, name).await? {
        Some(link) if address(&link) == Some(&mac[..]) && port(&link) == Some(udp_port) => return Ok(link),
        // The node's address or the port has changed: replace the interface.
        Some(link) => handle.link().del(link.header.index).execute().await?,
        None => {}
    }
    let new = LinkMessageBuilder::<LinkVxlan>::new(name).collect_metadata(true).learning(false);
    let new = new.port(udp_port).address(mac.to_vec()).mtu(mtu).down();
    handle.link().add(new.build()).execute().await?;
    find(handle, name).await?.ok_or(rtnetlink::Error::RequestFailed)
}

/// Adds the address of a range to the interface, and the missing neighbours of that family. Returns the address.
async fn configure_family(
    handle: &Handle,
    index: u32,
    range: &IpNet,
    others: &BTreeSet<Ipv4Addr>,
    known: &Neighbours,
) -> Result<IpAddr, rtnetlink::Error> {
    let own = tunnel_address(range);
    // Setting an existing address again would cause a notification and another reconciliation.
    let mut all = handle.address().get().set_link_index_filter(index).execute();
    let mut is_there = false;
    while let Some(address) = all.try_next().await? {
        is_there |= address.attributes.contains(&AddressAttribute::Address(own));
    }
    if !is_there {
        let mut add = handle.address().add(index, own, if own.is_ipv4() { 32 } else { 128 }).replace();
        // The address is unique: skip duplicate address detection.
        add.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
        add.execute().await?;
    }
    for node in others {
        let (hop, mac) = (next_hop(*node, range.addr().is_ipv6()), mac_address(*node));
        let attribute = NeighbourAttribute::LinkLayerAddress(mac.to_vec());
        if known.get(&hop).is_some_and(|entry| entry.attributes.contains(&attribute)) {
            continue;
        }
        let add = handle.neighbours().add(index, hop).link_layer_address(&mac);
        add.state(NeighbourState::Permanent).replace().execute().await?;
    }
    Ok(own)
}

/// Removes the interface with this name; the kernel removes its routes.
///
/// # Errors
/// When the kernel refuses.
pub(super) async fn remove(handle: &Handle, name: &str) -> Result<(), rtnetlink::Error> {
    match find(handle, name).await? {
        Some(link) => handle.link().del(link.header.index).execute().await,
        None => Ok(()),
    }
}

/// Permanent neighbours of the interface.
type Neighbours = BTreeMap<IpAddr, NeighbourMessage>;

async fn neighbours(handle: &Handle, index: u32) -> Result<Neighbours, rtnetlink::Error> {
    let mut found = Neighbours::new();
    let mut all = handle.neighbours().get().execute();
    while let Some(entry) = all.try_next().await? {
        let ip = entry.attributes.iter().find_map(|a| match a {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
            _ => None,
        });
        let is_ours = entry.header.ifindex == index && entry.header.state == NeighbourState::Permanent;
        if let Some(ip) = ip.filter(|_| is_ours) {
            found.insert(ip, entry);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::parse_subnet;

    #[test]
    fn both_ends_derive_the_same_addresses() {
        let node = "10.245.3.7".parse().unwrap();
        assert_eq!(mac_address(node), [0x02, 0x53, 10, 245, 3, 7]);
        assert_eq!(next_hop(node, false), IpAddr::V4(node));
        assert_eq!(next_hop(node, true), "fe80::af5:307".parse::<IpAddr>().unwrap());
        let own = |range: &str| tunnel_address(&parse_subnet(range).unwrap()).to_string();
        assert_eq!(own("10.244.7.0/24"), "10.244.7.1");
        assert_eq!(own("fd00:10:244:7::/64"), "fd00:10:244:7::1");
    }
}
