//! Open TCP connections with the kernel's figures about them (`INET_DIAG_INFO`, `struct tcp_info` in `linux/tcp.h`).

use std::io;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{MsgFlags, recv, send};
use skep_abi::proto;
use skep_abi::stream::{payload, tcp_state};

use super::{
    AF_INET, AF_INET6, Ends, HEADER, ID, ID_IN_ANSWER, ID_IN_REQUEST, NLM_F_DUMP, NLMSG_DONE, NLMSG_ERROR,
    SOCK_DIAG_BY_FAMILY, STATES, SockDiag, SocketInfo, error_number, next_message,
};

/// The attribute of an answer that has `struct tcp_info`. A request asks for it with the bit of the number before.
const INFO: u16 = 2;
/// Offset of the attributes in an answer: after the ID come five words.
const ATTRIBUTES: usize = ID_IN_ANSWER + ID + 20;
/// Offset of the number of bytes that are written and not acknowledged: the third of those words.
const QUEUED: usize = ID_IN_ANSWER + ID + 8;
/// Offset of the requested attributes in a request.
const EXTENSIONS: usize = HEADER + 2;

/// States (`net/tcp_states.h`) in which `skep_stream` has not counted the end of a connection yet: established and
/// the later ones of [`tcp_state`].
const OPEN: u32 = 1 << 1
    | 1 << tcp_state::FIN_WAIT1
    | 1 << tcp_state::FIN_WAIT2
    | 1 << tcp_state::CLOSE_WAIT
    | 1 << tcp_state::LAST_ACK
    | 1 << tcp_state::CLOSING;

/// Offsets in `struct tcp_info`.
const RTT: usize = 68;
const TOTAL_RETRANS: usize = 100;
const BYTES_ACKED: usize = 120;
const BYTES_RECEIVED: usize = 128;
const SEGS_OUT: usize = 136;
const SEGS_IN: usize = 140;
const NOT_SENT: usize = 144;
const BYTES_SENT: usize = 200;
const BYTES_RETRANS: usize = 208;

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
    control: Option<u64>,
    /// Bytes from the peer, with that of its FIN.
    received: u64,
    /// Segments that were sent again.
    pub(crate) retransmitted: u32,
    /// Segments that were sent and received. The number wraps around.
    pub(crate) segments: u32,
    /// Smoothed round-trip time.
    pub(crate) rtt_micros: u32,
}

/// The value of the first attribute of a type.
fn attribute(mut bytes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let [low, high, first, second] = *bytes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([low, high]));
        let value = bytes.get(4..length)?;
        if u16::from_ne_bytes([first, second]) == kind {
            return Some(value);
        }
        bytes = bytes.get(length.next_multiple_of(4)..)?;
    }
}

impl TcpSocket {
    /// Reads an answer. `None` without `struct tcp_info`, which sockets of ended connections lack.
    fn read(message: &[u8]) -> Option<Self> {
        let info = attribute(message.get(ATTRIBUTES..)?, INFO)?;
        let word = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        let long = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
        let queued = u32::from_ne_bytes(*message.get(QUEUED..)?.first_chunk()?);
        let used = long(BYTES_ACKED)
            .zip(word(NOT_SENT))
            .map(|(acked, not_sent)| acked + u64::from(queued.wrapping_sub(not_sent)));
        let payload = long(BYTES_SENT).zip(long(BYTES_RETRANS)).map(|(all, again)| all.wrapping_sub(again));
        // A FIN that still waits behind payload has no number yet.
        let has_sent_fin =
            !matches!(u32::from(*message.get(1)?), tcp_state::ESTABLISHED | tcp_state::CLOSE_WAIT)
                && word(NOT_SENT) == Some(0);
        Some(Self {
            socket: SocketInfo::read(message)?,
            state: u32::from(*message.get(1)?),
            acknowledged: long(BYTES_ACKED)?,
            control: used
                .zip(payload)
                .map(|(used, payload)| used.wrapping_sub(payload).wrapping_sub(has_sent_fin.into())),
            received: long(BYTES_RECEIVED)?,
            retransmitted: word(TOTAL_RETRANS)?,
            segments: word(SEGS_OUT)?.wrapping_add(word(SEGS_IN)?),
            rtt_micros: word(RTT)?,
        })
    }

    /// Unique until reboot.
    pub(crate) fn cookie(&self) -> u64 {
        self.socket.cookie()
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
        self.control.filter(|syns| *syns <= 1).map(|syns| syns == 0)
    }

    /// Bytes that were sent and received, as `skep_stream` counts them. `is_client` says whether the socket has opened the
    /// connection.
    pub(crate) fn payload(&self, is_client: bool) -> (u64, u64) {
        payload(self.acknowledged, self.received, self.state, is_client)
    }
}

/// A request about open connections: about all of a family with [`NLM_F_DUMP`], otherwise about one, whose ID is still missing.
fn request(flags: u16, family: u8) -> Vec<u8> {
    let mut message = super::request(SOCK_DIAG_BY_FAMILY, flags, family, proto::TCP, &[0; ID]);
    message[EXTENSIONS] = 1 << (INFO - 1);
    message[STATES..STATES + 4].copy_from_slice(&OPEN.to_ne_bytes());
    message
}

impl SockDiag {
    /// Calls a function for each socket with an open connection. Takes milliseconds, also if there is none: the kernel searches
    /// the connections of all network namespaces.
    pub(crate) fn list_tcp(&self, mut each: impl FnMut(TcpSocket)) -> io::Result<()> {
        let mut buffer = vec![0; 64 * 1024];
        for family in [AF_INET, AF_INET6] {
            send(self.0.as_raw_fd(), &request(NLM_F_DUMP, family), MsgFlags::empty())?;
            let mut has_ended = false;
            while !has_ended {
                let length = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
                let mut answer = buffer.get(..length).unwrap_or_default();
                while let Some((kind, body)) = next_message(&mut answer) {
                    match kind {
                        SOCK_DIAG_BY_FAMILY => {
                            if let Some(socket) = TcpSocket::read(body) {
                                each(socket);
                            }
                        }
                        NLMSG_ERROR | NLMSG_DONE => {
                            has_ended = true;
                            let error = error_number(body);
                            if error != 0 {
                                return Err(io::Error::from_raw_os_error(error));
                            }
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads sockets again, which takes microseconds for each. [`TcpSocket::is_open`] says which connections have ended.
    pub(crate) fn update_tcp(&self, sockets: &mut [&mut TcpSocket]) -> io::Result<()> {
        let mut message = request(0, AF_INET);
        let mut requests = Vec::with_capacity(BATCH * message.len());
        let mut buffer = vec![0; 8 * 1024];
        for batch in sockets.chunks_mut(BATCH) {
            requests.clear();
            for socket in batch.iter() {
                message[HEADER] = socket.socket.family;
                message[HEADER + ID_IN_REQUEST..].copy_from_slice(&socket.socket.id);
                requests.extend_from_slice(&message);
            }
            send(self.0.as_raw_fd(), &requests, MsgFlags::empty())?;
            // Each request has an answer of its own, in the same order.
            for socket in batch {
                let length = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
                match next_message(&mut buffer.get(..length).unwrap_or_default()) {
                    Some((NLMSG_ERROR, body)) => match error_number(body) {
                        libc::ENOENT | libc::ESTALE => socket.state = tcp_state::CLOSE,
                        error => return Err(io::Error::from_raw_os_error(error)),
                    },
                    answer => match answer.and_then(|(_, body)| TcpSocket::read(body)) {
                        Some(found) => **socket = found,
                        None => socket.state = tcp_state::CLOSE,
                    },
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_abi::Addr;
    use std::net::IpAddr;

    const ESTABLISHED: u8 = 1;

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
        for (kind, value) in [(8_u16, &[0; 1][..]), (INFO, &info[..]), (15, &[0; 4][..])] {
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
        let message = request(NLM_F_DUMP, AF_INET6);
        assert_eq!((message[16], message[17], message[18]), (AF_INET6, proto::TCP, 2));
        let states = u32::from_ne_bytes([message[20], message[21], message[22], message[23]]);
        let listed: Vec<u32> = (0..32).filter(|state| states & (1 << state) != 0).collect();
        assert_eq!(listed, [1, 4, 5, 8, 9, 11]);
    }
}
