//! State of the socket hooks: the backends that a socket reaches through Services. It lasts as long as the socket.

use crate::Addr;
use crate::share::Owner;

/// Key of `SOCKETS`: one of the backends of a socket. Their indexes have no gaps, so that all are found when the socket is closed.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketKey {
    /// The socket's cookie (`bpf_get_socket_cookie`): unique until reboot.
    pub cookie: u64,
    /// Zero for TCP. For UDP, less than [`Self::PEERS`].
    pub index: u64,
}

impl SocketKey {
    /// The number of front ends that one UDP socket can use at the same time. A further one replaces another.
    pub const PEERS: u64 = 64;
}

/// The address that an application has used for a Service.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Frontend {
    /// The Service's address.
    pub addr: Addr,
    /// The Service's port, network byte order.
    pub port: u16,
    /// Bits of [`frontend_flags`].
    pub flags: u16,
    /// [`crate::Service::id`].
    pub service: u32,
}

/// Bits of [`Frontend::flags`].
pub mod frontend_flags {
    /// The packets of the socket are translated, so its own peer is the front end, not the backend.
    pub const BY_PACKET: u16 = 1;
    /// The protocol is UDP, not TCP.
    pub const UDP: u16 = 2;
    /// The socket has since used another address for the same backend, which answers show instead.
    pub const SUPERSEDED: u16 = 4;
    /// The agent has converted the entry from an older version, so the socket may be closed already.
    pub const CONVERTED: u16 = 8;
}

/// Value of `SOCKETS`: a backend of a socket, and the front end at which the socket reaches it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketPeer {
    /// The backend's address.
    pub addr: Addr,
    /// The backend's port, network byte order.
    pub port: u16,
    /// The pod or node that has the socket.
    pub owner: Owner,
    /// The backend's key in `BACKENDS`.
    pub backend: u32,
    /// What the application has asked for.
    pub frontend: Frontend,
}

impl SocketPeer {
    /// Whether the backend has this address and port.
    #[inline(always)]
    pub const fn is_at(&self, addr: &Addr, port: u16) -> bool {
        self.port == port && self.addr.is(addr)
    }
}
