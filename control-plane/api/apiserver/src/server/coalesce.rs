//! Write coalescing for connections with several watches.
//!
//! HTTP/2 flushes after every data frame, so one event for 50 watches of a connection would cost 50 TLS records and 50 system
//! calls. While several watches run on a connection, writes are therefore buffered, the task yields once so that other watches
//! can write too, and the buffer is sent at once. Connections with at most one watch are not buffered.
//!
//! Generic: it names no kind.

use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of the buffer, in bytes; larger writes are not copied.
const BUFFER_SIZE: usize = 64 << 10;

/// The stream that the HTTP implementation writes to.
pub(crate) struct CoalescedStream<S>(Arc<Mutex<Buffer<S>>>);

/// Drives a connection and flushes its buffered writes.
pub(crate) struct Flusher<S> {
    stream: Arc<Mutex<Buffer<S>>>,
    /// Whether the task has yielded since the first buffered write.
    yielded: bool,
}

struct Buffer<S> {
    stream: S,
    /// Buffered bytes; those before `sent` have been sent.
    waiting: Vec<u8>,
    sent: usize,
    coalescing: bool,
}

/// Wraps a stream.
pub(crate) fn coalesce<S>(stream: S) -> (CoalescedStream<S>, Flusher<S>) {
    let buffer = Buffer { stream, waiting: Vec::new(), sent: 0, coalescing: false };
    let stream = Arc::new(Mutex::new(buffer));
    (CoalescedStream(stream.clone()), Flusher { stream, yielded: false })
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Polls the connection's future, optionally buffering its writes, and sends what is buffered.
    pub(crate) fn poll<T, E: From<io::Error>>(
        &mut self,
        cx: &mut Context<'_>,
        coalescing: bool,
        work: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Poll<Result<T, E>> {
        self.stream.lock().coalescing = coalescing;
        if let Poll::Ready(done) = work.poll(cx) {
            // From now on the stream's owner flushes it.
            self.stream.lock().coalescing = false;
            return Poll::Ready(done);
        }
        let mut stream = self.stream.lock();
        if stream.waiting.is_empty() {
            self.yielded = false;
        } else if !self.yielded {
            self.yielded = true;
            cx.waker().wake_by_ref();
        } else if stream.poll_send(cx)?.is_ready() {
            self.yielded = false;
        }
        Poll::Pending
    }
}

impl<S: AsyncWrite + Unpin> Buffer<S> {
    /// Sends all buffered bytes.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.waiting.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.waiting[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                more => self.sent += more,
            }
        }
        (self.waiting, self.sent) = (Vec::new(), 0);
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Buffers slices of this total length if coalescing is on and they are smaller than the buffer; returns whether it did.
    /// Earlier bytes are sent first if there is no room for the slices, or if the slices are not buffered.
    fn poll_buffer(
        &mut self,
        cx: &mut Context<'_>,
        length: usize,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<bool>> {
        let buffers = self.coalescing && length < BUFFER_SIZE;
        let fits = buffers && self.waiting.len() + length <= BUFFER_SIZE;
        if !fits && !self.waiting.is_empty() {
            ready!(self.poll_send(cx))?;
        }
        if buffers {
            self.waiting.reserve(length);
            pieces.iter().for_each(|piece| self.waiting.extend_from_slice(piece));
        }
        Poll::Ready(Ok(buffers))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut this = self.0.lock();
        let length = bufs.iter().map(|buf| buf.len()).sum();
        if ready!(this.poll_buffer(cx, length, bufs))? {
            return Poll::Ready(Ok(length));
        }
        Pin::new(&mut this.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = self.0.lock();
        // Buffered bytes are sent after the connection's future has been polled.
        if this.coalescing { Poll::Ready(Ok(())) } else { this.poll_send(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut this = self.0.lock();
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, poll_fn, ready};
    use std::task::Waker;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    /// Polls a connection whose future writes these chunks and stays pending.
    fn poll_writes(
        flusher: &mut Flusher<DuplexStream>,
        stream: &mut CoalescedStream<DuplexStream>,
        coalescing: bool,
        pieces: &[&[u8]],
    ) {
        let mut cx = Context::from_waker(Waker::noop());
        let work = poll_fn(|cx| {
            for piece in pieces {
                assert!(
                    matches!(Pin::new(&mut *stream).poll_write(cx, piece), Poll::Ready(Ok(n)) if n == piece.len())
                );
                assert!(matches!(Pin::new(&mut *stream).poll_flush(cx), Poll::Ready(Ok(()))));
            }
            Poll::<io::Result<()>>::Pending
        });
        assert!(flusher.poll(&mut cx, coalescing, Box::pin(work).as_mut()).is_pending());
    }

    /// The bytes received so far.
    fn arrived(far: &mut DuplexStream) -> Vec<u8> {
        let mut buf = vec![0; 1 << 20];
        let mut read = ReadBuf::new(&mut buf);
        let _ = Pin::new(far).poll_read(&mut Context::from_waker(Waker::noop()), &mut read);
        read.filled().to_vec()
    }

    #[test]
    fn buffered_writes_are_sent_after_yielding_once() {
        let (near, mut far) = duplex(1 << 20);
        let (mut stream, mut flusher) = coalesce(near);
        poll_writes(&mut flusher, &mut stream, true, &[b"a", b"b"]);
        assert_eq!(arrived(&mut far), b"");
        poll_writes(&mut flusher, &mut stream, true, &[b"c"]);
        assert_eq!(arrived(&mut far), b"abc");
        // The next writes are buffered again.
        poll_writes(&mut flusher, &mut stream, true, &[b"d"]);
        assert_eq!(arrived(&mut far), b"");
        poll_writes(&mut flusher, &mut stream, true, &[]);
        assert_eq!(arrived(&mut far), b"d");
    }

    #[test]
    fn writes_are_sent_at_once_without_coalescing() {
        let (near, mut far) = duplex(1 << 20);
        let (mut stream, mut flusher) = coalesce(near);
        poll_writes(&mut flusher, &mut stream, false, &[b"a", b"b"]);
        assert_eq!(arrived(&mut far), b"ab");
        // Bytes that are still buffered are sent first.
        poll_writes(&mut flusher, &mut stream, true, &[b"c"]);
        poll_writes(&mut flusher, &mut stream, false, &[b"d"]);
        assert_eq!(arrived(&mut far), b"cd");
    }

    #[test]
    fn full_buffer_is_sent_at_once_and_in_order() {
        let (near, mut far) = duplex(1 << 20);
        let (mut stream, mut flusher) = coalesce(near);
        let (half, large) = (vec![b'x'; BUFFER_SIZE / 2 + 1], vec![b'y'; BUFFER_SIZE]);
        poll_writes(&mut flusher, &mut stream, true, &[&half, &half, &large, b"z"]);
        assert_eq!(arrived(&mut far), [&half[..], &half, &large].concat());
        poll_writes(&mut flusher, &mut stream, true, &[]);
        assert_eq!(arrived(&mut far), b"z");
    }

    #[tokio::test]
    async fn slow_reader_receives_everything() {
        let (near, mut far) = duplex(10);
        let (mut stream, mut flusher) = coalesce(near);
        let written = async move {
            for at in 0..2_000_u32 {
                stream.write_all(&at.to_be_bytes()).await?;
                stream.flush().await?;
                if at % 7 == 0 {
                    tokio::task::yield_now().await;
                }
            }
            stream.shutdown().await
        };
        let mut written = Box::pin(written);
        let connection = poll_fn(|cx| flusher.poll(cx, true, written.as_mut()));
        let mut all = Vec::new();
        let (sent, read) = tokio::join!(connection, far.read_to_end(&mut all));
        assert!(sent.is_ok() && read.is_ok());
        assert_eq!(all, (0..2_000_u32).flat_map(u32::to_be_bytes).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn closed_connection_ends_the_future() {
        let (near, far) = duplex(10);
        let (mut stream, mut flusher) = coalesce(near);
        drop(far);
        let mut work = Box::pin(async move {
            stream.write_all(b"a").await?;
            pending::<io::Result<()>>().await
        });
        let ended = poll_fn(|cx| flusher.poll(cx, true, work.as_mut())).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        let done = poll_fn(|cx| flusher.poll(cx, true, Pin::new(&mut ready(Ok::<_, io::Error>(7))))).await;
        assert_eq!(done.unwrap(), 7);
    }
}
