//! Restores pod networking that another program has broken: routes and neighbours on the host disappear when
//! systemd-networkd restarts, when the node's address is removed for a moment, or when an interface is set
//! down.

use super::ipam::Record;
use super::monitor::{Monitor, RepairBackoff};
use super::veth::{self, Sources, inside, link, mac_addresses, open};
use super::{Connected, Network};
use crate::with_context;
use futures::TryStreamExt;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressAttribute;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourState};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::{Handle, MulticastGroup};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

/// Interval between checks without notifications.
const PERIOD: Duration = Duration::from_secs(30);

/// An interface on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HostLink {
    index: u32,
    is_up: bool,
    mac: Vec<u8>,
}

/// Host network settings that affect pods.
#[derive(Debug, Default)]
pub(crate) struct HostState {
    links: BTreeMap<String, HostLink>,
    /// IPv4 source addresses of host routes, by destination and interface.
    routes: BTreeMap<(IpAddr, u32), Option<Ipv4Addr>>,
    neighbours: Neighbours,
}

/// MAC addresses of permanent neighbour entries, by interface and IP.
type Neighbours = BTreeMap<(u32, IpAddr), Vec<u8>>;

impl HostState {
    /// Reads the state of this thread's network namespace.
    pub(crate) async fn read() -> io::Result<Self> {
        let h = open()?;
        let mut state = Self { neighbours: neighbours(&h).await?, ..Self::default() };
        let mut links = h.link().get().execute();
        while let Some(one) = links.try_next().await.map_err(with_context("cannot list the interfaces"))? {
            let name = one.attributes.iter().find_map(|a| match a {
                LinkAttribute::IfName(name) => Some(name.clone()),
                _ => None,
            });
            let is_up = one.header.flags.contains(LinkFlags::Up);
            let found = HostLink { index: one.header.index, is_up, mac: mac(&one) };
            state.links.extend(name.map(|name| (name, found)));
        }
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut query = RouteMessage::default();
            query.header.address_family = family;
            let mut routes = h.route().get(query).execute();
            while let Some(route) = routes.try_next().await.map_err(with_context("cannot list the routes"))? {
                state.routes.extend(host_route(&route).map(|to| (to, source(&route))));
            }
        }
        Ok(state)
    }

    /// Whether the host end of a veth pair is up and has all routes and neighbours for the pod with this MAC
    /// address. The source address of IPv6 routes does not matter: without one, the kernel selects another.
    fn is_complete(&self, r: &Record, host: &HostLink, pod_mac: &[u8], node: Sources) -> bool {
        let has = |ip: IpAddr| {
            let route = self.routes.get(&(ip, host.index));
            route.is_some_and(|source| ip.is_ipv6() || *source == node.v4)
                && self.neighbours.get(&(host.index, ip)).is_some_and(|mac| mac == pod_mac)
        };
        host.is_up && r.addresses().all(has)
    }
}

/// Address and interface of a route to a single address in the main table.
pub(crate) fn host_route(route: &RouteMessage) -> Option<(IpAddr, u32)> {
    let (mut to, mut link) = (None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => to = Some(IpAddr::V4(*ip)),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => to = Some(IpAddr::V6(*ip)),
            RouteAttribute::Oif(index) => link = Some(*index),
            _ => {}
        }
    }
    let to = to.filter(|ip| route.header.destination_prefix_length == if ip.is_ipv4() { 32 } else { 128 })?;
    (route.header.table == RouteHeader::RT_TABLE_MAIN).then_some((to, link?))
}

/// IPv4 source address of a route.
fn source(route: &RouteMessage) -> Option<Ipv4Addr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => Some(*ip),
        _ => None,
    })
}

fn mac(link: &LinkMessage) -> Vec<u8> {
    let address =
        |a: &LinkAttribute| if let LinkAttribute::Address(mac) = a { Some(mac.clone()) } else { None };
    link.attributes.iter().find_map(address).unwrap_or_default()
}

async fn neighbours(h: &Handle) -> io::Result<Neighbours> {
    let mut found = Neighbours::new();
    let mut all = h.neighbours().get().execute();
    while let Some(entry) = all.try_next().await.map_err(with_context("cannot list the neighbour entries"))? {
        let (mut ip, mut mac) = (None, None);
        for attribute in &entry.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => ip = Some(IpAddr::V4(*v4)),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => ip = Some(IpAddr::V6(*v6)),
                NeighbourAttribute::LinkLayerAddress(address) => mac = Some(address.clone()),
                _ => {}
            }
        }
        if let (Some(ip), Some(mac), NeighbourState::Permanent) = (ip, mac, entry.header.state) {
            found.insert((entry.header.ifindex, ip), mac);
        }
    }
    Ok(found)
}

/// Restores the network of a pod whose host end is in `state`. `node` are addresses that the host has. Returns whether anything was
/// missing.
///
/// # Errors
/// When the pod's namespace does not exist, or the kernel refuses.
pub(crate) async fn repair(r: &Record, node: Sources, state: &HostState) -> io::Result<bool> {
    let Some(host) = state.links.get(&r.host_ifname) else { return Ok(false) };
    let [host_mac, pod_mac] = mac_addresses(&r.host_ifname);
    if host.mac == host_mac && state.is_complete(r, host, &pod_mac, node) {
        return Ok(false);
    }
    let (of, gateway_mac) = (r.clone(), host.mac.clone());
    let (pod_mac, is_changed) = inside(r, async move || repair_pod_end(&of, &gateway_mac).await).await?;
    if state.is_complete(r, host, &pod_mac, node) {
        return Ok(is_changed);
    }
    veth::host_end(&open()?, r, host.index, &pod_mac, node).await?;
    Ok(true)
}

/// Restores the neighbour entry of the gateway in the pod. Returns the MAC address of the pod end, and whether
/// anything was wrong.
async fn repair_pod_end(r: &Record, gateway_mac: &[u8]) -> io::Result<(Vec<u8>, bool)> {
    let h = open()?;
    let end = link(&h, &r.ifname).await?.ok_or_else(|| veth::missing(&r.ifname))?;
    let known = neighbours(&h).await?;
    let mut is_changed = false;
    for ip in r.addresses() {
        let gateway = if ip.is_ipv4() { veth::GATEWAY.into() } else { veth::GATEWAY6.into() };
        if known.get(&(end.header.index, gateway)).is_none_or(|mac| mac != gateway_mac) {
            veth::neighbour(&h, end.header.index, gateway, gateway_mac)
                .await
                .map_err(with_context("cannot add the pod's neighbour entry for the gateway"))?;
            is_changed = true;
        }
    }
    Ok((mac(&end), is_changed))
}

impl Network {
    /// Restores pod networking whenever another program has changed something. Runs forever.
    pub(crate) async fn keep_repaired(self) {
        let mut monitor = Monitor::open(&[
            MulticastGroup::Link,
            MulticastGroup::Neigh,
            MulticastGroup::Ipv4Route,
            MulticastGroup::Ipv6Route,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
        ]);
        let mut backoff = RepairBackoff::default();
        let mut by = None;
        loop {
            let repaired = self.repair_all().await;
            if !repaired.is_empty() {
                backoff.repaired(Instant::now());
                let by = by.as_deref().unwrap_or("an unknown program");
                tracing::warn!(pods = ?repaired, by, "restored routes or neighbours of pods that were removed or changed");
            }
            let node = self.config.node;
            let changed = monitor.changed(backoff.pause(Instant::now()), |message| {
                message.is_some_and(|m| is_relevant(m, &self.connected.lock(), node))
            });
            by = tokio::time::timeout(PERIOD, changed).await.unwrap_or_default();
        }
    }

    /// Returns the pods that were repaired.
    async fn repair_all(&self) -> Vec<String> {
        // Excludes pods whose network is being created or removed.
        let _alone = self.changes.write().await;
        let all: Vec<Record> = self.ipam.lock().await.records().cloned().collect();
        let mut repaired = Vec::new();
        let state = match HostState::read().await {
            Ok(state) => state,
            Err(error) => {
                tracing::warn!(%error, "cannot check routes and neighbours of pods");
                return repaired;
            }
        };
        let node = self.config.node.available();
        for r in &all {
            match repair(r, node, &state).await {
                Ok(true) => repaired.push(format!("{}/{}", r.namespace, r.name)),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(pod = %format!("{}/{}", r.namespace, r.name), %error, "cannot restore the pod's network");
                }
            }
        }
        repaired
    }
}

/// Whether a notification may mean that one of these pods became unreachable, or can be repaired: routes with an address of the host as
/// source disappear with it without a notification. The creation and removal of a pod's network causes notifications, too, but then the
/// pod is not connected.
fn is_relevant(message: &RouteNetlinkMessage, connected: &Connected, node: Sources) -> bool {
    let is_connected = |ip: IpAddr| connected.values().any(|addresses| addresses.contains(&ip));
    match message {
        RouteNetlinkMessage::DelRoute(route) => host_route(route).is_some_and(|(to, _)| is_connected(to)),
        RouteNetlinkMessage::DelNeighbour(entry) => entry.attributes.iter().any(|a| match a {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => is_connected(IpAddr::V4(*ip)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => is_connected(IpAddr::V6(*ip)),
            _ => false,
        }),
        RouteNetlinkMessage::NewLink(link) => link.attributes.iter().any(|a| match a {
            LinkAttribute::IfName(name) if connected.contains_key(name) => {
                !link.header.flags.contains(LinkFlags::Up) || mac(link) != mac_addresses(name)[0]
            }
            _ => false,
        }),
        RouteNetlinkMessage::NewAddress(address) | RouteNetlinkMessage::DelAddress(address) => {
            address.attributes.iter().any(|a| match a {
                // Another one may take the place of the node's.
                AddressAttribute::Local(IpAddr::V4(_)) => true,
                AddressAttribute::Address(IpAddr::V6(ip)) => node.v6 == Some(*ip),
                _ => false,
            })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connected_pods_are_repaired() {
        let mut link = LinkMessage::default();
        link.attributes.push(LinkAttribute::IfName("skep1".into()));
        let is_down = RouteNetlinkMessage::NewLink(link);
        let mut connected = Connected::new();
        assert!(!is_relevant(&is_down, &connected, Sources::default()), "its network is being created");
        connected.insert("skep1".into(), Vec::new());
        assert!(is_relevant(&is_down, &connected, Sources::default()), "another program set it down");
    }
}
