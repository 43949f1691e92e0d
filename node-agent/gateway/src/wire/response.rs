//! Pure: reads the head of a backend's response in HTTP/1. The slips of old servers are tolerated; after one that concerns the end of the
//! response, the connection is not used again, so that no client gets a part of another client's response.

use super::framing::{Framing, MALFORMED, MAX_HEADERS, field, incomplete, number};
use super::spelling::Spelling;
use crate::headers;
use crate::refusal::Refusal;
use bytes::{Buf as _, Bytes};
use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderMap, StatusCode};
use std::mem::MaybeUninit;

/// The most headers of a response, such as one with a `Link` for each file of a page.
const MANY_HEADERS: usize = 1000;

/// The head of a response.
#[derive(Debug)]
pub struct Head {
    /// The status.
    pub status: StatusCode,
    /// The headers, without those of the connection; with status 101, `Upgrade` stays.
    pub headers: HeaderMap,
    /// Their names, and the reason phrase.
    pub spelling: Spelling,
    /// Where the body ends.
    pub framing: Framing,
    /// Whether the connection takes another request.
    pub is_persistent: bool,
}

/// Parses a head; `is_lenient` skips lines that are no headers.
fn parse<'a, 'b>(
    input: &'b [u8],
    fields: &'a mut [MaybeUninit<httparse::Header<'b>>],
    is_lenient: bool,
) -> Option<(httparse::Status<usize>, httparse::Response<'a, 'b>)> {
    let (mut parsed, mut parser) = (httparse::Response::new(&mut []), httparse::ParserConfig::default());
    parser.allow_multiple_spaces_in_response_status_delimiters(true);
    parser
        .allow_spaces_after_header_name_in_responses(is_lenient)
        .ignore_invalid_headers_in_responses(is_lenient);
    Some((parser.parse_response_with_uninit_headers(&mut parsed, input, fields).ok()?, parsed))
}

impl Head {
    /// Takes a head from the input, if that has a whole one. The response to a HEAD request has no body.
    ///
    /// # Errors
    /// If the head is malformed or too large.
    pub fn read(input: &mut Bytes, is_for_head: bool) -> Result<Option<Head>, Refusal> {
        let mut fields = [const { MaybeUninit::uninit() }; MAX_HEADERS];
        let (mut more, mut again) = (Vec::new(), Vec::new());
        let strict = parse(input, &mut fields, false).or_else(|| {
            more.resize(MANY_HEADERS, MaybeUninit::uninit());
            parse(input, &mut more, false)
        });
        let mut is_persistent = strict.is_some();
        let parsed = strict.or_else(|| {
            again.resize(MANY_HEADERS, MaybeUninit::uninit());
            parse(input, &mut again, true)
        });
        let (httparse::Status::Complete(size), parsed) = parsed.ok_or(MALFORMED)? else {
            return incomplete(input);
        };
        let status = StatusCode::from_u16(parsed.code.unwrap_or(0)).map_err(|_| MALFORMED)?;
        let (mut headers, mut length, mut is_chunked) =
            (HeaderMap::with_capacity(parsed.headers.len() + 1), None, false);
        is_persistent &= parsed.version == Some(1);
        for header in parsed.headers.iter() {
            let (name, value) = field(input, header).ok_or(MALFORMED)?;
            let is = |word: &[u8]| header.value.eq_ignore_ascii_case(word);
            match name.as_str() {
                "content-length" => match (number(header.value, 10).ok_or(MALFORMED)?, length) {
                    (new, None) => length = Some(new),
                    (new, Some(old)) if new == old => continue,
                    _ => return Err(MALFORMED),
                },
                "transfer-encoding" if is(b"identity") => is_persistent = false,
                "transfer-encoding" if !is(b"chunked") => return Err(MALFORMED),
                "transfer-encoding" => is_persistent &= !std::mem::replace(&mut is_chunked, true),
                "connection" if is(b"keep-alive") => continue,
                "connection" => {
                    is_persistent &=
                        !headers::list(header.value).any(|one| one.eq_ignore_ascii_case(b"close"));
                }
                _ => {}
            }
            if name == CONNECTION || name == "upgrade" || !headers::is_hop_by_hop(name.as_str()) {
                headers.append(name, value);
            }
        }
        let upgrade = headers.remove("upgrade").filter(|_| status == StatusCode::SWITCHING_PROTOCOLS);
        if headers.contains_key(CONNECTION) {
            headers::remove_named_by_connection(&mut headers);
            headers.remove(CONNECTION);
        }
        headers.extend(upgrade.map(|protocol| (http::header::UPGRADE, protocol)));
        if is_chunked && length.is_some() {
            headers.remove(CONTENT_LENGTH);
            is_persistent = false;
        }
        // A client of HTTP/2 would wait for so many bytes.
        if status.is_informational() || status == StatusCode::NO_CONTENT {
            headers.remove(CONTENT_LENGTH);
            // The body that it announces may still come, and would be read as the next response.
            is_persistent &= !is_chunked && length.unwrap_or(0) == 0;
        }
        let framing = match length {
            _ if is_for_head || !allows_body(status) => Framing::END,
            _ if is_chunked => Framing::ChunkSize,
            Some(length) => Framing::Length(length),
            None => Framing::UntilClose,
        };
        let spelling = Spelling::new(input, parsed.headers, parsed.reason);
        input.advance(size);
        is_persistent &= framing != Framing::UntilClose;
        Ok(Some(Head { status, headers, spelling, framing, is_persistent }))
    }
}

/// Whether a response with this status can have a body.
pub(crate) fn allows_body(status: StatusCode) -> bool {
    !status.is_informational() && !matches!(status.as_u16(), 204 | 304)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::framing::{Breaks, MAX_HEAD};

    /// The body and the bytes after it, of a response that arrives in pieces of some size.
    fn read(response: &str, piece: usize) -> Result<(String, String), Refusal> {
        let (mut input, mut framing, mut body) = (Bytes::new(), None, String::new());
        for piece in response.as_bytes().chunks(piece) {
            input = [&input, piece].concat().into();
            if framing.is_none() {
                framing = Head::read(&mut input, false)?.map(|head| head.framing);
            }
            while let Some(frame) =
                framing.as_mut().map_or(Ok(None), |framing| framing.read(&mut input, Breaks::Lenient))?
            {
                body +=
                    &frame.into_data().map_or("<trailers>".into(), |data| data.escape_ascii().to_string());
            }
        }
        assert_eq!(framing, Some(Framing::END), "{response:?}");
        Ok((body, input.escape_ascii().to_string()))
    }

    #[test]
    fn a_response_ends_at_the_same_byte_however_it_arrives() {
        for (rest, body) in [
            ("200 OK\r\nContent-Length: 3\r\ncontent-length: 3\r\n\r\nabc", "abc"),
            ("304 \r\nContent-Length: 3\r\n\r\n", ""),
            (
                "200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n2;x=y\r\nab\r\nA \r\n0123456789\r\n0\r\n\r\n",
                "ab0123456789",
            ),
            ("200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\ngrpc-status: 0\r\n\r\n", "<trailers>"),
        ] {
            for piece in 1..100 {
                assert_eq!(read(&format!("HTTP/1.1 {rest}next"), piece), Ok((body.into(), "next".into())));
            }
        }
    }

    #[test]
    fn a_response_with_a_doubtful_end_is_refused() {
        let chunked = |body: &str| format!("Transfer-Encoding: chunked\r\n\r\n{body}");
        for rest in [
            "Content-Length: 1\r\nContent-Length: 2\r\n\r\n".to_owned(),
            "Content-Length: +1\r\n\r\n".to_owned(),
            "Content-Length: 99999999999999999999\r\n\r\n".to_owned(),
            "Transfer-Encoding: gzip, chunked\r\n\r\n".to_owned(),
            format!("X: {}", "x".repeat(MAX_HEAD)),
            format!("Content-Length: 1\r\n{}Content-Length: 2\r\n\r\n", "A: b\r\n".repeat(MAX_HEADERS)),
            format!("{}Content-Length: 1\r\n\r\n", "A: b\r\n".repeat(MANY_HEADERS)),
            chunked("1\rx\r\n"),
            chunked("\r\n"),
            chunked("0x1\r\n"),
            chunked("1\r\nxy\r\n"),
            chunked("10000000000000000\r\n"),
            chunked(&"0".repeat(MAX_HEAD + 1)),
        ] {
            assert_eq!(read(&format!("HTTP/1.1 200 OK\r\n{rest}"), 1 << 20), Err(MALFORMED), "{rest:.60}");
        }
    }

    #[test]
    fn the_last_of_many_headers_counts() {
        for (count, last, is_persistent) in
            [(MAX_HEADERS + 1, ":", true), (MANY_HEADERS, ":", true), (MANY_HEADERS, " :", false)]
        {
            let text =
                format!("HTTP/1.1 200 OK\r\n{}Content-Length{last} 2\r\n\r\n", "A: b\r\n".repeat(count - 1));
            let head = Head::read(&mut text.into(), false).unwrap().unwrap();
            assert_eq!(
                (head.headers.len(), head.framing, head.is_persistent),
                (count, Framing::Length(2), is_persistent)
            );
        }
    }

    #[test]
    fn a_204_that_announces_a_body_is_the_last_response_of_its_connection() {
        for (line, is_persistent) in
            [("Content-Length: 0", true), ("Content-Length: 2", false), ("Transfer-Encoding: chunked", false)]
        {
            let head =
                Head::read(&mut format!("HTTP/1.1 204 \r\n{line}\r\n\r\n").into(), false).unwrap().unwrap();
            assert_eq!((head.framing, head.is_persistent), (Framing::END, is_persistent), "{line}");
        }
    }

    #[test]
    fn after_a_slip_in_its_head_a_response_is_the_last_of_its_connection() {
        for (slip, framing) in [
            ("Content-Length : 1", Framing::Length(1)),
            ("Content-Length: 1\r\nno header", Framing::Length(1)),
            ("Content-Length: 1\r\nTransfer-Encoding: identity", Framing::Length(1)),
            ("Content-Length: 1\r\nTransfer-Encoding: chunked", Framing::ChunkSize),
            ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked", Framing::ChunkSize),
        ] {
            let head =
                Head::read(&mut format!("HTTP/1.1 200 OK\r\n{slip}\r\n\r\n").into(), false).unwrap().unwrap();
            assert_eq!((head.framing, head.is_persistent), (framing, false), "{slip}");
            assert_eq!(head.headers.contains_key(CONTENT_LENGTH), framing.length().is_some(), "{slip}");
        }
    }
}
