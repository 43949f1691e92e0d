//! Asks the network who answers for an address, by ARP (RFC 826) or neighbour discovery (RFC 4861).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, bind, socket};

use crate::cluster::lan::UPLINK;
use crate::kernel;

/// A MAC address.
pub type Mac = [u8; 6];

/// How long replies are awaited.
const WINDOW: Duration = Duration::from_millis(20);
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
const ICMPV6: u8 = 58;

/// The MAC address of the interface of a node or host.
pub(super) fn mac_of(netns: &Path) -> Result<Mac> {
    kernel::in_netns(Some(netns), link)??.addr().context("an interface without a MAC address")
}

/// The interface of this network namespace.
fn link() -> Result<LinkAddr> {
    let mut own = getifaddrs()?.filter(|one| one.interface_name == UPLINK);
    own.find_map(|one| one.address?.as_link_addr().copied()).with_context(|| format!("no interface {UPLINK}"))
}

/// A packet socket that asks for one address.
pub(super) struct Question {
    socket: File,
    own: Mac,
    target: IpAddr,
    request: Vec<u8>,
}

impl Question {
    /// Opens the socket on the host with this network namespace and these addresses.
    pub(super) fn new(netns: &Path, from: (Ipv4Addr, Ipv6Addr), target: IpAddr) -> Result<Self> {
        let open = || -> Result<File> {
            let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
            let socket = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
            bind(socket.as_raw_fd(), &link()?)?;
            Ok(socket.into())
        };
        let (socket, own) = (kernel::in_netns(Some(netns), open)??, mac_of(netns)?);
        let request = match target {
            IpAddr::V4(target) => arp_request(own, from.0, target),
            IpAddr::V6(target) => solicitation(own, from.1, target),
        };
        Ok(Question { socket, own, target, request })
    }

    /// Asks all hosts once; returns those that have replied.
    pub(super) fn ask(&mut self) -> Result<BTreeSet<Mac>> {
        self.socket.write_all(&self.request).context("cannot ask for an address")?;
        thread::sleep(WINDOW);
        let (mut frame, mut replies) = ([0; 128], BTreeSet::new());
        while let Ok(length) = self.socket.read(&mut frame) {
            let (frame, own) = (&frame[..length], &self.own);
            replies.extend(replier(frame, self.target).filter(|_| frame.starts_with(own)));
        }
        Ok(replies)
    }
}

fn arp_request(own: Mac, from: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    // Ethernet, IPv4, the lengths of their addresses, request.
    let head = [0, 1, 8, 0, 6, 4, 0, 1];
    [&[0xff; 6][..], &own, &ARP, &head, &own, &from.octets(), &[0; 6], &target.octets()].concat()
}

fn solicitation(own: Mac, from: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let group = (0xff02_0000_0000_0000_0000_0001_ff00_0000 | target.to_bits() & 0xff_ffff).to_be_bytes();
    // With the option "source link-layer address".
    let mut message = [&[135, 0, 0, 0, 0, 0, 0, 0][..], &target.octets(), &[1, 1], &own].concat();
    let length = message.len() as u8;
    let summed = [&from.octets()[..], &group, &[0, length, 0, ICMPV6], &message].concat();
    let sum: u32 = summed.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
    message[2..4].copy_from_slice(&(!(sum % 0xffff) as u16).to_be_bytes());
    let head = [0x60, 0, 0, 0, 0, length, ICMPV6, 255];
    [&[0x33, 0x33][..], &group[12..], &own, &IPV6, &head, &from.octets(), &group, &message].concat()
}

/// The sender of a frame that is an ARP reply or a neighbour advertisement for `target`.
fn replier(frame: &[u8], target: IpAddr) -> Option<Mac> {
    let has = |at: usize, bytes: &[u8]| frame.get(at..).is_some_and(|rest| rest.starts_with(bytes));
    let is_reply = match target {
        IpAddr::V4(target) => has(12, &ARP) && has(20, &[0, 2]) && has(28, &target.octets()),
        IpAddr::V6(target) => {
            has(12, &IPV6) && has(20, &[ICMPV6]) && has(54, &[136]) && has(62, &target.octets())
        }
    };
    frame.get(6..12).filter(|_| is_reply)?.try_into().ok()
}
