//! Blocking netlink requests, and their attributes (`man 7 netlink`).

pub use netlink_packet_core::{Emitable, NLM_F_ACK, NLM_F_DUMP, Parseable, ParseableParametrized};
pub use netlink_sys::protocols;

use netlink_packet_core::{
    NLA_HEADER_SIZE, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NlasIterator,
};
use netlink_sys::{Socket, SocketAddr};
use nix::libc::{EINVAL, EOPNOTSUPP, EPROTONOSUPPORT, MSG_TRUNC};
use nix::sys::socket::{setsockopt, sockopt::ReceiveTimeout};
use nix::sys::time::TimeVal;
use protocols::NETLINK_NETFILTER;
use std::io;

/// The address family of IPv4, which netfilter numbers alike.
pub const IPV4: u8 = 2;
/// That of IPv6.
pub const IPV6: u8 = 10;

/// Length of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
/// Size of the largest datagram. The kernel fills at most 32 KiB of it in a dump.
const DATAGRAM: usize = 128 << 10;

/// A socket for the network namespace in which it was opened.
pub struct Netlink(Socket);

impl Netlink {
    /// Opens a socket for the network namespace of this thread.
    pub fn open(protocol: isize) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // The kernel answers at once or not at all.
        setsockopt(&socket, ReceiveTimeout, &TimeVal::new(2, 0))?;
        Ok(Netlink(socket))
    }

    /// Sends a [`request`] with the flag [`NLM_F_ACK`] or [`NLM_F_DUMP`], and calls `each` with the payloads of the answer.
    pub fn exchange(&self, request: &[u8], each: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        self.0.send(request, 0)?;
        let mut buffer = Vec::with_capacity(DATAGRAM);
        loop {
            for message in self.receive(&mut buffer)? {
                let Some(payload) = message? else { return Ok(()) };
                each(payload);
            }
        }
    }

    /// Sends requests without flags in one system call, and calls `each` with the position of each and its answer. All answers must
    /// fit into the receive buffer of a socket.
    pub fn batch(
        &self,
        requests: &[Vec<u8>],
        each: &mut dyn FnMut(usize, io::Result<&[u8]>),
    ) -> io::Result<()> {
        self.0.send(&requests.concat(), 0)?;
        let mut buffer = Vec::with_capacity(DATAGRAM);
        for position in 0..requests.len() {
            let answer = self.receive(&mut buffer)?.next().and_then(Result::transpose);
            each(position, answer.ok_or(io::ErrorKind::InvalidData)?);
        }
        Ok(())
    }

    fn receive<'a>(
        &self,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<impl Iterator<Item = io::Result<Option<&'a [u8]>>> + use<'a>> {
        buffer.clear();
        if self.0.recv(buffer, MSG_TRUNC)? > buffer.len() {
            return Err(io::Error::other("the kernel's answer is too large"));
        }
        Ok(messages(buffer))
    }
}

/// The payloads of the whole messages in a datagram. The end of an answer is `None`, or the kernel's error.
fn messages(mut rest: &[u8]) -> impl Iterator<Item = io::Result<Option<&[u8]>>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new_checked(rest).ok()?;
        rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
        if !matches!(message.message_type(), NLMSG_DONE | NLMSG_ERROR) {
            return Some(Ok(Some(message.payload())));
        }
        Some(match bytes(message.payload(), 0).map_or(0, i32::from_ne_bytes) {
            0 => Ok(None),
            code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        })
    })
}

/// A message for the kernel.
pub fn request(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let mut request = [&[0; HEADER_LEN], payload].concat();
    let mut message = NetlinkBuffer::new(&mut request);
    message.set_length((HEADER_LEN + payload.len()) as u32);
    message.set_message_type(kind);
    message.set_flags(NLM_F_REQUEST | flags);
    request
}

/// The bytes of a payload.
pub fn encode(payload: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; payload.buffer_len()];
    payload.emit(&mut bytes);
    bytes
}

/// Requests a dump, and returns what `select` makes of the payloads of its messages. A kernel that was built without such objects has
/// none.
pub fn dump<T>(
    protocol: isize,
    kind: u16,
    payload: &[u8],
    select: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut found = Vec::new();
    let result = Netlink::open(protocol).and_then(|netlink| {
        netlink.exchange(&request(kind, NLM_F_DUMP, payload), &mut |payload| found.extend(select(payload)))
    });
    match result.as_ref().err().and_then(io::Error::raw_os_error) {
        Some(EPROTONOSUPPORT | EOPNOTSUPP) => Ok(found),
        // Netfilter's answer for a subsystem that it lacks.
        Some(EINVAL) if protocol == NETLINK_NETFILTER => Ok(found),
        _ => result.map(|()| found),
    }
}

/// Requests or changes one object, and returns the payload of the answer; empty if the kernel only confirms.
pub fn get(protocol: isize, kind: u16, payload: &[u8]) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    Netlink::open(protocol)?
        .exchange(&request(kind, NLM_F_ACK, payload), &mut |payload| answer = payload.to_vec())?;
    Ok(answer)
}

/// The value of an attribute.
pub fn value(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let found = NlasIterator::new(attributes).flatten().find(|attribute| attribute.kind() == kind)?;
    let end = usize::from(found.length());
    found.into_inner().get(NLA_HEADER_SIZE..end)
}

/// The value of an attribute that is a string.
pub fn text(attributes: &[u8], kind: u16) -> Option<String> {
    Some(String::from_utf8_lossy(value(attributes, kind)?).trim_end_matches('\0').to_owned())
}

/// The field at an offset.
pub fn bytes<const N: usize>(payload: &[u8], at: usize) -> Option<[u8; N]> {
    payload.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_parsed_and_truncated_messages_ignored() {
        let bytes = request(NLMSG_ERROR, 0, &(-EOPNOTSUPP).to_ne_bytes());
        let errors: Vec<_> = messages(&bytes).map(|message| message.unwrap_err().raw_os_error()).collect();
        assert_eq!(errors, [Some(EOPNOTSUPP)]);
        for cut in 0..bytes.len() {
            assert_eq!(messages(&bytes[..cut]).count(), 0, "{cut}");
        }
        let mut endless = bytes.clone();
        endless[..4].fill(0);
        assert_eq!(messages(&endless).count(), 0, "length shorter than the header");
    }

    #[test]
    fn requests_have_the_length_in_their_header() {
        let bytes = [request(21, NLM_F_ACK, b"abcd"), request(NLMSG_DONE, 0, &[0; 4])].concat();
        let payloads: Vec<_> = messages(&bytes).map(Result::unwrap).collect();
        assert_eq!(payloads, [Some(&b"abcd"[..]), None]);
    }
}
