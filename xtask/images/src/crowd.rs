//! Traffic that holds many entries in the eBPF maps of a node, with few packets.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn};
use nix::sys::socket::{connect, sendto, socket};

/// The first port of each Service.
pub const FIRST_PORT: u16 = 1001;
/// Time in which all streams and connections are renewed. They expire after two minutes.
const RENEWAL: Duration = Duration::from_secs(80);
/// Datagrams that make a stream, and the time between them: a full table keeps an exchange that has lasted for two seconds, and
/// removes a shorter one after a second of silence.
const BURST: (u32, Duration) = (4, Duration::from_millis(750));
/// Datagrams that fit into the receive buffer of the server.
const WINDOW: usize = 100;
/// A port that NAT can replace only by one of 510 others.
const PRIVILEGED: u16 = 500;

/// A client of a server that answers datagrams.
pub struct Datagrams {
    /// The server's own address.
    pub server: SocketAddrV4,
    /// Addresses of Services that lead to it.
    pub front_ends: Vec<SocketAddrV4>,
    /// Number of streams to each of them.
    pub streams: u32,
    /// Number of datagrams without an answer, and of incomplete ones, for each renewal of the streams.
    pub strays: u32,
}

impl Datagrams {
    /// Sends until the process ends.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn run(&self) -> io::Result<Infallible> {
        let control = bind(0)?;
        control.set_read_timeout(Some(Duration::from_millis(200)))?;
        for last in self.front_ends.chunk_by(|a, b| a.ip() == b.ip()).filter_map(<[_]>::last) {
            while !is_answered(&control, *last) {}
        }
        // Its streams have the same ends after DNAT, so each needs a port. In a full table, it would not get as far.
        self.renew(&control, &[bind(PRIVILEGED)?]);
        let last = self.front_ends.iter().rev().take(2).copied().collect();
        thread::spawn(move || keep_asking(last));
        let sockets = (0..self.streams).map(|_| bind(0)).collect::<io::Result<Vec<_>>>()?;
        self.renew(&control, &sockets);
        self.stray(0..self.strays)?;
        let (each, mut next) = (self.strays / self.streams.max(1), self.strays);
        loop {
            for socket in sockets.chunks(1) {
                let began = Instant::now();
                self.renew(&control, socket);
                self.stray(next..next + each)?;
                next = (next + each) % (1 << 24);
                sleep((RENEWAL / self.streams).saturating_sub(began.elapsed()));
            }
        }
    }

    fn renew(&self, control: &UdpSocket, sockets: &[UdpSocket]) {
        for _ in 0..BURST.0 {
            let began = Instant::now();
            for socket in sockets {
                for window in self.front_ends.chunks(WINDOW) {
                    window.iter().for_each(|to| drop(socket.send_to(b"?", to)));
                    is_answered(control, self.server);
                }
            }
            sleep(BURST.1.saturating_sub(began.elapsed()));
        }
    }

    /// Sends, for each number, a datagram to a closed port and a fragment: a first or a later one.
    fn stray(&self, numbers: std::ops::Range<u32>) -> io::Result<()> {
        let (udp, server) = (bind(0)?, *self.server.ip());
        let raw = socket(AddressFamily::Inet, SockType::Raw, SockFlag::empty(), SockProtocol::Raw)?;
        for number in numbers {
            let _ = udp.send_to(b"?", (server, 10_000 + (number % 50_000) as u16));
            let to = SockaddrIn::from(SocketAddrV4::new(server, 0));
            let _ = sendto(raw.as_raw_fd(), &fragment(server, number as u16), &to, MsgFlags::empty());
        }
        Ok(())
    }
}

/// Sends to front ends from new sockets, so that full tables refuse something in each second.
fn keep_asking(front_ends: Vec<SocketAddrV4>) {
    for to in front_ends.into_iter().cycle() {
        let _ = bind(0).and_then(|socket| socket.send_to(b"?", to));
        sleep(Duration::from_millis(200));
    }
}

fn bind(port: u16) -> io::Result<UdpSocket> {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
}

fn is_answered(socket: &UdpSocket, to: SocketAddrV4) -> bool {
    let _ = socket.send_to(b"?", to);
    socket.recv(&mut [0; 128]).is_ok()
}

/// The first fragment of a datagram to port 9 if `id` is even, or else a later one. The kernel adds source, length and checksum.
fn fragment(to: Ipv4Addr, id: u16) -> Vec<u8> {
    const MORE: u8 = 0x20;
    let ([high, low], offset) = (id.to_be_bytes(), (id % 2) as u8);
    let header = [0x45, 0, 0, 0, high, low, MORE, offset, 64, 17, 0, 0, 0, 0, 0, 0];
    [&header[..], &to.octets(), &[0, 9, 0, 9, 0, 24, 0, 0]].concat()
}

/// Keeps this many TCP connections in the state of being opened, until the process ends. Nothing may answer at the targets.
///
/// # Errors
/// When a socket cannot be opened.
pub fn dial(targets: &[SocketAddrV4], count: usize) -> io::Result<()> {
    const STEPS: u32 = 100;
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let mut open = VecDeque::<OwnedFd>::new();
    for (number, target) in targets.iter().cycle().enumerate() {
        let new = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_NONBLOCK, None)?;
        match connect(new.as_raw_fd(), &SockaddrIn::from(*target)) {
            Ok(()) | Err(Errno::EINPROGRESS) => open.push_back(new),
            // The Service has no endpoint yet.
            Err(_) => sleep(Duration::from_millis(100)),
        }
        if open.len() > count {
            open.pop_front();
            if number % count.div_ceil(STEPS as usize).max(1) == 0 {
                sleep(RENEWAL / STEPS);
            }
        }
    }
    Ok(())
}
