//! Free ports of this network namespace.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener};

use socket2::{Domain, Socket, Type};

/// The ports of [`reserve`]. They are below the ephemeral ones, which the kernel may give to any client at any time, and below those of
/// the clusters of tests.
const RESERVABLE: Range<u16> = 11_000..12_000;

/// Whether no program uses this port, over TCP or UDP.
#[must_use]
pub fn is_free(port: u16) -> bool {
    let is_used = |ip: IpAddr, kind| {
        probe((ip, port).into(), kind).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    let all: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    !all.into_iter().any(|ip| is_used(ip, Type::STREAM) || is_used(ip, Type::DGRAM))
}

/// Binds an address without listening. If another thread starts a process meanwhile, that process has a copy of the socket until it
/// executes its program. With `SO_REUSEADDR` and without `listen`, the copy conflicts with no later probe and no TCP server.
fn probe(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// A free port that no other call returns, in any process, until this process ends.
///
/// # Panics
/// When there is none.
#[must_use]
pub fn reserve() -> u16 {
    let claim = |port: &u16| {
        let name = net::SocketAddr::from_abstract_name(format!("skep-test-port-{port}"));
        name.and_then(|name| UnixListener::bind_addr(&name)).map(std::mem::forget).is_ok()
    };
    let free = RESERVABLE.filter(claim).find(|port| is_free(*port));
    free.unwrap_or_else(|| panic!("all ports in {RESERVABLE:?} are in use"))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::process::Command;

    use super::*;

    #[test]
    fn ports_of_servers_are_not_free() {
        let [tcp, udp, unused] = [reserve(), reserve(), reserve()];
        let _tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, tcp)).unwrap();
        let _udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, udp)).unwrap();
        assert_eq!([tcp, udp, unused].map(is_free), [false, false, true]);
    }

    #[test]
    fn a_port_stays_free_while_another_thread_starts_processes() {
        let port = reserve();
        let starter = std::thread::spawn(|| {
            for _ in 0..200 {
                Command::new("true").status().unwrap();
            }
        });
        while !starter.is_finished() {
            assert!(is_free(port));
        }
        starter.join().unwrap();
    }
}
