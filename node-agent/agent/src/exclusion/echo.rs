//! The probes: ICMP echoes, which the kernel of the other machine answers without any program. Common firewalls of hosts allow them, unlike
//! connections to closed ports, and no client can use them up, unlike the backlog of an open port.

use super::judge::Time;
use nix::libc::{BPF_B, BPF_IND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET, BPF_W};
use nix::sys::socket::{setsockopt, sockopt::Priority, sockopt::SndBufForce};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, BorrowedFd};

/// ICMP types (RFC 792).
const REQUEST: u8 = 8;
const REPLY: u8 = 0;
/// A message consists of the ICMP header, the secret and the time, eight bytes each.
const LEN: usize = 24;
/// Probes to lost neighbours wait in the kernel for seconds. They must leave room for those to other machines.
const SEND_BUFFER: usize = 4 << 20;
/// `TC_PRIO_INTERACTIVE`: queues of this machine that have priorities send probes before the pods' traffic.
const PRIORITY: i32 = 6;
/// Maximum number of answers that are read at once.
const AT_ONCE: usize = 4096;

/// A raw socket. Its filter passes only messages with its secret, so pods can neither forge answers nor displace them.
pub(super) struct Echo {
    socket: Socket,
    secret: u64,
}

impl Echo {
    pub(super) fn open() -> io::Result<Self> {
        let secret = RandomState::new().hash_one(());
        let step = |code: u32, value: u32| SockFilter::new(code as u16, 0, 0, value);
        let require =
            |value: u32, to_end: u8| SockFilter::new((BPF_JMP | BPF_JEQ | BPF_K) as u16, 0, to_end, value);
        let socket = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4))?;
        socket.attach_filter(&[
            // The length of the IP header.
            step(BPF_LDX | BPF_B | BPF_MSH, 0),
            step(BPF_LD | BPF_B | BPF_IND, 0),
            require(REPLY.into(), 5),
            step(BPF_LD | BPF_W | BPF_IND, 8),
            require((secret >> 32) as u32, 3),
            step(BPF_LD | BPF_W | BPF_IND, 12),
            require(secret as u32, 1),
            step(BPF_RET | BPF_K, u32::MAX),
            step(BPF_RET | BPF_K, 0),
        ])?;
        // In a user namespace, only the usual limit is allowed.
        if setsockopt(&socket, SndBufForce, &SEND_BUFFER).is_err() {
            socket.set_send_buffer_size(SEND_BUFFER)?;
        }
        setsockopt(&socket, Priority, &PRIORITY)?;
        Ok(Self { socket, secret })
    }

    /// Sends a probe. One that cannot be sent, for instance without a route, is simply not answered.
    pub(super) fn send(&self, to: Ipv4Addr, now: Time) {
        let mut message = [0; LEN];
        message[0] = REQUEST;
        // The identifier, by which conntrack and NAT tell clients apart.
        message[4..6].copy_from_slice(&(std::process::id() as u16).to_be_bytes());
        message[8..16].copy_from_slice(&self.secret.to_be_bytes());
        message[16..].copy_from_slice(&(now.as_nanos() as u64).to_be_bytes());
        let sum = message.as_chunks().0.iter().map(|word| u64::from(u16::from_ne_bytes(*word))).sum();
        message[2..4].copy_from_slice(&(!skep_abi::checksum::fold(sum)).to_ne_bytes());
        if let Err(error) = self.socket.send_to(&message, &SocketAddrV4::new(to, 0).into()) {
            tracing::debug!(%error, %to, "cannot send a probe");
        }
    }

    /// The machines that have answered, each with the time of its probe.
    pub(super) fn answers(&self) -> Vec<(Ipv4Addr, Time)> {
        // The longest IP header has 60 bytes.
        let mut buffer = [0; 60 + LEN];
        let read = || (&self.socket).read(&mut buffer).ok().map(|len| self.parse(&buffer[..len]));
        std::iter::from_fn(read).take(AT_ONCE).flatten().collect()
    }

    fn parse(&self, packet: &[u8]) -> Option<(Ipv4Addr, Time)> {
        let source: [u8; 4] = *packet.get(12..)?.first_chunk()?;
        let message = packet.get(usize::from(packet[0] & 0xf) * 4..)?;
        let &[[kind, ..], secret, sent] = message.as_chunks::<8>().0 else { return None };
        // Other messages may have arrived before the filter was attached.
        let is_answer = kind == REPLY && secret == self.secret.to_be_bytes();
        is_answer.then(|| (source.into(), Time::from_nanos(u64::from_be_bytes(sent))))
    }
}

impl AsFd for Echo {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::isolated::isolated;

    #[test]
    fn the_kernel_answers_and_a_flood_of_other_answers_displaces_nothing() {
        isolated(async || {
            let (own, other) = (Echo::open().unwrap(), Echo::open().unwrap());
            let (here, at) = (Ipv4Addr::LOCALHOST, Time::from_secs(7));
            (0..20_000).for_each(|_| other.send(here, Time::ZERO));
            own.send(Ipv4Addr::new(192, 0, 2, 1), at);
            own.send(here, at);
            let readable = crate::tasks::readable(own.as_fd().try_clone_to_owned().unwrap()).unwrap();
            drop(readable.readable().await.unwrap());
            assert_eq!(own.answers(), [(here, at)]);
        });
    }
}
