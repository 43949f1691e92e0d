//! Packet sockets: one that only sends, and one that tells whether anything arrives.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike as _, bind, recvfrom, sendto, socket,
};

fn open() -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?)
}

/// An interface, and the ethertype that a socket receives there.
fn address(ifindex: u32, protocol: u16) -> io::Result<LinkAddr> {
    let raw = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_ifindex: ifindex as i32,
        sll_protocol: protocol.to_be(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the call copies the address, which has this length.
    #[allow(unsafe_code)]
    let address = unsafe { LinkAddr::from_raw((&raw const raw).cast(), Some(size_of_val(&raw) as u32)) };
    address.ok_or(io::ErrorKind::InvalidInput.into())
}

/// Sends Ethernet frames. It has no protocol, so the kernel passes no packet to it.
pub(crate) struct Socket(OwnedFd);

impl Socket {
    pub(crate) fn open() -> io::Result<Self> {
        open().map(Self)
    }

    /// Sends a frame out of an interface. A full queue is an error.
    pub(crate) fn send(&self, ifindex: u32, frame: &[u8]) -> io::Result<()> {
        // The kernel takes the protocol from the frame.
        sendto(self.0.as_raw_fd(), frame, &address(ifindex, 0)?, MsgFlags::empty())?;
        Ok(())
    }
}

/// Gets a copy of each frame of an interface, so it is open only until one arrives.
pub(crate) struct Tap(pub(crate) OwnedFd);

impl Tap {
    pub(crate) fn open(ifindex: u32) -> io::Result<Self> {
        let socket = open()?;
        bind(socket.as_raw_fd(), &address(ifindex, libc::ETH_P_ALL as u16)?)?;
        Ok(Self(socket))
    }

    /// Whether another host has sent ARP or IP since the last call.
    pub(crate) fn has_received(&self) -> bool {
        /// More than the socket's buffer holds.
        const MAX_FRAMES: usize = 1000;
        let frames = std::iter::repeat_with(|| {
            let mut header = [0; 14];
            let (_, from) = recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut header).ok()?;
            Some(from.is_some_and(|from| from.pkttype() != libc::PACKET_OUTGOING) && is_of_host(header))
        });
        frames.take(MAX_FRAMES).map_while(|frame| frame).filter(|is_of_host| *is_of_host).count() > 0
    }
}

/// Whether a frame with this header has crossed the switch. A blocked port still gets the switch's own protocols, also IGMP and MLD.
fn is_of_host(header: [u8; 14]) -> bool {
    let is_unicast = header[0] & 1 == 0;
    let is_solicitation = header.starts_with(&[0x33, 0x33, 0xff]);
    let is_sign = match header[12..] {
        [0x08, 0x06] => true,
        [0x08, 0x00] | [0x86, 0xdd] => is_unicast || is_solicitation,
        _ => false,
    };
    is_sign && header[..6] != header[6..12]
}

#[cfg(test)]
mod tests {
    #[test]
    fn frames_that_a_switch_sends_itself_do_not_end_a_gap() {
        for (to, ethertype, expected) in [
            ([0xff; 6], 0x0806_u16, true),
            ([2, 0, 0, 0, 0, 1], 0x0800, true),
            ([0x33, 0x33, 0xff, 0, 0, 1], 0x86dd, true),
            ([0x33, 0x33, 0, 0, 0, 0x16], 0x86dd, false),
            ([1, 0, 0x5e, 0, 0, 1], 0x0800, false),
            ([1, 0x80, 0xc2, 0, 0, 0x0e], 0x88cc, false),
        ] {
            let header = [&to[..], &[2, 0, 0, 0, 0, 2], &ethertype.to_be_bytes()].concat();
            assert_eq!(super::is_of_host(header.try_into().unwrap()), expected, "{to:02x?}");
        }
    }
}
