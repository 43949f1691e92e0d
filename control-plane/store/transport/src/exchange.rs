//! The method for short messages. All messages of a connection share one stream, because a call for each of them takes headers in both
//! directions and tasks at both ends. What is ready at the same time is sent at once.
//!
//! ```text
//! request   number of the message u64 | 0 | message        or  number | 1            nobody waits for the answer any more
//! response  number of the message u64 | 0 | answer         or  number | 1 | reason   there is no answer
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Number of bytes before a message or an answer.
pub(crate) const HEAD: usize = 9;

/// A message or an answer, or an error message.
pub(crate) type Content = Result<Bytes, String>;

pub(crate) fn encode(number: u64, content: Content) -> Bytes {
    let (kind, content) = content.map_or_else(|reason| (1, Bytes::from(reason)), |content| (0, content));
    let mut out = BytesMut::with_capacity(HEAD + content.len());
    out.put_u64_le(number);
    out.put_u8(kind);
    out.put(content);
    out.freeze()
}

pub(crate) fn decode(mut bytes: Bytes) -> Option<(u64, Content)> {
    let (number, kind) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u8().ok()?);
    let content = if kind == 0 { Ok(bytes) } else { Err(String::from_utf8_lossy(&bytes).into_owned()) };
    Some((number, content))
}
