//! A JSON text as edits of another one. Pure: no clock or I/O.
//!
//! An edit is `START LENGTH TEXT`: copy these bytes of the old text, then append `TEXT`. Tabs separate edits; canonical JSON has none.

use std::collections::HashMap;
use std::io::Write as _;
use std::ops::Range;

/// Divides JSON before each object in a list, so that an endpoint is one piece.
fn pieces(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    json.chunk_by(|before, byte| *byte != b'{' || !matches!(before, b'[' | b','))
}

/// The edits that make `new` of `old`.
pub(super) fn between(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut starts: HashMap<&[u8], usize> = HashMap::new();
    let mut at = 0;
    for piece in pieces(old) {
        starts.entry(piece).or_insert(at);
        at += piece.len();
    }
    let mut edits: Vec<(Range<usize>, Vec<u8>)> = Vec::new();
    for piece in pieces(new) {
        match (edits.last_mut(), starts.get(piece)) {
            (Some((copied, text)), _) if text.is_empty() && old[copied.end..].starts_with(piece) => {
                copied.end += piece.len();
            }
            (_, Some(start)) => edits.push((*start..start + piece.len(), Vec::new())),
            (Some((_, text)), None) => text.extend_from_slice(piece),
            (None, None) => edits.push((0..0, piece.to_vec())),
        }
    }
    let mut out = Vec::new();
    for (copied, text) in edits {
        // Writing to a vector cannot fail.
        let _ = write!(out, "{} {} ", copied.start, copied.len());
        out.extend(text);
        out.push(b'\t');
    }
    out.pop();
    out
}

/// The text that edits make of `old`; `None` if they are invalid.
pub(super) fn apply(old: &[u8], edits: &[u8]) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(old.len() + edits.len());
    for edit in edits.split(|byte| *byte == b'\t') {
        let mut words = edit.splitn(3, |byte| *byte == b' ');
        let mut number = || std::str::from_utf8(words.next()?).ok()?.parse::<usize>().ok();
        let (start, length) = (number()?, number()?);
        new.extend_from_slice(old.get(start..)?.get(..length)?);
        new.extend_from_slice(words.next()?);
    }
    Some(new)
}
