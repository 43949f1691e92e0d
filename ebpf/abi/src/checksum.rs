//! Internet checksums (RFC 1071) of changed packets, computed from the change alone (RFC 1624), for XDP. Socket buffers
//! have kernel helpers for it, which also update the sum that the device computed.

use crate::packet::{Ipv4Header, Tuple};
use crate::{Addr, proto};

/// Folds a sum of words to 16 bits. The result does not depend on byte order, so words are added as they are in the
/// packet.
pub const fn fold(sum: u64) -> u16 {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}

/// A checksum after words with the sum `old` were replaced by words with the sum `new`.
pub(crate) const fn replaced(check: u16, old: u64, new: u64) -> u16 {
    !fold(!check as u64 + !fold(old) as u64 + new)
}

/// The sum of an address. The constant words of an IPv4 address are not part of its packets, and add nothing.
const fn of(addr: &Addr) -> u64 {
    let w = &addr.words;
    w[0] as u64 + w[1] as u64 + w[2] as u64 + w[3] as u64
}

const fn of_ends(tuple: &Tuple) -> u64 {
    of(&tuple.src) + of(&tuple.dst) + tuple.sport as u64 + tuple.dport as u64
}

/// The checksum of a TCP or UDP packet whose addresses and ports change from `old` to `new`. A UDP checksum of zero,
/// "none", is kept.
#[inline(always)]
pub const fn translated(check: u16, old: &Tuple, new: &Tuple) -> u16 {
    if new.proto != proto::UDP {
        return replaced(check, of_ends(old), of_ends(new));
    }
    match check {
        0 => 0,
        check => match replaced(check, of_ends(old), of_ends(new)) {
            0 => 0xffff,
            check => check,
        },
    }
}

/// Whether the checksum of a packet with `len` bytes after its IP header (machine order) is yet to be computed by the
/// sending device (checksum offload): then it is the sum of the pseudo-header alone. Such packets come from sockets of
/// this machine through a veth pair. One complete checksum in 65,536 looks the same.
#[inline(always)]
pub const fn is_offloaded(check: u16, tuple: &Tuple, len: u16) -> bool {
    let pseudo = of(&tuple.src) + of(&tuple.dst) + (tuple.proto as u16).to_be() as u64 + len.to_be() as u64;
    matches!(fold(check as u64 + !fold(pseudo) as u64), 0 | 0xffff)
}

impl Ipv4Header {
    /// The header after forwarding: other addresses (network byte order), TTL decremented, checksum updated.
    #[inline(always)]
    #[must_use]
    pub const fn forwarded(self, src: u32, dst: u32) -> Self {
        let new = Self { src, dst, ttl: self.ttl.wrapping_sub(1), ..self };
        Self { check: replaced(self.check, self.changing(), new.changing()), ..new }
    }

    /// The sum of the words that forwarding changes.
    const fn changing(&self) -> u64 {
        self.src as u64 + self.dst as u64 + u16::from_ne_bytes([self.ttl, self.proto]) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::net::IpAddr;

    /// The algorithm of RFC 1071 without optimizations, over bytes in network order.
    fn sum(bytes: &[u8]) -> u16 {
        let mut total: u32 =
            bytes.chunks(2).map(|p| u32::from(p[0]) << 8 | u32::from(*p.get(1).unwrap_or(&0))).sum();
        while total >> 16 != 0 {
            total = (total & 0xffff) + (total >> 16);
        }
        total as u16
    }

    fn tuple(proto: u8, src: &str, dst: &str, sport: u16, dport: u16) -> Tuple {
        let addr = |ip: &str| Addr::from(ip.parse::<IpAddr>().unwrap());
        Tuple {
            src: addr(src),
            dst: addr(dst),
            sport: sport.to_be(),
            dport: dport.to_be(),
            proto,
            ..Tuple::default()
        }
    }

    fn bytes(addr: &Addr) -> Vec<u8> {
        match IpAddr::from(*addr) {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        }
    }

    /// The complete checksum of a datagram.
    fn whole(tuple: &Tuple, payload: &[u8]) -> u16 {
        let ports = [tuple.sport.to_ne_bytes(), tuple.dport.to_ne_bytes()].concat();
        let len = (ports.len() + payload.len()) as u16;
        let pseudo = [bytes(&tuple.src), bytes(&tuple.dst), vec![0, tuple.proto], len.to_be_bytes().to_vec()];
        (!sum(&[pseudo.concat(), ports, payload.to_vec()].concat())).to_be()
    }

    #[test]
    fn updated_checksum_equals_a_computed_one() {
        let ends = [
            [("198.51.100.7", "192.0.2.10"), ("192.0.2.10", "10.244.9.9")],
            [("2001:db8::7", "2001:db8:2::a"), ("2001:db8:2::a", "fd00:10:244:9::9")],
        ];
        for [(a, b), (c, d)] in ends {
            for proto in [proto::TCP, proto::UDP] {
                for n in 0..=u16::MAX {
                    let old = tuple(proto, a, b, n, 30_080);
                    let new = tuple(proto, c, d, 61_000, 8080);
                    let payload = n.wrapping_mul(40_503).to_be_bytes();
                    let (before, after) = (whole(&old, &payload), whole(&new, &payload));
                    // UDP writes a computed checksum of zero as 0xffff.
                    let field = |check| if proto == proto::UDP && check == 0 { 0xffff } else { check };
                    assert_eq!(translated(field(before), &old, &new), field(after), "{old:?} {payload:?}");
                }
            }
        }
        let old = tuple(proto::UDP, "198.51.100.7", "192.0.2.10", 1, 2);
        assert_eq!(
            translated(0, &old, &tuple(proto::UDP, "10.0.0.1", "10.0.0.2", 3, 4)),
            0,
            "none stays none"
        );
    }

    #[test]
    fn offloaded_checksums_are_recognized() {
        for (src, dst) in [("198.51.100.7", "192.0.2.10"), ("2001:db8::7", "2001:db8:2::a")] {
            for proto in [proto::TCP, proto::UDP] {
                let ends = tuple(proto, src, dst, 50_000, 80);
                for len in [8_u16, 20, 1480] {
                    let pseudo =
                        [bytes(&ends.src), bytes(&ends.dst), vec![0, proto], len.to_be_bytes().to_vec()];
                    let start = sum(&pseudo.concat()).to_be();
                    assert!(is_offloaded(start, &ends, len));
                    assert!(!is_offloaded(start.wrapping_add(1), &ends, len));
                    assert!(!is_offloaded(start, &ends, len + 1));
                }
                assert!(!is_offloaded(whole(&ends, b"data"), &ends, 8), "it is complete");
            }
        }
    }

    #[test]
    fn forwarded_header_has_a_valid_checksum() {
        let word = |ip: [u8; 4]| u32::from_ne_bytes(ip);
        let bytes = |ip: &Ipv4Header| {
            let mut b = vec![ip.version_ihl, ip.tos];
            b.extend([ip.total_len, ip.id, ip.frag].iter().flat_map(|w| w.to_ne_bytes()));
            b.extend([ip.ttl, ip.proto]);
            b.extend(ip.check.to_ne_bytes());
            b.extend([ip.src, ip.dst].iter().flat_map(|w| w.to_ne_bytes()));
            b
        };
        for id in 0..=u16::MAX {
            let (src, dst) = (word([198, 51, 100, 7]), word([192, 0, 2, 10]));
            let mut ip = Ipv4Header {
                version_ihl: 0x45,
                id,
                ttl: 64,
                proto: proto::TCP,
                src,
                dst,
                ..Ipv4Header::default()
            };
            ip.check = (!sum(&bytes(&ip))).to_be();
            let sent = ip.forwarded(word([192, 0, 2, 10]), word([10, 244, 9, 9]));
            assert_eq!((sent.ttl, sent.id, sent.dst), (63, id, word([10, 244, 9, 9])));
            assert_eq!(sum(&bytes(&sent)), 0xffff, "{sent:?}");
        }
    }
}
