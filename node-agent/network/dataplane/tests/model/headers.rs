//! The model's parser and writer of packets, according to RFC 791, 768, 792, 4443, 8200 and 9293.

use std::net::IpAddr;

use crate::common::packet::Packet;

pub const ETH: usize = 14;
pub const ICMP: u8 = 1;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
pub const ICMPV6: u8 = 58;

/// An address with a port, or with the identifier of an echo.
pub type End = (IpAddr, u16);

/// Identifies one direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub protocol: u8,
    pub src: End,
    pub dst: End,
}

impl Flow {
    pub fn reversed(self) -> Self {
        Self { src: self.dst, dst: self.src, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Source,
    Destination,
}

/// What all fragments of a datagram share besides their addresses: identification and protocol.
pub type Datagram = (u32, u8);

/// Which fragment of a datagram a packet is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece {
    Whole,
    First,
    Later,
}

/// The content after the IP header and its extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// TCP with its flags, or UDP with none.
    Ports(u8),
    Echo {
        reply: bool,
    },
    /// An ICMP error, with the offset of the packet that it quotes.
    Error(usize),
    /// Anything without ports.
    Other,
}

/// A TCP segment.
#[derive(Clone, Copy, Debug)]
pub struct Segment {
    pub flags: u8,
    /// Its sequence number.
    pub number: u32,
    pub acknowledged: u32,
    /// Bytes of data.
    pub len: u32,
}

impl Segment {
    pub const FIN: u8 = 1;
    pub const SYN: u8 = 2;
    pub const RST: u8 = 4;

    pub const fn has(self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// The sequence number that follows it.
    pub fn end(self) -> u32 {
        self.number.wrapping_add(self.len + u32::from(self.has(Self::SYN | Self::FIN)))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Upper {
    pub at: usize,
    pub piece: Piece,
    pub datagram: Datagram,
    pub body: Body,
    /// For packets without ports, only its protocol and addresses have a meaning.
    pub flow: Flow,
    pub segment: Option<Segment>,
}

impl Upper {
    /// Whether it may be the first packet of a connection.
    pub fn opens(&self) -> bool {
        self.segment.is_none_or(|segment| segment.flags & 0x12 == Segment::SYN)
    }
}

/// The headers of an IP packet.
#[derive(Clone, Copy, Debug)]
pub struct Headers {
    /// Offset of the IP header.
    pub at: usize,
    /// Offset of the end of the outer packet, according to its header.
    pub end: usize,
    pub src: IpAddr,
    pub dst: IpAddr,
    /// None if a header is truncated, or there are more than six extension headers.
    pub upper: Option<Upper>,
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn set(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

fn address(octets: &[u8]) -> IpAddr {
    match octets.len() {
        4 => <[u8; 4]>::try_from(octets).unwrap().into(),
        _ => <[u8; 16]>::try_from(octets).unwrap().into(),
    }
}

impl Headers {
    /// The headers of a frame; none if it is not an IP packet, or has IPv4-mapped addresses.
    pub fn of(packet: &Packet) -> Option<Self> {
        Self::read(&packet.0, ETH, false)
    }

    /// The headers of the packet that an ICMP error quotes, without its own length checks.
    pub fn quoted(packet: &Packet, at: usize) -> Option<Self> {
        Self::read(&packet.0, at, true)
    }

    fn read(bytes: &[u8], at: usize, quoted: bool) -> Option<Self> {
        let v4 = word(bytes, 12) == 0x0800;
        if !v4 && word(bytes, 12) != 0x86dd || bytes.len() < at + if v4 { 20 } else { 40 } {
            return None;
        }
        let (src, dst) = if v4 {
            (address(&bytes[at + 12..at + 16]), address(&bytes[at + 16..at + 20]))
        } else {
            (address(&bytes[at + 8..at + 24]), address(&bytes[at + 24..at + 40]))
        };
        let mapped = |ip| matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some());
        if !v4 && bytes[at] >> 4 != 6 || mapped(src) || mapped(dst) {
            return None;
        }
        // What follows the end of the outer packet is no part of it, or of one that it quotes.
        let (counted_from, field) = if v4 { (ETH, ETH + 2) } else { (ETH + 40, ETH + 4) };
        let end = counted_from + usize::from(word(bytes, field));
        let within = &bytes[..end.min(bytes.len())];
        let layer4 = if v4 { v4_layer4(bytes, at) } else { v6_layer4(bytes, at, within) };
        let (layer4, bytes) = (layer4.filter(|layer4| layer4.0 <= end), within);
        let upper = layer4.and_then(|layer4| upper(bytes, layer4, (src, dst), end, quoted));
        Some(Self { at, end, src, dst, upper })
    }
}

/// Offset and protocol of layer 4, and which fragment of which datagram it is.
type Layer4 = (usize, u8, Piece, Datagram);

fn piece(later: bool, more: bool) -> Piece {
    match (later, more) {
        (true, _) => Piece::Later,
        (false, true) => Piece::First,
        (false, false) => Piece::Whole,
    }
}

fn v4_layer4(bytes: &[u8], at: usize) -> Option<Layer4> {
    let (frag, protocol) = (word(bytes, at + 6), bytes[at + 9]);
    let piece = piece(frag & 0x1fff != 0, frag & 0x2000 != 0);
    let l4 = at + usize::from(bytes[at] & 15) * 4;
    let overlaps = frag & 0x1fff == 1 && protocol == TCP; // RFC 1858
    ((0x45..=0x4f).contains(&bytes[at]) && !overlaps).then_some((
        l4,
        protocol,
        piece,
        (word(bytes, at + 4).into(), protocol),
    ))
}

fn v6_layer4(frame: &[u8], at: usize, bytes: &[u8]) -> Option<Layer4> {
    let (mut next, mut l4) = (frame[at + 6], at + 40);
    let (mut part, mut datagram) = (Piece::Whole, (0, next));
    for count in 0.. {
        let length = match next {
            0 | 43 | 44 | 60 if count == 6 => return None,
            0 | 43 | 60 => 8 + 8 * usize::from(*bytes.get(l4 + 1)?),
            44 => 8,
            _ => break,
        };
        let header = bytes.get(l4..l4 + 8)?;
        if next == 43 && header[3] != 0 {
            break; // not the final destination
        }
        if next == 44 {
            let offset = word(header, 2);
            part = piece(offset & 0xfff8 != 0, offset & 1 != 0);
            datagram = (u32::from_be_bytes([header[4], header[5], header[6], header[7]]), header[0]);
        }
        (next, l4) = (header[0], l4 + length);
        if part == Piece::Later {
            break;
        }
    }
    Some((l4, next, part, datagram))
}

fn upper(
    bytes: &[u8],
    layer4: Layer4,
    (src, dst): (IpAddr, IpAddr),
    end: usize,
    quoted: bool,
) -> Option<Upper> {
    let (at, protocol, piece, datagram) = layer4;
    let without_ports = Flow { protocol, src: (src, 0), dst: (dst, 0) };
    let other = Upper { at, piece, datagram, body: Body::Other, flow: without_ports, segment: None };
    let icmp = if src.is_ipv4() { ICMP } else { ICMPV6 };
    if piece == Piece::Later || ![TCP, UDP, icmp].contains(&protocol) {
        return Some(other);
    }
    let header = bytes.get(at..at + if protocol == TCP && !quoted { 20 } else { 8 })?;
    let ports = |a, b| Flow { protocol, src: (src, a), dst: (dst, b) };
    let (body, flow) = match (protocol, header[0], src.is_ipv4()) {
        (TCP | UDP, ..) => {
            let flags = if protocol == TCP && !quoted { header[13] } else { 0 };
            (Body::Ports(flags), ports(word(header, 0), word(header, 2)))
        }
        (_, 0 | 8, true) | (_, 128 | 129, false) => {
            let id = word(header, 4);
            (Body::Echo { reply: matches!(header[0], 0 | 129) }, ports(id, id))
        }
        (_, 3 | 11 | 12, true) | (_, 1..=4, false) => (Body::Error(at + 8), without_ports),
        _ => (Body::Other, without_ports),
    };
    let long = |at| u32::from(word(header, at)) << 16 | u32::from(word(header, at + 2));
    let segment = (protocol == TCP && !quoted).then(|| Segment {
        flags: header[13],
        number: long(4),
        acknowledged: long(8),
        len: (end - at).saturating_sub(usize::from(header[12] >> 4) * 4) as u32,
    });
    Some(Upper { body, flow, segment, ..other })
}

/// Replaces an address in the IP header at `at`, without updating checksums.
pub fn put_address(packet: &mut Packet, at: usize, side: Side, ip: IpAddr) {
    let source = side == Side::Source;
    match ip {
        IpAddr::V4(ip) => {
            let at = at + if source { 12 } else { 16 };
            packet.0[at..at + 4].copy_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            let at = at + if source { 8 } else { 24 };
            packet.0[at..at + 16].copy_from_slice(&ip.octets());
        }
    }
}

/// Replaces a port, or the identifier of an echo, without updating checksums.
pub fn put_port(packet: &mut Packet, upper: &Upper, side: Side, port: u16) {
    let at = match (upper.flow.protocol, side) {
        (ICMP | ICMPV6, _) => 4,
        (_, Side::Source) => 0,
        (_, Side::Destination) => 2,
    };
    set(&mut packet.0, upper.at + at, port);
}

/// The address and port in a packet's option for direct server return, and the packet without that option.
pub fn dsr_option(packet: &Packet) -> Option<(End, Packet)> {
    let b = &packet.0;
    let v4 = word(b, 12) == 0x0800;
    let mut plain = packet.clone();
    if v4 {
        let option = b.get(ETH + 20..ETH + 28).filter(|o| b[ETH] & 15 >= 7 && o[..2] == [30, 8])?;
        plain.0.drain(ETH + 20..ETH + 28);
        plain.0[ETH] -= 2;
        set(&mut plain.0, ETH + 2, word(b, ETH + 2).wrapping_sub(8));
        return Some(((address(&option[4..]), word(option, 2)), plain));
    }
    let header = b.get(ETH + 40..ETH + 64).filter(|h| b[ETH + 6] == 60 && h[1..4] == [2, 30, 18])?;
    plain.0.drain(ETH + 40..ETH + 64);
    plain.0[ETH + 6] = header[0];
    set(&mut plain.0, ETH + 4, word(b, ETH + 4).wrapping_sub(24));
    Some(((address(&header[4..20]), word(header, 20)), plain))
}

/// Whether a packet has room for that option.
pub fn has_room(packet: &Packet) -> bool {
    if word(&packet.0, 12) == 0x0800 { packet.0[ETH] & 15 <= 13 } else { packet.0[ETH + 6] != 0 }
}

/// A checksum in a packet.
pub struct Sum {
    /// Its offset.
    at: usize,
    /// The one's complement sum of the covered bytes, including the checksum, modulo 65,535: zero if it is correct.
    residue: u64,
    /// Whether it is absent, as UDP allows.
    absent: bool,
}

fn residue(bytes: &[u8], start: u64) -> u64 {
    let words = bytes.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0)));
    (start + words.sum::<u64>()) % 0xffff
}

fn ip_sum(packet: &Packet, at: usize) -> Option<Sum> {
    // The options of a quoted header may be truncated.
    let end = packet.0.len().min(at + usize::from(packet.0[at] & 15) * 4);
    let v4 = word(&packet.0, 12) == 0x0800;
    v4.then(|| Sum { at: at + 10, residue: residue(&packet.0[at..end], 0), absent: false })
}

/// All checksums of a packet: of its IP header, of layer 4, and of a quoted IP header.
pub fn sums(packet: &Packet) -> Vec<Sum> {
    let Some(headers) = Headers::of(packet) else { return Vec::new() };
    let mut sums = Vec::from_iter(ip_sum(packet, ETH));
    let Some(upper) = headers.upper.filter(|upper| upper.piece != Piece::Later) else { return sums };
    let at = match upper.flow.protocol {
        TCP => 16,
        UDP => 6,
        ICMP if headers.src.is_ipv4() => 2,
        ICMPV6 if headers.src.is_ipv6() => 2,
        _ => return sums,
    };
    let bytes = &packet.0[upper.at..];
    let pseudo = match (upper.flow.protocol, headers.src, headers.dst) {
        (ICMP, ..) => 0,
        (protocol, IpAddr::V4(src), IpAddr::V4(dst)) => {
            residue(&[src.octets(), dst.octets()].concat(), u64::from(protocol) + bytes.len() as u64)
        }
        (protocol, IpAddr::V6(src), IpAddr::V6(dst)) => {
            residue(&[src.octets(), dst.octets()].concat(), u64::from(protocol) + bytes.len() as u64)
        }
        mixed => panic!("{mixed:?}"),
    };
    let absent = upper.flow.protocol == UDP && word(bytes, at) == 0;
    sums.push(Sum { at: upper.at + at, residue: residue(bytes, pseudo), absent });
    if let Body::Error(quoted) = upper.body
        && Headers::quoted(packet, quoted).is_some()
    {
        sums.extend(ip_sum(packet, quoted));
    }
    sums
}

/// The difference between an expected and an actual packet. Checksums are compared by their residue: it must be the
/// same as in `was`, the packet before the program, or zero without `was`.
pub fn difference(want: &Packet, got: &Packet, was: Option<&Packet>) -> Option<String> {
    if want.0.len() != got.0.len() {
        return Some(format!("{} bytes, not {}", got.0.len(), want.0.len()));
    }
    let (expected, found) = (sums(want), sums(got));
    let before = was.map(sums);
    let of_sum = |at: usize| expected.iter().any(|sum| at == sum.at || at == sum.at + 1);
    let differs = |at: &usize| want.0[*at] != got.0[*at] && !of_sum(*at);
    if let Some(at) = (0..want.0.len()).find(differs) {
        return Some(format!("byte {at} is {:#x}, not {:#x}", got.0[at], want.0[at]));
    }
    for (i, sum) in found.iter().enumerate() {
        let former = before.as_ref().map_or((0, false), |sums| (sums[i].residue, sums[i].absent));
        if sum.absent != former.1 || !sum.absent && sum.residue != former.0 {
            return Some(format!("the checksum at byte {} is wrong", sum.at));
        }
    }
    None
}
