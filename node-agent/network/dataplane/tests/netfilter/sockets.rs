//! Socket calls that the libraries lack, with IPv4-mapped addresses as IPv4.
#![allow(unsafe_code)] // socket options

use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use socket2::{SockAddr, Socket};

pub(super) fn set(socket: &Socket, level: i32, name: i32, value: i32) {
    // SAFETY: the call reads a value with its length.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), 4) };
    assert_eq!(result, 0, "option {level}/{name}: {}", io::Error::last_os_error());
}

fn tcp_option<const N: usize>(socket: &Socket, name: i32) -> [u32; N] {
    let (mut value, mut len) = ([0; N], 4 * N as libc::socklen_t);
    // SAFETY: the call writes at most as many bytes as it is given.
    let result = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_TCP, name, value.as_mut_ptr().cast(), &raw mut len)
    };
    assert_eq!(result, 0, "option {name}: {}", io::Error::last_os_error());
    value
}

/// Whether a TCP socket has received any segment (`tcpi_segs_in`).
pub(super) fn has_heard(socket: &Socket) -> bool {
    tcp_option::<36>(socket, libc::TCP_INFO)[35] != 0
}

/// The next sequence numbers that a TCP socket sends and expects.
pub(super) fn next_numbers(socket: &Socket) -> [u32; 2] {
    let [receive_queue, send_queue, off_without_probe] = [1, 2, -1];
    set(socket, libc::SOL_TCP, libc::TCP_REPAIR, 1);
    let numbers = [send_queue, receive_queue].map(|queue| {
        set(socket, libc::SOL_TCP, libc::TCP_REPAIR_QUEUE, queue);
        tcp_option::<1>(socket, libc::TCP_QUEUE_SEQ)[0]
    });
    set(socket, libc::SOL_TCP, libc::TCP_REPAIR, off_without_probe);
    // The end of a repair clears it.
    socket.set_reuse_address(true).unwrap();
    numbers
}

pub(super) fn disconnect(socket: &Socket) {
    let nowhere = libc::sockaddr { sa_family: libc::AF_UNSPEC as u16, sa_data: [0; 14] };
    // SAFETY: the call reads an address with its length.
    let result =
        unsafe { libc::connect(socket.as_raw_fd(), &raw const nowhere, size_of_val(&nowhere) as u32) };
    assert_eq!(result, 0, "{}", io::Error::last_os_error());
}

/// The next datagram with its source, or with `MSG_ERRQUEUE` the destination of the datagram that an error is about.
pub(super) fn receive(socket: &Socket, flags: i32) -> Option<(Vec<u8>, SocketAddr)> {
    let mut buffer = [MaybeUninit::new(0); 64];
    let (len, from) = socket.recv_from_with_flags(&mut buffer, flags).ok()?;
    // SAFETY: all bytes have a value from the start.
    Some((buffer[..len].iter().map(|byte| unsafe { byte.assume_init() }).collect(), plain(&from)))
}

pub(super) fn plain(address: &SockAddr) -> SocketAddr {
    let address = address.as_socket().unwrap();
    (address.ip().to_canonical(), address.port()).into()
}

/// An address for a socket, which may be an IPv6 socket that uses IPv4.
pub(super) fn for_socket(address: SocketAddr, is_mapped: bool) -> SockAddr {
    match address.ip() {
        IpAddr::V4(ip) if is_mapped => SocketAddr::from((ip.to_ipv6_mapped(), address.port())).into(),
        _ => address.into(),
    }
}
