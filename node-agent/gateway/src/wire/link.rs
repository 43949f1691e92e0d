//! A connection of HTTP/1 with its buffers.

use super::spelling::Spelling;
use super::stream::Stream;
use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use std::future::poll_fn;
use std::io::{self, IoSlice, Write as _};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};

/// Sizes of the buffers in bytes: at first, and for large bodies.
const SMALL: usize = 4 << 10;
const LARGE: usize = 64 << 10;

/// A connection to a client or to a backend.
pub(crate) struct Link {
    pub(crate) stream: Stream,
    /// What was received and is not parsed yet.
    pub(crate) unread: Bytes,
    input: BytesMut,
    /// Whether the last read filled the buffer.
    is_bulk: bool,
    /// What is to be sent.
    pub(crate) output: Vec<u8>,
    /// A large piece that is not copied into `output`, with its position there.
    inserted: Option<(usize, Bytes)>,
    /// How much of both is sent.
    written: usize,
    /// Whether the stream has taken any byte since this was cleared.
    pub(crate) has_written: bool,
}

impl Link {
    pub(crate) fn new(stream: Stream) -> Self {
        let (unread, input, is_bulk, output, inserted, written, has_written) = Default::default();
        Link { stream, unread, input, is_bulk, output, inserted, written, has_written }
    }

    /// Whether the other side has neither closed an idle connection nor sent anything. Usually needs no system call.
    pub(crate) fn is_quiet(&mut self) -> bool {
        let read = tokio::task::unconstrained(poll_fn(|context| self.poll_fill(context)));
        pin!(read).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Appends to `unread`, and returns the number of new bytes. While this is pending, `unread` is empty.
    pub(crate) fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.input.extend_from_slice(&std::mem::take(&mut self.unread));
        let size = if self.is_bulk { LARGE } else { SMALL };
        if self.input.capacity() - self.input.len() < size / 2 {
            self.input.reserve(size);
        }
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(context))?;
        self.is_bulk = read >= SMALL / 2;
        self.unread = self.input.split().freeze();
        Poll::Ready(Ok(read))
    }

    /// Whether a part of a message has arrived and is not parsed.
    pub(crate) fn has_input(&self) -> bool {
        !self.unread.is_empty() || !self.input.is_empty()
    }

    /// Whether the output takes another piece of a body.
    pub(crate) fn has_room(&self) -> bool {
        self.inserted.is_none() && self.output.len() < LARGE
    }

    /// Adds a piece of a body to the output.
    pub(crate) fn put(&mut self, piece: Bytes, is_chunk: bool) {
        if is_chunk {
            let _ = write!(self.output, "{:x}\r\n", piece.len());
        }
        if piece.len() > SMALL && self.inserted.is_none() {
            self.inserted = Some((self.output.len(), piece));
        } else {
            self.output.extend_from_slice(&piece);
        }
        if is_chunk {
            self.output.extend_from_slice(b"\r\n");
        }
    }

    /// Ends a body in chunks.
    pub(crate) fn put_last_chunk(&mut self, trailers: Option<&HeaderMap>) {
        self.output.extend_from_slice(b"0\r\n");
        trailers.into_iter().for_each(|trailers| Spelling::default().write_all(&mut self.output, trailers));
        self.output.extend_from_slice(b"\r\n");
    }

    /// Sends all of the output.
    pub(crate) fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (at, piece) =
            self.inserted.as_ref().map_or((self.output.len(), &[][..]), |(at, piece)| (*at, piece));
        while self.written < self.output.len() + piece.len() {
            let stream = Pin::new(&mut self.stream);
            let written = ready!(match piece.is_empty() {
                true => stream.poll_write(context, &self.output[self.written..]),
                false => {
                    let mut parts = [&self.output[..at], piece, &self.output[at..]].map(IoSlice::new);
                    let mut rest = &mut parts[..];
                    IoSlice::advance_slices(&mut rest, self.written);
                    stream.poll_write_vectored(context, rest)
                }
            })?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            (self.written, self.has_written) = (self.written + written, true);
        }
        self.output.clear();
        (self.inserted, self.written) = (None, 0);
        Pin::new(&mut self.stream).poll_flush(context)
    }

    /// Gives large buffers back, for the time between two requests.
    pub(crate) fn shrink(&mut self) {
        if !self.has_input() && (std::mem::take(&mut self.is_bulk) || self.input.capacity() > 2 * SMALL) {
            (self.input, self.unread) = (BytesMut::new(), Bytes::new());
        }
        if self.output.capacity() > 2 * SMALL {
            self.output = Vec::new();
        }
    }
}
