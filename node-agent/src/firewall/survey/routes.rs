//! The interfaces to which the host's routes lead.

use super::netlink::{bytes, dump, value};
use super::{IPV4, IPV6};
use nix::libc::{RT_TABLE_MAIN, RTA_DST, RTA_OIF, RTM_GETROUTE, RTN_UNICAST};
use nix::net::if_::if_indextoname;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use skep_base::cidr::{IpNet, overlap};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Length of `struct rtmsg`.
const HEADER_LEN: usize = 12;

/// The names of the interfaces with a route to any address of these networks. `None` if they are unknown, as for a route with several next hops.
pub(super) fn interfaces_to(networks: &[IpNet]) -> Option<BTreeSet<String>> {
    let select = |message: &[u8]| {
        let (destination, interface) = parse(message)?;
        networks.iter().any(|network| overlap(network, &destination)).then_some(interface)
    };
    let routes = dump(NETLINK_ROUTE, RTM_GETROUTE, &[0; HEADER_LEN], select).ok()?;
    let indexes: BTreeSet<u32> = routes.into_iter().collect::<Option<_>>()?;
    // The interface of a pod may have been deleted since.
    Some(indexes.into_iter().filter_map(|index| if_indextoname(index).ok()?.into_string().ok()).collect())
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
    let interface = value(attributes, RTA_OIF).and_then(|index| bytes(index, 0)).map(u32::from_ne_bytes);
    Some((IpNet::new(address, prefix).ok()?, interface))
}
