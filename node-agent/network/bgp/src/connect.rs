//! Opens the TCP connection to a peer, and finds out why that fails.
//!
//! A kernel drops segments with a wrong, missing or unexpected signature without a word, and only the router's counters show it. So after
//! a timeout, a ping tells a router that ignores the segments from one that is down, and an unsigned connection finds one without a password.

use crate::failure::Failure;
use crate::model::{MAX_PASSWORD, Peer};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, sockopt};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;

/// Longer than the 3 s after which the kernel reports a neighbour as unreachable.
const CONNECT_TIME: Duration = Duration::from_millis(3500);
/// How long the ping and the unsigned connection may take.
const TRIAL_TIME: Duration = Duration::from_millis(500);
/// Passes the check of routers with TTL security (RFC 5082), and reaches routers that are several hops away.
const TTL: i32 = 255;

pub(crate) async fn connect(peer: &Peer) -> Result<TcpStream, Failure> {
    let socket = open(peer)?;
    if let Some(password) = &peer.password {
        sign(&socket, peer.address.ip(), password)
            .map_err(|error| Failure::NoSignatures(error.to_string()))?;
    }
    match timeout(CONNECT_TIME, socket.connect(peer.address)).await {
        Ok(connected) => connected.map_err(not_connected),
        Err(_) => Err(explain_silence(peer).await),
    }
}

fn not_connected(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Failure::Refused,
        _ => Failure::Unreachable(error.to_string()),
    }
}

async fn explain_silence(peer: &Peer) -> Failure {
    let unsigned = async {
        peer.password.as_ref()?;
        timeout(TRIAL_TIME, open(peer).ok()?.connect(peer.address)).await.ok()
    };
    match tokio::join!(unsigned, timeout(TRIAL_TIME, ping(peer.address.ip()))) {
        (Some(Ok(_)), _) => Failure::UnexpectedPassword,
        // The reset for a closed port is unsigned, so the first connection has ignored it.
        (Some(Err(error)), _) => not_connected(error),
        (None, Ok(Ok(()))) if peer.password.is_some() => Failure::WrongPassword,
        (None, Ok(Ok(()))) => Failure::MissingPassword,
        (None, _) => Failure::Silent,
    }
}

fn open(peer: &Peer) -> Result<TcpSocket, Failure> {
    let socket = new_socket(peer.address).map_err(not_connected)?;
    if let Some(source) = peer.source {
        socket.bind((source, 0).into()).map_err(|_| Failure::ForeignSource(source))?;
    }
    Ok(socket)
}

fn new_socket(to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    match to {
        SocketAddr::V4(_) => socket::setsockopt(&socket, sockopt::Ipv4Ttl, &TTL)?,
        SocketAddr::V6(_) => socket::setsockopt(&socket, sockopt::Ipv6Ttl, &TTL)?,
    }
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// `struct tcp_md5sig` of `linux/tcp.h`.
#[repr(C, align(8))]
struct Md5Key {
    family: libc::sa_family_t,
    /// The rest of `struct sockaddr_storage`.
    address: [u8; 126],
    flags: u8,
    prefix_length: u8,
    length: u16,
    ifindex: i32,
    key: [u8; MAX_PASSWORD],
}

/// Makes the kernel sign and check the segments that the socket exchanges with `peer`.
#[allow(unsafe_code)]
fn sign(socket: &TcpSocket, peer: IpAddr, password: &[u8]) -> io::Result<()> {
    let (mut address, mut key) = ([0; 126], [0; MAX_PASSWORD]);
    // The port comes first, and in IPv6 the flow label.
    match peer {
        IpAddr::V4(peer) => address[2..6].copy_from_slice(&peer.octets()),
        IpAddr::V6(peer) => address[6..22].copy_from_slice(&peer.octets()),
    }
    key.get_mut(..password.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(password);
    let family = if peer.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as libc::sa_family_t;
    let value = Md5Key {
        family,
        address,
        flags: 0,
        prefix_length: 0,
        length: password.len() as u16,
        ifindex: 0,
        key,
    };
    let (pointer, size) = ((&raw const value).cast(), size_of::<Md5Key>() as libc::socklen_t);
    // SAFETY: the descriptor is open, and the kernel only reads `size` bytes of `value`.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_MD5SIG, pointer, size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends an echo request, and waits for a reply from that host.
async fn ping(host: IpAddr) -> io::Result<()> {
    // The kernel computes the checksum of ICMPv6.
    let (family, protocol, request, reply) = match host {
        IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp, [8, 0, 0xf7, 0xfe, 0, 1, 0, 0], 0),
        IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6, [128, 0, 0, 0, 0, 1, 0, 0], 129),
    };
    let raw =
        socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, protocol)?;
    let socket = UdpSocket::from_std(raw.into())?;
    socket.connect((host, 0)).await?;
    socket.send(&request).await?;
    loop {
        let mut packet = [0; 64];
        socket.recv(&mut packet).await?;
        // Only a socket for IPv4 gets the IP header.
        let header = if host.is_ipv4() { usize::from(packet[0] & 0xf) * 4 } else { 0 };
        if packet[header] == reply {
            return Ok(());
        }
    }
}
