//! Pure: where a body of HTTP/1 ends.

use crate::headers;
use crate::refusal::Refusal;
use bytes::{Buf as _, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::Frame;

/// Maximum size of a head, of trailers, and of the line before a chunk, in bytes.
pub(crate) const MAX_HEAD: usize = 64 << 10;
pub(super) const MAX_HEADERS: usize = 128;

pub(crate) const MALFORMED: Refusal = Refusal::bad_gateway("the response of the backend is malformed");

/// How the lines around chunks may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breaks {
    /// With CR and LF. A proxy before the gateway may read a request with other breaks differently.
    Strict,
    /// Also with LF alone.
    Lenient,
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
pub(super) fn incomplete<T>(input: &[u8]) -> Result<Option<T>, Refusal> {
    if input.len() > MAX_HEAD { Err(MALFORMED) } else { Ok(None) }
}

/// A header that is a part of `input`.
pub(super) fn field(input: &Bytes, header: &httparse::Header<'_>) -> Option<(HeaderName, HeaderValue)> {
    let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
    Some((name, HeaderValue::from_maybe_shared(input.slice_ref(header.value)).ok()?))
}

pub(super) fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let add = |sum: u64, digit: &u8| {
        sum.checked_mul(radix.into())?.checked_add(char::from(*digit).to_digit(radix)?.into())
    };
    digits.iter().try_fold(0, add).filter(|sum| !digits.is_empty() && *sum < 1 << 62)
}

impl Framing {
    /// The state after the end of a body.
    pub const END: Framing = Framing::Length(0);

    /// The size of the rest of the body, if it is known.
    pub(crate) fn length(self) -> Option<u64> {
        if let Framing::Length(left) = self { Some(left) } else { None }
    }

    /// Takes the next part of the body from the input; `None` at the end, or if more input is needed.
    ///
    /// # Errors
    /// If chunks or trailers are malformed.
    pub fn read(&mut self, input: &mut Bytes, breaks: Breaks) -> Result<Option<Frame<Bytes>>, Refusal> {
        while !input.is_empty() {
            match self {
                Framing::Length(0) => break,
                Framing::UntilClose => return Ok(Some(Frame::data(std::mem::take(input)))),
                Framing::Chunk(0) => {
                    input.advance(match input[..] {
                        [b'\r'] => break,
                        [b'\r', b'\n', ..] => 2,
                        [b'\n', ..] if breaks == Breaks::Lenient => 1,
                        _ => return Err(MALFORMED),
                    });
                    *self = Framing::ChunkSize;
                }
                Framing::Length(left) | Framing::Chunk(left) => {
                    let size = (*left).min(input.len() as u64);
                    *left -= size;
                    return Ok(Some(Frame::data(input.split_to(size as usize))));
                }
                Framing::ChunkSize => {
                    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
                        return incomplete(input);
                    };
                    let line = input[..end]
                        .strip_suffix(b"\r")
                        .or((breaks == Breaks::Lenient).then_some(&input[..end]));
                    let line = line.filter(|line| !line.contains(&b'\r')).ok_or(MALFORMED)?;
                    let digits = line.split(|byte| *byte == b';').next().unwrap_or_default();
                    let size = number(digits.trim_ascii_end(), 16).ok_or(MALFORMED)?;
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
        let mut trailers: HeaderMap =
            fields.iter().map(|one| field(input, one)).collect::<Option<_>>().ok_or(MALFORMED)?;
        headers::remove(&mut trailers, headers::is_hop_by_hop);
        input.advance(size);
        *self = Framing::END;
        Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)))
    }
}
