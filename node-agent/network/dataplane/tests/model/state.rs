//! The state of a connection with NAT. Flags of TCP count only where the receiver would accept them (RFC 9293, 3.10.7.4; RFC 5961).

use skep_abi::conntrack::state::{
    ASKED_AGAIN, CLIENT_FIN, CLIENT_POSITION, CLIENT_RST, FIN, OPENING, REPLIED, RST, SERVER_FIN,
    SERVER_POSITION, SERVER_RST,
};

use super::headers::{Segment, Upper};

/// A segment is plausible if it ends at most this far before what its sender has sent, or less far after it.
pub const WINDOW: i32 = 4 << 20;

/// Whether a connection was reset, or closed by both sides.
pub const fn has_ended(state: u16) -> bool {
    state & RST != 0 || state & CLIENT_FIN != 0 && state & SERVER_FIN != 0
}

/// Whether it has ended, or its client has closed it where the server is not seen.
pub const fn is_over(state: u16) -> bool {
    has_ended(state) || state & FIN != 0 && state & (CLIENT_FIN | SERVER_FIN) == 0
}

/// Whether a SYN of the client would be the first one on an established connection.
pub const fn outlasts_syn(state: u16) -> bool {
    state & REPLIED != 0 && state & (OPENING | ASKED_AGAIN) == 0 && !is_over(state)
}

/// The state after a packet of the server (`answer`) or of the client. `sent` is the number after the last one that this side has sent.
pub fn next_state(state: u16, sent: &mut Option<u32>, upper: &Upper, answer: bool) -> u16 {
    match upper.segment {
        Some(segment) if segment.has(Segment::SYN) => after_syn(state, sent, segment, answer),
        Some(segment) => after_segment(state, sent, segment, answer).unwrap_or(state),
        None if answer => state | REPLIED,
        None => state,
    }
}

fn after_syn(state: u16, sent: &mut Option<u32>, segment: Segment, answer: bool) -> u16 {
    let is_established = state & OPENING == 0 && !is_over(state);
    match answer {
        false if is_established => state | ASKED_AGAIN,
        false if is_over(state) => OPENING,
        false => state,
        true if is_established && state & ASKED_AGAIN == 0 => state,
        true => {
            *sent = Some(segment.end());
            OPENING | REPLIED | SERVER_POSITION
        }
    }
}

/// None if the segment does not count.
fn after_segment(mut state: u16, sent: &mut Option<u32>, segment: Segment, answer: bool) -> Option<u16> {
    let [known, fin, reset, other_reset] = if answer {
        [SERVER_POSITION, SERVER_FIN, SERVER_RST, CLIENT_RST]
    } else {
        [CLIENT_POSITION, CLIENT_FIN, CLIENT_RST, SERVER_RST]
    };
    let mut ahead = 1;
    if state & known != 0 {
        let sent = (*sent)?;
        ahead = segment.end().wrapping_sub(sent).cast_signed();
        // The answer to a segment that has crossed a FIN has the number of that FIN.
        let is_exact = segment.number == sent || state & fin != 0 && segment.number.wrapping_add(1) == sent;
        let must_be_exact = segment.has(Segment::RST) && state & OPENING == 0;
        if !(-WINDOW..WINDOW).contains(&ahead) || must_be_exact && !is_exact {
            return None;
        }
    }
    if segment.has(Segment::RST) {
        state |= RST | reset;
    } else if ahead > 0 {
        *sent = Some(segment.end());
        state |= known;
        if state & reset != 0 && state & other_reset == 0 {
            state &= !(RST | reset); // its sender goes on, so the reset was a stray one
        }
    }
    if segment.has(Segment::FIN) && ahead > 0 {
        state |= FIN | fin;
    }
    if state & REPLIED != 0 {
        state &= !OPENING;
    }
    Some(if answer { state & !ASKED_AGAIN | REPLIED } else { state })
}
