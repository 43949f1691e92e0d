//! Which flags of a TCP segment count for the state of its connection.
//!
//! The ends of a connection ignore a reset, FIN or SYN with a wrong sequence number (RFC 9293, 3.10.7.4; RFC 5961), so NAT must ignore it,
//! too. For each side, the programs keep its position: the number after the last byte that it has sent. In doubt a segment does not count,
//! and the entries only stay longer than they are needed.

use crate::conntrack::tcp_flags::{FIN, RST, SYN};
use crate::conntrack::{CtEntry, Sender, is_over, state};
use crate::proto;

/// How far a segment may be from the position. Segments that were lost or reordered before the node leave a gap.
const WINDOW: u32 = 1 << 22;

/// What matters of a TCP segment.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Its sequence number, in machine order.
    pub start: u32,
    /// Bytes of payload.
    pub len: u32,
}

/// The bits of [`state`] after a segment with these flags. `position` is that of its sender.
#[inline(always)]
pub const fn follow(old: u16, position: &mut u32, span: Span, tcp: u8, sender: Sender) -> u16 {
    let is_client = matches!(sender, Sender::Client);
    let known = if is_client { state::CLIENT_POSITION } else { state::SERVER_POSITION };
    let end = span.start.wrapping_add(span.len).wrapping_add((tcp & (SYN | FIN) != 0) as u32);
    if tcp & SYN != 0 {
        let is_answer = !is_client && old & state::ASKED_AGAIN != 0;
        if old & state::OPENING == 0 && !is_over(old) && !is_answer {
            // It is a stray one, or the client has forgotten the connection. The server's answer tells which.
            return if is_client { old | state::ASKED_AGAIN } else { old };
        }
        let opening = old & state::BY_STACK | state::OPENING;
        if is_client {
            return if is_over(old) { opening } else { old };
        }
        *position = end;
        return opening | state::REPLIED | known;
    }
    let ahead = end.wrapping_sub(*position);
    let is_new = old & known == 0;
    if !is_new && ahead.wrapping_add(WINDOW) >= 2 * WINDOW {
        return old;
    }
    let mut new = if is_client { old } else { old & !state::ASKED_AGAIN };
    if tcp & RST != 0 {
        // The answer to a segment that has crossed the sender's FIN has the number of that FIN.
        let has_closed = old & if is_client { state::CLIENT_FIN } else { state::SERVER_FIN } != 0;
        if !is_new && old & state::OPENING == 0 && position.wrapping_sub(span.start) > has_closed as u32 {
            return old;
        }
        new |= if is_client { state::CLIENT_RST } else { state::SERVER_RST };
    } else if is_new || ahead.wrapping_sub(1) < WINDOW {
        *position = end;
        new |= known;
        // Who sends further data has not reset the connection.
        let own = if is_client { state::CLIENT_RST } else { state::SERVER_RST };
        if new & (state::CLIENT_RST | state::SERVER_RST) == own {
            new &= !(state::RST | own);
        }
    } else {
        // It has nothing new, so a FIN in it is a stray one, or has counted already.
        return CtEntry::next_state(new, proto::TCP, tcp & !FIN, sender);
    }
    CtEntry::next_state(new, proto::TCP, tcp, sender)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conntrack::Sender::{Client, Server};
    use crate::conntrack::idle_timeout;
    use crate::conntrack::tcp_flags::ACK;

    /// Sender, flags, distance from the sender's first sequence number, and bytes of payload.
    type Step = (Sender, u8, u32, u32);

    const OPEN: [Step; 4] =
        [(Client, SYN, 0, 0), (Server, SYN | ACK, 0, 0), (Client, ACK, 1, 9), (Server, ACK, 1, 0)];
    const FAR: u32 = 1 << 30;
    const DAY: u32 = 86_400;

    /// The timeout of an open connection after these segments. The client's numbers wrap around.
    fn after(steps: &[Step]) -> u32 {
        let (mut state, mut positions) = (state::OPENING, [0; 2]);
        for &(sender, flags, offset, len) in OPEN.iter().chain(steps) {
            let start = [u32::MAX - 4, 77][sender as usize].wrapping_add(offset);
            state = follow(state, &mut positions[sender as usize], Span { start, len }, flags, sender);
        }
        idle_timeout(proto::TCP, state)
    }

    #[test]
    fn only_a_reset_at_the_position_ends_a_connection() {
        assert_eq!((after(&[(Client, RST, 10, 0)]), after(&[(Server, RST | ACK, 1, 0)])), (10, 10));
        for stray in [9, 11, 5000, FAR, FAR.wrapping_neg()] {
            assert_eq!((after(&[(Client, RST, stray, 0)]), after(&[(Server, RST, stray, 0)])), (DAY, DAY));
        }
        assert_eq!(
            after(&[(Client, ACK, FAR, 5), (Client, RST, FAR + 5, 0)]),
            DAY,
            "stray data moves nothing"
        );
        assert_eq!(after(&[(Client, ACK, 1, 4), (Client, RST, 10, 0)]), 10, "nor does a repetition");
        assert_eq!(
            after(&[(Client, FIN | ACK, 10, 0), (Client, RST, 10, 0)]),
            10,
            "the answer to crossing data"
        );
    }

    #[test]
    fn data_after_a_reset_shows_that_it_was_forged() {
        assert_eq!(after(&[(Client, RST, 10, 0), (Client, ACK, 10, 1)]), DAY);
        assert_eq!(after(&[(Client, RST, 10, 0), (Server, ACK, 1, 100)]), 10, "that was on its way");
    }

    #[test]
    fn stray_fins_close_nothing() {
        let fins = |client, server| after(&[(Client, FIN | ACK, client, 0), (Server, FIN | ACK, server, 0)]);
        assert_eq!((fins(10, 1), fins(10, FAR), fins(FAR, FAR)), (60, 3600, DAY));
        assert_eq!(fins(10, 0), 3600, "it has the number of the SYN");
        assert_eq!(fins(0, 1), 3600, "the client has sent data beyond it");
        let half_closed = |reset| after(&[(Server, FIN | ACK, 1, 0), reset]);
        assert_eq!(
            [(Server, RST, 1000, 0), (Server, RST, 0, 0), (Client, RST, 9, 0)].map(half_closed),
            [3600; 3]
        );
        assert_eq!(fins(3000, 1), 60, "segments before the FIN were lost");
    }

    #[test]
    fn a_syn_opens_a_connection_again_only_if_the_server_agrees() {
        let (asked, accepted) = ((Client, SYN, FAR, 0), (Server, SYN | ACK, FAR, 0));
        assert_eq!((after(&[asked]), after(&[accepted])), (DAY, DAY));
        assert_eq!(after(&[asked, (Server, ACK, 1, 0), accepted]), DAY, "the server still has the old one");
        assert_eq!(after(&[(Client, FIN | ACK, 10, 0), asked]), 3600);
        assert_eq!(after(&[asked, accepted]), 60);
        let again = [asked, accepted, (Client, ACK, FAR + 1, 0)];
        assert_eq!(after(&again), DAY);
        assert_eq!(after(&[&again[..], &[(Client, RST, FAR + 1, 0)]].concat()), 10, "with its new numbers");
        assert_eq!(after(&[(Server, RST, 1, 0), asked]), 60, "an ended one needs no answer");
    }
}
