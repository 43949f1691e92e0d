//! The ID by which programs find sockets in the network namespace at the other end of a veth pair.

use std::io;

use skep_netlink::protocols::NETLINK_ROUTE;
use skep_netlink::{bytes, value};

/// Length of `struct ifinfomsg`.
const LINK: usize = 16;
/// The attribute with the ID.
const IFLA_LINK_NETNSID: u16 = 37;

/// The ID, which the kernel assigns when it is first asked; `None` if the interface is gone, or has no end in another namespace.
pub(crate) fn id(ifindex: u32) -> io::Result<Option<u32>> {
    let mut link = [0; LINK];
    link[4..8].copy_from_slice(&ifindex.to_ne_bytes());
    let answer = match skep_netlink::get(NETLINK_ROUTE, libc::RTM_GETLINK, &link) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(None),
        answer => answer?,
    };
    let id = answer.get(LINK..).and_then(|attributes| bytes(value(attributes, IFLA_LINK_NETNSID)?, 0));
    Ok(id.and_then(|id| i32::from_ne_bytes(id).try_into().ok()))
}
