//! Reads interfaces, addresses and default routes by rtnetlink, and watches them.

use super::{Address, DefaultRoute, Header, Link, Network, Settings, Uplinks, choose};
use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use futures::TryStreamExt as _;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{Handle, MulticastGroup};
use skep_pod_interfaces::monitor::Monitor;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Netlink groups with relevant changes.
const GROUPS: [MulticastGroup; 5] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];
/// Delay after a change: changes usually come in groups.
const SETTLE: Duration = Duration::from_millis(20);
/// Interval for attaching programs again that others may have detached.
const PERIOD: Duration = Duration::from_secs(30);
/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// Keeps the eBPF programs attached to the uplinks, and the node's own addresses up to date in the maps.
/// Publishes the uplinks in `published`.
pub(crate) async fn follow(
    settings: Settings,
    dataplane: DataplaneHandle,
    status: AgentStatus,
    published: watch::Sender<Uplinks>,
) {
    loop {
        if let Err(error) = follow_changes(&settings, &dataplane, &status, &published).await {
            tracing::warn!(%error, "cannot watch network interfaces; retrying");
            status.set_problems(Subject::Uplinks, vec![format!("cannot watch network interfaces: {error}")]);
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn follow_changes(
    settings: &Settings,
    dataplane: &DataplaneHandle,
    status: &AgentStatus,
    published: &watch::Sender<Uplinks>,
) -> anyhow::Result<()> {
    let mut monitor = Monitor::open(&GROUPS);
    let mut looked = None;
    loop {
        let known = published.borrow().clone();
        let found = find(settings, &known).await?;
        if found != known {
            tracing::info!(uplinks = ?found, "uplinks changed");
        }
        if found != known || looked.is_none_or(|at: Instant| at.elapsed() >= PERIOD) {
            looked = Some(Instant::now());
            let mut problems = found.problems(settings);
            match dataplane.sync_uplinks((&found).into()).await {
                Ok(xdp_unavailable) => {
                    status.set_problems(Subject::Xdp, xdp_unavailable.into_iter().collect())
                }
                Err(error) => problems.push(format!("cannot attach eBPF programs to an uplink: {error}")),
            }
            status.set_problems(Subject::Uplinks, problems);
            published.send_replace(found);
        }
        let addresses = dataplane.sync_addresses().await;
        let problem = addresses.err().map(|error| format!("cannot update the node's own addresses: {error}"));
        status.set_problems(Subject::Addresses, problem.into_iter().collect());
        let _ = tokio::time::timeout(PERIOD, monitor.changed(SETTLE, matters)).await;
    }
}

/// The current uplinks.
///
/// # Errors
/// When reading from the kernel fails.
pub(crate) async fn find(settings: &Settings, former: &Uplinks) -> anyhow::Result<Uplinks> {
    // Requests need a socket without a subscription: netlink-proto mistakes a notification for a reply if their sequence numbers match.
    let handle = skep_pod_interfaces::veth::open()?;
    Ok(choose(&read(&handle).await?, settings, former))
}

/// Whether a change may affect [`choose`].
fn matters(change: Option<&RouteNetlinkMessage>) -> bool {
    match change {
        Some(RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route)) => {
            route.header.destination_prefix_length == 0
        }
        _ => true,
    }
}

/// Reads what [`choose`] needs.
///
/// # Errors
/// When reading from the kernel fails.
async fn read(handle: &Handle) -> Result<Network, rtnetlink::Error> {
    let mut network = Network::default();
    let mut links = handle.link().get().execute();
    while let Some(message) = links.try_next().await? {
        network.links.extend(link(&message));
    }
    let mut addresses = handle.address().get().execute();
    while let Some(message) = addresses.try_next().await? {
        network.addresses.extend(address(&message));
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut query = RouteMessage::default();
        query.header.address_family = family;
        let mut routes = handle.route().get(query).execute();
        while let Some(message) = routes.try_next().await? {
            network.defaults.extend(default_routes(&message));
        }
    }
    Ok(network)
}

fn link(message: &LinkMessage) -> Option<Link> {
    let is_loopback = message.header.flags.contains(LinkFlags::Loopback);
    let name = message.attributes.iter().find_map(|a| match a {
        LinkAttribute::IfName(name) => Some(name.clone()),
        _ => None,
    });
    let header = match message.header.link_layer_type {
        LinkLayerType::Ether | LinkLayerType::Loopback => Header::Ethernet,
        LinkLayerType::None
        | LinkLayerType::Ppp
        | LinkLayerType::Rawip
        | LinkLayerType::Tunnel
        | LinkLayerType::Tunnel6 => Header::None,
        _ => Header::Other,
    };
    let is_port = message.attributes.iter().any(|a| matches!(a, LinkAttribute::Controller(_)));
    let is_bridge = message.attributes.iter().any(
        |a| matches!(a, LinkAttribute::LinkInfo(all) if all.contains(&LinkInfo::Kind(InfoKind::Bridge))),
    );
    let mac = message.attributes.iter().find_map(|a| match a {
        LinkAttribute::Address(bytes) => <[u8; 6]>::try_from(bytes.as_slice()).ok(),
        _ => None,
    });
    let mac = mac.filter(|_| message.header.flags.contains(LinkFlags::LowerUp));
    Some(Link { index: message.header.index, name: name?, header, is_port, is_bridge, is_loopback, mac })
}

/// The local address in a message.
pub(crate) fn own_address(message: &AddressMessage) -> Option<IpAddr> {
    // On point-to-point interfaces `Address` is the peer's and `Local` is this host's.
    let find = |wanted: fn(&AddressAttribute) -> Option<IpAddr>| message.attributes.iter().find_map(wanted);
    let local = find(|a| if let AddressAttribute::Local(ip) = a { Some(*ip) } else { None });
    local.or_else(|| find(|a| if let AddressAttribute::Address(ip) = a { Some(*ip) } else { None }))
}

fn address(message: &AddressMessage) -> Option<Address> {
    let ip = own_address(message)?;
    let flags = message.header.flags;
    // Duplicate address detection has not succeeded.
    if flags.intersects(AddressHeaderFlags::Tentative | AddressHeaderFlags::Dadfailed) {
        return None;
    }
    let is_secondary = flags.intersects(AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated);
    Some(Address { link: message.header.index, ip, prefix: message.header.prefix_len, is_secondary })
}

/// The default routes in a message, one for each next hop. A default route in the main table covers all addresses; VPNs often
/// add two routes that cover half of them each.
fn default_routes(message: &RouteMessage) -> Vec<DefaultRoute> {
    let header = &message.header;
    let is_default = header.destination_prefix_length == 0
        && header.table == RouteHeader::RT_TABLE_MAIN
        && header.kind == RouteType::Unicast;
    if !is_default {
        return Vec::new();
    }
    let (mut links, mut metric, mut source) = (Vec::new(), 0, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => links.push(*index),
            RouteAttribute::MultiPath(hops) => links.extend(hops.iter().map(|hop| hop.interface_index)),
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => source = Some(IpAddr::V4(*ip)),
            RouteAttribute::PrefSource(RouteAddress::Inet6(ip)) => source = Some(IpAddr::V6(*ip)),
            _ => {}
        }
    }
    let v6 = header.address_family == AddressFamily::Inet6;
    links.into_iter().map(|link| DefaultRoute { link, v6, metric, source }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::parse_subnet;
    use crate::routes::isolated::{handle, interface, isolated, route};
    use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder, RouteNextHopBuilder};
    use std::net::Ipv4Addr;

    fn settings() -> Settings {
        Settings {
            other_pods: Vec::new(),
            only: None,
            node: "192.0.2.10".parse().unwrap(),
            pods: vec![parse_subnet("10.244.0.0/16").unwrap()].into(),
        }
    }

    /// Waits until the uplinks are as expected, reading them again at each notification.
    async fn until(monitor: &mut Monitor, known: &mut Uplinks, expected: impl Fn(&Uplinks) -> bool) {
        loop {
            *known = find(&settings(), known).await.unwrap();
            if expected(known) {
                return;
            }
            tokio::time::timeout(Duration::from_secs(20), monitor.changed(SETTLE, matters)).await.unwrap();
        }
    }

    async fn changes() {
        let mut monitor = Monitor::open(&GROUPS);
        let (handle, mut known) = (handle(), Uplinks::default());
        until(&mut monitor, &mut known, |uplinks| *uplinks == Uplinks::default()).await;
        for made_anew in [false, true] {
            handle.link().add(LinkVeth::new("up", "peer").build()).execute().await.unwrap();
            let index = |name: &str| nix::net::if_::if_nametoindex(name).unwrap();
            let up = index("up");
            for link in [up, index("peer")] {
                handle.link().set(LinkUnspec::new_with_index(link).up().build()).execute().await.unwrap();
            }
            handle.address().add(up, [192, 0, 2, 10].into(), 24).execute().await.unwrap();
            until(&mut monitor, &mut known, |uplinks| uplinks.all.iter().any(|u| u.ifindex == up)).await;
            assert_eq!((known.all.len(), &known.main), (1, &None), "{made_anew}");
            let route =
                RouteMessageBuilder::<Ipv4Addr>::new().gateway([192, 0, 2, 1].into()).output_interface(up);
            handle.route().add(route.build()).execute().await.unwrap();
            until(&mut monitor, &mut known, |uplinks| uplinks.main_name().as_deref() == Some("up")).await;
            handle.link().del(up).execute().await.unwrap();
            until(&mut monitor, &mut known, |uplinks| uplinks.all.is_empty() && uplinks.main.is_none()).await;
        }
    }

    #[test]
    fn follows_interfaces_addresses_and_routes() {
        isolated(changes);
    }

    /// A notification has the sequence number of the request that caused it, and all sockets count from one.
    #[test]
    fn changes_by_others_are_not_taken_for_replies() {
        isolated(async || {
            interface("up", "192.0.2.10/24").await;
            route("0.0.0.0/0", "192.0.2.1").await;
            let (settings, former) = (settings(), Uplinks::default());
            for round in 0..20 {
                let change = async {
                    let handle = handle();
                    for number in 0..8 {
                        let route = RouteMessageBuilder::<Ipv4Addr>::new().gateway([192, 0, 2, 1].into());
                        let route = route.destination_prefix([10, round, number, 0].into(), 24);
                        handle.route().add(route.build()).execute().await.unwrap();
                    }
                };
                let ((), found) = tokio::join!(change, find(&settings, &former));
                assert_eq!(found.unwrap().main_name().as_deref(), Some("up"), "round {round}");
            }
        });
    }

    fn default_route(link: u32) -> DefaultRoute {
        DefaultRoute { link, v6: false, metric: 50, source: None }
    }

    #[test]
    fn default_routes_cover_all_addresses() {
        let route = |prefix, table, kind| {
            let mut message = RouteMessage::default();
            message.header.address_family = AddressFamily::Inet;
            (message.header.destination_prefix_length, message.header.table) = (prefix, table);
            message.header.kind = kind;
            message.attributes = vec![RouteAttribute::Oif(7), RouteAttribute::Priority(50)];
            default_routes(&message)
        };
        let main = RouteHeader::RT_TABLE_MAIN;
        assert_eq!(route(0, main, RouteType::Unicast), [default_route(7)]);
        assert_eq!(route(1, main, RouteType::Unicast), [], "OpenVPN's 0.0.0.0/1");
        assert_eq!(route(0, 52, RouteType::Unicast), []);
        assert_eq!(route(0, main, RouteType::Unreachable), []);
    }

    #[test]
    fn each_next_hop_of_a_default_route_counts() {
        let hop = |link| RouteNextHopBuilder::new_ipv4().interface(link).build();
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        (message.header.table, message.header.kind) = (RouteHeader::RT_TABLE_MAIN, RouteType::Unicast);
        message.attributes =
            vec![RouteAttribute::Priority(50), RouteAttribute::MultiPath(vec![hop(7), hop(8)])];
        assert_eq!(default_routes(&message), [default_route(7), default_route(8)]);
    }
}
