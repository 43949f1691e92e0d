//! Who is at the other end of a TCP connection within this machine. The agent and the DNS server check each other with it: any user can
//! connect to a port of the loopback interface, or open one that is free.
//!
//! The kernel tells the owner of a socket by netlink (`linux/inet_diag.h`, `man 7 sock_diag`). That needs no capability, and takes the same
//! short time however many sockets there are.

use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SOCK_DIAG_BY_FAMILY, TCP_LISTEN};
use skep_netlink::protocols::NETLINK_SOCK_DIAG;
use skep_netlink::{Parseable as _, encode};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A TCP socket of this network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Socket {
    listens: bool,
    /// The user who has opened it; none if no process has it any more, or yet.
    owner: Option<u32>,
    /// Unique until reboot.
    cookie: [u8; 8],
}

impl Socket {
    /// The socket that gets the packets from `remote` to `local`: a connected one, or else one that listens.
    fn find(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Self>> {
        let answer =
            match skep_netlink::get(NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, &encode(&request(local, remote)))
            {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                answer => answer?,
            };
        let found = InetResponseHeader::parse(&answer[..]).map_err(io::Error::other)?;
        // A socket without a file may seem to be root's.
        let owner = (found.inode != 0).then_some(found.uid);
        Ok(Some(Socket { listens: found.state == TCP_LISTEN, owner, cookie: found.socket_id.cookie }))
    }

    /// The other end of a connection, if that is in this network namespace.
    fn other_end(local: SocketAddr, peer: SocketAddr) -> io::Result<Option<Self>> {
        Ok(Self::find(peer, local)?.filter(|socket| !socket.listens))
    }

    /// Whether root has opened it, or the user of this process.
    fn is_trusted(self) -> bool {
        self.owner.is_some_and(|owner| owner == 0 || owner == nix::unistd::geteuid().as_raw())
    }
}

fn request(local: SocketAddr, remote: SocketAddr) -> InetRequest {
    InetRequest {
        family: if local.ip().to_canonical().is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_port: local.port(),
            destination_port: remote.port(),
            source_address: local.ip().to_canonical(),
            destination_address: remote.ip().to_canonical(),
            // Any interface, and any cookie.
            interface_id: 0,
            cookie: [0xff; 8],
        },
    }
}

/// Whether the client of an accepted connection with these addresses is on this machine, and is root or the user of this process.
///
/// # Errors
/// When the kernel cannot be asked.
pub fn is_trusted_client(local: SocketAddr, peer: SocketAddr) -> io::Result<bool> {
    Ok(Socket::other_end(local, peer)?.is_some_and(Socket::is_trusted))
}

/// A port of this machine that root or the user of this process has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrustedServer {
    at: SocketAddr,
    listener: Socket,
}

impl TrustedServer {
    /// The server at an address. Call it before connecting, and [`Self::check`] afterwards.
    ///
    /// # Errors
    /// When there is none, or it is another user's.
    pub fn at(at: SocketAddr) -> io::Result<Self> {
        let nobody: IpAddr = match at.ip().to_canonical() {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        match Socket::find(at, SocketAddr::new(nobody, 0))? {
            Some(listener) if listener.is_trusted() => Ok(TrustedServer { at, listener }),
            Some(Socket { owner: Some(user), .. }) => {
                Err(io::Error::other(format!("the port was opened by the user {user}, not by root")))
            }
            _ => Err(io::Error::other("nothing listens there, or the kernel lacks the module tcp_diag")),
        }
    }

    /// Checks that a new connection from `local` has reached this server: the port had no other owner meanwhile, and the connection was not
    /// translated to another address.
    ///
    /// # Errors
    /// When that is not certain.
    pub fn check(self, local: SocketAddr) -> io::Result<()> {
        if Socket::other_end(local, self.at)?.is_none() || Self::at(self.at)? != self {
            return Err(io::Error::other("the connection may have reached another program"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::{Uid, fchown};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    /// A server that listens at one address, and the address under which it is reached.
    fn servers() -> impl Iterator<Item = (TcpListener, SocketAddr)> {
        let pairs = [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::ffff:127.0.0.1", "127.0.0.1")];
        pairs.into_iter().filter_map(|(bound, reached)| {
            // Not all machines have IPv6.
            let listener = TcpListener::bind((bound, 0));
            assert!(listener.is_ok() || bound.contains(':'));
            let port = listener.as_ref().ok()?.local_addr().unwrap().port();
            Some((listener.ok()?, SocketAddr::new(reached.parse().unwrap(), port)))
        })
    }

    fn trusts(accepted: &TcpStream, peer: SocketAddr) -> bool {
        is_trusted_client(accepted.local_addr().unwrap(), peer).unwrap()
    }

    #[test]
    fn only_open_connections_within_the_machine_are_trusted() {
        for (listener, at) in servers() {
            let server = TrustedServer::at(at).unwrap();
            let client = TcpStream::connect(at).unwrap();
            let (accepted, peer) = listener.accept().unwrap();
            let local = client.local_addr().unwrap();
            server.check(local).unwrap();
            assert!(trusts(&accepted, peer), "{at}");
            assert!(server.check(SocketAddr::new(local.ip(), 1)).is_err(), "it has reached something else");
            assert!(!trusts(&accepted, at), "a client elsewhere has the port of a server here");
            drop(client);
            assert!(!trusts(&accepted, peer), "{at}: a closed socket has no owner");
        }
    }

    #[test]
    fn a_port_that_was_opened_again_is_another_server() {
        for (listener, at) in servers() {
            let server = TrustedServer::at(at).unwrap();
            drop(listener);
            assert!(TrustedServer::at(at).is_err());
            let _second = TcpListener::bind(at).unwrap();
            let client = TcpStream::connect(at).unwrap();
            assert!(server.check(client.local_addr().unwrap()).is_err(), "{at}");
        }
    }

    #[test]
    fn sockets_of_other_users_are_not_trusted() {
        if skep_testing::skip::unless_root() {
            return;
        }
        let give_away = |socket: &dyn AsFd| fchown(socket.as_fd(), Some(Uid::from_raw(1234)), None).unwrap();
        for (listener, at) in servers() {
            let client = TcpStream::connect(at).unwrap();
            let (accepted, peer) = listener.accept().unwrap();
            give_away(&client);
            assert!(!trusts(&accepted, peer), "{at}");
            give_away(&listener);
            assert!(TrustedServer::at(at).unwrap_err().to_string().contains("user 1234"), "{at}");
        }
    }
}
