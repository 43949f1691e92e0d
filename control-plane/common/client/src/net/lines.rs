//! Reads the lines of a response that may have no end.

use bytes::{Buf, BytesMut};
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use skep_object::Status;

/// Maximum size of a line. The server limits objects to a few MiB.
const LINE_LIMIT: usize = 64 << 20;

/// Lines without their newlines. The stream ends after an error.
pub type LineStream = BoxStream<'static, Result<BytesMut, Status>>;

/// The lines in a response body, except blank ones.
pub fn lines(body: Incoming) -> LineStream {
    let state = (body, BytesMut::new());
    futures::stream::unfold(Some(state), |state| async move {
        let (mut body, mut buffer) = state?;
        loop {
            if let Some(line) = take_line(&mut buffer) {
                return Some((Ok(line), Some((body, buffer))));
            }
            if buffer.len() > LINE_LIMIT {
                return Some((Err(Status::internal("a line of the response is too large")), None));
            }
            match body.frame().await? {
                Ok(frame) => {
                    if let Some(data) = frame.data_ref() {
                        buffer.extend_from_slice(data);
                    }
                }
                Err(e) => {
                    return Some((Err(Status::unavailable(format!("response interrupted: {e}"))), None));
                }
            }
        }
    })
    .boxed()
}

/// Takes the next complete, non-blank line, without its newline.
fn take_line(buffer: &mut BytesMut) -> Option<BytesMut> {
    loop {
        let at = buffer.iter().position(|b| *b == b'\n')?;
        let line = buffer.split_to(at);
        buffer.advance(1);
        if !line.iter().all(u8::is_ascii_whitespace) {
            return Some(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_lines_stay_in_the_buffer() {
        let mut buffer = BytesMut::from("\n{\"a\":1}\n{\"b");
        assert_eq!(take_line(&mut buffer).as_deref(), Some(&b"{\"a\":1}"[..]));
        assert_eq!(take_line(&mut buffer), None);
        assert_eq!(&buffer[..], b"{\"b");
    }
}
