//! Packets that follow others: the same again, replies, ICMP errors, later fragments.

use super::Observed;
use super::headers::{Body, Headers, Piece, Segment, TCP, UDP};
use super::random::{Next, Sequel, emitted, forwarded};
use super::rules::Program;
use crate::common::node::Plan;
use crate::common::packet::{Ip, Packet};

/// Offsets of the checksum in a layer 4 header, and of two unused bytes of data.
const fn places(protocol: u8) -> (usize, usize) {
    match protocol {
        TCP => (16, 20),
        UDP => (6, 8),
        _ => (2, 8),
    }
}

/// The next packet, and the program that sees it; none if there cannot be one.
pub fn sequel(plan: &Plan, observed: &Observed, sequel: Sequel) -> Option<(Program, Packet)> {
    let left = observed.left.as_ref();
    match sequel {
        Sequel::Again(next) => {
            let numbers = segment(&observed.arrived).map(|last| (last.end(), last.acknowledged));
            Some((observed.program, with(observed.arrived.clone(), numbers, next)))
        }
        Sequel::Edge => Some((observed.program, edge(&observed.arrived, left?)?)),
        Sequel::Onward => Some((forwarded(plan, Headers::of(left?)?.dst), left?.clone())),
        Sequel::Direct => matches!(observed.program, Program::FromPod(_) | Program::FromNet)
            .then_some((observed.program, left?.clone())),
        Sequel::Answer(next) => {
            ported(left?)?;
            let numbers = segment(left?).map(|last| (last.acknowledged, last.end()));
            let answer = with(left?.answer(), numbers, next);
            Some((emitted(plan, answer.src()), answer))
        }
        Sequel::Error(trouble, by_router) => {
            ported(left?)?;
            let from = if by_router { plan.router } else { left?.dst() };
            let error = Packet::icmp_error(Ip::new(from, left?.src()), trouble, left?);
            Some((emitted(plan, from), error))
        }
        Sequel::Rest(as_it_left) => {
            let first = if as_it_left { left? } else { &observed.arrived };
            let headers = Headers::of(first)?;
            let upper = headers.upper.filter(|upper| upper.piece == Piece::First)?;
            let ip = Ip { frag: 3, id: upper.datagram.0, ..Ip::new(headers.src, headers.dst) };
            let program = if as_it_left { forwarded(plan, headers.dst) } else { observed.program };
            Some((program, Packet::fragment(ip, upper.datagram.1)))
        }
    }
}

/// Protocol and offset of layer 4, for a packet with ports.
fn ported(packet: &Packet) -> Option<(u8, usize)> {
    let upper = Headers::of(packet)?.upper?;
    matches!(upper.body, Body::Ports(_) | Body::Echo { .. }).then_some((upper.flow.protocol, upper.at))
}

fn segment(packet: &Packet) -> Option<Segment> {
    Headers::of(packet)?.upper?.segment
}

/// Changes a TCP segment, given its right sequence and acknowledgment numbers.
fn with(mut packet: Packet, numbers: Option<(u32, u32)>, next: Next) -> Packet {
    let Some((number, acknowledged)) = numbers else { return packet };
    let at = packet.l4();
    packet.0[at + 13] = next.flags;
    let packet = packet.with_numbers(number.wrapping_add_signed(next.error), acknowledged);
    packet.with_data_offset(if next.has_data { 5 } else { 6 })
}

/// Adds the checksum of the translated packet to its data, which makes it zero; UDP must not send that.
fn edge(arrived: &Packet, left: &Packet) -> Option<Packet> {
    let (protocol, at) = ported(arrived)?;
    let (check, data) = places(protocol);
    let word = |packet: &Packet, at: usize| {
        packet.0.get(at..at + 2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]])))
    };
    let sum = word(arrived, at + data)? + word(left, ported(left)?.1 + check)?;
    let mut packet = arrived.clone();
    packet.0[at + data..at + data + 2].copy_from_slice(&((sum + (sum >> 16)) as u16).to_be_bytes());
    if protocol == UDP && packet.udp_checksum() == 0 {
        return Some(packet);
    }
    packet.0[at + check..at + check + 2].fill(0);
    Some(packet.seal(check))
}

/// A packet in one line.
pub fn describe(packet: &Packet) -> String {
    let Some(headers) = Headers::of(packet) else { return format!("{packet:x?}") };
    let Some(upper) = headers.upper else {
        return format!("{} > {}, cut: {packet:x?}", headers.src, headers.dst);
    };
    let (flow, quoted) = (
        upper.flow,
        match upper.body {
            Body::Error(at) => Headers::quoted(packet, at).and_then(|quoted| quoted.upper),
            _ => None,
        },
    );
    let about = quoted.map(|upper| format!(" about {:?} > {:?}", upper.flow.src, upper.flow.dst));
    let numbers = upper.segment.map(|it| format!(" {}..{}", it.number, it.end())).unwrap_or_default();
    let (body, piece, about) = (upper.body, upper.piece, about.unwrap_or_default());
    format!("{:?} > {:?} protocol {} {body:?} {piece:?}{numbers}{about}", flow.src, flow.dst, flow.protocol)
}
