//! Pure: the names of headers as their sender wrote them. Case has no meaning in HTTP, but devices and old programs compare it.

use super::framing::MAX_HEADERS;
use bytes::Bytes;
use http::HeaderMap;
use std::ops::Range;

/// The usual spellings that are not one capital in each word.
const IRREGULAR: [&str; 5] = ["ETag", "TE", "WWW-Authenticate", "X-Real-IP", "X-Request-ID"];

/// The spelling of one head.
#[derive(Clone, Debug, Default)]
pub struct Spelling {
    head: Bytes,
    names: Vec<Range<usize>>,
    reason: Option<Range<usize>>,
}

impl Spelling {
    /// The names of `fields`, and the reason phrase of a response, are parts of `head`.
    pub(super) fn new(head: &Bytes, fields: &[httparse::Header<'_>], reason: Option<&str>) -> Self {
        let place = |text: &str| {
            let start = text.as_ptr().addr().checked_sub(head.as_ptr().addr())?;
            Some(start..start + text.len()).filter(|place| place.end <= head.len())
        };
        let mut names = Vec::with_capacity(fields.len());
        // Each header that is written is compared with all of them.
        names.extend(fields.iter().take(MAX_HEADERS).filter_map(|field| place(field.name)));
        Spelling { head: head.clone(), names, reason: reason.map(|text| place(text).unwrap_or_default()) }
    }

    /// The reason phrase of a response.
    pub(crate) fn reason(&self) -> Option<&[u8]> {
        self.head.get(self.reason.clone()?)
    }

    /// Appends the line of a header. A name that the sender did not use gets capitals.
    pub(crate) fn write(&self, out: &mut Vec<u8>, name: &str, value: &[u8]) {
        let sent = self.names.iter().filter(|place| place.len() == name.len());
        let sent = sent.filter_map(|place| self.head.get(place.clone()));
        match sent.chain(IRREGULAR.map(str::as_bytes)).find(|one| one.eq_ignore_ascii_case(name.as_bytes())) {
            Some(spelled) => out.extend_from_slice(spelled),
            None => {
                let mut previous = b'-';
                out.extend(name.bytes().map(|byte| match std::mem::replace(&mut previous, byte) {
                    b'-' => byte.to_ascii_uppercase(),
                    _ => byte,
                }));
            }
        }
        [b": ", value, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
    }

    /// Appends the lines of headers.
    pub(crate) fn write_all(&self, out: &mut Vec<u8>, headers: &HeaderMap) {
        headers.iter().for_each(|(name, value)| self.write(out, name.as_str(), value.as_bytes()));
    }
}
