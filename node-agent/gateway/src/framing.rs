//! Pure: reads the HTTP/1 responses of backends. Whatever leaves doubt about the end of a response is an error, so that no client gets a
//! part of another client's response.

use crate::headers;
use crate::refusal::Refusal;
use bytes::{Buf as _, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use hyper::body::Frame;
use std::mem::MaybeUninit;

/// Maximum size of a head, of trailers, and of the line before a chunk, in bytes.
const MAX_HEAD: usize = 64 << 10;
const MAX_HEADERS: usize = 128;

pub(crate) const MALFORMED: Refusal = Refusal::bad_gateway("the response of the backend is malformed");

/// The head of a response.
#[derive(Debug)]
pub struct Head {
    /// The status.
    pub status: StatusCode,
    /// The headers, without those of the connection.
    pub headers: HeaderMap,
    /// Where the body ends.
    pub framing: Framing,
    /// Whether the connection takes another request.
    pub is_persistent: bool,
}

/// What comes next in a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// So many bytes, and then the end.
    Length(u64),
    /// Bytes, until the connection ends.
    UntilClose,
    /// The line before a chunk.
    ChunkSize,
    /// So many bytes of a chunk, and then a line break.
    Chunk(u64),
    /// The trailers after the last chunk.
    Trailers,
}

/// `None`, for an incomplete head or line that may still grow.
fn incomplete<T>(input: &[u8]) -> Result<Option<T>, Refusal> {
    if input.len() > MAX_HEAD { Err(MALFORMED) } else { Ok(None) }
}

fn field(input: &Bytes, header: &httparse::Header<'_>) -> Result<(HeaderName, HeaderValue), Refusal> {
    let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(|_| MALFORMED)?;
    Ok((name, HeaderValue::from_maybe_shared(input.slice_ref(header.value)).map_err(|_| MALFORMED)?))
}

fn number(digits: &[u8], radix: u32) -> Result<u64, Refusal> {
    let add = |sum: u64, digit: &u8| {
        sum.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into())
    };
    digits.iter().try_fold(0, add).filter(|sum| !digits.is_empty() && *sum < 1 << 62).ok_or(MALFORMED)
}

impl Head {
    /// Takes a head from the input, if that has a whole one. The response to a HEAD request has no body.
    ///
    /// # Errors
    /// If the head is malformed or too large.
    pub fn read(input: &mut Bytes, is_for_head: bool) -> Result<Option<Head>, Refusal> {
        let mut fields = [const { MaybeUninit::uninit() }; MAX_HEADERS];
        let mut parsed = httparse::Response::new(&mut []);
        let parser = httparse::ParserConfig::default();
        let outcome = parser.parse_response_with_uninit_headers(&mut parsed, input, &mut fields);
        let httparse::Status::Complete(size) = outcome.map_err(|_| MALFORMED)? else {
            return incomplete(input);
        };
        let status = StatusCode::from_u16(parsed.code.unwrap_or(0)).map_err(|_| MALFORMED)?;
        let mut headers = HeaderMap::with_capacity(parsed.headers.len());
        let (mut length, mut is_chunked, mut is_persistent) = (None, false, parsed.version == Some(1));
        for header in parsed.headers.iter() {
            let (name, value) = field(input, header)?;
            match name.as_str() {
                "content-length" => match (number(header.value, 10)?, length) {
                    (new, None) => length = Some(new),
                    (new, Some(old)) if new == old => continue,
                    _ => return Err(MALFORMED),
                },
                "transfer-encoding" if is_chunked || !header.value.eq_ignore_ascii_case(b"chunked") => {
                    return Err(MALFORMED);
                }
                "transfer-encoding" => is_chunked = true,
                "connection" if header.value.eq_ignore_ascii_case(b"keep-alive") => continue,
                "connection" => {
                    is_persistent &=
                        !headers::list(header.value).any(|one| one.eq_ignore_ascii_case(b"close"));
                }
                _ => {}
            }
            if name == http::header::CONNECTION || !headers::is_hop_by_hop(name.as_str()) {
                headers.append(name, value);
            }
        }
        if headers.contains_key(http::header::CONNECTION) {
            headers::remove_named_by_connection(&mut headers);
            headers.remove(http::header::CONNECTION);
        }
        let has_body = !is_for_head && !status.is_informational() && !matches!(status.as_u16(), 204 | 304);
        let framing = match (length, is_chunked) {
            (Some(_), true) => return Err(MALFORMED),
            _ if !has_body => Framing::Length(0),
            (Some(length), false) => Framing::Length(length),
            (None, true) => Framing::ChunkSize,
            (None, false) => Framing::UntilClose,
        };
        input.advance(size);
        Ok(Some(Head {
            status,
            headers,
            framing,
            is_persistent: is_persistent && framing != Framing::UntilClose,
        }))
    }
}

impl Framing {
    /// The state after the end of a body.
    pub const END: Framing = Framing::Length(0);

    /// Takes the next part of the body from the input; `None` at the end, or if more input is needed.
    ///
    /// # Errors
    /// If chunks or trailers are malformed.
    pub fn read(&mut self, input: &mut Bytes) -> Result<Option<Frame<Bytes>>, Refusal> {
        while !input.is_empty() {
            match self {
                Framing::Length(0) => break,
                Framing::UntilClose => return Ok(Some(Frame::data(std::mem::take(input)))),
                Framing::Chunk(0) => match input.get(..2) {
                    None => break,
                    Some(b"\r\n") => {
                        input.advance(2);
                        *self = Framing::ChunkSize;
                    }
                    Some(_) => return Err(MALFORMED),
                },
                Framing::Length(left) | Framing::Chunk(left) => {
                    let size = (*left).min(input.len() as u64);
                    *left -= size;
                    return Ok(Some(Frame::data(input.split_to(size as usize))));
                }
                Framing::ChunkSize => {
                    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
                        return incomplete(input);
                    };
                    let line = input[..end].strip_suffix(b"\r").ok_or(MALFORMED)?;
                    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default();
                    let size = number(digits.trim_ascii_end(), 16)?;
                    input.advance(end + 1);
                    *self = if size == 0 { Framing::Trailers } else { Framing::Chunk(size) };
                }
                Framing::Trailers => return self.read_trailers(input),
            }
        }
        Ok(None)
    }

    fn read_trailers(&mut self, input: &mut Bytes) -> Result<Option<Frame<Bytes>>, Refusal> {
        let mut fields = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let outcome = httparse::parse_headers(input, &mut fields).map_err(|_| MALFORMED)?;
        let httparse::Status::Complete((size, fields)) = outcome else { return incomplete(input) };
        let mut trailers: HeaderMap = fields.iter().map(|one| field(input, one)).collect::<Result<_, _>>()?;
        headers::remove(&mut trailers, headers::is_hop_by_hop);
        input.advance(size);
        *self = Framing::END;
        Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The body and the bytes after it, of a response that arrives in pieces of some size.
    fn read(response: &str, piece: usize) -> Result<(String, String), Refusal> {
        let (mut input, mut framing, mut body) = (Bytes::new(), None, String::new());
        for piece in response.as_bytes().chunks(piece) {
            input = [&input, piece].concat().into();
            if framing.is_none() {
                framing = Head::read(&mut input, false)?.map(|head| head.framing);
            }
            while let Some(frame) = framing.as_mut().map_or(Ok(None), |framing| framing.read(&mut input))? {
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
            "Content-Length : 1\r\n\r\n".to_owned(),
            "Content-Length: 99999999999999999999\r\n\r\n".to_owned(),
            "Transfer-Encoding: gzip, chunked\r\n\r\n".to_owned(),
            format!("Content-Length: 1\r\n{}", chunked("")),
            format!("X: {}", "x".repeat(MAX_HEAD)),
            chunked("1\nx"),
            chunked("\r\n"),
            chunked("0x1\r\n"),
            chunked("1\r\nxy\r\n"),
            chunked("10000000000000000\r\n"),
            chunked(&"0".repeat(MAX_HEAD + 1)),
        ] {
            assert_eq!(read(&format!("HTTP/1.1 200 OK\r\n{rest}"), 1 << 20), Err(MALFORMED), "{rest:.60}");
        }
    }
}
