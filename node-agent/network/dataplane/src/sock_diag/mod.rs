//! Lists and aborts sockets by netlink (`sock_diag`, `linux/inet_diag.h`, `man 7 sock_diag`). Aborting needs
//! `CONFIG_INET_DIAG_DESTROY`; the socket's owner gets `ECONNABORTED`.

mod tcp;

use std::io;
use std::net::IpAddr;

use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, SOCK_DESTROY, SOCK_DIAG_BY_FAMILY};
use skep_abi::Addr;
use skep_netlink::protocols::NETLINK_SOCK_DIAG;
use skep_netlink::{NLM_F_ACK, NLM_F_DUMP, Netlink, Parseable as _, encode};

use crate::stale_peers::Peer;
pub(crate) use tcp::TcpSocket;

/// The states in which one side may still send. A connected UDP socket is "established".
const CONNECTED: StateFlags = StateFlags::ESTABLISHED
    .union(StateFlags::SYN_SENT)
    .union(StateFlags::FIN_WAIT1)
    .union(StateFlags::FIN_WAIT2)
    .union(StateFlags::CLOSE_WAIT);

/// Offset of the number of retransmissions or probes in an answer. The library leaves out that of probes.
const RETRIES: usize = 3;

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
    ends: Ends,
    interface: u32,
    /// Unique until reboot.
    cookie: u64,
    /// Whether the peer does not acknowledge data, in spite of retransmissions.
    pub(crate) unresponsive: bool,
    /// The inode of its descriptors.
    pub(crate) inode: u32,
}

impl SocketInfo {
    /// Reads `struct inet_diag_msg`.
    fn read(message: &[u8]) -> Option<(Self, InetResponseHeader)> {
        let header = InetResponseHeader::parse(message).ok()?;
        let id = &header.socket_id;
        let socket = Self {
            family: header.family,
            ends: Ends {
                local: id.source_address.into(),
                local_port: id.source_port.to_be(),
                remote: id.destination_address.into(),
                remote_port: id.destination_port.to_be(),
            },
            interface: id.interface_id,
            cookie: u64::from_ne_bytes(id.cookie),
            unresponsive: header.timer.is_some() && *message.get(RETRIES)? >= UNRESPONSIVE,
            inode: header.inode,
        };
        Some((socket, header))
    }

    /// What identifies it in requests.
    fn id(&self) -> SocketId {
        let address = |addr: Addr| match IpAddr::from(addr) {
            IpAddr::V4(mapped) if self.family == AF_INET6 => mapped.to_ipv6_mapped().into(),
            address => address,
        };
        SocketId {
            source_port: u16::from_be(self.ends.local_port),
            destination_port: u16::from_be(self.ends.remote_port),
            source_address: address(self.ends.local),
            destination_address: address(self.ends.remote),
            interface_id: self.interface,
            cookie: self.cookie.to_ne_bytes(),
        }
    }

    pub(crate) fn ends(&self) -> Ends {
        self.ends
    }

    /// The peer that it is connected to.
    pub(crate) fn peer(&self, protocol: u8) -> Peer {
        Peer { protocol, cookie: self.cookie, addr: self.ends.remote, port: self.ends.remote_port }
    }
}

/// A request about the sockets of a protocol in these states, over IPv4.
fn query(protocol: u8, states: StateFlags) -> InetRequest {
    let (extensions, socket_id) = (ExtensionFlags::empty(), SocketId::new_v4());
    InetRequest { family: AF_INET, protocol, extensions, states, socket_id }
}

/// A netlink socket for the network namespace in which it was opened.
pub(crate) struct SockDiag(Netlink);

impl SockDiag {
    /// Opens a socket for the network namespace of this thread.
    pub(crate) fn open() -> io::Result<Self> {
        Netlink::open(NETLINK_SOCK_DIAG).map(Self)
    }

    /// Calls a function with the message about each socket that a query finds, over IPv4 and IPv6.
    fn dump(&self, query: &InetRequest, each: &mut dyn FnMut(&[u8])) -> io::Result<()> {
        [AF_INET, AF_INET6].into_iter().try_for_each(|family| {
            let query = encode(&InetRequest { family, ..query.clone() });
            self.0.exchange(&skep_netlink::request(SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &query), each)
        })
    }

    fn list(&self, query: &InetRequest) -> io::Result<Vec<SocketInfo>> {
        let mut found = Vec::new();
        self.dump(query, &mut |message| found.extend(SocketInfo::read(message).map(|(socket, _)| socket)))?;
        Ok(found)
    }

    /// Sockets of a protocol, over IPv4 and IPv6, that are connected to a port (network byte order), or to any if it is
    /// zero.
    pub(crate) fn connected_to(&self, protocol: u8, port: u16) -> io::Result<Vec<SocketInfo>> {
        let mut query = query(protocol, CONNECTED);
        query.socket_id.destination_port = u16::from_be(port);
        self.list(&query)
    }

    /// The cookies of all open sockets of a protocol that have a port, except listeners. A closed TCP socket stays for a while, without an inode.
    pub(crate) fn cookies(&self, protocol: u8) -> io::Result<Vec<u64>> {
        let all = self.list(&query(protocol, !StateFlags::LISTEN))?;
        Ok(all.iter().filter(|socket| socket.inode != 0).map(|socket| socket.cookie).collect())
    }

    /// The ports of TCP listeners, in network byte order.
    pub(crate) fn listening_ports(&self) -> io::Result<Vec<u16>> {
        let listeners = self.list(&query(skep_abi::proto::TCP, StateFlags::LISTEN))?;
        Ok(listeners.iter().map(|socket| socket.ends.local_port).collect())
    }

    /// Aborts a socket; false if it does not exist any more.
    pub(crate) fn abort(&self, protocol: u8, socket: &SocketInfo) -> io::Result<bool> {
        self.destroy(&InetRequest {
            family: socket.family,
            socket_id: socket.id(),
            ..query(protocol, CONNECTED)
        })
    }

    fn destroy(&self, socket: &InetRequest) -> io::Result<bool> {
        match self.0.exchange(&skep_netlink::request(SOCK_DESTROY, NLM_F_ACK, &encode(socket)), &mut |_| {}) {
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Whether this kernel supports aborting sockets of a protocol: tries it with one that cannot exist.
    pub(crate) fn can_abort(&self, protocol: u8) -> io::Result<bool> {
        // If the protocol's module is missing, the attempt fails as for a missing socket, but so does a list.
        match self.connected_to(protocol, 1).and_then(|_| self.destroy(&query(protocol, CONNECTED))) {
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

    fn socket(family: u8, dst: [u8; 16]) -> Vec<u8> {
        let mut body = vec![family, 1, 0, 0];
        body.extend_from_slice(&[0x9c, 0x40, 0, 53]);
        body.extend_from_slice(&[9; 16]);
        body.extend_from_slice(&dst);
        body.extend_from_slice(&3_u32.to_ne_bytes());
        body.extend_from_slice(&5_u32.to_ne_bytes());
        body.extend_from_slice(&6_u32.to_ne_bytes());
        body.extend_from_slice(&[0; 20]);
        body
    }

    #[test]
    fn socket_lists_are_parsed() {
        let mut four = [0; 16];
        four[..4].copy_from_slice(&[10, 244, 0, 5]);
        let mapped = Ipv4Addr::new(10, 244, 0, 5).to_ipv6_mapped().octets();
        let messages = [socket(AF_INET, four), socket(AF_INET6, mapped)];
        let [a, b] = messages.each_ref().map(|message| SocketInfo::read(message).unwrap().0);
        let peer = a.peer(proto::UDP);
        assert_eq!((peer.cookie, peer.port), (6 << 32 | 5, 53_u16.to_be()));
        assert_eq!(peer.addr, Addr::from(Ipv4Addr::new(10, 244, 0, 5)));
        assert_eq!(b.peer(proto::UDP), peer, "also over the other IP version");
        assert_eq!(encode(&b.id()), messages[1][4..52], "a request names the socket as the kernel does");
        assert_eq!(SocketInfo::read(&messages[0][..40]), None);
    }

    #[test]
    fn retransmissions_mark_a_peer_as_unresponsive() {
        for (timer, retransmissions, unresponsive) in
            [(0, 0, false), (1, 0, false), (1, 2, false), (1, 3, true), (4, 5, true)]
        {
            let mut bytes = socket(AF_INET, [0; 16]);
            (bytes[2], bytes[3]) = (timer, retransmissions);
            assert_eq!(SocketInfo::read(&bytes).unwrap().0.unresponsive, unresponsive, "{bytes:?}");
        }
    }

    #[test]
    fn sockets_of_a_protocol_without_a_module_cannot_be_aborted() {
        // For experiments (RFC 3692). The kernel answers as for UDP without `udp_diag`.
        assert!(!SockDiag::open().unwrap().can_abort(253).unwrap());
    }
}
