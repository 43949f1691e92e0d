//! Copies the packets of a pod, by a packet socket in its network namespace. All paths to the pod end there, also those that bypass the
//! host's side of its veth pair.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use aya::maps::{HashMap, Map, MapData};
use nix::errno::Errno;
use nix::sys::socket::sockopt::{RcvBufForce, ReceiveTimestampns};
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, recvmsg,
    setsockopt, socket,
};
use nix::time::{ClockId, clock_gettime};
use skep_abi::capture::Capture;

use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open};
use crate::namespaces;
use crate::pins::{Pins, file};

/// Bytes of packets that may wait to be read. The kernel drops further copies, and counts them.
const BUFFER: usize = 8 << 20;

/// A capture, which ends when it is dropped. The file descriptor is readable when there is a packet.
pub struct Tap {
    socket: OwnedFd,
    /// The host's sides of the pod's interfaces.
    interfaces: Vec<u32>,
    captures: HashMap<MapData, u32, Raw<Capture>>,
    /// What the socket has reported so far: each reading resets its counts.
    missed: u64,
}

impl std::fmt::Debug for Tap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tap")
    }
}

/// What is known of a packet besides its bytes, which begin after the link layer's header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tapped {
    /// The time since 1970.
    pub at: Duration,
    /// Its length, which may exceed that of the buffer.
    pub len: usize,
    /// Its EtherType.
    pub protocol: u16,
    /// `PACKET_HOST`, `PACKET_OUTGOING` and so on.
    pub kind: u8,
    /// The `ARPHRD_` type of its interface.
    pub hardware: u16,
    /// The sender's MAC address.
    pub sender: Option<[u8; 6]>,
}

fn open_socket() -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Packet, SockType::Datagram, flags, SockProtocol::EthAll)?;
    setsockopt(&socket, RcvBufForce, &(BUFFER / 2))?;
    setsockopt(&socket, ReceiveTimestampns, &true)?;
    Ok(socket)
}

impl Tap {
    pub(crate) fn open(pins: &Pins, netns: &Path, interfaces: Vec<u32>, limit: Duration) -> Result<Self> {
        let namespace = File::open(netns).map_err(file("cannot open the network namespace", netns))?;
        let failure = |errno: Errno| file("cannot capture packets in", netns)(errno.into());
        let mut socket = None;
        namespaces::in_all(vec![(namespace, ())], netns, |()| {
            socket = Some(open_socket().map_err(failure)?);
            Ok(())
        })?;
        let socket = socket.ok_or_else(|| Error::Invalid("no packet socket was opened".to_owned()))?;
        let now = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(failure)?);
        let mut tap = Tap { socket, interfaces, captures: open!(pins, "CAPTURES", HashMap), missed: 0 };
        // An agent that was killed has left them.
        let expired =
            tap.captures.iter().flatten().filter(|(_, one)| Duration::from_nanos(one.0.until) <= now);
        for (ifindex, _) in Vec::from_iter(expired) {
            let _ = tap.captures.remove(&ifindex);
        }
        let capture = Capture { until: (now + limit).as_nanos() as u64, missed: 0 };
        for ifindex in &tap.interfaces {
            tap.captures.insert(ifindex, Raw(capture), 0).map_err(map_error("CAPTURES"))?;
        }
        Ok(tap)
    }

    /// Whether this is the host's side of one of the pod's interfaces.
    #[must_use]
    pub fn has_interface(&self, ifindex: u32) -> bool {
        self.interfaces.contains(&ifindex)
    }

    /// Copies the beginning of the next packet. A packet within the pod comes only once.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if there is none.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<Tapped> {
        let mut control = nix::cmsg_space!(libc::timespec);
        loop {
            let parts = &mut [IoSliceMut::new(buffer)];
            let message =
                recvmsg::<LinkAddr>(self.socket.as_raw_fd(), parts, Some(&mut control), MsgFlags::MSG_TRUNC)?;
            let link = message.address.ok_or(io::ErrorKind::InvalidData)?;
            let (kind, hardware) = (link.pkttype(), link.hatype());
            if (kind, hardware) == (libc::PACKET_OUTGOING, libc::ARPHRD_LOOPBACK) {
                continue;
            }
            let at = message.cmsgs()?.find_map(|control| match control {
                ControlMessageOwned::ScmTimestampns(time) => Some(Duration::from(time)),
                _ => None,
            });
            let (protocol, sender) = (u16::from_be(link.protocol()), link.addr());
            return Ok(Tapped {
                at: at.unwrap_or_default(),
                len: message.bytes,
                protocol,
                kind,
                hardware,
                sender,
            });
        }
    }

    /// The numbers of packets, and of dropped packets, whose copies were not read in time.
    ///
    /// # Errors
    /// When the kernel does not tell them.
    pub fn missed(&mut self) -> io::Result<[u64; 2]> {
        let mut counts = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let mut len = size_of_val(&counts) as libc::socklen_t;
        let (fd, out) = (self.socket.as_raw_fd(), (&raw mut counts).cast());
        // SAFETY: the kernel writes at most `len` bytes.
        #[allow(unsafe_code)]
        Errno::result(unsafe {
            libc::getsockopt(fd, libc::SOL_PACKET, libc::PACKET_STATISTICS, out, &raw mut len)
        })?;
        let captures = self.interfaces.iter().flat_map(|ifindex| self.captures.get(ifindex, 0));
        let dropped = captures.map(|capture| capture.0.missed).sum();
        self.missed += u64::from(counts.tp_drops);
        Ok([self.missed, dropped])
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        for ifindex in &self.interfaces {
            // Otherwise it expires.
            let _ = self.captures.remove(ifindex);
        }
    }
}
