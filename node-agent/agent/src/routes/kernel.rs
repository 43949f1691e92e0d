//! Reads and changes the kernel's routes.

use super::plan::{Change, LocalAddress, NextHop, NodeView, RoutePlan, Settings, changes, plan};
use super::{encryption, tunnel};
use crate::addresses::subnet;
use crate::uplink::own_address;
use futures::TryStreamExt as _;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressAttribute;
use netlink_packet_route::link::{LinkAttribute, LinkFlags};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteIpTunnel, RouteLwTunnelEncap, RouteMessage,
    RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::{Handle, RouteMessageBuilder};
use skep_base::cidr::IpNet;
use skep_dataplane::Tunnel;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Protocol number (`rtm_protocol`) of Skep's routes. Routes with any other number are never touched.
const OURS: RouteProtocol = RouteProtocol::Other(83);

/// Metric of unreachable routes that have the lowest precedence.
const UNASSIGNED_METRIC: u32 = 1 << 30;

const ETHERNET_MTU: u32 = 1500;

/// TTL of tunnel packets.
const TTL: u8 = 64;

/// Errors that leave some routes missing or wrong.
#[derive(Debug)]
pub(super) enum Error {
    /// Opening a netlink socket failed.
    Socket(std::io::Error),
    /// Reading routes, addresses or interfaces failed.
    Read(rtnetlink::Error),
    /// Creating the WireGuard interface failed.
    Wireguard(rtnetlink::Error),
    /// Setting the key, port or peers of the WireGuard interface failed.
    Peers(std::io::Error),
    /// Creating the VXLAN interface, or configuring either one, with this UDP port failed.
    Tunnel(u16, rtnetlink::Error),
    /// Adding IPv6 addresses or neighbours to the tunnel failed.
    TunnelIpv6(rtnetlink::Error),
    /// Removing the tunnel failed.
    RemoveTunnel(rtnetlink::Error),
    /// Attaching eBPF programs to the tunnel failed.
    Programs(String),
    /// Changing a route failed.
    Change(Change, rtnetlink::Error),
}

/// Whether something with this address or port already exists.
fn is_taken(error: &rtnetlink::Error) -> bool {
    use nix::libc::{EADDRINUSE, EEXIST};
    matches!(error, rtnetlink::Error::NetlinkError(e) if [-EADDRINUSE, -EEXIST].contains(&e.raw_code()))
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Socket(e) => write!(f, "cannot open a netlink socket: {e}"),
            Error::Read(e) => write!(f, "cannot read routes and addresses: {e}"),
            Error::Tunnel(port, e) if is_taken(e) => write!(
                f,
                "cannot reach pods on some nodes: UDP port {port} of the tunnel is used by another program, such as Docker Swarm or \
                 another CNI plugin; start all agents with another --tunnel-port"
            ),
            Error::Tunnel(_, e) => write!(
                f,
                "cannot reach pods on some nodes: setting the tunnel up failed (without pod-encryption, it needs the kernel module vxlan): {e}"
            ),
            Error::Wireguard(e) => write!(
                f,
                "cannot reach pods on other nodes: pod-encryption needs the kernel's WireGuard; install the kernel module wireguard: {e}"
            ),
            Error::Peers(e) => write!(f, "cannot set the key, port or peers of the WireGuard interface: {e}"),
            Error::TunnelIpv6(e) => write!(
                f,
                "cannot reach pods on some nodes by IPv6, which needs a path MTU of at least 1330 bytes, or 1340 with pod-encryption: {e}"
            ),
            Error::RemoveTunnel(e) => {
                write!(f, "cannot remove the tunnel's interface, which is no longer needed: {e}")
            }
            Error::Programs(e) => {
                write!(f, "external clients cannot reach pods through the tunnel of this node: {e}")
            }
            Error::Change(Change::Add(net, _), e) => {
                write!(
                    f,
                    "cannot add a route to {}/{} (did another program add one?): {e}",
                    net.addr(),
                    net.prefix_len()
                )
            }
            Error::Change(Change::Replace(net, _) | Change::Remove(net), e) => {
                write!(f, "cannot change the route to {}/{}: {e}", net.addr(), net.prefix_len())
            }
        }
    }
}

/// Result of a reconciliation.
#[derive(Debug, Default)]
pub(super) struct Reconciliation {
    /// The desired routes.
    pub(super) plan: RoutePlan,
    /// Number of changes made.
    pub(super) changed: usize,
    /// The WireGuard interface, if it is up to date.
    pub(super) encryption: Option<skep_wireguard::State>,
    /// Changes that failed; all others are in force.
    pub(super) errors: Vec<Error>,
}

/// Reconciles the routes to the pods of all nodes, and the WireGuard interface or, if some nodes need it, the VXLAN
/// interface. `programs` attaches the eBPF programs to the tunnel. `uplink` is the interface of the default route.
///
/// # Errors
/// When reading from the kernel fails.
pub(super) async fn reconcile(
    own: &str,
    nodes: &[NodeView],
    settings: &Settings,
    uplink: Option<&str>,
    programs: impl AsyncFnOnce(Tunnel) -> Result<(), String>,
) -> Result<Reconciliation, Error> {
    let handle = skep_pod_interfaces::veth::open().map_err(Error::Socket)?;
    let (locals, uplink_mtu) = interfaces(&handle, uplink).await.map_err(Error::Read)?;
    let plan = plan(own, nodes, &locals, settings);
    let mut done = Reconciliation::default();

    // Direct routes first: they do not depend on the tunnel.
    let is_direct = |hop: &NextHop| !matches!(hop, NextHop::Tunnel { .. } | NextHop::Encrypted);
    let direct =
        plan.routes.iter().filter(|(_, hop)| is_direct(hop)).map(|(net, hop)| (*net, *hop)).collect();
    let none = Tunnel::default();
    let vpns = plan.own.vpn.iter().chain(&settings.vpn).filter_map(|vpn| subnet(vpn.ip, vpn.prefix));
    let ranges: Vec<IpNet> = settings.cluster.iter().copied().chain(vpns).collect();
    let found = existing_routes(&handle, &ranges, &none).await.map_err(Error::Read)?;
    let due = changes(&found, &direct);
    done.apply_all(&handle, due.into_iter().filter(|change| direct.contains_key(&change.net())), &none).await;

    let ends = plan.tunnelled();
    let is_needed = settings.is_encrypted || !ends.is_empty();
    let mut through = none;
    if let (Some(ip), true) = (plan.own.ip, is_needed) {
        let overhead = if settings.is_encrypted { encryption::OVERHEAD } else { tunnel::OVERHEAD };
        let end = tunnel::Endpoint {
            ip,
            ranges: &plan.own.ranges,
            port: settings.tunnel_port,
            mtu: plan.path_mtu(&locals, uplink_mtu, settings).saturating_sub(overhead),
            others: &ends,
        };
        let peers = settings.is_encrypted.then_some(plan.encrypted.as_slice());
        match done.ensure_tunnel(&handle, &end, peers).await {
            Ok(made) => through = made,
            Err(error) => done.errors.push(error),
        }
    }
    if through.ifindex != 0 || !is_needed {
        // Before any route uses the tunnel.
        done.errors.extend(programs(through.clone()).await.err().map(Error::Programs));
    }
    let found = existing_routes(&handle, &ranges, &through).await.map_err(Error::Read)?;
    let is_possible = |change: &Change| match change {
        Change::Add(net, hop) | Change::Replace(net, hop) => {
            is_direct(hop) || through.addresses.iter().any(|ip| ip.is_ipv6() == net.addr().is_ipv6())
        }
        Change::Remove(_) => true,
    };
    // Do not retry at once what failed above.
    let is_new = |change: &Change| !direct.contains_key(&change.net());
    let due = changes(&found, &plan.routes);
    done.apply_all(&handle, due.into_iter().filter(is_possible).filter(is_new), &through).await;
    if !is_needed {
        done.errors.extend(tunnel::remove(&handle, tunnel::NAME).await.err().map(Error::RemoveTunnel));
    }
    Ok(Reconciliation { plan, ..done })
}

/// Removes Skep's routes to pods in these ranges, and the tunnel.
///
/// # Errors
/// When reading from the kernel fails, or the first change that fails.
pub(super) async fn remove(cluster: &[IpNet]) -> Result<(), Error> {
    for name in super::TUNNEL_NAMES.into_iter().chain([super::reach::NAME, super::egress_link::NAME]) {
        remove_tunnel(name).await?;
    }
    remove_routes(cluster, &[]).await
}

/// Removes the interface with this name, if it exists.
///
/// # Errors
/// When the kernel refuses.
pub(super) async fn remove_tunnel(name: &str) -> Result<(), Error> {
    let handle = skep_pod_interfaces::veth::open().map_err(Error::Socket)?;
    tunnel::remove(&handle, name).await.map_err(Error::RemoveTunnel)
}

/// Removes Skep's routes to pods in these ranges, except those in `kept`.
///
/// # Errors
/// When reading from the kernel fails, or the first change that fails.
pub(super) async fn remove_routes(cluster: &[IpNet], kept: &[IpNet]) -> Result<(), Error> {
    let handle = skep_pod_interfaces::veth::open().map_err(Error::Socket)?;
    // A network may have two routes, of different precedence.
    for _ in 0..2 {
        let found = existing_routes(&handle, cluster, &Tunnel::default()).await.map_err(Error::Read)?;
        for net in found.into_keys().filter(|net| !kept.iter().any(|all| all.contains(net))) {
            let change = Change::Remove(net);
            apply(&handle, change, &Tunnel::default()).await.map_err(|e| Error::Change(change, e))?;
        }
    }
    Ok(())
}

impl Reconciliation {
    /// Creates or updates the WireGuard interface with these peers; without any list, the VXLAN interface.
    async fn ensure_tunnel(
        &mut self,
        handle: &Handle,
        end: &tunnel::Endpoint<'_>,
        peers: Option<&[skep_wireguard::Node]>,
    ) -> Result<Tunnel, Error> {
        let failed = |error| Error::Tunnel(end.port, error);
        let link = if let Some(peers) = peers {
            let link = encryption::ensure_interface(handle).await.map_err(Error::Wireguard)?;
            match encryption::sync(end.port, peers.to_vec()).await {
                Ok(state) => self.encryption = Some(state),
                Err(error) => self.errors.push(Error::Peers(error)),
            }
            link
        } else {
            tunnel::ensure_interface(handle, end).await.map_err(failed)?
        };
        let (made, refused) = tunnel::configure(handle, &link, end).await.map_err(failed)?;
        self.errors.extend(refused.map(Error::TunnelIpv6));
        Ok(made)
    }

    async fn apply_all(&mut self, handle: &Handle, due: impl Iterator<Item = Change>, through: &Tunnel) {
        for change in due {
            let made = apply(handle, change, through).await;
            tracing::debug!(?change, ?made, "route");
            match made {
                Ok(()) => self.changed += 1,
                Err(error) => self.errors.push(Error::Change(change, error)),
            }
        }
    }
}

/// Whether a notification may mean that one of Skep's routes was removed or can be restored. When an interface
/// goes down or loses an address, the kernel removes routes without a notification.
pub(super) fn is_relevant(message: &RouteNetlinkMessage) -> bool {
    match message {
        RouteNetlinkMessage::DelRoute(route) => route.header.protocol == OURS,
        RouteNetlinkMessage::NewAddress(address) | RouteNetlinkMessage::DelAddress(address) => {
            address.attributes.iter().any(|a| match a {
                AddressAttribute::Address(IpAddr::V4(_)) => true,
                AddressAttribute::Address(IpAddr::V6(ip)) => !ip.is_unicast_link_local(),
                _ => false,
            })
        }
        RouteNetlinkMessage::NewLink(link) => {
            let of_pod =
                |a: &LinkAttribute| matches!(a, LinkAttribute::IfName(name) if name.starts_with("skep"));
            link.header.flags.contains(LinkFlags::Up | LinkFlags::LowerUp)
                && !link.attributes.iter().any(of_pod)
        }
        _ => false,
    }
}

/// Addresses of all interfaces, and the MTU of the uplink.
async fn interfaces(
    handle: &Handle,
    uplink: Option<&str>,
) -> Result<(Vec<LocalAddress>, u32), rtnetlink::Error> {
    let (mut links, mut uplink_mtu) = (BTreeMap::new(), ETHERNET_MTU);
    let mut all = handle.link().get().execute();
    while let Some(link) = all.try_next().await? {
        let (mut name, mut mtu) = (None, ETHERNET_MTU);
        for attribute in &link.attributes {
            match attribute {
                LinkAttribute::IfName(found) => name = Some(found.as_str()),
                LinkAttribute::Mtu(found) => mtu = *found,
                _ => {}
            }
        }
        if uplink.is_some() && name == uplink {
            uplink_mtu = mtu;
        }
        let is_shared = !link.header.flags.intersects(LinkFlags::Pointopoint | LinkFlags::Noarp);
        links.insert(
            link.header.index,
            (is_shared, name.is_some_and(|name| name.starts_with("tailscale")), mtu),
        );
    }
    let mut all = handle.address().get().execute();
    let mut found = Vec::new();
    while let Some(message) = all.try_next().await? {
        let link = message.header.index;
        if let (Some(ip), Some(&(is_shared, is_tailscale, mtu))) = (own_address(&message), links.get(&link)) {
            found.push(LocalAddress {
                link,
                ip,
                prefix: message.header.prefix_len,
                is_shared,
                is_tailscale,
                mtu,
            });
        }
    }
    Ok((found, uplink_mtu))
}

/// Skep's routes in these ranges, and to single addresses on a VPN, in the main table. (Agents of other clusters may share the namespace.)
async fn existing_routes(
    handle: &Handle,
    cluster: &[IpNet],
    through: &Tunnel,
) -> Result<BTreeMap<IpNet, Option<NextHop>>, rtnetlink::Error> {
    let mut found = BTreeMap::new();
    for v6 in [false, true].into_iter().filter(|v6| cluster.iter().any(|net| net.addr().is_ipv6() == *v6)) {
        let mut query = RouteMessage::default();
        query.header.address_family = if v6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
        let mut all = handle.route().get(query).execute();
        while let Some(route) = all.try_next().await? {
            let header = &route.header;
            if header.protocol == OURS
                && header.table == RouteHeader::RT_TABLE_MAIN
                && let (Some(net), hop) = (destination(&route), next_hop(&route, through))
                && (cluster.iter().any(|all| all.contains(&net))
                    || !v6 && net.prefix_len() == 32 && hop == Some(NextHop::Unassigned))
            {
                // An unreachable route of lowest precedence has no effect beside another route.
                if hop != Some(NextHop::Unassigned) || !found.contains_key(&net) {
                    found.insert(net, hop);
                }
            }
        }
    }
    Ok(found)
}

fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}

fn destination(route: &RouteMessage) -> Option<IpNet> {
    let to = route.attributes.iter().find_map(|a| match a {
        RouteAttribute::Destination(address) => ip_of(address),
        _ => None,
    });
    subnet(to?, route.header.destination_prefix_length)
}

fn next_hop(route: &RouteMessage, through: &Tunnel) -> Option<NextHop> {
    if route.header.kind == RouteType::Unreachable {
        let is_last = route.attributes.contains(&RouteAttribute::Priority(UNASSIGNED_METRIC));
        return Some(if is_last { NextHop::Unassigned } else { NextHop::Unreachable });
    }
    let (mut gateway, mut link, mut source, mut key) = (None, None, None, (None, None));
    let mut from = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::PrefSource(address) => source = ip_of(address),
            RouteAttribute::Encap(all) => {
                for part in all {
                    match part {
                        RouteLwTunnelEncap::Ip(RouteIpTunnel::Id(id)) => key.0 = Some(*id),
                        RouteLwTunnelEncap::Ip(RouteIpTunnel::Destination(ip)) => key.1 = Some(*ip),
                        RouteLwTunnelEncap::Ip(RouteIpTunnel::Source(ip)) if !ip.is_unspecified() => {
                            from = Some(*ip)
                        }
                        _ => {}
                    }
                }
            }
            RouteAttribute::Gateway(address) => gateway = ip_of(address),
            RouteAttribute::Oif(index) => link = Some(*index),
            _ => {}
        }
    }
    let link = link?;
    let whole = link == through.ifindex && source.is_some_and(|source| through.addresses.contains(&source));
    match (gateway, key) {
        (Some(gateway), (None, None)) => Some(NextHop::Node { gateway, link }),
        (Some(gateway), (Some(tunnel::VNI), Some(node))) => (whole
            && gateway == tunnel::next_hop(node, gateway.is_ipv6()))
        .then_some(NextHop::Tunnel { node, from }),
        (None, (None, None)) => whole.then_some(NextHop::Encrypted),
        _ => None,
    }
}

async fn apply(handle: &Handle, change: Change, through: &Tunnel) -> Result<(), rtnetlink::Error> {
    let add = |net, hop| handle.route().add(route(net, Some(hop), through));
    match change {
        Change::Add(net, hop) => add(net, hop).execute().await,
        Change::Replace(net, hop) => add(net, hop).replace().execute().await,
        Change::Remove(net) => handle.route().del(deletion(net)).execute().await,
    }
}

/// A route as Skep creates it.
fn route(net: IpNet, hop: Option<NextHop>, through: &Tunnel) -> RouteMessage {
    let v6 = net.addr().is_ipv6();
    let mut route = RouteMessageBuilder::<IpAddr>::new().protocol(OURS);
    route.get_mut().header.address_family = if v6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    route.get_mut().header.destination_prefix_length = net.prefix_len();
    route.get_mut().attributes.push(RouteAttribute::Destination(net.addr().into()));
    let source = through.addresses.iter().find(|own| own.is_ipv6() == v6);
    let source = source.map(|own| RouteAttribute::PrefSource((*own).into()));
    match hop {
        None => {}
        Some(NextHop::Unreachable) => route = route.kind(RouteType::Unreachable),
        Some(NextHop::Unassigned) => route = route.kind(RouteType::Unreachable).priority(UNASSIGNED_METRIC),
        Some(NextHop::Node { gateway, link }) => {
            route.get_mut().attributes.push(RouteAttribute::Gateway(gateway.into()));
            route = route.output_interface(link);
        }
        Some(NextHop::Tunnel { node, from }) => {
            let mut key = vec![
                RouteIpTunnel::Id(tunnel::VNI),
                RouteIpTunnel::Destination(node),
                RouteIpTunnel::Ttl(TTL),
            ];
            key.extend(from.map(RouteIpTunnel::Source));
            let hop = RouteAttribute::Gateway(tunnel::next_hop(node, v6).into());
            route.get_mut().attributes.extend(source.into_iter().chain([hop]));
            route = route.output_interface(through.ifindex).onlink().encap_ip(key);
        }
        Some(NextHop::Encrypted) => {
            route.get_mut().attributes.extend(source);
            route = route.output_interface(through.ifindex);
        }
    }
    route.build()
}

/// Matches Skep's route to a network for deletion, whatever its type and scope.
fn deletion(net: IpNet) -> RouteMessage {
    let mut deletion = route(net, None, &Tunnel::default());
    deletion.header.scope = RouteScope::NoWhere;
    deletion.header.kind = RouteType::Unspec;
    deletion
}

#[cfg(test)]
mod tests {
    use super::super::isolated::{interface, isolated};
    use super::super::plan::TunnelMode;
    use super::*;
    use crate::addresses::parse_subnet;
    use netlink_packet_route::neighbour::NeighbourState;
    use rtnetlink::MulticastGroup;
    use serde_json::json;
    use std::cell::RefCell;
    use std::net::UdpSocket;
    use std::time::Duration;

    fn node(name: &str, ip: &str, pods: &[&str]) -> NodeView {
        NodeView::of(&json!({
            "metadata": {"name": name}, "spec": {"podCIDRs": pods},
            "status": {"addresses": [{"type": "InternalIP", "address": ip}]},
        }))
    }

    fn settings() -> Settings {
        Settings {
            cluster: vec![parse_subnet("10.244.0.0/16").unwrap(), parse_subnet("fd00:10:244::/56").unwrap()],
            tunnel: TunnelMode::Auto,
            is_encrypted: false,
            tunnel_port: 4789,
            senders: None,
            mtu: None,
            vpn: None,
        }
    }

    /// Node a with this one on its network, and c on another.
    fn nodes() -> [NodeView; 3] {
        [
            node("a", "192.0.2.1", &["10.244.1.0/24", "fd00:10:244:1::/64"]),
            node("b", "192.0.2.2", &["10.244.2.0/24"]),
            node("c", "198.51.100.3", &["10.244.3.0/24", "fd00:10:244:3::/64"]),
        ]
    }

    /// The next hop that the kernel selects for each address; `None` if it is unreachable.
    async fn next_hops<const N: usize>(to: [&str; N]) -> [Option<String>; N] {
        let handle = super::super::isolated::handle();
        let mut found = [const { None }; N];
        for (to, found) in to.iter().zip(&mut found) {
            let query = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to.parse().unwrap(), 32);
            let answer = handle.route().get(query.unwrap().build()).execute().try_next().await;
            *found = answer.ok().flatten().and_then(|route| {
                let gateway = |a: &RouteAttribute| match a {
                    RouteAttribute::Gateway(ip) => ip_of(ip),
                    _ => None,
                };
                Some(route.attributes.iter().find_map(gateway)?.to_string())
            });
        }
        found
    }

    fn some(ip: &str) -> Option<String> {
        Some(ip.to_owned())
    }

    #[test]
    fn direct_routes_work_without_the_tunnel() {
        isolated(async || {
            interface("eth0", "192.0.2.1/24").await;
            let taken = UdpSocket::bind(("0.0.0.0", 4789)).unwrap();
            let attached = RefCell::new(Vec::new());
            let programs = async |tunnel: Tunnel| {
                attached.borrow_mut().push(tunnel.ifindex != 0);
                Ok(())
            };
            let done = reconcile("a", &nodes(), &settings(), None, &programs).await.unwrap();
            let errors: Vec<String> = done.errors.iter().map(ToString::to_string).collect();
            assert_eq!(errors.len(), 1, "{errors:?}");
            assert!(errors[0].contains("UDP port 4789") && errors[0].contains("--tunnel-port"), "{errors:?}");
            assert_eq!(next_hops(["10.244.2.9", "10.244.3.9"]).await, [some("192.0.2.2"), None]);
            let other_port = Settings { tunnel_port: 4790, ..settings() };
            let done = reconcile("a", &nodes(), &other_port, None, &programs).await.unwrap();
            assert!(done.errors.is_empty(), "{:?}", done.errors);
            assert_eq!(
                next_hops(["10.244.2.9", "10.244.3.9"]).await,
                [some("192.0.2.2"), some("198.51.100.3")]
            );
            drop(taken);
            let done = reconcile("a", &nodes(), &settings(), None, &programs).await.unwrap();
            assert!(done.errors.is_empty(), "{:?}", done.errors);
            assert_eq!(*attached.borrow(), [true, true]);
        });
    }

    #[test]
    fn packets_for_a_vpn_that_is_down_do_not_take_the_default_route() {
        use super::super::isolated::{Namespace, address, connect, handle, route};
        isolated(async || {
            let provider = Namespace::new();
            connect("eth0", "192.0.2.1/24", &provider, "192.0.2.254/24").await;
            route("0.0.0.0/0", "192.0.2.254").await;
            let listener = provider.run(async || {
                address("eth0", "100.64.0.2/32").await;
                UdpSocket::bind("100.64.0.2:4789").unwrap()
            });
            listener.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
            // Whether the provider gets a packet for a pod. The one after it always arrives.
            let leaks = || {
                let (sender, mut packet) = (UdpSocket::bind("0.0.0.0:0").unwrap(), [0; 200]);
                sender.send_to(b"secret", "10.244.2.9:9").unwrap();
                sender.send_to(b"last", "100.64.0.2:4789").unwrap();
                let mut lengths = std::iter::repeat_with(|| listener.recv(&mut packet).unwrap());
                lengths.position(|length| length == b"last".len()) != Some(0)
            };
            interface("vpn", "100.64.0.1/32").await;
            let index = nix::net::if_::if_nametoindex("vpn").unwrap();
            let without_arp = rtnetlink::LinkUnspec::new_with_index(index).arp(false).build();
            handle().link().change(without_arp).execute().await.unwrap();
            let nodes =
                [node("a", "100.64.0.1", &["10.244.1.0/24"]), node("b", "100.64.0.2", &["10.244.2.0/24"])];
            let look = async |vpn| {
                let settings = Settings { vpn, ..settings() };
                reconcile("a", &nodes, &settings, None, async |_| Ok(())).await.unwrap()
            };
            let vpn = look(None).await.plan.own.vpn;
            handle().link().del(index).execute().await.unwrap();
            assert_eq!((look(vpn).await.changed, leaks()), (0, false));
            assert_eq!(next_hops(["100.64.0.1"]).await, [None]);
            assert_eq!((look(None).await.changed, leaks()), (2, true), "without a source in the route");
            assert_eq!(next_hops(["100.64.0.1"]).await, [some("192.0.2.254")]);
        });
    }

    #[test]
    fn other_nodes_are_unreachable_while_their_vpn_is_down() {
        use super::super::isolated::{handle, route};
        for (name, own) in [("tailscale0", "100.64.0.1/32"), ("wg0", "100.64.0.1/24")] {
            isolated(async move || {
                interface("eth0", "192.0.2.1/24").await;
                route("0.0.0.0/0", "192.0.2.254").await;
                interface(name, own).await;
                let index = nix::net::if_::if_nametoindex(name).unwrap();
                let without_arp = rtnetlink::LinkUnspec::new_with_index(index).arp(false).build();
                handle().link().change(without_arp).execute().await.unwrap();
                let nodes = [
                    node("a", "100.64.0.1", &["10.244.1.0/24"]),
                    node("b", "100.64.0.2", &["10.244.2.0/24"]),
                    node("c", "198.51.100.3", &["10.244.3.0/24"]),
                ];
                for is_first in [true, false] {
                    let done = reconcile("a", &nodes, &settings(), None, async |_| Ok(())).await.unwrap();
                    assert!(done.errors.is_empty() && (done.changed > 0) == is_first, "{done:?}");
                }
                let has_route = || UdpSocket::bind("0.0.0.0:0").unwrap().connect("100.64.0.2:9").is_ok();
                assert!(name != "wg0" || has_route(), "the route of the VPN has precedence");
                // No agent has to react.
                handle().link().del(index).execute().await.unwrap();
                assert!(!has_route(), "{name}");
                assert_eq!(next_hops(["198.51.100.3"]).await, [some("192.0.2.254")]);
            });
        }
    }

    #[test]
    fn unassigned_pod_addresses_are_unreachable() {
        isolated(async || {
            interface("eth0", "192.0.2.1/24").await;
            super::super::isolated::route("0.0.0.0/0", "192.0.2.254").await;
            assert_eq!(next_hops(["10.244.9.9"]).await, [some("192.0.2.254")]);
            let done = reconcile("a", &nodes()[..2], &settings(), None, async |_| Ok(())).await.unwrap();
            assert_eq!((done.errors.len(), done.changed), (0, 5), "{done:?}");
            let expected = [None, None, some("192.0.2.2"), some("192.0.2.254")];
            assert_eq!(next_hops(["10.244.9.9", "10.244.1.9", "10.244.2.9", "10.245.0.1"]).await, expected);
            let again = reconcile("a", &nodes()[..2], &settings(), None, async |_| Ok(())).await.unwrap();
            assert_eq!(again.changed, 0);
        });
    }

    #[test]
    fn reconciling_5000_unchanged_nodes_causes_no_notification() {
        use skep_pod_interfaces::monitor::Monitor;
        isolated(async || {
            interface("eth0", "192.0.2.1/24").await;
            let remote = (1..5000u16).map(|number| {
                let [a, b] = number.to_be_bytes();
                node(
                    &format!("n{number}"),
                    &format!("198.18.{a}.{b}"),
                    &[&format!("10.{}.{b}.0/24", 129 + a)],
                )
            });
            let nodes: Vec<NodeView> =
                std::iter::once(node("a", "192.0.2.1", &["10.128.0.0/24"])).chain(remote).collect();
            let settings = Settings { cluster: vec![parse_subnet("10.128.0.0/9").unwrap()], ..settings() };
            let look = async || reconcile("a", &nodes, &settings, None, async |_| Ok(())).await.unwrap();
            let first = look().await;
            assert_eq!((first.errors.len(), first.changed), (0, 5001), "all nodes and the unassigned range");
            let groups = [&super::super::WATCHED[..], &[MulticastGroup::Neigh]].concat();
            let mut monitor = Monitor::open(&groups);
            assert_eq!(look().await.changed, 0);
            // The second run caused all notifications that arrive before the one for this address.
            let last = IpAddr::from([203, 0, 113, 1]);
            super::super::isolated::address("eth0", "203.0.113.1/32").await;
            let reported = RefCell::new(Vec::new());
            let is_last = |message: Option<&RouteNetlinkMessage>| {
                if let Some(RouteNetlinkMessage::NewNeighbour(entry)) = message {
                    assert_ne!(entry.header.state, NeighbourState::Permanent, "{entry:?}");
                }
                let Some(RouteNetlinkMessage::NewAddress(address)) = message else { return false };
                let ips = address.attributes.iter().filter_map(|a| match a {
                    AddressAttribute::Address(ip) if ip.is_ipv4() => Some(*ip),
                    _ => None,
                });
                reported.borrow_mut().extend(ips);
                reported.borrow().contains(&last)
            };
            monitor.changed(Duration::ZERO, is_last).await;
            assert_eq!(*reported.borrow(), [last]);
        });
    }

    #[test]
    fn all_routes_and_the_tunnel_are_removed() {
        isolated(async || {
            interface("eth0", "192.0.2.1/24").await;
            super::super::isolated::route("0.0.0.0/0", "192.0.2.254").await;
            let done = reconcile("a", &nodes(), &settings(), None, async |_| Ok(())).await.unwrap();
            assert!(done.errors.is_empty() && done.changed > 3, "{done:?}");
            remove(&settings().cluster).await.unwrap();
            let handle = super::super::isolated::handle();
            let left = existing_routes(&handle, &settings().cluster, &Tunnel::default()).await.unwrap();
            assert!(left.is_empty(), "{left:?}");
            assert_eq!(
                next_hops(["10.244.2.9", "10.244.3.9"]).await,
                [some("192.0.2.254"), some("192.0.2.254")]
            );
            assert!(nix::net::if_::if_nametoindex("skep-vxlan").is_err());
            remove(&settings().cluster).await.unwrap();
        });
    }

    #[test]
    fn removed_route_is_restored() {
        use skep_pod_interfaces::monitor::Monitor;
        isolated(async || {
            interface("eth0", "192.0.2.1/24").await;
            reconcile("a", &nodes()[..2], &settings(), None, async |_| Ok(())).await.unwrap();
            let mut monitor = Monitor::open(&super::super::WATCHED);
            let handle = super::super::isolated::handle();
            let to_b = deletion(parse_subnet("10.244.2.0/24").unwrap());
            handle.route().del(to_b).execute().await.unwrap();
            monitor.changed(Duration::ZERO, |message| message.is_some_and(is_relevant)).await;
            let done = reconcile("a", &nodes()[..2], &settings(), None, async |_| Ok(())).await.unwrap();
            assert_eq!((done.changed, next_hops(["10.244.2.9"]).await), (1, [some("192.0.2.2")]));
            // The kernel removes the routes with the address, without a notification.
            let index = nix::net::if_::if_nametoindex("eth0").unwrap();
            let all: Vec<_> = handle.address().get().execute().try_collect().await.unwrap();
            let own = all.into_iter().find(|a| a.header.index == index).unwrap();
            handle.address().del(own).execute().await.unwrap();
            super::super::isolated::address("eth0", "192.0.2.1/24").await;
            monitor.changed(Duration::ZERO, |message| message.is_some_and(is_relevant)).await;
            reconcile("a", &nodes()[..2], &settings(), None, async |_| Ok(())).await.unwrap();
            assert_eq!(next_hops(["10.244.2.9"]).await, [some("192.0.2.2")]);
        });
    }
}
