//! Veth pairs of pods, with addresses, routes and neighbours at both ends. All functions are idempotent.

use super::ipam::{MAIN_INTERFACE, Record};
use super::qdisc;
use crate::bandwidth::Limits;
use crate::cluster_routes::ClusterRoutes;
use crate::with_context;
use futures::TryStreamExt;
use netlink_packet_route::address::{AddressAttribute, AddressFlags};
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage};
use netlink_packet_route::neighbour::NeighbourState;
use netlink_packet_route::route::{RouteMessage, RouteScope};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder, new_connection};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::path::Path;

/// Default gateway in every pod: a link-local address with a permanent neighbour entry. For guests on a bridge in the pod, the
/// eBPF program of its interface answers ARP and Neighbor Discovery.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The same for IPv6.
pub const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// Maximum MTU of a veth pair; that of the loopback interface is larger.
const LARGEST_MTU: u32 = 65_535;
/// Metric of the default route of additional interfaces: higher than 1024, the kernel's default for IPv6.
const ADDITIONAL_METRIC: u32 = 2048;

/// Node IPs, as source addresses for traffic to pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sources {
    /// IPv4.
    pub v4: Option<Ipv4Addr>,
    /// IPv6.
    pub v6: Option<Ipv6Addr>,
}

impl Sources {
    /// The same without addresses that the host does not have now, as when its cable is unplugged: the kernel refuses routes with them.
    /// Another address of the host takes the place of the IPv4 one, since the kernel itself selects none with link scope.
    pub(crate) fn available(self) -> Self {
        let Ok(all) = getifaddrs() else { return self };
        let (mut v4, mut v6) = (Vec::<Ipv4Addr>::new(), Vec::<Ipv6Addr>::new());
        let up = all.filter(|one| one.flags.contains(InterfaceFlags::IFF_UP));
        for address in up.filter_map(|one| one.address) {
            v4.extend(address.as_sockaddr_in().map(|address| address.ip()));
            v6.extend(address.as_sockaddr_in6().map(|address| address.ip()));
        }
        let other = || v4.iter().copied().find(|ip| !ip.is_loopback() && !ip.is_link_local());
        Self {
            v4: self.v4.and_then(|ip| if v4.contains(&ip) { Some(ip) } else { other() }),
            v6: self.v6.filter(|ip| v6.contains(ip)),
        }
    }
}

/// Whether the kernel supports IPv6.
pub fn has_ipv6() -> bool {
    Path::new("/proc/sys/net/ipv6/conf").is_dir()
}

/// Disables duplicate address detection and autoconfiguration on an interface in this thread's namespace: the
/// veth pair has no other hosts, and all neighbours are known.
fn configure_ipv6(interface: &str, forwards: bool) -> io::Result<()> {
    let forwarding = if forwards { "1" } else { "0" };
    let settings = [
        ("disable_ipv6", "0"),
        ("accept_dad", "0"),
        ("accept_ra", "0"),
        ("autoconf", "0"),
        ("forwarding", forwarding),
    ];
    set_ipv6(interface, &settings)
}

/// Configures IPv6 on the host end, so that the pod cannot become the host's router by an advertisement. For a pod without an IPv6
/// address it is disabled, which also removes the routes and addresses that the host has learned there. Idempotent.
fn configure_host_ipv6(interface: &str, pod_has_ipv6: bool) -> io::Result<()> {
    if pod_has_ipv6 {
        return configure_ipv6(interface, true);
    }
    // Both, because a change of `net.ipv6.conf.all.disable_ipv6` enables IPv6 again.
    match set_ipv6(interface, &[("accept_ra", "0"), ("disable_ipv6", "1")]) {
        // The kernel has no IPv6, or none at this MTU.
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

fn set_ipv6(interface: &str, settings: &[(&str, &str)]) -> io::Result<()> {
    for (name, value) in settings {
        let at = format!("/proc/sys/net/ipv6/conf/{interface}/{name}");
        std::fs::write(&at, value).map_err(|e| io::Error::new(e.kind(), format!("{at}: {e}")))?;
    }
    Ok(())
}

/// Opens a netlink socket in the current namespace; its task ends with the handle.
pub fn open() -> io::Result<Handle> {
    let (connection, handle, _) = new_connection()?;
    tokio::spawn(connection);
    Ok(handle)
}

pub(crate) async fn link(handle: &Handle, name: &str) -> io::Result<Option<LinkMessage>> {
    match handle.link().get().match_name(name.to_owned()).execute().try_next().await {
        Ok(l) => Ok(l),
        Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -nix::libc::ENODEV => Ok(None),
        Err(e) => Err(with_context("cannot read the interface")(e)),
    }
}

/// MAC addresses of a veth pair, the host end first, derived from the name of the host end: unicast and locally
/// administered.
pub(crate) fn mac_addresses(host_ifname: &str) -> [[u8; 6]; 2] {
    let digest = ring::digest::digest(&ring::digest::SHA256, host_ifname.as_bytes());
    [0, 6].map(|from| {
        let mut mac = [0; 6];
        mac.iter_mut().zip(digest.as_ref().iter().skip(from)).for_each(|(to, byte)| *to = *byte);
        mac[0] = mac[0] & !1 | 2;
        mac
    })
}

fn mtu(l: &LinkMessage) -> Option<u32> {
    l.attributes.iter().find_map(|a| if let LinkAttribute::Mtu(m) = a { Some(*m) } else { None })
}

pub(crate) fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("interface {name} does not exist"))
}

/// A created veth pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VethPair {
    /// Interface index of the host end.
    pub host_index: u32,
    /// MAC address of the host end.
    pub host_mac: Vec<u8>,
    /// MAC address of the pod end.
    pub pod_mac: Vec<u8>,
}

/// Creates the veth pair of a pod, moves one end into its namespace, and configures that end. No packets pass until [`connect`].
pub async fn create(
    record: &Record,
    uplink: Option<&str>,
    mtu: Option<u32>,
    cluster: ClusterRoutes,
) -> io::Result<VethPair> {
    let handle = open()?;
    if let Some(old) = link(&handle, &record.host_ifname).await? {
        handle
            .link()
            .del(old.header.index)
            .execute()
            .await
            .map_err(with_context("cannot delete the old veth pair"))?;
    }
    let uplink_mtu = match uplink {
        Some(name) => link(&handle, name).await?.as_ref().and_then(self::mtu),
        None => None,
    };
    let uplink_mtu = uplink_mtu.unwrap_or(1500).min(LARGEST_MTU);
    let mtu = mtu.map_or(uplink_mtu, |mtu| mtu.min(uplink_mtu));
    let ns = std::fs::File::open(&record.netns)?;
    // Set both MAC addresses at creation. Otherwise the kernel chooses them, udev replaces them some
    // milliseconds later (`MACAddressPolicy=persistent`), and packets to the old ones are dropped.
    let [host_mac, pod_mac] = mac_addresses(&record.host_ifname).map(|mac| mac.to_vec());
    // The pod end gets its final name at once, too: before Linux 6.9, the kernel needs many milliseconds to rename an interface.
    let peer = LinkMessageBuilder::<LinkUnspec>::new().name(&record.ifname).address(pod_mac.clone()).mtu(mtu);
    let peer = InfoData::Veth(InfoVeth::Peer(peer.setns_by_fd(ns.as_raw_fd()).build()));
    let pair = LinkVeth::new(&record.host_ifname, &record.ifname).address(host_mac.clone()).mtu(mtu);
    let pair = pair.set_info_data(peer).build();
    let mut added = handle.link().add(pair.clone()).execute().await;
    if matches!(&added, Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -nix::libc::EEXIST) {
        // The pod has an old interface of this name.
        let old = record.ifname.clone();
        inside(record, async move || delete(&old).await).await?;
        added = handle.link().add(pair).execute().await;
    }
    added.map_err(with_context("cannot create the veth pair"))?;
    let host = link(&handle, &record.host_ifname).await?.ok_or_else(|| missing(&record.host_ifname))?;
    let host_index = host.header.index;
    let (pod_record, gateway) = (record.clone(), host_mac.clone());
    inside(record, async move || pod_end(&pod_record, &gateway, cluster).await).await?;
    // Before the link is up, so that its link-local address is usable immediately.
    configure_host_ipv6(&record.host_ifname, record.ip6.is_some())?;
    Ok(VethPair { host_index, host_mac, pod_mac })
}

/// Connects the pod with the host, also while the node's own addresses are missing.
pub async fn connect(record: &Record, pair: &VethPair, node: Sources) -> io::Result<()> {
    let handle = open()?;
    if host_end(&handle, record, pair.host_index, &pair.pod_mac, node).await.is_ok() {
        return Ok(());
    }
    host_end(&handle, record, pair.host_index, &pair.pod_mac, node.available()).await
}

/// Runs a task in a pod's network namespace.
pub(crate) async fn inside<T: Send + 'static>(
    record: &Record,
    work: impl AsyncFnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let ns = record.netns.clone();
    let thread = tokio::task::spawn_blocking(move || {
        super::netns::within(&ns, move || {
            let rt = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            rt.block_on(work())
        })
    });
    thread.await.map_err(io::Error::other)??
}

/// Applies bandwidth limits: the host end limits traffic to the pod, the pod end traffic from it. Idempotent.
pub async fn limit(record: &Record, host_index: u32, limits: Limits) -> io::Result<()> {
    qdisc::set(&open()?, host_index, limits.ingress).await?;
    let (name, egress) = (record.ifname.clone(), limits.egress);
    inside(record, async move || {
        let handle = open()?;
        let end = link(&handle, &name).await?.ok_or_else(|| missing(&name))?;
        qdisc::set(&handle, end.header.index, egress).await
    })
    .await
}

/// Configures the host end: link state, routes and neighbours. Idempotent.
pub(crate) async fn host_end(
    handle: &Handle,
    record: &Record,
    index: u32,
    pod_mac: &[u8],
    node: Sources,
) -> io::Result<()> {
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().change(up).execute().await.map_err(with_context("cannot bring up the host's interface"))?;
    let mut route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(record.ip, 32)
        .output_interface(index)
        .scope(RouteScope::Link);
    if let Some(ip) = node.v4 {
        route = route.pref_source(ip);
    }
    let mut routes = vec![route.build()];
    if let Some(ip) = record.ip6 {
        let mut route =
            RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(ip, 128).output_interface(index);
        if let Some(ip) = node.v6 {
            route = route.pref_source(ip);
        }
        routes.push(route.build());
    }
    for route in routes {
        add_route(handle, route).await.map_err(with_context("cannot add the route to the pod"))?;
    }
    for ip in record.addresses() {
        neighbour(handle, index, ip, pod_mac)
            .await
            .map_err(with_context("cannot add the host's neighbour entry for the pod"))?;
    }
    Ok(())
}

async fn add_route(handle: &Handle, route: RouteMessage) -> Result<(), rtnetlink::Error> {
    handle.route().add(route).replace().execute().await
}

/// Adds a permanent neighbour entry.
pub(crate) async fn neighbour(
    handle: &Handle,
    index: u32,
    ip: IpAddr,
    mac: &[u8],
) -> Result<(), rtnetlink::Error> {
    let entry = handle.neighbours().add(index, ip).link_layer_address(mac).state(NeighbourState::Permanent);
    entry.replace().execute().await
}

async fn pod_end(record: &Record, gateway_mac: &[u8], cluster: ClusterRoutes) -> io::Result<()> {
    let handle = open()?;
    let ifname = record.ifname.as_str();
    if let Some(lo) = link(&handle, "lo").await? {
        handle
            .link()
            .change(LinkUnspec::new_with_index(lo.header.index).up().build())
            .execute()
            .await
            .map_err(with_context("cannot bring up the pod's loopback interface"))?;
    }
    let index = link(&handle, ifname).await?.ok_or_else(|| missing(ifname))?.header.index;
    if record.ip6.is_some() {
        configure_ipv6(ifname, false)?;
    }
    handle
        .link()
        .change(LinkUnspec::new_with_index(index).up().build())
        .execute()
        .await
        .map_err(with_context("cannot bring up the pod's interface"))?;
    handle
        .address()
        .add(index, IpAddr::V4(record.ip), 32)
        .execute()
        .await
        .map_err(with_context("cannot add the pod's IPv4 address"))?;
    // Additional interfaces must not replace the default route of the first one.
    let metric = if ifname == MAIN_INTERFACE { 0 } else { ADDITIONAL_METRIC.saturating_add(index) };
    let to_gateway = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(GATEWAY, 32)
        .output_interface(index)
        .scope(RouteScope::Link)
        .priority(metric);
    add_route(&handle, to_gateway.build())
        .await
        .map_err(with_context("cannot add the pod's route to the gateway"))?;
    neighbour(&handle, index, GATEWAY.into(), gateway_mac)
        .await
        .map_err(with_context("cannot add the pod's neighbour entry for the gateway"))?;
    let all = RouteMessageBuilder::<Ipv4Addr>::new().gateway(GATEWAY).output_interface(index);
    add_route(&handle, all.priority(metric).build())
        .await
        .map_err(with_context("cannot add the pod's default route"))?;
    let cluster = if ifname == MAIN_INTERFACE { cluster } else { ClusterRoutes::default() };
    cluster.add(&handle, index, record.ip.into(), GATEWAY.into()).await?;
    let Some(ip) = record.ip6 else { return Ok(()) };
    let mut address = handle.address().add(index, IpAddr::V6(ip), 128);
    // The address is unique: skip duplicate address detection.
    address.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
    address.execute().await.map_err(with_context("cannot add the pod's IPv6 address"))?;
    neighbour(&handle, index, GATEWAY6.into(), gateway_mac)
        .await
        .map_err(with_context("cannot add the pod's neighbour entry for the IPv6 gateway"))?;
    let all = RouteMessageBuilder::<Ipv6Addr>::new().gateway(GATEWAY6).output_interface(index);
    add_route(&handle, all.priority(metric).build())
        .await
        .map_err(with_context("cannot add the pod's IPv6 default route"))?;
    cluster.add(&handle, index, ip.into(), GATEWAY6.into()).await
}

/// Interface index of the host end, if it exists.
pub async fn host_index(name: &str) -> io::Result<Option<u32>> {
    Ok(link(&open()?, name).await?.map(|l| l.header.index))
}

/// Deletes a veth pair.
pub async fn delete(name: &str) -> io::Result<()> {
    let handle = open()?;
    match link(&handle, name).await? {
        Some(l) => handle
            .link()
            .del(l.header.index)
            .execute()
            .await
            .map_err(with_context("cannot delete the veth pair")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::mac_addresses;

    #[test]
    fn mac_addresses_are_unicast_local_and_unique() {
        let all: Vec<_> = (0..200).flat_map(|pod| mac_addresses(&format!("skep{pod:011x}"))).collect();
        assert!(all.iter().all(|mac| mac[0] & 3 == 2), "{all:?}");
        assert_eq!(all.iter().collect::<std::collections::BTreeSet<_>>().len(), all.len());
    }
}
