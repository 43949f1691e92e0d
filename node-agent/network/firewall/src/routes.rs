//! Where the host's routes lead the packets for pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use libc::{
    RT_TABLE_DEFAULT, RT_TABLE_LOCAL, RT_TABLE_MAIN, RTA_DST, RTA_OIF, RTA_TABLE, RTM_GETROUTE, RTM_GETRULE,
    RTN_UNICAST,
};
use nix::net::if_::if_indextoname;
use skep_netlink::protocols::NETLINK_ROUTE;

use skep_netlink::{IPV4, IPV6, bytes, dump, get, value};

/// Length of `struct rtmsg` and of `struct fib_rule_hdr`.
const HEADER_LEN: usize = 12;
/// `RTM_F_LOOKUP_TABLE`: the answer names the table of the route.
const LOOKUP_TABLE: u32 = 0x1000;
// Attributes of a routing rule, from `linux/fib_rules.h`.
const PRIORITY: u16 = 6;
const SUPPRESSED_PREFIX: u16 = 14;
const RULE_TABLE: u16 = 15;
/// How many routes of one pod CIDR are looked up.
const MAX_LOOKUPS: usize = 256;

/// The names of the interfaces with a route to any address of these networks. `None` if they are unknown, as for a route with several next hops.
#[must_use]
pub fn interfaces_to(networks: &[IpNet]) -> Option<BTreeSet<String>> {
    let select = |message: &[u8]| {
        let (to, interface) = parse(message)?;
        networks.iter().any(|network| network.contains(&to) || to.contains(network)).then_some(interface)
    };
    let routes = dump(NETLINK_ROUTE, RTM_GETROUTE, &[0; HEADER_LEN], select).ok()?;
    let indexes: BTreeSet<u32> = routes.into_iter().collect::<Option<_>>()?;
    // The interface of a pod may have been deleted since.
    Some(indexes.into_iter().filter_map(interface_name).collect())
}

/// One sentence for each pod CIDR whose packets a routing rule takes away from the main table, which has the routes to pods.
#[must_use]
pub fn explain_diversions(pods: &[IpNet]) -> Vec<String> {
    pods.iter().filter_map(|pods| explain_diversion(*pods)).collect()
}

fn explain_diversion(pods: IpNet) -> Option<String> {
    let (family, ip) = if pods.addr().is_ipv4() { (IPV4, "ip") } else { (IPV6, "ip -6") };
    let mut header = [0; HEADER_LEN];
    header[0] = family;
    let rule = |message: &[u8]| {
        let number = |kind| number(message.get(HEADER_LEN..)?, kind);
        Some((number(PRIORITY)?, number(RULE_TABLE)?, number(SUPPRESSED_PREFIX) == Some(0)))
    };
    let rules = dump(NETLINK_ROUTE, RTM_GETRULE, &header, rule).ok()?;
    let is_usual =
        |table: u32| [RT_TABLE_LOCAL, RT_TABLE_MAIN, RT_TABLE_DEFAULT].map(u32::from).contains(&table);
    rules.iter().find(|(_, table, _)| !is_usual(*table))?;
    let within = |message: &[u8]| parse(message).map(|(to, _)| to).filter(|to| pods.contains(to));
    let mut routes = dump(NETLINK_ROUTE, RTM_GETROUTE, &header, within).ok()?;
    // A machine that is no node yet. With a rule like that of wg-quick, its routes to pods will come first.
    if routes.is_empty() && !rules.iter().any(|(_, table, suppresses)| *suppresses && is_usual(*table)) {
        routes.push(pods);
    }
    let mut found = routes.iter().take(MAX_LOOKUPS).filter_map(|to| look_up(to.hosts().next()?));
    let (table, interface) = found.find(|(table, _)| !is_usual(*table))?;
    let (priority, ..) = rules.iter().find(|rule| rule.1 == table)?;
    Some(format!(
        "routing table {table} sends packets for pods in {pods} to {}, because its rule comes before the main table: run \
         `{ip} rule add to {pods} lookup main priority {}`, now and at each boot",
        interface.as_deref().unwrap_or("another interface"),
        priority.saturating_sub(1)
    ))
}

/// The table and the interface of the route that the kernel chooses for an address.
fn look_up(address: IpAddr) -> Option<(u32, Option<String>)> {
    let (family, octets) = match address {
        IpAddr::V4(address) => (IPV4, address.octets().to_vec()),
        IpAddr::V6(address) => (IPV6, address.octets().to_vec()),
    };
    let header = [family, 8 * octets.len() as u8, 0, 0, 0, 0, 0, 0];
    let attribute = [4 + octets.len() as u16, RTA_DST].map(u16::to_ne_bytes);
    let request = [&header[..], &LOOKUP_TABLE.to_ne_bytes(), attribute.as_flattened(), &octets].concat();
    let answer = get(NETLINK_ROUTE, RTM_GETROUTE, &request).ok()?;
    let attributes = answer.get(HEADER_LEN..)?;
    Some((number(attributes, RTA_TABLE)?, number(attributes, RTA_OIF).and_then(interface_name)))
}

fn number(attributes: &[u8], kind: u16) -> Option<u32> {
    bytes(value(attributes, kind)?, 0).map(u32::from_ne_bytes)
}

fn interface_name(index: u32) -> Option<String> {
    if_indextoname(index).ok()?.into_string().ok()
}

/// Destination and interface of a unicast route of the main table.
fn parse(message: &[u8]) -> Option<(IpNet, Option<u32>)> {
    let [family, prefix, _, _, RT_TABLE_MAIN, _, _, RTN_UNICAST] = bytes(message, 0)? else { return None };
    let attributes = message.get(HEADER_LEN..)?;
    let destination = value(attributes, RTA_DST).unwrap_or(&[0; 16]);
    let address = match family {
        IPV4 => IpAddr::from(bytes::<4>(destination, 0)?),
        IPV6 => IpAddr::from(bytes::<16>(destination, 0)?),
        _ => return None,
    };
    Some((IpNet::new(address, prefix).ok()?, number(attributes, RTA_OIF)))
}
