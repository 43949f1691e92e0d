//! Lists and aborts sockets by netlink (`sock_diag`, `linux/inet_diag.h`, `man 7 sock_diag`). Aborting needs
//! `CONFIG_INET_DIAG_DESTROY`; the socket's owner gets `ECONNABORTED`.

mod tcp;

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
};
use nix::sys::time::TimeVal;
use skep_abi::Addr;

use crate::stale_peers::Peer;
pub(crate) use tcp::TcpSocket;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
pub(crate) const NLM_F_REQUEST: u16 = 1;
pub(crate) const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;

/// `struct nlmsghdr`.
pub(crate) const HEADER: usize = 16;
/// `struct inet_diag_sockid`: ports, addresses, interface, cookie.
const ID: usize = 48;
/// Offset of the ID in a request (after family, protocol, extensions and states) and in an answer (after family, state,
/// timer and retransmissions).
const ID_IN_REQUEST: usize = 8;
const ID_IN_ANSWER: usize = 4;
/// Offset of the requested states in a request.
const STATES: usize = HEADER + 4;
/// Offset of the inode in an answer: the fifth word after the ID.
const INODE: usize = ID_IN_ANSWER + ID + 16;

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Socket states (`net/tcp_states.h`) in which one side may still send: established, SYN sent, FIN-WAIT-1, FIN-WAIT-2,
/// CLOSE-WAIT. A connected UDP socket is "established".
const CONNECTED: u32 = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5 | 1 << 8;

/// The state of listeners, likewise.
const LISTENING: u32 = 1 << 10;

/// Retransmissions after which a peer is unresponsive: a packet or two are lost in any network. The kernel doubles the
/// interval each time, starting at 200 ms.
const UNRESPONSIVE: u8 = 3;

/// The two ends of a connection. Ports are in network byte order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Ends {
    pub(crate) local: Addr,
    pub(crate) local_port: u16,
    pub(crate) remote: Addr,
    pub(crate) remote_port: u16,
}

/// A socket as the kernel lists it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SocketInfo {
    family: u8,
    /// `struct inet_diag_sockid`, which identifies it in requests.
    id: [u8; ID],
    /// Whether the peer does not acknowledge data, in spite of retransmissions.
    pub(crate) unresponsive: bool,
    /// The inode of its descriptors.
    pub(crate) inode: u32,
}

impl SocketInfo {
    /// Reads `struct inet_diag_msg`.
    fn read(message: &[u8]) -> Option<Self> {
        let [family, _, timer, retransmissions] = *message.first_chunk::<4>()?;
        let id: [u8; ID] = message.get(ID_IN_ANSWER..ID_IN_ANSWER + ID)?.try_into().ok()?;
        let inode = u32::from_ne_bytes(*message.get(INODE..)?.first_chunk()?);
        Some(Self { family, id, inode, unresponsive: timer != 0 && retransmissions >= UNRESPONSIVE })
    }

    fn word(&self, at: usize) -> u32 {
        u32::from_ne_bytes([self.id[at], self.id[at + 1], self.id[at + 2], self.id[at + 3]])
    }

    /// The address at this offset.
    fn addr(&self, at: usize) -> Addr {
        match self.family {
            AF_INET => Addr::v4(self.word(at)),
            _ => Addr { words: [self.word(at), self.word(at + 4), self.word(at + 8), self.word(at + 12)] },
        }
    }

    /// Unique until reboot.
    fn cookie(&self) -> u64 {
        u64::from(self.word(40)) | u64::from(self.word(44)) << 32
    }

    pub(crate) fn ends(&self) -> Ends {
        let port = |at: usize| u16::from_ne_bytes([self.id[at], self.id[at + 1]]);
        Ends { local: self.addr(4), local_port: port(0), remote: self.addr(20), remote_port: port(2) }
    }

    /// The peer that it is connected to.
    pub(crate) fn peer(&self, protocol: u8) -> Peer {
        let Ends { remote: addr, remote_port: port, .. } = self.ends();
        Peer { protocol, cookie: self.cookie(), addr, port }
    }
}

fn request(kind: u16, flags: u16, family: u8, protocol: u8, id: &[u8; ID]) -> Vec<u8> {
    let length = HEADER + ID_IN_REQUEST + ID;
    let mut message = Vec::with_capacity(length);
    message.extend_from_slice(&(length as u32).to_ne_bytes());
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&(flags | NLM_F_REQUEST).to_ne_bytes());
    message.extend_from_slice(&[0; 8]); // sequence and port ID, not needed for one request at a time
    message.extend_from_slice(&[family, protocol, 0, 0]);
    message.extend_from_slice(&CONNECTED.to_ne_bytes());
    message.extend_from_slice(id);
    message
}

/// One message of an answer.
#[derive(Debug, PartialEq, Eq)]
enum Message {
    Socket(SocketInfo),
    /// The end: zero, or an error number.
    End(i32),
}

/// Takes the next message from a buffer: its type, and what follows the header. `None` at the end, and for a truncated one.
pub(crate) fn next_message<'a>(buffer: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let bytes = std::mem::take(buffer);
    let (header, _) = bytes.split_first_chunk::<HEADER>()?;
    let length = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
    let body = bytes.get(HEADER..length)?;
    *buffer = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((u16::from_ne_bytes([header[4], header[5]]), body))
}

/// The error number at the end of an answer; zero for none.
pub(crate) fn error_number(body: &[u8]) -> i32 {
    body.first_chunk().map_or(0, |error| i32::from_ne_bytes(*error)).saturating_neg()
}

/// Parses the messages in a buffer, except a truncated one.
fn messages(mut bytes: &[u8]) -> Vec<Message> {
    let mut out = Vec::new();
    while let Some((kind, body)) = next_message(&mut bytes) {
        match kind {
            SOCK_DIAG_BY_FAMILY => out.extend(SocketInfo::read(body).map(Message::Socket)),
            NLMSG_ERROR | NLMSG_DONE => out.push(Message::End(error_number(body))),
            _ => {}
        }
    }
    out
}

/// A netlink socket for the network namespace in which it was opened.
pub(crate) struct SockDiag(OwnedFd);

impl SockDiag {
    /// Opens a socket for the network namespace of this thread.
    pub(crate) fn open() -> io::Result<Self> {
        let fd = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkSockDiag,
        )?;
        // The kernel answers at once or not at all.
        setsockopt(&fd, ReceiveTimeout, &TimeVal::new(2, 0))?;
        Ok(Self(fd))
    }

    /// Sends a request and receives the complete answer.
    fn request(&self, request: &[u8]) -> io::Result<Vec<SocketInfo>> {
        send(self.0.as_raw_fd(), request, MsgFlags::empty())?;
        let mut found = Vec::new();
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let length = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for message in messages(buffer.get(..length).unwrap_or_default()) {
                match message {
                    Message::Socket(socket) => found.push(socket),
                    Message::End(0) => return Ok(found),
                    Message::End(error) => return Err(io::Error::from_raw_os_error(error)),
                }
            }
        }
    }

    /// Sockets of a protocol, over IPv4 and IPv6, that are connected to a port (network byte order), or to any if it is
    /// zero.
    pub(crate) fn connected_to(&self, protocol: u8, port: u16) -> io::Result<Vec<SocketInfo>> {
        let mut id = [0; ID];
        id[2..4].copy_from_slice(&port.to_ne_bytes());
        let mut found = self.request(&request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, AF_INET, protocol, &id))?;
        found.extend(self.request(&request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, AF_INET6, protocol, &id))?);
        Ok(found)
    }

    /// All sockets of a protocol in these states.
    fn in_states(&self, protocol: u8, states: u32) -> io::Result<Vec<SocketInfo>> {
        let mut found = Vec::new();
        for family in [AF_INET, AF_INET6] {
            let mut request = request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, family, protocol, &[0; ID]);
            request[STATES..STATES + 4].copy_from_slice(&states.to_ne_bytes());
            found.extend(self.request(&request)?);
        }
        Ok(found)
    }

    /// The cookies of all open sockets of a protocol that have a port, except listeners. A closed TCP socket stays for a while, without an inode.
    pub(crate) fn cookies(&self, protocol: u8) -> io::Result<Vec<u64>> {
        let all = self.in_states(protocol, 0xfff & !LISTENING)?;
        Ok(all.iter().filter(|socket| socket.inode != 0).map(SocketInfo::cookie).collect())
    }

    /// The ports of TCP listeners, in network byte order.
    pub(crate) fn listening_ports(&self) -> io::Result<Vec<u16>> {
        Ok(self
            .in_states(skep_abi::proto::TCP, LISTENING)?
            .iter()
            .map(|socket| socket.ends().local_port)
            .collect())
    }

    /// Aborts a socket; false if it does not exist any more.
    pub(crate) fn abort(&self, protocol: u8, socket: &SocketInfo) -> io::Result<bool> {
        match self.request(&request(SOCK_DESTROY, NLM_F_ACK, socket.family, protocol, &socket.id)) {
            Ok(_) => Ok(true),
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Whether this kernel supports aborting sockets of a protocol: tries it with one that cannot exist.
    pub(crate) fn can_abort(&self, protocol: u8) -> io::Result<bool> {
        let none = SocketInfo { family: AF_INET, id: [0; ID], unresponsive: false, inode: 0 };
        // If the protocol's module is missing, the attempt fails as for a missing socket, but so does a list.
        match self.connected_to(protocol, 1).and_then(|_| self.abort(protocol, &none)) {
            Ok(_) => Ok(true),
            Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::EOPNOTSUPP)) => Ok(false),
            Err(e) => Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_abi::proto;
    use std::net::Ipv4Addr;

    fn answer(kind: u16, body: &[u8]) -> Vec<u8> {
        let mut message = ((HEADER + body.len()) as u32).to_ne_bytes().to_vec();
        message.extend_from_slice(&kind.to_ne_bytes());
        message.extend_from_slice(&[0; 10]);
        message.extend_from_slice(body);
        message
    }

    fn socket(family: u8, dst: [u8; 16]) -> Vec<u8> {
        let mut body = vec![family, 1, 0, 0];
        body.extend_from_slice(&[0x9c, 0x40, 0, 53]);
        body.extend_from_slice(&[9; 16]);
        body.extend_from_slice(&dst);
        body.extend_from_slice(&3_u32.to_ne_bytes());
        body.extend_from_slice(&5_u32.to_ne_bytes());
        body.extend_from_slice(&6_u32.to_ne_bytes());
        body.extend_from_slice(&[0; 20]);
        answer(SOCK_DIAG_BY_FAMILY, &body)
    }

    #[test]
    fn socket_lists_are_parsed() {
        let mut four = [0; 16];
        four[..4].copy_from_slice(&[10, 244, 0, 5]);
        let mapped = Ipv4Addr::new(10, 244, 0, 5).to_ipv6_mapped().octets();
        let bytes = [socket(AF_INET, four), socket(AF_INET6, mapped), answer(NLMSG_DONE, &[0; 4])].concat();
        let read = messages(&bytes);
        let [Message::Socket(a), Message::Socket(b), Message::End(0)] = read[..] else { panic!("{read:?}") };
        let peer = a.peer(proto::UDP);
        assert_eq!((peer.cookie, peer.port), (6 << 32 | 5, 53_u16.to_be()));
        assert_eq!(peer.addr, Addr::from(Ipv4Addr::new(10, 244, 0, 5)));
        assert_eq!(b.peer(proto::UDP), peer, "also over the other IP version");
    }

    #[test]
    fn retransmissions_mark_a_peer_as_unresponsive() {
        for (timer, retransmissions, unresponsive) in
            [(0, 0, false), (1, 0, false), (1, 2, false), (1, 3, true), (4, 5, true)]
        {
            let mut bytes = socket(AF_INET, [0; 16]);
            (bytes[HEADER + 2], bytes[HEADER + 3]) = (timer, retransmissions);
            let read = messages(&bytes);
            assert!(
                matches!(read[..], [Message::Socket(found)] if found.unresponsive == unresponsive),
                "{read:?}"
            );
        }
    }

    #[test]
    fn errors_are_parsed_and_truncated_messages_ignored() {
        let bytes = answer(NLMSG_ERROR, &(-libc::EOPNOTSUPP).to_ne_bytes());
        assert_eq!(messages(&bytes), [Message::End(libc::EOPNOTSUPP)]);
        for cut in 0..bytes.len() {
            assert_eq!(messages(&bytes[..cut]), [], "{cut}");
        }
        let mut endless = bytes.clone();
        endless[..4].copy_from_slice(&0_u32.to_ne_bytes());
        assert_eq!(messages(&endless), [], "length shorter than the header");
        assert_eq!(messages(&socket(AF_INET, [0; 16])[..40]), []);
    }

    #[test]
    fn sockets_of_a_protocol_without_a_module_cannot_be_aborted() {
        // For experiments (RFC 3692). The kernel answers as for UDP without `udp_diag`.
        assert!(!SockDiag::open().unwrap().can_abort(253).unwrap());
    }

    #[test]
    fn requests_have_the_length_in_their_header() {
        let bytes = request(SOCK_DESTROY, NLM_F_ACK, AF_INET, proto::TCP, &[7; ID]);
        assert_eq!((bytes.len(), bytes[0]), (72, 72));
        assert_eq!((bytes[4], bytes[16], bytes[17], &bytes[24..]), (21, AF_INET, proto::TCP, &[7; ID][..]));
    }
}
