//! Pure: reads the head of a request in HTTP/1. Whatever leaves doubt about the end of the request is an error.

use super::framing::{Framing, MAX_HEAD, field, number};
use super::spelling::Spelling;
use crate::refusal::Refusal;
use crate::{headers, target};
use bytes::{Buf as _, Bytes};
use http::header::{CONNECTION, CONTENT_LENGTH, EXPECT, TE, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderMap, Method, Request, StatusCode, Uri, Version};

const MAX_HEADERS: usize = 100;

const NO_REQUEST: Refusal = Refusal::bad_request("the first line is not that of an HTTP request");
const BAD_TARGET: Refusal = Refusal::bad_request("the request target is malformed");
const BAD_HEADER: Refusal = Refusal::bad_request("a header is malformed");
const BAD_LENGTH: Refusal = Refusal::bad_request("the length of the request body is in doubt");
pub(crate) const LARGE_HEAD: Refusal = Refusal::new(
    StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
    "the head of the request has more than 64 KiB or 100 headers",
);

/// What a client has sent in a form that [`Parts`] does not keep.
#[derive(Debug, Default)]
pub struct Form {
    /// The names of the headers.
    pub spelling: Spelling,
    /// Path and query, if they have bytes that are escaped in [`Parts::uri`].
    pub target: Option<Bytes>,
}

/// The head of a request.
#[derive(Debug)]
pub struct Head {
    /// Its content.
    pub parts: Parts,
    /// Its form.
    pub form: Form,
    /// Where the body ends.
    pub framing: Framing,
    /// Whether the client wants to send further requests.
    pub is_persistent: bool,
    /// Whether the client waits for `100 Continue`.
    pub expects_continue: bool,
    /// Whether the client reads trailers.
    pub wants_trailers: bool,
}

impl Head {
    /// Takes a head from the input, if that has a whole one.
    ///
    /// # Errors
    /// If the head is malformed or too large.
    pub fn read(input: &mut Bytes) -> Result<Option<Head>, Refusal> {
        let incomplete = |refusal| if input.len() > MAX_HEAD { Err(refusal) } else { Ok(None) };
        // Old clients send a line break after a body.
        let start = input.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
        let Some(end) = input[start..].iter().position(u8::is_ascii_control).map(|at| start + at) else {
            return incomplete(target::TOO_LONG);
        };
        let after = match input[end..] {
            [b'\r'] => return incomplete(target::TOO_LONG),
            [b'\r', b'\n', ..] => end + 2,
            [b'\n', ..] => end + 1,
            _ => return Err(NO_REQUEST),
        };
        let (mut parts, target) = first_line(input, &input[start..end])?;
        let mut fields = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let (size, fields) = match httparse::parse_headers(&input[after..], &mut fields) {
            Ok(httparse::Status::Complete((size, fields))) if after + size <= MAX_HEAD => {
                (after + size, fields)
            }
            Ok(httparse::Status::Partial) => return incomplete(LARGE_HEAD),
            Ok(_) | Err(httparse::Error::TooManyHeaders) => return Err(LARGE_HEAD),
            Err(_) => return Err(BAD_HEADER),
        };
        parts.headers = HeaderMap::with_capacity(fields.len() + headers::ADDED);
        for one in fields {
            let (name, value) = field(input, one).ok_or(BAD_HEADER)?;
            parts.headers.append(name, value);
        }
        let form = Form { spelling: Spelling::new(input, fields, None), target };
        let framing = framing(&parts)?;
        let (has, is_new) =
            (|name, word| headers::has(&parts.headers, name, word), parts.version == Version::HTTP_11);
        // Another proxy may have read the length, where the gateway reads the chunks.
        let has_both = framing == Framing::ChunkSize && parts.headers.contains_key(CONTENT_LENGTH);
        let is_persistent =
            !has_both && !has(CONNECTION, "close") && (is_new || has(CONNECTION, "keep-alive"));
        let expects_continue = is_new && framing != Framing::END && has(EXPECT, "100-continue");
        let wants_trailers = has(TE, "trailers");
        input.advance(size);
        Ok(Some(Head { parts, form, framing, is_persistent, expects_continue, wants_trailers }))
    }
}

/// A head without headers, and the value of [`Form::target`]. `line` is a part of `input`.
fn first_line(input: &Bytes, line: &[u8]) -> Result<(Parts, Option<Bytes>), Refusal> {
    let mut words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let (Some(method), Some(target), Some(version), None) =
        (words.next(), words.next(), words.next(), words.next())
    else {
        return Err(NO_REQUEST);
    };
    let (mut parts, ()) = Request::new(()).into_parts();
    parts.method = Method::from_bytes(method).map_err(|_| NO_REQUEST)?;
    parts.version = match version {
        b"HTTP/1.1" => Version::HTTP_11,
        b"HTTP/1.0" => Version::HTTP_10,
        _ if version.starts_with(b"HTTP/") => {
            return Err(Refusal::new(
                StatusCode::HTTP_VERSION_NOT_SUPPORTED,
                "the version of HTTP is unknown",
            ));
        }
        _ => return Err(NO_REQUEST),
    };
    target::check_length(target)?;
    let (target, mut sent) = (input.slice_ref(target), None);
    parts.uri = Uri::from_maybe_shared(target.clone()).or_else(|_| {
        let escaped = Uri::try_from(target::escaped(&target)).map_err(|_| BAD_TARGET);
        sent = Some(target).filter(|target| target.starts_with(b"/") && !target.contains(&b'#'));
        escaped
    })?;
    Ok((parts, sent))
}

fn framing(head: &Parts) -> Result<Framing, Refusal> {
    let mut lengths =
        head.headers.get_all(CONTENT_LENGTH).into_iter().map(|value| number(value.as_bytes(), 10));
    let length = lengths.next().unwrap_or(Some(0)).filter(|first| lengths.all(|other| other == Some(*first)));
    let length = length.ok_or(BAD_LENGTH)?;
    match headers::elements(&head.headers, TRANSFER_ENCODING).enumerate().last() {
        None => Ok(Framing::Length(length)),
        Some((_, last)) if !last.eq_ignore_ascii_case(b"chunked") || head.version == Version::HTTP_10 => {
            Err(BAD_LENGTH)
        }
        Some((0, _)) => Ok(Framing::ChunkSize),
        Some(_) => {
            Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, "the only supported transfer coding is chunked"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_complete_with_its_last_byte() {
        let text = b"\r\nPOST  /a?q=\"\xe9\" HTTP/1.1\nhOsT: a\r\nContent-Length: 2\r\n\r\n";
        for end in 0..text.len() {
            assert!(Head::read(&mut Bytes::from_static(&text[..end])).unwrap().is_none(), "{end}");
        }
        let mut input = Bytes::from([text, &b"ab"[..]].concat());
        let head = Head::read(&mut input).unwrap().unwrap();
        assert_eq!(
            (&head.parts.uri, head.framing, &input[..]),
            (&"/a?q=%22%E9%22".parse().unwrap(), Framing::Length(2), &b"ab"[..])
        );
        assert_eq!(head.form.target.as_deref(), Some(&b"/a?q=\"\xe9\""[..]));
    }
}
