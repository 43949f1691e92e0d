//! Pure: escapes the bytes of a `:path` in HTTP/2 for which the library would reset the stream, such as the quotes in
//! `?query=up{job="node"}`. Scripts send them, and other servers accept them.
//!
//! Only a path that the client keeps out of HPACK's dynamic table can be replaced, since the sizes of its entries must not change.

use crate::target;
use std::ops::Range;

/// Sizes in bytes: of the client's preface, of the head of a frame, and of the largest frame that the gateway accepts.
const PREFACE: usize = 24;
const FRAME_HEAD: usize = 9;
const MAX_FRAME: usize = 16 << 10;
const HEADERS: u8 = 1;
/// Flags of a frame.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// HPACK's canonical Huffman code up to the last symbol of ASCII: the symbols by the length of their codes, from 5 bits on.
const SYMBOLS: [&[u8]; 15] = [
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
    b"^}",
    b"<`{",
    b"",
    b"",
    b"",
    b"\\",
];

/// The position in a client's stream of frames.
#[derive(Debug)]
pub struct Frames {
    /// So many further bytes need no look.
    skipped: usize,
}

impl Default for Frames {
    fn default() -> Self {
        Frames { skipped: PREFACE }
    }
}

impl Frames {
    /// Passes over the next bytes of the stream, and returns how many stay as they are. The rest begins with a frame that is
    /// incomplete, or that is to be replaced: then its length and the new frame are returned as well.
    pub fn pass(&mut self, input: &[u8]) -> (usize, Option<(usize, Vec<u8>)>) {
        let mut at = 0;
        loop {
            let skipped = self.skipped.min(input.len() - at);
            (at, self.skipped) = (at + skipped, self.skipped - skipped);
            let [high, middle, low, kind, ..] = input[at..] else { return (at, None) };
            let length = FRAME_HEAD + u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS && length <= FRAME_HEAD + MAX_FRAME {
                let Some(frame) = input.get(at..at + length) else { return (at, None) };
                if let Some(new) = repaired(frame) {
                    return (at, Some((length, new)));
                }
            }
            self.skipped = length;
        }
    }
}

/// A frame of headers with an escaped path, if it needs one.
fn repaired(frame: &[u8]) -> Option<Vec<u8>> {
    let place = path_in(frame)?;
    let literal = frame.get(place.clone())?;
    let text = &literal[integer(literal, 7)?.1..];
    let path = if literal[0] < 0x80 { text.to_vec() } else { decoded(text)? };
    if http::uri::PathAndQuery::try_from(&path[..]).is_ok() {
        return None;
    }
    let (path, mut new) = (target::escaped(&path), frame[..place.start].to_vec());
    new.push(path.len().min(127) as u8);
    let mut rest = path.len().checked_sub(127);
    while let Some(number) = rest {
        new.push(if number < 128 { number as u8 } else { number as u8 | 0x80 });
        rest = Some(number >> 7).filter(|rest| *rest > 0);
    }
    new.extend(path.iter().chain(&frame[place.end..]));
    let length = Some(new.len() - FRAME_HEAD).filter(|length| *length <= MAX_FRAME)?;
    new[..3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
    Some(new)
}

/// The place of the string with the path, if that is a literal without indexing. Pseudo-headers come first.
fn path_in(frame: &[u8]) -> Option<Range<usize>> {
    let flags = frame[4];
    let mut at = FRAME_HEAD + usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    for _ in 0..6 {
        let first = *frame.get(at)?;
        let (bits, strings) = match first {
            0x80.. => (7, 0),
            0x20..0x40 => (5, 0),
            0x40 => (6, 2),
            0x41.. => (6, 1),
            0x00 | 0x10 => (4, 2),
            _ => (4, 1),
        };
        at += integer(&frame[at..], bits)?.1;
        let start = at;
        for _ in 0..strings {
            let (length, size) = integer(frame.get(at..)?, 7)?;
            at += size + length;
        }
        // The static table has `:path` at 4 and 5.
        if matches!(first, 0x04 | 0x05 | 0x14 | 0x15) {
            return Some(start..at);
        }
    }
    None
}

/// An integer with a prefix of some bits, and its size in bytes.
fn integer(input: &[u8], bits: u32) -> Option<(usize, usize)> {
    let limit = (1 << bits) - 1;
    let mut value = usize::from(*input.first()?) & limit;
    if value < limit {
        return Some((value, 1));
    }
    for (at, byte) in input[1..].iter().take(3).enumerate() {
        value += usize::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            return Some((value, at + 2));
        }
    }
    None
}

/// A text of ASCII from its Huffman code.
fn decoded(code: &[u8]) -> Option<Vec<u8>> {
    // `rank` is the position of the bits so far among the codes of their length that no shorter one begins.
    let (mut text, mut rank, mut length) = (Vec::with_capacity(2 * code.len()), 0, 0_usize);
    for bit in code.iter().flat_map(|byte| (0..8).rev().map(move |at| usize::from(byte >> at & 1))) {
        (rank, length) = (2 * rank + bit, length + 1);
        let symbols = length.checked_sub(5).map_or(Some(&[][..]), |row| SYMBOLS.get(row).copied())?;
        match symbols.get(rank) {
            Some(symbol) => {
                text.push(*symbol);
                (rank, length) = (0, 0);
            }
            None => rank -= symbols.len(),
        }
    }
    (length < 8).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_is_complete_and_decodes_an_example_of_rfc_7541() {
        let code = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&code).unwrap(), b"www.example.com");
        assert!((b' '..=b'~').all(|byte| SYMBOLS.concat().contains(&byte)));
    }

    #[test]
    fn only_paths_outside_the_dynamic_table_are_escaped() {
        let frame = |block: &[u8]| [&[0, 0, block.len() as u8, HEADERS, 5, 0, 0, 0, 1], block].concat();
        assert_eq!(repaired(&frame(b"\x82\x04\x03/?>\x87")), Some(frame(b"\x82\x04\x05/?%3E\x87")));
        for block in [&b"\x82\x44\x03/?>"[..], b"\x82\x04\x03/?a", b"\x82\x04\x09/?>", b"\x00\x7f"] {
            assert_eq!(repaired(&frame(block)), None);
        }
    }
}
