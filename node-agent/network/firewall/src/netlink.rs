//! Blocking netlink requests, and their attributes.

use nix::libc::{EINVAL, EOPNOTSUPP, EPROTONOSUPPORT};
use rtnetlink::packet_core::{
    NLA_HEADER_SIZE, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer,
    NlasIterator,
};
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{Socket, SocketAddr};
use std::io;

/// The address family of IPv4, which netfilter numbers alike.
pub(super) const IPV4: u8 = 2;
/// That of IPv6.
pub(super) const IPV6: u8 = 10;

/// Length of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;

/// Requests a dump, and returns what `select` makes of the payloads of its messages. A kernel that was built without such objects has
/// none.
pub(super) fn dump<T>(
    protocol: isize,
    kind: u16,
    payload: &[u8],
    select: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut found = Vec::new();
    let result =
        exchange(protocol, &request(kind, NLM_F_DUMP, payload), &mut |payload| found.extend(select(payload)));
    match result.as_ref().err().and_then(io::Error::raw_os_error) {
        Some(EPROTONOSUPPORT | EOPNOTSUPP) => Ok(found),
        // Netfilter's answer for a subsystem that it lacks.
        Some(EINVAL) if protocol == NETLINK_NETFILTER => Ok(found),
        _ => result.map(|()| found),
    }
}

/// Requests one object, and returns the payload of the answer.
pub(super) fn get(protocol: isize, kind: u16, payload: &[u8]) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    exchange(protocol, &request(kind, NLM_F_ACK, payload), &mut |payload| answer = payload.to_vec())?;
    Ok(answer)
}

fn request(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let mut request = [&[0; HEADER_LEN], payload].concat();
    let mut message = NetlinkBuffer::new(&mut request);
    message.set_length((HEADER_LEN + payload.len()) as u32);
    message.set_message_type(kind);
    message.set_flags(NLM_F_REQUEST | flags);
    request
}

fn exchange(protocol: isize, request: &[u8], each: &mut dyn FnMut(&[u8])) -> io::Result<()> {
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(request, 0)?;
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while let Ok(message) = NetlinkBuffer::new_checked(rest) {
            if matches!(message.message_type(), NLMSG_DONE | NLMSG_ERROR) {
                return match bytes(message.payload(), 0).map_or(0, i32::from_ne_bytes) {
                    0 => Ok(()),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            each(message.payload());
            rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The value of an attribute.
pub(super) fn value(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let found = NlasIterator::new(attributes).flatten().find(|attribute| attribute.kind() == kind)?;
    let end = usize::from(found.length());
    found.into_inner().get(NLA_HEADER_SIZE..end)
}

/// The value of an attribute that is a string.
pub(super) fn text(attributes: &[u8], kind: u16) -> Option<String> {
    Some(String::from_utf8_lossy(value(attributes, kind)?).trim_end_matches('\0').to_owned())
}

/// The field at an offset.
pub(super) fn bytes<const N: usize>(payload: &[u8], at: usize) -> Option<[u8; N]> {
    payload.get(at..)?.first_chunk().copied()
}
