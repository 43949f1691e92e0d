//! The lines of a compact list or watch. Pure: no clock or I/O.

use super::edits;
use bytes::{BufMut, Bytes, BytesMut};
use skep_object::Object;

/// A line. Changes take effect together, at the next [`Line::Reached`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Line<'a> {
    /// `*`: a list begins, which replaces all objects.
    List,
    /// `+ REVISION JSON`: a version of an object.
    Object(u64, &'a [u8]),
    /// `~ REVISION NAMESPACE/NAME CHECKSUM EDITS`: a version as edits of an earlier one.
    Edited {
        /// Revision of the new version.
        revision: u64,
        /// Namespace and name.
        key: (&'a str, &'a str),
        /// CRC-32 of the earlier version.
        checksum: u32,
        /// The edits.
        edits: &'a [u8],
    },
    /// `- NAMESPACE/NAME`: the object does not exist any more.
    Deleted((&'a str, &'a str)),
    /// `= REVISION`: all changes up to this revision have been sent.
    Reached(u64),
    /// `? REVISION`: the agent should report when its Service maps have reached this revision.
    Report(u64),
    /// `! JSON`: the `Status` that ends the answer.
    Error(&'a [u8]),
}

/// Takes the text up to the next space.
fn word<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let all: &'a [u8] = rest;
    let mut parts = all.splitn(2, |byte| *byte == b' ');
    let word = parts.next()?;
    *rest = parts.next().unwrap_or_default();
    std::str::from_utf8(word).ok()
}

impl<'a> Line<'a> {
    /// Reads a line without its newline; `None` if it is invalid.
    pub fn parse(mut rest: &'a [u8]) -> Option<Self> {
        Some(match word(&mut rest)? {
            "*" => Line::List,
            "+" => Line::Object(word(&mut rest)?.parse().ok()?, rest),
            "~" => Line::Edited {
                revision: word(&mut rest)?.parse().ok()?,
                key: word(&mut rest)?.split_once('/')?,
                checksum: word(&mut rest)?.parse().ok()?,
                edits: rest,
            },
            "-" => Line::Deleted(word(&mut rest)?.split_once('/')?),
            "=" => Line::Reached(word(&mut rest)?.parse().ok()?),
            "?" => Line::Report(word(&mut rest)?.parse().ok()?),
            "!" => Line::Error(rest),
            _ => return None,
        })
    }

    /// Appends the line with its newline.
    pub fn write(self, out: &mut BytesMut) {
        let (head, rest): (String, &[u8]) = match self {
            Line::List => ("*".to_owned(), &[]),
            Line::Object(revision, json) => (format!("+ {revision} "), json),
            Line::Edited { revision, key: (namespace, name), checksum, edits } => {
                (format!("~ {revision} {namespace}/{name} {checksum} "), edits)
            }
            Line::Deleted((namespace, name)) => (format!("- {namespace}/{name}"), &[]),
            Line::Reached(revision) => (format!("= {revision}"), &[]),
            Line::Report(revision) => (format!("? {revision}"), &[]),
            Line::Error(json) => ("! ".to_owned(), json),
        };
        out.put_slice(head.as_bytes());
        out.put_slice(rest);
        out.put_u8(b'\n');
    }

    /// The line with its newline.
    pub fn to_bytes(self) -> Bytes {
        let mut out = BytesMut::new();
        self.write(&mut out);
        out.freeze()
    }
}

/// Appends the shortest line for a change that leads to the version `latest`. `old` and `new` are compact forms: the one that the reader
/// has, if any, and that of `latest`, unless the object was deleted.
pub fn write_change(latest: &Object, old: Option<&[u8]>, new: Option<&[u8]>, out: &mut BytesMut) {
    let (revision, key) = (latest.revision(), (&*latest.meta().namespace, &*latest.meta().name));
    let Some(new) = new else { return Line::Deleted(key).write(out) };
    match old.map(|old| (crc32fast::hash(old), edits::between(old, new))) {
        Some((checksum, edits)) if edits.len() < new.len() => {
            Line::Edited { revision, key, checksum, edits: &edits }.write(out);
        }
        _ => Line::Object(revision, new).write(out),
    }
}
