//! Open TCP connections with the kernel's figures about them (`INET_DIAG_INFO`, `struct tcp_info` in `linux/tcp.h`).

use std::io;

use netlink_packet_sock_diag::inet::nlas::TcpInfo;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, StateFlags};
use netlink_packet_sock_diag::{INET_DIAG_INFO, SOCK_DIAG_BY_FAMILY};
use skep_abi::proto;
use skep_abi::stream::{payload, tcp_state};
use skep_netlink::{Emitable as _, encode};

use super::{Ends, SockDiag, SocketInfo};

/// The states in which `skep_stream` has not counted the end of a connection yet: established and the later ones of [`tcp_state`].
const OPEN: StateFlags = StateFlags::ESTABLISHED
    .union(StateFlags::FIN_WAIT1)
    .union(StateFlags::FIN_WAIT2)
    .union(StateFlags::CLOSE_WAIT)
    .union(StateFlags::LAST_ACK)
    .union(StateFlags::CLOSING);

/// Requests that are sent at once. Their answers have to fit into the receive buffer of a socket.
const BATCH: usize = 32;

/// A socket with a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TcpSocket {
    socket: SocketInfo,
    state: u32,
    /// Bytes that the peer has acknowledged, with those of SYN and FIN.
    acknowledged: u64,
    /// Sequence numbers that it has used besides those for payload and its FIN.
    control: u64,
    /// Bytes from the peer, with that of its FIN.
    received: u64,
    /// Segments that were sent again.
    pub(crate) retransmitted: u32,
    /// Segments that were sent and received. The number wraps around.
    pub(crate) segments: u32,
    /// Smoothed round-trip time.
    pub(crate) rtt_micros: u32,
}

impl TcpSocket {
    /// Reads an answer. `None` without `struct tcp_info`, which sockets of ended connections lack.
    fn read(message: &[u8]) -> Option<Self> {
        let (socket, header) = SocketInfo::read(message)?;
        let info =
            TcpInfo::parse(skep_netlink::value(message.get(header.buffer_len()..)?, INET_DIAG_INFO)?).ok()?;
        let state = u32::from(header.state);
        let used = info.bytes_acked + u64::from(header.send_queue.wrapping_sub(info.notsent_bytes));
        let payload = info.bytes_sent.wrapping_sub(info.bytes_retrans);
        // A FIN that still waits behind payload has no number yet.
        let has_sent_fin =
            !matches!(state, tcp_state::ESTABLISHED | tcp_state::CLOSE_WAIT) && info.notsent_bytes == 0;
        Some(Self {
            socket,
            state,
            acknowledged: info.bytes_acked,
            control: used.wrapping_sub(payload).wrapping_sub(has_sent_fin.into()),
            received: info.bytes_received,
            retransmitted: info.total_retrans,
            segments: info.segs_out.wrapping_add(info.segs_in),
            rtt_micros: info.rtt,
        })
    }

    /// Unique until reboot.
    pub(crate) fn cookie(&self) -> u64 {
        self.socket.cookie
    }

    pub(crate) fn ends(&self) -> Ends {
        self.socket.ends()
    }

    /// Whether the connection had not ended when the socket was last read.
    pub(crate) fn is_open(&self) -> bool {
        self.state != tcp_state::CLOSE
    }

    /// Whether the socket has accepted its connection: the kernel counts only a client's SYN as a byte. `None` if the figures changed while
    /// the kernel read them.
    pub(crate) fn is_accepted(&self) -> Option<bool> {
        (self.control <= 1).then_some(self.control == 0)
    }

    /// Bytes that were sent and received, as `skep_stream` counts them. `is_client` says whether the socket has opened the
    /// connection.
    pub(crate) fn payload(&self, is_client: bool) -> (u64, u64) {
        payload(self.acknowledged, self.received, self.state, is_client)
    }
}

/// A request about open connections with their figures.
fn query() -> InetRequest {
    InetRequest { extensions: ExtensionFlags::INFO, ..super::query(proto::TCP, OPEN) }
}

impl SockDiag {
    /// Calls a function for each socket with an open connection. Takes milliseconds, also if there is none: the kernel searches
    /// the connections of all network namespaces.
    pub(crate) fn list_tcp(&self, mut each: impl FnMut(TcpSocket)) -> io::Result<()> {
        self.dump(&query(), &mut |message| TcpSocket::read(message).into_iter().for_each(&mut each))
    }

    /// Reads sockets again, which takes microseconds for each. [`TcpSocket::is_open`] says which connections have ended.
    pub(crate) fn update_tcp(&self, sockets: &mut [&mut TcpSocket]) -> io::Result<()> {
        let request = |TcpSocket { socket, .. }: &TcpSocket| {
            let query = InetRequest { family: socket.family, socket_id: socket.id(), ..query() };
            skep_netlink::request(SOCK_DIAG_BY_FAMILY, 0, &encode(&query))
        };
        let mut result = Ok(());
        for batch in sockets.chunks_mut(BATCH) {
            let requests: Vec<_> = batch.iter().map(|socket| request(socket)).collect();
            self.0.batch(&requests, &mut |position, answer| match answer.map(TcpSocket::read) {
                Ok(Some(found)) => *batch[position] = found,
                Err(e) if !matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => result = Err(e),
                _ => batch[position].state = tcp_state::CLOSE,
            })?;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netlink_packet_sock_diag::AF_INET;
    use skep_abi::Addr;
    use std::net::IpAddr;

    const ESTABLISHED: u8 = 1;
    /// Offset of the attributes in an answer.
    const ATTRIBUTES: usize = 72;
    /// Offsets in `struct tcp_info`.
    const RTT: usize = 68;
    const TOTAL_RETRANS: usize = 100;
    const BYTES_ACKED: usize = 120;
    const BYTES_RECEIVED: usize = 128;
    const SEGS_OUT: usize = 136;
    const SEGS_IN: usize = 140;

    /// A socket of 10.244.0.5:40000 that is connected to 10.244.1.7:80, with other attributes around the one with the figures.
    fn answer(state: u8) -> Vec<u8> {
        let mut message = vec![AF_INET, state, 0, 0];
        message.extend_from_slice(&[0x9c, 0x40, 0, 80]);
        for address in [[10, 244, 0, 5], [10, 244, 1, 7]] {
            message.extend_from_slice(&address);
            message.extend_from_slice(&[0; 12]);
        }
        message.extend_from_slice(&0_u32.to_ne_bytes());
        message.extend_from_slice(&7_u64.to_ne_bytes());
        message.extend_from_slice(&[0; 20]);
        let mut info = [0; 232];
        info[RTT..RTT + 4].copy_from_slice(&250_u32.to_ne_bytes());
        info[TOTAL_RETRANS..TOTAL_RETRANS + 4].copy_from_slice(&2_u32.to_ne_bytes());
        info[BYTES_ACKED..BYTES_ACKED + 8].copy_from_slice(&1001_u64.to_ne_bytes());
        info[BYTES_RECEIVED..BYTES_RECEIVED + 8].copy_from_slice(&30_u64.to_ne_bytes());
        info[SEGS_OUT..SEGS_IN + 4].copy_from_slice(&[5_u32, 4].map(u32::to_ne_bytes).concat());
        for (kind, value) in [(8_u16, &[0; 1][..]), (INET_DIAG_INFO, &info[..]), (15, &[0; 4][..])] {
            message.extend_from_slice(&(4 + value.len() as u16).to_ne_bytes());
            message.extend_from_slice(&kind.to_ne_bytes());
            message.extend_from_slice(value);
            message.resize(message.len().next_multiple_of(4), 0);
        }
        message
    }

    #[test]
    fn figures_of_a_connection_are_parsed() {
        let socket = TcpSocket::read(&answer(ESTABLISHED)).unwrap();
        assert_eq!((socket.cookie(), socket.retransmitted, socket.rtt_micros), (7, 2, 250));
        assert_eq!(socket.segments, 9);
        assert_eq!((socket.payload(true), socket.payload(false)), ((1000, 30), (1001, 30)));
        let Ends { local, local_port, remote, remote_port } = socket.ends();
        let text = |address: Addr, port| format!("{}:{}", IpAddr::from(address), u16::from_be(port));
        assert_eq!(text(local, local_port), "10.244.0.5:40000");
        assert_eq!(text(remote, remote_port), "10.244.1.7:80");
        assert!(socket.is_open());
    }

    #[test]
    fn answers_without_all_figures_are_ignored() {
        let message = answer(ESTABLISHED);
        let figures = ATTRIBUTES + 8 + 4 + BYTES_RECEIVED + 8;
        for length in 0..figures {
            assert_eq!(TcpSocket::read(&message[..length]), None, "{length}");
        }
        let mut endless = message.clone();
        endless[ATTRIBUTES..ATTRIBUTES + 2].fill(0);
        assert_eq!(TcpSocket::read(&endless), None, "an attribute that is shorter than its header");
        assert_eq!(TcpSocket::read(&message[..ATTRIBUTES]), None, "a socket in TIME_WAIT");
    }

    #[test]
    fn requests_ask_for_the_figures_of_open_connections() {
        let message = encode(&query());
        assert_eq!(message[1..3], [proto::TCP, 2]);
        let states = u32::from_ne_bytes(skep_netlink::bytes(&message, 4).unwrap());
        let listed: Vec<u32> = (0..32).filter(|state| states & (1 << state) != 0).collect();
        assert_eq!(listed, [1, 4, 5, 8, 9, 11]);
    }
}
