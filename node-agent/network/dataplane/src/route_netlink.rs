//! Single requests by rtnetlink (`man 7 rtnetlink`), without a runtime.

use std::io;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

use crate::sock_diag::{HEADER, NLM_F_REQUEST, next_message};

/// Sends a message; returns type and body of the first message of the answer.
pub(crate) fn request(kind: u16, flags: u16, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
    let fd =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    let length = ((HEADER + body.len()) as u32).to_ne_bytes();
    let message =
        [&length[..], &kind.to_ne_bytes(), &(flags | NLM_F_REQUEST).to_ne_bytes(), &[0; 8], body].concat();
    send(fd.as_raw_fd(), &message, MsgFlags::empty())?;
    let mut buffer = vec![0; 16 * 1024];
    // The kernel has answered when the request is sent.
    let length = recv(fd.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)?;
    let (kind, body) =
        next_message(&mut buffer.get(..length).unwrap_or_default()).ok_or(io::ErrorKind::InvalidData)?;
    Ok((kind, body.to_vec()))
}
