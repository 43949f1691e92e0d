//! Test packets of both IP versions, built and checked according to the RFCs, without any code under test.

use std::net::IpAddr;

const ETH: usize = 14;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const SCTP: u8 = 132;
const DESTINATION_OPTIONS: u8 = 60;
const FRAGMENT: u8 = 44;

/// An Ethernet frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet(pub Vec<u8>);

/// The variable parts of an IP header.
#[derive(Clone, Copy, Debug)]
pub struct Ip {
    pub src: IpAddr,
    pub dst: IpAddr,
    /// Flags and fragment offset, as in an IPv4 header.
    pub frag: u16,
    pub id: u32,
    /// Words of options; for IPv6, units of an options header.
    pub options: usize,
}

impl Ip {
    pub fn new(src: IpAddr, dst: IpAddr) -> Self {
        Self { src, dst, frag: 0x4000, id: 1, options: 0 }
    }
}

/// The kind of an ICMP error.
#[derive(Clone, Copy, Debug)]
pub enum IcmpError {
    PortClosed,
    TooBig,
}

/// The one's complement sum of RFC 1071.
fn sum(bytes: &[u8], mut total: u32) -> u32 {
    for pair in bytes.chunks(2) {
        total += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
    }
    while total >> 16 != 0 {
        total = (total & 0xffff) + (total >> 16);
    }
    total
}

/// The checksum of an SCTP packet (RFC 9260, 6.8), with its own field as zero.
pub fn crc32c(packet: &[u8]) -> [u8; 4] {
    let mut crc = u32::MAX;
    for (i, byte) in packet.iter().enumerate() {
        crc ^= if (8..12).contains(&i) { 0 } else { u32::from(*byte) };
        for _ in 0..8 {
            crc = if crc & 1 == 0 { crc >> 1 } else { crc >> 1 ^ 0x82f6_3b78 };
        }
    }
    (!crc).to_le_bytes()
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn set(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

impl Packet {
    fn build(ip: Ip, protocol: u8, l4: &[u8]) -> Self {
        let mut extensions = Vec::new();
        if ip.src.is_ipv6() {
            if ip.options > 0 {
                let mut options = vec![0; 8 * ip.options];
                options[1..4].copy_from_slice(&[ip.options as u8 - 1, 1, (8 * ip.options - 4) as u8]);
                extensions.push((DESTINATION_OPTIONS, options));
            }
            if ip.frag & 0x3fff != 0 {
                let place = ip.frag << 3 | ip.frag >> 13 & 1;
                let header = [[0; 2], place.to_be_bytes()].concat();
                extensions.push((FRAGMENT, [header, ip.id.to_be_bytes().to_vec()].concat()));
            }
        }
        Self::with_extensions(ip, &extensions, protocol, l4)
    }

    /// A packet; for IPv6 with these extension headers, whose "next header" is filled in.
    pub fn with_extensions(ip: Ip, extensions: &[(u8, Vec<u8>)], protocol: u8, l4: &[u8]) -> Self {
        let mut b = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
        match (ip.src, ip.dst) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => {
                let header = 20 + 4 * ip.options;
                b.resize(ETH + header, 1); // options: no operation
                b[12..ETH + 20].fill(0);
                set(&mut b, 12, 0x0800);
                b[ETH] = 0x40 | (header / 4) as u8;
                set(&mut b, ETH + 2, (header + l4.len()) as u16);
                set(&mut b, ETH + 4, ip.id as u16);
                set(&mut b, ETH + 6, ip.frag);
                b[ETH + 8] = 64;
                b[ETH + 9] = protocol;
                b[ETH + 12..ETH + 16].copy_from_slice(&src.octets());
                b[ETH + 16..ETH + 20].copy_from_slice(&dst.octets());
                let check = !sum(&b[ETH..], 0) as u16;
                set(&mut b, ETH + 10, check);
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                let len: usize = extensions.iter().map(|(_, bytes)| bytes.len()).sum();
                b.extend_from_slice(&[0x86, 0xdd, 0x60, 0, 0, 0]);
                b.extend_from_slice(&((len + l4.len()) as u16).to_be_bytes());
                b.extend_from_slice(&[extensions.first().map_or(protocol, |(kind, _)| *kind), 64]);
                b.extend_from_slice(&src.octets());
                b.extend_from_slice(&dst.octets());
                for (i, (_, bytes)) in extensions.iter().enumerate() {
                    b.push(extensions.get(i + 1).map_or(protocol, |(kind, _)| *kind));
                    b.extend_from_slice(&bytes[1..]);
                }
            }
            mixed => panic!("{mixed:?}"),
        }
        b.extend_from_slice(l4);
        Self(b)
    }

    fn is_v4(&self) -> bool {
        word(&self.0, 12) == 0x0800
    }

    fn addresses(&self) -> &[u8] {
        if self.is_v4() { &self.0[ETH + 12..ETH + 20] } else { &self.0[ETH + 8..ETH + 40] }
    }

    fn pseudo(&self) -> u32 {
        let len = self.payload().len();
        sum(self.addresses(), u32::from(self.protocol()) + len as u32)
    }

    /// Offset and protocol of the layer 4 header.
    fn upper(&self) -> (usize, u8) {
        let b = &self.0;
        if self.is_v4() {
            return (ETH + usize::from(b[ETH] & 15) * 4, b[ETH + 9]);
        }
        let (mut at, mut protocol) = (ETH + 40, b[ETH + 6]);
        while let 0 | 43 | DESTINATION_OPTIONS | FRAGMENT = protocol {
            let len = if protocol == FRAGMENT { 8 } else { usize::from(b[at + 1]) * 8 + 8 };
            (at, protocol) = (at + len, b[at]);
        }
        (at, protocol)
    }

    pub fn l4(&self) -> usize {
        self.upper().0
    }

    pub fn protocol(&self) -> u8 {
        self.upper().1
    }

    /// Computes the layer 4 checksum at this offset.
    pub fn seal(mut self, at: usize) -> Self {
        let l4 = self.l4();
        let start = if self.protocol() == ICMP { 0 } else { self.pseudo() };
        let check = match !sum(&self.0[l4..], start) as u16 {
            0 => 0xffff,
            check => check,
        };
        set(&mut self.0, l4 + at, check);
        self
    }

    pub fn tcp(ip: Ip, sport: u16, dport: u16, flags: u8) -> Self {
        Self::build(ip, 6, &segment(sport, dport, flags)).seal(16)
    }

    pub fn udp(ip: Ip, sport: u16, dport: u16, checksum: bool) -> Self {
        let mut l4 = [7_u8; 13];
        set(&mut l4, 0, sport);
        set(&mut l4, 2, dport);
        set(&mut l4, 4, 13);
        set(&mut l4, 6, 0);
        let packet = Self::build(ip, 17, &l4);
        if checksum { packet.seal(6) } else { packet }
    }

    /// One chunk of this type, with `len` bytes of data.
    pub fn sctp(ip: Ip, sport: u16, dport: u16, kind: u8, len: usize) -> Self {
        Self::build(ip, SCTP, &association(sport, dport, kind, len))
    }

    fn icmp(ip: Ip, start: &[u8], rest: &[u8]) -> Self {
        let protocol = if ip.src.is_ipv4() { ICMP } else { ICMPV6 };
        Self::build(ip, protocol, &[start, rest].concat()).seal(2)
    }

    /// An echo request.
    pub fn ping(ip: Ip, id: u16) -> Self {
        let kind = if ip.src.is_ipv4() { 8 } else { 128 };
        Self::icmp(ip, &[kind, 0, 0, 0], &[&id.to_be_bytes()[..], &[9; 10]].concat())
    }

    /// An echo reply.
    pub fn pong(ip: Ip, id: u16) -> Self {
        let kind = if ip.src.is_ipv4() { 0 } else { 129 };
        Self::icmp(ip, &[kind, 0, 0, 0], &[&id.to_be_bytes()[..], &[9; 10]].concat())
    }

    /// An error about `about`, which quotes it with eight bytes of its payload.
    pub fn icmp_error(ip: Ip, error: IcmpError, about: &Packet) -> Self {
        let [kind, code] = match (ip.src.is_ipv4(), error) {
            (true, IcmpError::PortClosed) => [3, 3],
            (true, IcmpError::TooBig) => [3, 4],
            (false, IcmpError::PortClosed) => [1, 4],
            (false, IcmpError::TooBig) => [2, 0],
        };
        Self::icmp(ip, &[kind, code, 0, 0, 0, 0, 5, 0], &about.0[ETH..about.l4() + 8])
    }

    /// Type and code of an ICMP message.
    pub fn icmp_type(&self) -> [u8; 2] {
        [self.payload()[0], self.payload()[1]]
    }

    /// A Neighbor Solicitation (RFC 4861), for IPv6.
    pub fn neighbor_solicitation(ip: Ip, target: IpAddr) -> Self {
        let IpAddr::V6(target) = target else { panic!("{target}") };
        Self::icmp(
            ip,
            &[135, 0, 0, 0, 0, 0, 0, 0],
            &[&target.octets()[..], &[1, 1, 2, 0, 0, 0, 0, 2]].concat(),
        )
    }

    pub fn fragment(ip: Ip, protocol: u8) -> Self {
        Self::build(ip, protocol, &[0xab; 24])
    }

    pub fn other(ip: Ip, protocol: u8) -> Self {
        Self::build(ip, protocol, &[0xcd; 24])
    }

    pub fn arp() -> Self {
        let mut b = vec![0xff; 42];
        set(&mut b, 12, 0x0806);
        Self(b)
    }

    pub fn src(&self) -> IpAddr {
        address(&self.addresses()[..self.addresses().len() / 2])
    }

    pub fn dst(&self) -> IpAddr {
        address(&self.addresses()[self.addresses().len() / 2..])
    }

    /// Source and destination port; the identifier twice for ICMP.
    pub fn ports(&self) -> (u16, u16) {
        let l4 = self.l4();
        match self.protocol() {
            ICMP | ICMPV6 => (word(&self.0, l4 + 4), word(&self.0, l4 + 4)),
            _ => (word(&self.0, l4), word(&self.0, l4 + 2)),
        }
    }

    /// TTL or hop limit.
    pub fn hops(&self) -> u8 {
        self.0[if self.is_v4() { ETH + 8 } else { ETH + 7 }]
    }

    /// The same packet with another TTL.
    pub fn with_hops(mut self, hops: u8) -> Self {
        if self.is_v4() {
            self.0[ETH + 8] = hops;
            set(&mut self.0, ETH + 10, 0);
            let check = !sum(&self.0[ETH..self.l4()], 0) as u16;
            set(&mut self.0, ETH + 10, check);
        } else {
            self.0[ETH + 7] = hops;
        }
        self
    }

    /// The same packet with the option for direct server return: type 30 (RFC 4727) with address and port.
    pub fn with_dsr_option(mut self, addr: IpAddr, port: u16) -> Self {
        let b = &mut self.0;
        let [high, low] = port.to_be_bytes();
        match addr {
            IpAddr::V4(addr) => {
                let option = [&[30, 8, high, low], &addr.octets()[..]].concat();
                b.splice(ETH + 20..ETH + 20, option);
                b[ETH] += 2;
                let len = word(b, ETH + 2) + 8;
                set(b, ETH + 2, len);
                set(b, ETH + 10, 0);
                let check = !sum(&b[ETH..ETH + usize::from(b[ETH] & 15) * 4], 0) as u16;
                set(b, ETH + 10, check);
            }
            IpAddr::V6(addr) => {
                let next = std::mem::replace(&mut b[ETH + 6], DESTINATION_OPTIONS);
                let header = [&[next, 2, 30, 18], &addr.octets()[..], &[high, low, 1, 0]].concat();
                b.splice(ETH + 40..ETH + 40, header);
                let len = word(b, ETH + 4) + 24;
                set(b, ETH + 4, len);
            }
        }
        self
    }

    /// The same packet with checksum offload: the field at this offset in layer 4 has the sum of the pseudo-header.
    pub fn with_checksum_offload(mut self, at: usize) -> Self {
        let (l4, pseudo) = (self.l4(), self.pseudo() as u16);
        set(&mut self.0, l4 + at, pseudo);
        self
    }

    /// The same TCP segment with these sequence and acknowledgment numbers.
    pub fn with_numbers(self, sequence: u32, acknowledgment: u32) -> Self {
        self.with_tcp_field(4, &[sequence.to_be_bytes(), acknowledgment.to_be_bytes()].concat())
    }

    /// The same TCP segment with a header of this many words. With six, [`Packet::tcp`] has no data.
    pub fn with_data_offset(self, words: u8) -> Self {
        self.with_tcp_field(12, &[words << 4])
    }

    fn with_tcp_field(mut self, at: usize, bytes: &[u8]) -> Self {
        let l4 = self.l4();
        self.0[l4 + at..][..bytes.len()].copy_from_slice(bytes);
        set(&mut self.0, l4 + 16, 0);
        self.seal(16)
    }

    /// The TCP flags.
    pub fn flags(&self) -> u8 {
        self.0[self.l4() + 13]
    }

    pub fn udp_checksum(&self) -> u16 {
        word(&self.0, self.l4() + 6)
    }

    pub fn payload(&self) -> &[u8] {
        &self.0[self.l4()..]
    }

    /// The reply to it.
    pub fn answer(&self) -> Self {
        let ip = Ip::new(self.dst(), self.src());
        let (sport, dport) = self.ports();
        match self.protocol() {
            6 => Self::tcp(ip, dport, sport, 0x12),
            17 => Self::udp(ip, dport, sport, self.udp_checksum() != 0),
            SCTP => Self::sctp(ip, dport, sport, 2, 16),
            _ => Self::pong(ip, sport),
        }
    }

    /// The packet that an ICMP error quotes, as a frame of its own.
    pub fn quoted(&self) -> Self {
        let mut frame = self.0[..ETH].to_vec();
        frame.extend_from_slice(&self.0[self.l4() + 8..]);
        Self(frame)
    }

    /// Asserts that the IP header's checksum is correct.
    pub fn check_ip(&self) {
        if self.is_v4() {
            assert_eq!(sum(&self.0[ETH..self.l4()], 0), 0xffff, "IP header checksum of {self:x?}");
        }
    }

    /// Asserts that all checksums and lengths are correct.
    pub fn check(&self) {
        self.check_ip();
        let (at, counted) = if self.is_v4() { (2, self.0.len() - ETH) } else { (4, self.0.len() - ETH - 40) };
        assert_eq!(usize::from(word(&self.0, ETH + at)), counted, "length of {self:x?}");
        if self.protocol() == 17 && self.udp_checksum() == 0 {
            return;
        }
        if self.protocol() == SCTP {
            assert_eq!(self.payload()[8..12], crc32c(self.payload()), "checksum of {self:x?}");
            return;
        }
        let start = if self.protocol() == ICMP { 0 } else { self.pseudo() };
        assert_eq!(sum(self.payload(), start), 0xffff, "layer 4 checksum of {self:x?}");
    }
}

/// A TCP header without checksum, and four bytes.
pub fn segment(sport: u16, dport: u16, flags: u8) -> [u8; 24] {
    let mut l4 = [0_u8; 24];
    set(&mut l4, 0, sport);
    set(&mut l4, 2, dport);
    l4[12] = 0x50;
    l4[13] = flags;
    l4[20..].copy_from_slice(b"data");
    l4
}

/// An SCTP packet with one chunk of this type with `len` bytes of data.
pub fn association(sport: u16, dport: u16, kind: u8, len: usize) -> Vec<u8> {
    let mut l4 = vec![0; 12];
    set(&mut l4, 0, sport);
    set(&mut l4, 2, dport);
    l4.extend([kind, 0]);
    l4.extend((len as u16 + 4).to_be_bytes());
    l4.extend((0..len).map(|i| i as u8 ^ 0xa5));
    let check = crc32c(&l4);
    l4[8..12].copy_from_slice(&check);
    l4
}

fn address(octets: &[u8]) -> IpAddr {
    match <[u8; 4]>::try_from(octets) {
        Ok(octets) => octets.into(),
        Err(_) => <[u8; 16]>::try_from(octets).unwrap().into(),
    }
}

/// Extension headers of IPv6, for [`Packet::with_extensions`].
pub mod extension {
    /// An options header of `units` times eight bytes of padding.
    pub fn options(kind: u8, units: u8) -> (u8, Vec<u8>) {
        let mut bytes = vec![0; usize::from(units) * 8];
        bytes[1..4].copy_from_slice(&[units - 1, 1, units * 8 - 4]);
        (kind, bytes)
    }

    /// A routing header with one address and this number of segments left.
    pub fn routing(left: u8) -> (u8, Vec<u8>) {
        let mut bytes = vec![0; 24];
        bytes[1..4].copy_from_slice(&[2, 4, left]);
        (43, bytes)
    }

    /// A fragment header.
    pub fn fragment(offset: u16, more: bool, id: u32) -> (u8, Vec<u8>) {
        let place = offset << 3 | u16::from(more);
        (super::FRAGMENT, [&[0, 0][..], &place.to_be_bytes(), &id.to_be_bytes()].concat())
    }
}
