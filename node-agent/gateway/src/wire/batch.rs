//! Collects the writes of a connection of HTTP/2.
//!
//! h2 flushes after each frame of data, which costs a TLS record, a system call and a packet. Here a flush only takes effect when the
//! connection has nothing more to write, so all responses that are ready leave together. The input passes [`Frames`].

use super::paths::Frames;
use bytes::{Buf as _, BytesMut};
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of a batch in bytes: two TLS records.
const MAX_BATCH: usize = 32 << 10;

/// A stream whose output is sent by [`Batched::run`]. Its references read and write.
pub(crate) struct Batched<S>(RefCell<State<S>>);

struct State<S> {
    stream: S,
    /// Empty when all is flushed.
    batch: Vec<u8>,
    /// How much of the batch the stream has taken.
    written: usize,
    frames: Frames,
    /// Input that the reader has not got yet; so many bytes at its start have passed `frames`.
    held: BytesMut,
    passed: usize,
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.batch.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while self.written < self.batch.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.batch[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        // An idle connection has no buffer.
        (self.batch, self.written) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Batched<S> {
    pub(crate) fn new(stream: S) -> Self {
        let (batch, written, frames, held, passed) = Default::default();
        Batched(RefCell::new(State { stream, batch, written, frames, held, passed }))
    }

    /// Runs the user of the stream, and sends its output whenever it waits. `None` if that fails.
    pub(crate) async fn run<F: Future>(&self, mut user: Pin<&mut F>) -> Option<F::Output> {
        poll_fn(|context| match (user.as_mut().poll(context), self.0.borrow_mut().poll_send(context)) {
            (_, Poll::Ready(Err(_))) => Poll::Ready(None),
            (outcome, _) => outcome.map(Some),
        })
        .await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for &Batched<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let State { stream, frames, held, passed, .. } = &mut *self.0.borrow_mut();
        let start = into.filled().len();
        while *passed == 0 {
            match frames.pass(held) {
                (0, None) => {}
                (kept, new) => {
                    *passed = kept + new.as_ref().map_or(0, |(_, new)| new.len());
                    if let Some((old, new)) = new {
                        *held = BytesMut::from(&[&held[..kept], &new, &held[kept + old..]].concat()[..]);
                    }
                    break;
                }
            }
            ready!(Pin::new(&mut *stream).poll_read(context, into))?;
            let read = &into.filled()[start..];
            // Usually, all stays where it was read to.
            let kept = if held.is_empty() { frames.pass(read).0 } else { 0 };
            held.extend_from_slice(&read[kept..]);
            let is_done = kept > 0 || read.is_empty();
            into.set_filled(start + kept);
            if is_done {
                return Poll::Ready(Ok(()));
            }
        }
        let size = into.remaining().min(*passed);
        into.put_slice(&held[..size]);
        held.advance(size);
        *passed -= size;
        if held.is_empty() {
            *held = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for &Batched<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.0.borrow_mut();
        if state.batch.len() == MAX_BATCH {
            ready!(state.poll_send(context))?;
        }
        let room = MAX_BATCH - state.batch.len();
        let taken = data.len().min(room);
        state.batch.reserve_exact(room);
        state.batch.extend_from_slice(&data[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        ready!(state.poll_send(context))?;
        Pin::new(&mut state.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn output_is_sent_when_its_writer_waits_or_the_batch_is_full() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (stream, large) =
            (Batched::new(near), Vec::from_iter((0..3 * MAX_BATCH).map(|at| (at % 251) as u8)));
        let user = async {
            let mut writer = &stream;
            for part in [b"a", b"b"] {
                writer.write_all(part).await.unwrap();
                writer.flush().await.unwrap();
            }
            assert_eq!(stream.0.borrow().batch, b"ab");
            writer.read_u8().await.unwrap();
            assert_eq!(stream.0.borrow().batch.capacity(), 0);
            writer.write_all(&large).await.unwrap();
            assert!(stream.0.borrow().batch.capacity() <= MAX_BATCH);
            writer.shutdown().await.unwrap();
        };
        let peer = async {
            assert_eq!(far.read_u16().await.unwrap().to_be_bytes(), *b"ab");
            far.write_u8(0).await.unwrap();
            let mut rest = Vec::new();
            far.read_to_end(&mut rest).await.unwrap();
            assert!(rest == large);
        };
        let user = pin!(user);
        assert!(tokio::join!(stream.run(user), peer).0.is_some());
    }

    #[tokio::test]
    async fn paths_are_escaped_however_the_input_arrives() {
        let frame = |kind, block: &[u8]| [&[0, 0, block.len() as u8, kind, 5, 0, 0, 0, 1], block].concat();
        let input = |path: &[u8]| {
            [vec![1; 24], frame(1, path), frame(0, b"\x04\x03/?>"), frame(1, path), frame(1, b"\x84")]
                .concat()
        };
        for size in 1..100 {
            let (near, mut far) = tokio::io::duplex(size);
            let (stream, mut read) = (Batched::new(near), Vec::new());
            let mut reader = &stream;
            let write = async move { far.write_all(&input(b"\x04\x03/?>")).await };
            tokio::try_join!(write, reader.read_to_end(&mut read)).unwrap();
            assert_eq!(read, input(b"\x04\x05/?%3E"), "{size}");
        }
    }
}
