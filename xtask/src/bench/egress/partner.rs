//! A server outside the cluster that logs the source of every packet, and the time of every connection.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::libc::{IPPROTO_ICMP, IPPROTO_ICMPV6};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::kernel;

/// The server. Its threads end with the process.
pub struct Partner {
    /// Mount point of its network namespace.
    pub netns: PathBuf,
    /// Its addresses, IPv4 first.
    pub addresses: [IpAddr; 2],
    sources: Arc<Mutex<BTreeSet<IpAddr>>>,
}

/// The times at which a port has accepted connections.
pub struct Arrivals(Arc<Mutex<Vec<Instant>>>);

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Source and destination of an IP packet other than ICMP, which has Neighbor Discovery.
fn ends(packet: &[u8; 40]) -> Option<[IpAddr; 2]> {
    let v4 = |at: usize| Some(IpAddr::from(*packet[at..].first_chunk::<4>()?));
    let v6 = |at: usize| Some(IpAddr::from(*packet[at..].first_chunk::<16>()?));
    match packet[0] >> 4 {
        4 if i32::from(packet[9]) != IPPROTO_ICMP => Some([v4(12)?, v4(16)?]),
        6 if i32::from(packet[6]) != IPPROTO_ICMPV6 => Some([v6(8)?, v6(24)?]),
        _ => None,
    }
}

impl Partner {
    /// Begins to log in the network namespace that has these addresses.
    ///
    /// # Errors
    /// When the kernel has no packet sockets.
    pub fn start(netns: &Path, addresses: [IpAddr; 2]) -> Result<Self> {
        let open = || {
            socket(AddressFamily::Packet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)
        };
        let mut packets = File::from(kernel::in_netns(Some(netns), open)??);
        let sources = Arc::new(Mutex::new(BTreeSet::new()));
        let (log, mut header) = (sources.clone(), [0; 40]);
        thread::spawn(move || {
            while packets.read(&mut header).is_ok() {
                let received = ends(&header).filter(|[_, to]| addresses.contains(to));
                lock(&log).extend(received.map(|[from, _]| from));
            }
        });
        Ok(Self { netns: netns.to_owned(), addresses, sources })
    }

    /// The sources of all packets since the last call.
    #[must_use]
    pub fn take_sources(&self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut lock(&self.sources))
    }

    /// Accepts and closes connections at a new port of one of its addresses.
    ///
    /// # Errors
    /// When no port is free.
    pub fn listen(&self, address: IpAddr) -> Result<(SocketAddr, Arrivals)> {
        let listener =
            kernel::in_netns(Some(&self.netns), || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)))??;
        let (port, times) = (listener.local_addr()?.port(), Arc::new(Mutex::new(Vec::new())));
        let log = times.clone();
        thread::spawn(move || listener.incoming().flatten().for_each(|_| lock(&log).push(Instant::now())));
        Ok(((address, port).into(), Arrivals(times)))
    }
}

impl Arrivals {
    /// How many connections have arrived after a time.
    #[must_use]
    pub fn since(&self, time: Instant) -> usize {
        lock(&self.0).iter().rev().take_while(|at| **at > time).count()
    }

    /// The longest time without a connection, from a time until now.
    #[must_use]
    pub fn longest_gap(&self, from: Instant) -> Duration {
        let mut times = Vec::from_iter(lock(&self.0).iter().copied().filter(|at| *at > from));
        times.insert(0, from);
        times.push(Instant::now());
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}
