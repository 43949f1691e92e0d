//! The one form of a path by which requests are routed, and the other forms that backends may read.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Why a path is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

/// The path of a rule as requests spell it. A malformed one matches none.
pub(crate) fn of_rule(text: &str) -> Cow<'_, str> {
    Path::new(text).map_or(text.into(), |path| path.normal)
}

/// The path of a request.
#[derive(Debug, PartialEq, Eq)]
pub struct Path<'a> {
    /// The normal form: without dot segments, repeated slashes and needless escapes.
    pub normal: Cow<'a, str>,
    /// What the most lenient backend makes of the normal form, if that differs. Such a backend decodes all escapes, takes a backslash for a
    /// slash, and ignores the parameters of segments (`;a=b`).
    pub lenient: Option<String>,
    /// The client's form, if it differs from the normal one only by repeated slashes and escapes. Signatures and the keys of object
    /// stores depend on those.
    pub sent: Option<Sent<'a>>,
}

/// A path as a client has sent it.
#[derive(Debug, PartialEq, Eq)]
pub struct Sent<'a> {
    /// The path.
    pub text: &'a str,
    /// What backends may make of it, besides the normal form: they may decode escapes or not, keep repeated slashes, or take the first
    /// segment after two slashes for a host.
    pub readings: Vec<String>,
}

impl<'a> Path<'a> {
    /// Normalizes a path.
    ///
    /// # Errors
    /// If the path is malformed, or a lenient backend would find dot segments in the normal form.
    pub fn new(raw: &'a str) -> Result<Self, Malformed> {
        if !raw.starts_with('/') {
            return Err(Malformed("the path does not begin with a slash"));
        }
        if is_plain(raw) {
            return Ok(Path { normal: raw.into(), lenient: None, sent: None });
        }
        let unmerged = with_escapes(raw, is_unreserved)?;
        let normal = without_dot_segments(&unmerged);
        let decoded = with_escapes(&normal, |byte| is_literal(byte) || byte == b'\\')?;
        let segments =
            decoded.split(['/', '\\']).map(|segment| segment.split(';').next().unwrap_or_default());
        let segments: Vec<&str> = segments.collect();
        if segments.iter().any(|segment| matches!(*segment, "." | "..")) {
            return Err(Malformed("the path has a disguised dot segment"));
        }
        let lenient = Some(without_dot_segments(&segments.join("/"))).filter(|lenient| *lenient != normal);
        let has_dots = unmerged.split('/').any(|segment| matches!(segment, "." | ".."));
        let sent = (raw != normal && !has_dots).then(|| {
            let has_host = raw[1..].starts_with(['/', '\\']);
            let without_host = [Some(&*normal), lenient.as_deref()]
                .into_iter()
                .flatten()
                .filter(|_| has_host)
                .map(|path| path[1..].find('/').map_or("/", |at| &path[at + 1..]));
            let readings = [raw, &unmerged].into_iter().chain(lenient.as_deref()).chain(without_host);
            Sent { text: raw, readings: readings.map(str::to_owned).collect() }
        });
        Ok(Path { normal: normal.into(), lenient, sent })
    }
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Whether a path may have this byte without an escape. RFC 3986 lacks the square brackets, but browsers send them.
fn is_literal(byte: u8) -> bool {
    is_unreserved(byte) || b"/!$&'()*+,;=:@[]".contains(&byte)
}

/// Whether a path has only one reading, and is its normal form.
fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    path.bytes().all(|byte| {
        let begins_segment = std::mem::replace(&mut previous, byte) == b'/';
        match byte {
            b'/' | b'.' => !begins_segment,
            _ => byte != b';' && is_literal(byte),
        }
    })
}

/// Decodes the escapes of some bytes, writes the other escapes in upper case, and escapes what must be.
fn with_escapes(path: &str, decodes: impl Fn(u8) -> bool) -> Result<String, Malformed> {
    let (mut text, mut bytes) = (String::with_capacity(path.len()), path.bytes());
    while let Some(first) = bytes.next() {
        let (byte, is_bare) = if first == b'%' {
            let mut digit = || char::from(bytes.next()?).to_digit(16);
            let (Some(high), Some(low)) = (digit(), digit()) else {
                return Err(Malformed("the path has an invalid percent escape"));
            };
            let byte = (high << 4 | low) as u8;
            (byte, decodes(byte))
        } else {
            (first, is_literal(first))
        };
        match byte {
            0 => return Err(Malformed("the path has a null byte")),
            _ if is_bare => text.push(char::from(byte)),
            _ => _ = write!(text, "%{byte:02X}"),
        }
    }
    Ok(text)
}

/// Resolves `.` and `..`, and merges repeated slashes.
fn without_dot_segments(path: &str) -> String {
    let (mut text, mut is_directory) = (String::with_capacity(path.len()), false);
    for segment in path.split('/') {
        is_directory = matches!(segment, "" | "." | "..");
        if segment == ".." {
            text.truncate(text.rfind('/').unwrap_or(0));
        } else if !is_directory {
            text.extend(["/", segment]);
        }
    }
    if is_directory {
        text.push('/');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_have_one_normal_form() {
        for (raw, normal, lenient) in [
            ("/", "/", None),
            ("/a/b.c/", "/a/b.c/", None),
            ("/.well-known/x", "/.well-known/x", None),
            ("//a///b//", "/a/b/", None),
            ("/a/./b/../c/..", "/a/", None),
            ("/../../a", "/a", None),
            ("/a/%2e%2E/%62", "/b", None),
            ("/caf%c3%a9/é {", "/caf%C3%A9/%C3%A9%20%7B", None),
            ("/%252e%252e/a", "/%252e%252e/a", None),
            ("/a%2fb", "/a%2Fb", Some("/a/b")),
            ("/a\\b%40", "/a%5Cb%40", Some("/a/b@")),
            ("/;x/a;b=c/d", "/;x/a;b=c/d", Some("/a/d")),
        ] {
            let path = Path::new(raw).unwrap();
            assert_eq!((&*path.normal, path.lenient.as_deref()), (normal, lenient), "{raw}");
        }
        for raw in
            ["", "*", "a", "/%", "/%2", "/%zz", "/%00", "/a/..%2fb", "/a/..;/b", "/a\\..\\b", "/%2e%2e%3b/"]
        {
            assert!(Path::new(raw).is_err(), "{raw}");
        }
    }
}
