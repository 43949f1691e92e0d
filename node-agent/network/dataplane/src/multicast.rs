//! Membership of an interface in an IPv6 multicast group, as by `ip address add GROUP dev NAME autojoin`. Unlike that of a socket, it
//! outlasts the agent. Network cards and switches filter the frames of other groups.

use std::io;

use skep_abi::Addr;
use skep_netlink::protocols::NETLINK_ROUTE;

const IFA_FLAGS: u16 = 8;
/// `IFA_F_NODAD`, `IFA_F_NOPREFIXROUTE` and `IFA_F_MCAUTOJOIN`.
const FLAGS: u32 = 0x2 | 0x200 | 0x400;

/// Joins a group, unless the interface is a member.
pub(crate) fn join(ifindex: u32, group: Addr) -> io::Result<()> {
    match change(libc::RTM_NEWADDR, ifindex, group) {
        // The membership stays when the interface goes down and loses its addresses.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::EADDRINUSE)) => Ok(()),
        result => result,
    }
}

/// Leaves a group, if the interface still exists.
pub(crate) fn leave(ifindex: u32, group: Addr) {
    let _ = change(libc::RTM_DELADDR, ifindex, group);
}

fn change(kind: u16, ifindex: u32, group: Addr) -> io::Result<()> {
    let mut body = vec![libc::AF_INET6 as u8, Addr::BITS as u8, 0, 0];
    body.extend(ifindex.to_ne_bytes());
    body.extend([20, libc::IFA_LOCAL].map(u16::to_ne_bytes).as_flattened());
    body.extend(group.words.map(u32::to_ne_bytes).as_flattened());
    body.extend([8, IFA_FLAGS].map(u16::to_ne_bytes).as_flattened());
    body.extend(FLAGS.to_ne_bytes());
    skep_netlink::get(NETLINK_ROUTE, kind, &body).map(drop)
}
