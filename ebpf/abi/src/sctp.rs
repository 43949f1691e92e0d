//! SCTP (RFC 9260): what its chunks say about an association, and how its checksum changes with its ports.
//!
//! The checksum covers the whole packet but no address (CRC32c: RFC 9260, 6.8 and appendix A). A program cannot read a
//! whole packet, and need not: a CRC is linear, so the effect of changed bits depends only on those bits and on the
//! number of bytes after them.

use crate::conntrack::tcp_flags;

/// Offset of the checksum in the header.
pub const CHECK: u32 = 8;
/// Offset of the first chunk, whose first byte is its type.
pub const CHUNK: u32 = 12;

/// Chunk types (RFC 9260, 3.2) that begin or end an association.
pub mod chunk {
    /// Opens an association.
    pub const INIT: u8 = 1;
    /// Accepts it.
    pub const INIT_ACK: u8 = 2;
    /// Aborts the association.
    pub const ABORT: u8 = 6;
    /// The sender has no more data.
    pub const SHUTDOWN: u8 = 7;
    /// Acknowledges a shutdown.
    pub const SHUTDOWN_ACK: u8 = 8;
    /// Ends the association.
    pub const SHUTDOWN_COMPLETE: u8 = 14;
}

/// The TCP flags that are equivalent to the first chunk of a packet. (A chunk that ends an association may follow
/// others; then the next packet shows it, or the entry expires.)
#[inline(always)]
pub const fn as_tcp_flags(kind: u8) -> u8 {
    match kind {
        chunk::INIT => tcp_flags::SYN,
        chunk::INIT_ACK => tcp_flags::SYN | tcp_flags::ACK,
        chunk::SHUTDOWN | chunk::SHUTDOWN_ACK => tcp_flags::FIN,
        chunk::ABORT | chunk::SHUTDOWN_COMPLETE => tcp_flags::RST,
        _ => tcp_flags::ACK,
    }
}

/// The value to XOR into the checksum when the first four bytes of a packet, its ports, are XORed with `ports`. `len`
/// is the length of the packet, from its ports to its last chunk. Both words are as read from the packet.
#[inline(always)]
pub const fn checksum_change(ports: u32, len: u32) -> u32 {
    let mut word = u32::from_le(ports);
    let mut place = 0;
    while place < 4 {
        let nibbles = &SHIFTED[place][(len >> (4 * place) & 15) as usize];
        let (mut shifted, mut i) = (0, 0);
        while i < 8 {
            shifted ^= nibbles[i][(word >> (4 * i) & 15) as usize];
            i += 1;
        }
        word = shifted;
        place += 1;
    }
    word.to_le()
}

/// The result of appending bytes to a word, by the four hexadecimal digits of their number, then by the eight digits of
/// the word; the lowest digit comes first.
type Shifted = [[[[u32; 16]; 8]; 16]; 4];

static SHIFTED: Shifted = shifted();

// A word is a polynomial over GF(2) whose highest bit is the coefficient of 1 and whose lowest is that of x^31. An
// appended byte multiplies it by x^8, modulo Castagnoli's polynomial.

/// Castagnoli's polynomial, without x^32.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
const BYTE: u32 = ONE >> 8;

const fn times_x(word: u32) -> u32 {
    if word & 1 == 0 { word >> 1 } else { word >> 1 ^ POLYNOMIAL }
}

const fn times(a: u32, b: u32) -> u32 {
    let (mut product, mut a, mut bit) = (0, a, ONE);
    while bit != 0 {
        if b & bit != 0 {
            product ^= a;
        }
        a = times_x(a);
        bit >>= 1;
    }
    product
}

const fn shifted() -> Shifted {
    let mut table = [[[[0; 16]; 8]; 16]; 4];
    let (mut place, mut unit) = (0, BYTE);
    while place < 4 {
        let (mut digit, mut factor) = (0, ONE);
        while digit < 16 {
            let (mut bit, mut product) = (32, factor);
            while bit > 0 {
                bit -= 1;
                let mut value = 0;
                while value < 16 {
                    if value >> (bit % 4) & 1 != 0 {
                        table[place][digit][bit / 4][value] ^= product;
                    }
                    value += 1;
                }
                product = times_x(product);
            }
            factor = times(factor, unit);
            digit += 1;
        }
        unit = factor;
        place += 1;
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The CRC32c register after one more byte, bit by bit.
    fn follow(register: u32, byte: u8) -> u32 {
        let step = |crc: u32, _| if crc & 1 == 0 { crc >> 1 } else { crc >> 1 ^ 0x82f6_3b78 };
        (0..8).fold(register ^ u32::from(byte), step)
    }

    /// The checksum of a packet, with the checksum field as zero, as a word of the packet.
    fn checksum(packet: &[u8]) -> u32 {
        let bytes = packet.iter().enumerate().map(|(i, byte)| if (8..12).contains(&i) { 0 } else { *byte });
        (!bytes.fold(u32::MAX, follow)).to_le()
    }

    /// Pseudo-random numbers, the same in every run.
    fn random(state: &mut u64) -> u64 {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        *state >> 33
    }

    #[test]
    fn crc32c_matches_the_rfc_example() {
        // An example of RFC 3720, B.4: 32 bytes of zeros.
        assert_eq!(u32::from_le(checksum(&[0; 32])), 0x8a91_36aa);
    }

    #[test]
    fn checksum_changes_with_ports() {
        let mut state = 7;
        let bytes: Vec<u8> = (0..65_535).map(|_| random(&mut state) as u8).collect();
        let others: Vec<usize> = (0..50).map(|_| 300 + random(&mut state) as usize % 65_000).collect();
        for len in (12..300).chain(others).chain([65_532, 65_535]) {
            let mut packet = bytes[65_535 - len..].to_vec();
            let before = checksum(&packet);
            let change = random(&mut state) as u32 ^ (random(&mut state) as u32) << 16;
            for (byte, change) in packet.iter_mut().zip(change.to_ne_bytes()) {
                *byte ^= change;
            }
            assert_eq!(before ^ checksum_change(change, len as u32), checksum(&packet), "{len} bytes");
        }
        assert_eq!(checksum_change(0, 1500), 0);
    }

    #[test]
    fn checksum_change_is_correct_at_every_length() {
        for change in [1, 0x8000_0000, 0x1234_5678_u32] {
            let mut expected = change;
            for len in 0..=65_535 {
                assert_eq!(u32::from_le(checksum_change(change.to_le(), len)), expected, "{len} bytes");
                expected = follow(expected, 0);
            }
        }
    }

    #[test]
    fn chunks_map_to_tcp_flags() {
        let said = [chunk::INIT, chunk::INIT_ACK, chunk::SHUTDOWN, chunk::ABORT, 0].map(as_tcp_flags);
        assert_eq!(said, [0x02, 0x12, 0x01, 0x04, 0x10]);
    }
}
