//! The network namespaces of one world.
//!
//! ```text
//! three pods ── node ── outside machine ── pod of another node
//! ```

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;

use nix::sched::{CloneFlags, setns};
use skep_testing::wait;
use socket2::Socket;

use super::cluster::{Family, Host, SERVED};
use super::netlink::{Netlink, bytes};
use crate::common::packet::Packet;
use crate::common::{Netns, wire};

/// The MAC addresses of the two ends of each veth pair.
const OUTER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
pub(super) const INNER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];

/// No answer may depend on a rate limit, a timer or an earlier sequence.
const SETTINGS: [(&str, &str); 9] = [
    ("ipv4/icmp_ratemask", "0"),
    ("ipv6/icmp/ratemask", "\n"),
    ("ipv4/tcp_invalid_ratelimit", "0"),
    ("ipv4/tcp_early_retrans", "0"),
    ("ipv4/tcp_no_metrics_save", "1"),
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
    ("ipv6/conf/default/accept_redirects", "0"),
    ("ipv4/ping_group_range", "0 0"),
];

/// Sets of TCP states: all but CLOSE and LISTEN, and one.
pub(super) const CONNECTED: u32 = 0b1011_0111_1110;
pub(super) const TIME_WAIT: u32 = 1 << 6;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Where `inet_diag_msg` has the socket's identity and its inode.
const IDENTITY: std::ops::Range<usize> = 4..52;
const INODE: usize = 68;

/// Changes a setting of this thread's network namespace.
pub(super) fn configure(name: &str, value: &str) {
    fs::write(format!("/proc/sys/net/{name}"), value).unwrap_or_else(|error| panic!("{name}: {error}"));
}

struct Machine {
    netns: Netns,
    sockets: Netlink,
    /// Raw sockets for whole packets of each family.
    raw: [UdpSocket; 2],
}

pub(super) struct Machines {
    all: [Machine; 6],
    /// A socket that is connected to itself.
    marker: UdpSocket,
}

impl Machines {
    pub(super) fn new() -> Self {
        // With a small table of its own, a namespace lists its sockets faster. Kernels before 6.1 lack the setting.
        let _ = fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", "128");
        let all = Host::ALL.map(|_| Netns::new()).map(|netns| {
            setns(&netns.0, CloneFlags::CLONE_NEWNET).unwrap();
            SETTINGS.iter().for_each(|(name, value)| configure(name, value));
            let raw =
                [libc::AF_INET, libc::AF_INET6].map(|family| wire::raw(family, libc::IPPROTO_RAW as u8));
            Machine { netns, sockets: Netlink::open(libc::NETLINK_SOCK_DIAG), raw }
        });
        let marker = UdpSocket::bind("127.0.0.1:1111").unwrap();
        marker.connect("127.0.0.1:1111").unwrap();
        marker.set_nonblocking(true).unwrap();
        let machines = Self { all, marker };
        machines.link(Host::Node, Host::Outside);
        machines.link(Host::Outside, Host::FarPod);
        Host::PODS.into_iter().for_each(|pod| machines.link(Host::Node, pod));
        machines.await_links();
        machines
    }

    /// Joins two hosts by a veth pair. Its end in `outer` has the name of `inner`, whose default route it is.
    fn link(&self, outer: Host, inner: Host) {
        let is_uplink = inner == Host::Outside;
        self.enter(outer);
        wire::forward();
        let index = wire::veth(&format!("{inner:?}"), self.netns(inner));
        wire::set_mac(index, OUTER_MAC);
        wire::address(index, Family::V6.plan().gateway, 64);
        for family in Family::ALL {
            let (plan, address) = (family.plan(), inner.address(family));
            if is_uplink {
                wire::address(index, plan.node, plan.prefix);
                wire::route(index, plan.any, 0, Some(address));
            } else {
                wire::route(index, address, plan.bits, None);
            }
            wire::neighbor(index, address, INNER_MAC);
        }
        self.enter(inner);
        let index = wire::index("eth0");
        wire::set_mac(index, INNER_MAC);
        for family in Family::ALL {
            let plan = family.plan();
            let (prefix, gateway) =
                if is_uplink { (plan.prefix, plan.node) } else { (plan.bits, plan.gateway) };
            wire::address(index, inner.address(family), prefix);
            wire::route(index, plan.any, 0, Some(gateway));
            wire::neighbor(index, gateway, OUTER_MAC);
        }
    }

    /// A new interface drops packets until a work queue of the kernel has seen its carrier.
    fn await_links(&self) {
        for (host, family) in Host::ALL.into_iter().flat_map(|host| Family::ALL.map(|family| (host, family)))
        {
            let [node, other] = [(Host::Node, 0), (host, SERVED)].map(|(host, port)| {
                self.enter(host);
                let socket = UdpSocket::bind((host.address(family), port)).unwrap();
                socket.set_nonblocking(true).unwrap();
                socket
            });
            for (from, to) in [(&node, &other), (&other, &node)] {
                wait::blocking(&format!("{host:?} and the node reach each other"), || {
                    from.send_to(&[0], to.local_addr().unwrap()).is_ok() && to.recv(&mut [0]).is_ok()
                });
            }
        }
    }

    pub(super) fn netns(&self, host: Host) -> &Netns {
        &self.all[host as usize].netns
    }

    /// Moves this thread to a host.
    pub(super) fn enter(&self, host: Host) {
        setns(&self.netns(host).0, CloneFlags::CLONE_NEWNET).unwrap();
    }

    /// Returns when no packet is on its way. The thread has one CPU, whose queue all packets pass in order, normally before the call that
    /// sends them returns. A busy kernel defers them, and then the marker is late, too.
    pub(super) fn settle(&self) {
        let mut prompt = 0;
        while prompt < 2 {
            self.marker.send(&[0]).unwrap();
            prompt += 1;
            if self.marker.recv(&mut [0]).is_err() {
                wait::blocking("the marker arrives", || self.marker.recv(&mut [0]).is_ok());
                prompt = 0;
            }
        }
    }

    /// Sends a packet from a host. A rule of the host may drop it.
    pub(super) fn inject(&self, host: Host, packet: &Packet) {
        let to = packet.dst();
        let sent = self.all[host as usize].raw[usize::from(to.is_ipv6())].send_to(&packet.0[14..], (to, 0));
        assert!(
            sent.as_ref().err().is_none_or(|error| error.raw_os_error() == Some(libc::EPERM)),
            "{sent:?}"
        );
    }

    /// The TCP sockets of a host in these states.
    fn connections(&self, host: Host, states: u32) -> impl Iterator<Item = Vec<u8>> {
        let sockets = &self.all[host as usize].sockets;
        let list = move |family: i32| {
            sockets.list(SOCK_DIAG_BY_FAMILY, &tcp_request(family as u8, states, &[0; 48]))
        };
        [libc::AF_INET, libc::AF_INET6].into_iter().flat_map(list)
    }

    /// The destination of a TCP socket's packets, which `getpeername` does not show behind the socket hooks.
    pub(super) fn destination(&self, host: Host, socket: &Socket) -> SocketAddr {
        let inode = nix::sys::stat::fstat(socket).unwrap().st_ino as u32;
        let found =
            self.connections(host, CONNECTED).find(|found| u32::from_ne_bytes(bytes(found, INODE)) == inode);
        let found = found.unwrap_or_else(|| panic!("socket {} is not listed", socket.as_raw_fd()));
        let is_v4 = i32::from(found[0]) == libc::AF_INET;
        let address =
            if is_v4 { IpAddr::from(bytes::<4>(&found, 24)) } else { bytes::<16>(&found, 24).into() };
        (address.to_canonical(), u16::from_be_bytes(bytes(&found, 6))).into()
    }

    /// Removes the TCP sockets in these states that no program has.
    pub(super) fn remove_closed_sockets(&self, states: u32) {
        for host in Host::ALL {
            for found in self.connections(host, states).filter(|found| bytes(found, INODE) == [0; 4]) {
                self.all[host as usize]
                    .sockets
                    .change(SOCK_DESTROY, &tcp_request(found[0], states, &found[IDENTITY]));
            }
        }
        self.settle();
    }
}

/// An `inet_diag_req_v2`.
fn tcp_request(family: u8, states: u32, identity: &[u8]) -> Vec<u8> {
    [&[family, libc::IPPROTO_TCP as u8, 0, 0][..], &states.to_ne_bytes(), identity].concat()
}
