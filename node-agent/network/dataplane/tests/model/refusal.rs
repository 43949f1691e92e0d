//! Refusals of connections: a reset (RFC 9293, 3.5.2 and 3.10.7.1) or a port unreachable (RFC 792, RFC 4443).

use super::headers::{Body, ETH, Headers, ICMP, ICMPV6, TCP};
use crate::common::packet::{Ip, Packet};

/// The refusal of a packet, back to its sender; none for a reset, or a packet with options or extension headers, which
/// would have to be quoted.
pub fn refusal(packet: &Packet) -> Option<Packet> {
    let headers = Headers::of(packet)?;
    let upper = headers.upper?;
    let header = if headers.src.is_ipv4() { 20 } else { 40 };
    if upper.at != ETH + header {
        return None;
    }
    let refused = &packet.0[upper.at..];
    let back = Ip { id: 0, ..Ip::new(headers.dst, headers.src) };
    let mut answer = match upper.body {
        Body::Ports(flags) if upper.flow.protocol == TCP => reset(back, packet, refused, flags)?,
        Body::Ports(_) | Body::Echo { .. } => {
            let (protocol, start) = if header == 20 { (ICMP, [3, 3]) } else { (ICMPV6, [1, 4]) };
            let quoted = &packet.0[ETH..ETH + header + 8];
            Packet::with_extensions(back, &[], protocol, &[&start[..], &[0; 6], quoted].concat()).seal(2)
        }
        _ => return None,
    };
    answer.0[..6].copy_from_slice(&packet.0[6..12]);
    answer.0[6..12].copy_from_slice(&packet.0[..6]);
    Some(answer)
}

fn reset(back: Ip, packet: &Packet, refused: &[u8], flags: u8) -> Option<Packet> {
    let (fin, syn, rst, ack) = (flags & 1 != 0, flags & 2 != 0, flags & 4 != 0, flags & 16 != 0);
    if rst {
        return None;
    }
    // Only up to the length in the IP header: devices pad short frames.
    let ip = &packet.0[ETH..];
    let length = if back.src.is_ipv4() {
        usize::from(u16::from_be_bytes([ip[2], ip[3]])) - 20
    } else {
        usize::from(u16::from_be_bytes([ip[4], ip[5]]))
    };
    let data = length.saturating_sub(usize::from(refused[12] >> 4) * 4);
    let sequence = u32::from_be_bytes([refused[4], refused[5], refused[6], refused[7]]);
    let next = sequence.wrapping_add(data as u32 + u32::from(syn) + u32::from(fin));
    let mut l4 = [0; 20];
    l4[..2].copy_from_slice(&refused[2..4]);
    l4[2..4].copy_from_slice(&refused[..2]);
    if ack {
        l4[4..8].copy_from_slice(&refused[8..12]);
    } else {
        l4[8..12].copy_from_slice(&next.to_be_bytes());
    }
    l4[12..14].copy_from_slice(&[0x50, if ack { 0x04 } else { 0x14 }]);
    Some(Packet::with_extensions(back, &[], TCP, &l4).seal(16))
}
