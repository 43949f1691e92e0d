//! The ID by which programs find sockets in the network namespace at the other end of a veth pair.

use std::io;

use crate::route_netlink;

/// Length of `struct ifinfomsg`.
const LINK: usize = 16;
/// The attribute with the ID.
const IFLA_LINK_NETNSID: u16 = 37;

/// The ID, which the kernel assigns when it is first asked; `None` if the interface is gone, or has no end in another namespace.
pub(crate) fn id(ifindex: u32) -> io::Result<Option<u32>> {
    let mut link = [0; LINK];
    link[4..8].copy_from_slice(&ifindex.to_ne_bytes());
    let (kind, body) = route_netlink::request(libc::RTM_GETLINK, 0, &link)?;
    Ok(read(&body).filter(|_| kind == libc::RTM_NEWLINK))
}

fn read(body: &[u8]) -> Option<u32> {
    let mut attributes = body.get(LINK..)?;
    loop {
        let ([a, b, c, d], value) = attributes.split_first_chunk::<4>()?;
        if u16::from_ne_bytes([*c, *d]) == IFLA_LINK_NETNSID {
            return i32::from_ne_bytes(*value.first_chunk()?).try_into().ok();
        }
        let length = usize::from(u16::from_ne_bytes([*a, *b])).max(4);
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}
