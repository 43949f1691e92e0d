//! Uplinks: the interfaces for traffic that leaves the cluster.
//!
//! [`choose`] selects them, and the SNAT address of each, from links, addresses and default routes; [`follow`]
//! does so whenever these change.

mod netlink;

pub(crate) use netlink::{find, follow, own_address};

use crate::addresses::NodeIps;
use crate::addresses::subnet;
use skep_base::cidr::IpNet;
use skep_client::PodCidrs;
use skep_dataplane::Uplink;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Link-layer header of an interface's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Header {
    Ethernet,
    /// No header, as on WireGuard, tun and PPP.
    None,
    /// A header that the eBPF programs do not support.
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Link {
    index: u32,
    name: String,
    header: Header,
    /// Whether it is a port of a bridge or bond, which then has the addresses.
    is_port: bool,
    is_bridge: bool,
    is_loopback: bool,
    /// Its MAC address, if it has one and carrier.
    mac: Option<[u8; 6]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Address {
    link: u32,
    ip: IpAddr,
    /// Length of its network's prefix.
    prefix: u8,
    /// Whether it should not be used for new connections: a secondary or deprecated address.
    is_secondary: bool,
}

/// A default route of the main table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DefaultRoute {
    link: u32,
    v6: bool,
    metric: u32,
    /// Preferred source address of the route.
    source: Option<IpAddr>,
}

/// Links, addresses and default routes of a network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Network {
    links: Vec<Link>,
    addresses: Vec<Address>,
    defaults: Vec<DefaultRoute>,
}

/// Settings that uplinks depend on.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// `--uplink`: the only uplink.
    pub(crate) only: Option<String>,
    /// The node's own addresses.
    pub(crate) node: NodeIps,
    /// Pod CIDRs of the cluster.
    pub(crate) pods: PodCidrs,
    /// The pod CIDRs of another CNI plugin; empty without one.
    pub(crate) other_pods: Vec<IpNet>,
}

/// An uplink on which the node can answer ARP and Neighbor Discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) name: String,
    pub(crate) link: skep_announce::Link,
    /// The networks of its addresses.
    pub(crate) networks: Vec<IpNet>,
}

/// The uplinks of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Uplinks {
    /// The interfaces that need eBPF programs.
    pub(crate) all: Vec<Uplink>,
    /// Their names.
    pub(crate) names: Vec<String>,
    /// Index and name of the interface in `--uplink`, or else of the default route's; `None` while there is
    /// none.
    pub(crate) main: Option<(u32, String)>,
    /// Names of the interfaces with an IPv6 default route, which routers may have advertised.
    pub(crate) v6_defaults: Vec<String>,
    /// Names of interfaces with an unsupported link type.
    pub(crate) unreadable: Vec<String>,
    /// Those with Ethernet and carrier.
    pub(crate) segments: Vec<Segment>,
}

impl Uplinks {
    /// The name of the main one.
    pub(crate) fn main_name(&self) -> Option<String> {
        self.main.as_ref().map(|(_, name)| name.clone())
    }

    /// Problems to report.
    fn problems(&self, settings: &Settings) -> Vec<String> {
        let nowhere = "pods cannot reach networks outside the cluster";
        let problem = match (&self.main, &settings.only) {
            (None, Some(only)) => Some(format!("interface {only} (--uplink) does not exist: {nowhere}")),
            (Some((_, name)), _) if self.unreadable.contains(name) => {
                Some(format!("interface {name} has a link type that is not supported: {nowhere}"))
            }
            (None, None) if self.all.is_empty() => {
                Some(format!("no interface has a routable address: {nowhere}"))
            }
            _ => None,
        };
        problem.into_iter().collect()
    }
}

impl From<&Uplinks> for skep_dataplane::Uplinks {
    fn from(uplinks: &Uplinks) -> Self {
        Self { all: uplinks.all.clone(), main: uplinks.main.as_ref().map(|(index, _)| *index) }
    }
}

/// Selects the uplinks: the interface in `--uplink`, or else all interfaces with a routable address or a
/// default route. Interfaces of pods have neither, whichever CNI plugin created them: their addresses are
/// link-local or pod IPs.
///
/// `former` are the current uplinks. One that loses its addresses stays an uplink: the addresses return with
/// the link, and without the programs the host would reject replies to pods in the meantime. The main uplink
/// stays until there is another one.
fn choose(network: &Network, settings: &Settings, former: &Uplinks) -> Uplinks {
    let named = |link: &Link| settings.only.as_ref().map_or(!link.is_loopback, |only| *only == link.name);
    let default = |v6| {
        let routes = network.defaults.iter().filter(|route| route.v6 == v6);
        routes.min_by_key(|route| route.metric).map(|route| route.link)
    };
    let stays = || former.main.as_ref().map(|(index, _)| *index);
    let main = default(false).or_else(|| default(true)).or_else(stays);
    let has_v6 = settings.pods.any(|range| range.addr().is_ipv6());
    let has_v6_default =
        |link: &&Link| network.defaults.iter().any(|route| route.v6 && route.link == link.index);
    let v6_defaults = network.links.iter().filter(has_v6_default).map(|link| link.name.clone()).collect();
    let mut uplinks = Uplinks { v6_defaults, ..Uplinks::default() };
    for link in network.links.iter().filter(|link| named(link) && !is_bridge_of_pods(network, settings, link))
    {
        let is_main = settings.only.is_some() || main == Some(link.index);
        let has_default = network.defaults.iter().any(|route| route.link == link.index);
        let known = former.all.iter().find(|uplink| uplink.ifindex == link.index && !link.is_port);
        let has_address = routable_addresses(network, settings, link.index).next().is_some();
        if !(settings.only.is_some() || has_address || has_default || known.is_some()) {
            continue;
        }
        if is_main {
            uplinks.main = Some((link.index, link.name.clone()));
        }
        if link.header == Header::Other {
            uplinks.unreadable.push(link.name.clone());
            continue;
        }
        uplinks.names.push(link.name.clone());
        if let Some(mac) = link.mac.filter(|_| link.header == Header::Ethernet) {
            let own = routable_addresses(network, settings, link.index);
            uplinks.segments.push(Segment {
                name: link.name.clone(),
                link: skep_announce::Link { ifindex: link.index, mac: mac.into() },
                networks: own.filter_map(|address| subnet(address.ip, address.prefix)).collect(),
            });
        }
        uplinks.all.push(match known.filter(|_| !has_address) {
            Some(known) => known.clone(),
            None => Uplink {
                ifindex: link.index,
                ethernet: link.header == Header::Ethernet,
                v4: source(network, settings, link.index, v4).or(Some(settings.node.v4)),
                v6: source(network, settings, link.index, v6).or(settings.node.v6).filter(|_| has_v6),
            },
        });
    }
    uplinks
}

/// Whether another CNI plugin connects the node's pods to this bridge. As an uplink, it would give their clients SNAT. With `br_netfilter`,
/// conntrack sees the replies before that is undone, and the plugin's masquerading then changes their ports.
fn is_bridge_of_pods(network: &Network, settings: &Settings, link: &Link) -> bool {
    let is_of_pods = |own: &Address| {
        own.link == link.index && settings.other_pods.iter().any(|range| range.contains(&own.ip))
    };
    let has_node_ip = network
        .addresses
        .iter()
        .any(|own| own.link == link.index && own.ip == IpAddr::from(settings.node.v4));
    // Beside a kubelet, the ranges may be unknown; the name is the default of the plugin `bridge`.
    let is_named = link.name == "cni0" && !settings.other_pods.is_empty();
    link.is_bridge && !has_node_ip && (is_named || network.addresses.iter().any(is_of_pods))
}

/// The routable addresses of an interface.
fn routable_addresses<'a>(
    network: &'a Network,
    settings: &'a Settings,
    link: u32,
) -> impl Iterator<Item = &'a Address> {
    network
        .addresses
        .iter()
        .filter(move |address| address.link == link && is_routable(address.ip, &settings.pods))
}

fn is_routable(ip: IpAddr, pods: &PodCidrs) -> bool {
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let alone = subnet(ip, if ip.is_ipv4() { 32 } else { 128 });
    let of_pods = alone.is_some_and(|ip| pods.any(|range| range.contains(&ip)));
    !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || link_local || of_pods)
}

fn v4(ip: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(ip) = ip { Some(ip) } else { None }
}

fn v6(ip: IpAddr) -> Option<Ipv6Addr> {
    if let IpAddr::V6(ip) = ip { Some(ip) } else { None }
}

/// The SNAT address of a family for pod traffic that leaves by an interface: the node's own address if the
/// interface has it, else the source address of the default route, else the interface's first address.
fn source<T>(
    network: &Network,
    settings: &Settings,
    link: u32,
    family: fn(IpAddr) -> Option<T>,
) -> Option<T> {
    let mut own: Vec<&Address> =
        routable_addresses(network, settings, link).filter(|address| family(address.ip).is_some()).collect();
    own.sort_by_key(|address| address.is_secondary);
    let node = [Some(settings.node.v4.into()), settings.node.v6.map(IpAddr::from)];
    let known = own.iter().map(|address| address.ip).find(|ip| node.contains(&Some(*ip)));
    let routes = network.defaults.iter().filter(|route| route.link == link);
    let hint = routes.filter_map(|route| route.source).find(|ip| family(*ip).is_some());
    known.or(hint).or_else(|| own.first().map(|address| address.ip)).and_then(family)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::parse_subnet;

    fn link(index: u32, name: &str) -> Link {
        Link {
            index,
            name: name.into(),
            header: Header::Ethernet,
            is_port: false,
            is_bridge: false,
            is_loopback: name == "lo",
            mac: None,
        }
    }

    fn address(link: u32, ip: &str) -> Address {
        Address { link, ip: ip.parse().unwrap(), prefix: 24, is_secondary: false }
    }

    fn default(link: u32, metric: u32) -> DefaultRoute {
        DefaultRoute { link, v6: false, metric, source: None }
    }

    fn settings(only: Option<&str>) -> Settings {
        let pods =
            ["10.244.0.0/16", "fd00:10:244::/56"].map(|net| parse_subnet(net).unwrap()).to_vec().into();
        Settings {
            only: only.map(Into::into),
            node: "10.0.0.1,fd00::1".parse().unwrap(),
            pods,
            other_pods: Vec::new(),
        }
    }

    /// Index and addresses of each uplink, as text.
    fn chosen(uplinks: &Uplinks) -> Vec<(u32, String, String)> {
        let shown = |ip: Option<IpAddr>| ip.map(|ip| ip.to_string()).unwrap_or_default();
        let all = uplinks.all.iter();
        all.map(|u| (u.ifindex, shown(u.v4.map(Into::into)), shown(u.v6.map(Into::into)))).collect()
    }

    fn of(index: u32, v4: &str, v6: &str) -> (u32, String, String) {
        (index, v4.into(), v6.into())
    }

    /// A host with a public and a private interface, a VPN, foreign containers, a bridge with a port, and pods.
    fn machine() -> Network {
        let mut links: Vec<Link> =
            ["public", "private", "wg0", "docker0", "br0", "port", "skep1", "skep-vxlan"]
                .iter()
                .zip(2..)
                .map(|(name, index)| link(index, name))
                .collect();
        links[2].header = Header::None;
        links[5].is_port = true;
        let addresses = [
            (2, "198.51.100.7"),
            (2, "2001:db8::7"),
            (3, "10.0.0.9"),
            (3, "10.0.0.1"),
            (4, "100.64.0.7"),
            (5, "172.17.0.1"),
            (6, "192.168.7.1"),
            (8, "169.254.1.1"),
            (8, "fe80::1"),
            (9, "10.244.3.1"),
        ];
        let addresses = addresses.iter().map(|(link, ip)| address(*link, ip)).collect();
        Network { links, addresses, defaults: vec![default(2, 100)] }
    }

    #[test]
    fn each_uplink_has_its_own_snat_address() {
        let found = choose(&machine(), &settings(None), &Uplinks::default());
        let expected = [
            of(2, "198.51.100.7", "2001:db8::7"),
            of(3, "10.0.0.1", "fd00::1"),
            of(4, "100.64.0.7", "fd00::1"),
            of(5, "172.17.0.1", "fd00::1"),
            of(6, "192.168.7.1", "fd00::1"),
        ];
        assert_eq!(chosen(&found), expected, "neither bridge ports nor pod interfaces");
        assert_eq!(found.main, Some((2, "public".into())));
        assert_eq!(found.all.iter().filter(|u| !u.ethernet).map(|u| u.ifindex).collect::<Vec<_>>(), [4]);
    }

    #[test]
    fn the_bridge_of_another_plugin_is_no_uplink_but_its_tunnel_is() {
        let bridge = |index, name| Link { is_bridge: true, ..link(index, name) };
        let links = vec![
            bridge(2, "br0"),
            bridge(3, "cni0"),
            bridge(4, "pods"),
            link(5, "flannel.1"),
            bridge(6, "docker0"),
        ];
        let ips = ["10.0.0.1", "10.42.0.1", "10.0.1.1", "10.0.1.0", "172.17.0.1"];
        let addresses = ips.iter().zip(2..).map(|(ip, index)| address(index, ip)).collect();
        let network = Network { links, addresses, defaults: Vec::new() };
        let former = choose(&network, &settings(None), &Uplinks::default());
        assert_eq!(former.names.len(), 5);
        let settings = Settings { other_pods: vec![parse_subnet("10.0.0.0/16").unwrap()], ..settings(None) };
        assert_eq!(choose(&network, &settings, &former).names, ["br0", "flannel.1", "docker0"]);
    }

    #[test]
    fn named_uplink_is_the_only_one() {
        let found = choose(&machine(), &settings(Some("private")), &Uplinks::default());
        assert_eq!(
            (chosen(&found), found.main_name()),
            (vec![of(3, "10.0.0.1", "fd00::1")], Some("private".into()))
        );
        assert_eq!(choose(&machine(), &settings(Some("gone")), &Uplinks::default()), Uplinks::default());
    }

    #[test]
    fn loopback_is_an_uplink_only_if_named() {
        let mut network = machine();
        network.links.push(link(1, "lo"));
        network.addresses.push(address(1, "203.0.113.9"));
        let found = choose(&network, &settings(Some("lo")), &Uplinks::default());
        assert_eq!((found.all.len(), found.main_name()), (1, Some("lo".into())));
        let found = choose(&network, &settings(None), &Uplinks::default());
        assert!(found.all.iter().all(|uplink| uplink.ifindex != 1), "{found:?}");
    }

    #[test]
    fn snat_address_is_that_of_the_host() {
        let mut network = machine();
        // The host has a public address that is assigned to no external interface.
        network.defaults[0].source = Some("203.0.113.1".parse().unwrap());
        assert_eq!(
            chosen(&choose(&network, &settings(None), &Uplinks::default()))[0],
            of(2, "203.0.113.1", "2001:db8::7")
        );
        network.addresses.insert(0, Address { is_secondary: true, ..address(2, "198.51.100.9") });
        network.defaults[0].source = None;
        assert_eq!(chosen(&choose(&network, &settings(None), &Uplinks::default()))[0].1, "198.51.100.7");
    }

    #[test]
    fn uplink_without_addresses_is_kept() {
        let mut network = machine();
        let before = choose(&network, &settings(None), &Uplinks::default());
        network.addresses.retain(|address| address.link != 2);
        network.defaults.clear();
        let after = choose(&network, &settings(None), &before);
        assert_eq!((after.all, after.main), (before.all.clone(), before.main.clone()));
        // It becomes a port of a bridge, or is replaced by a new interface.
        network.links[0].is_port = true;
        assert_eq!(choose(&network, &settings(None), &before).all, before.all[1..]);
        network.links[0] = link(40, "public");
        assert_eq!(choose(&network, &settings(None), &before).all, before.all[1..]);
    }

    #[test]
    fn unsupported_uplinks_are_reported() {
        let mut network = machine();
        network.links[1].header = Header::Other;
        let found = choose(&network, &settings(None), &Uplinks::default());
        assert_eq!((found.unreadable, found.all.len()), (vec!["private".to_owned()], 4));
    }

    #[test]
    fn interfaces_with_an_ipv6_default_route_are_named() {
        let mut network = machine();
        network.defaults.push(DefaultRoute { v6: true, ..default(3, 1024) });
        let found = choose(&network, &settings(None), &Uplinks::default());
        assert_eq!(
            (found.main_name(), found.v6_defaults),
            (Some("public".into()), vec!["private".to_owned()])
        );
    }

    #[test]
    fn default_route_with_the_lowest_metric_is_used() {
        let network = Network { defaults: vec![default(3, 200), default(2, 100)], ..machine() };
        assert_eq!(choose(&network, &settings(None), &Uplinks::default()).main_name(), Some("public".into()));
    }
}
