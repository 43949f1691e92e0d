//! The ID by which programs find sockets in the network namespace at the other end of a veth pair (`man 7 rtnetlink`).

use std::io;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

use crate::sock_diag::{HEADER, NLM_F_REQUEST, next_message};

/// Length of `struct ifinfomsg`.
const LINK: usize = 16;
/// The attribute with the ID.
const IFLA_LINK_NETNSID: u16 = 37;

/// The ID, which the kernel assigns when it is first asked; `None` if the interface is gone, or has no end in another namespace.
pub(crate) fn id(ifindex: u32) -> io::Result<Option<u32>> {
    let fd =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    let mut request = [0; HEADER + LINK];
    request[..4].copy_from_slice(&((HEADER + LINK) as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&libc::RTM_GETLINK.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    request[HEADER + 4..HEADER + 8].copy_from_slice(&ifindex.to_ne_bytes());
    send(fd.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut buffer = vec![0; 16 * 1024];
    // The kernel has answered when the request is sent.
    let length = recv(fd.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)?;
    Ok(read(buffer.get(..length).unwrap_or_default()))
}

fn read(mut answer: &[u8]) -> Option<u32> {
    let (_, body) = next_message(&mut answer).filter(|(kind, _)| *kind == libc::RTM_NEWLINK)?;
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
