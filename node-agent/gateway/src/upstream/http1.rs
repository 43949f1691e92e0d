//! HTTP/1.1 to a backend. The task of the request reads and writes the connection itself, so a request costs neither a task nor a channel,
//! and the gateway knows how far a failed request has come.

use super::stream::Stream;
use super::{Failure, Outgoing, Pool, Reach};
use crate::framing::{Framing, Head, MALFORMED};
use crate::headers::HOPS;
use crate::refusal::Refusal;
use crate::upload::Upload;
use bytes::{Bytes, BytesMut};
use http::header::{TE, UPGRADE};
use http::{Method, StatusCode};
use hyper::body::{Body as _, Frame};
use std::future::poll_fn;
use std::io::{self, Write as _};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};

/// Sizes of the buffers in bytes: at first, and for large bodies.
const SMALL: usize = 4 << 10;
const LARGE: usize = 64 << 10;
/// A head is parsed again after each read, so their number has a limit. It includes those of interim responses.
const MAX_HEAD_READS: u32 = 256;

const CLOSED: Refusal =
    Refusal::bad_gateway("the backend closed the connection before its response was complete");

/// A connection to a backend.
pub(crate) struct Link {
    stream: Stream,
    /// What was received and is not parsed yet.
    unread: Bytes,
    input: BytesMut,
    /// Whether the last read filled the buffer.
    is_bulk: bool,
    output: Vec<u8>,
    /// How much of `output` is sent.
    written: usize,
}

impl Link {
    pub(super) fn new(stream: Stream) -> Box<Self> {
        let (unread, input, output) = (Bytes::new(), BytesMut::new(), Vec::new());
        Box::new(Link { stream, unread, input, is_bulk: false, output, written: 0 })
    }

    /// Whether the backend has neither closed an idle connection nor sent anything. Usually needs no system call.
    pub(super) fn is_quiet(&mut self) -> bool {
        let read = tokio::task::unconstrained(poll_fn(|context| self.poll_fill(context)));
        pin!(read).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Appends to `unread`, and returns the number of new bytes.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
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

    /// Gives large buffers back, for the time in the pool.
    fn shrink(&mut self) {
        if std::mem::take(&mut self.is_bulk) || self.input.capacity() > 2 * SMALL {
            (self.input, self.unread) = (BytesMut::new(), Bytes::new());
        }
        if self.output.capacity() > 2 * SMALL {
            self.output = Vec::new();
        }
    }
}

/// One request and its response.
pub(crate) struct Exchange {
    /// `None` after the end of the response.
    link: Option<Box<Link>>,
    pool: Rc<Pool>,
    /// The rest of the request's body.
    upload: Option<Upload>,
    is_chunked: bool,
    /// Whether any, and whether all of the request is sent.
    has_begun: bool,
    is_sent: bool,
    is_reusable: bool,
    framing: Framing,
}

/// Sends a request, and waits for the head of its response.
pub(super) async fn send(
    mut link: Box<Link>,
    pool: Rc<Pool>,
    request: &Outgoing<'_>,
    upload: Upload,
) -> Result<(Head, Exchange), Failure> {
    let length = upload.length();
    let is_reusable = write_head(&mut link.output, request, length);
    let mut exchange = Exchange {
        link: Some(link),
        pool,
        upload: (!upload.is_end_stream()).then_some(upload),
        is_chunked: length.is_none(),
        has_begun: false,
        is_sent: false,
        is_reusable,
        framing: Framing::END,
    };
    let mut reads = 0;
    match poll_fn(|context| exchange.poll_head(context, request, &mut reads)).await {
        Ok(head) => {
            exchange.framing = head.framing;
            exchange.is_reusable &= head.is_persistent;
            if head.status != StatusCode::SWITCHING_PROTOCOLS {
                exchange.release();
            }
            Ok((head, exchange))
        }
        Err(refusal) if refusal != CLOSED || reads > 0 => Err(Failure { refusal, reach: Reach::Answered }),
        Err(refusal) => {
            let is_unread = match &exchange.link {
                Some(link) if exchange.has_begun => Box::pin(link.stream.was_closed_before_data()).await,
                _ => true,
            };
            Err(Failure { refusal, reach: if is_unread { Reach::Unread } else { Reach::Unanswered } })
        }
    }
}

/// Returns whether the connection may take another request afterwards.
fn write_head(out: &mut Vec<u8>, request: &Outgoing<'_>, length: Option<u64>) -> bool {
    let mut put = |parts: &[&[u8]]| parts.iter().for_each(|part| out.extend_from_slice(part));
    put(&[request.method.as_str().as_bytes(), b" ", request.path.as_bytes()]);
    if let Some(query) = request.query {
        put(&[b"?", query.as_bytes()]);
    }
    put(&[b" HTTP/1.1\r\nhost: ", request.authority.as_bytes(), b"\r\n"]);
    put(&[HOPS.as_bytes(), b": ", &[b'0' + request.hops], b"\r\n"]);
    let mut is_upgrade = false;
    for (name, value) in request.headers {
        if name == TE {
            put(&[b"connection: te\r\n"]);
        }
        is_upgrade |= name == UPGRADE;
        put(&[name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"]);
    }
    // Some servers ignore the body of other methods, and would read it as the next request.
    let expects_body = matches!(*request.method, Method::POST | Method::PUT | Method::PATCH);
    let is_reusable = expects_body || length == Some(0);
    if is_upgrade {
        put(&[b"connection: upgrade\r\n"]);
    } else if !is_reusable {
        put(&[b"connection: close\r\n"]);
    }
    match length {
        None => put(&[b"transfer-encoding: chunked\r\n"]),
        Some(0) if !expects_body => {}
        Some(length) => _ = write!(out, "content-length: {length}\r\n"),
    }
    out.extend_from_slice(b"\r\n");
    is_reusable && !is_upgrade
}

impl Exchange {
    /// Sends what can be sent now. A failure to write is no error yet: the backend may have answered before it closed the connection.
    fn push(&mut self, context: &mut Context<'_>) -> Result<(), Refusal> {
        let Some(link) = &mut self.link else { return Ok(()) };
        while !self.is_sent {
            while link.output.len() < LARGE
                && let Some(upload) = &mut self.upload
                && let Poll::Ready(piece) = upload.poll_piece(context)?
            {
                let data = piece.as_deref().unwrap_or_default();
                if self.is_chunked {
                    let _ = write!(link.output, "{:x}\r\n", data.len());
                }
                link.output.extend_from_slice(data);
                if self.is_chunked {
                    link.output.extend_from_slice(b"\r\n");
                }
                if piece.is_none() {
                    self.upload = None;
                }
            }
            let (stream, rest) = (Pin::new(&mut link.stream), &link.output[link.written..]);
            let outcome = match rest.is_empty() {
                true => stream.poll_flush(context).map_ok(|()| None),
                false => stream.poll_write(context, rest).map_ok(Some),
            };
            match outcome {
                Poll::Pending => break,
                Poll::Ready(Ok(None)) if self.upload.is_some() => break,
                Poll::Ready(Ok(None)) => self.is_sent = true,
                Poll::Ready(Ok(Some(0)) | Err(_)) => (self.is_sent, self.is_reusable) = (true, false),
                Poll::Ready(Ok(Some(written))) => {
                    self.has_begun = true;
                    link.written += written;
                    if link.written == link.output.len() {
                        link.output.clear();
                        link.written = 0;
                    }
                }
            }
        }
        Ok(())
    }

    /// `reads` counts those that brought data.
    fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        request: &Outgoing<'_>,
        reads: &mut u32,
    ) -> Poll<Result<Head, Refusal>> {
        self.push(context)?;
        let link = self.link.as_mut().ok_or(CLOSED)?;
        while *reads < MAX_HEAD_READS {
            if !link.unread.is_empty()
                && let Some(head) = Head::read(&mut link.unread, request.method == Method::HEAD)?
            {
                match head.status {
                    StatusCode::SWITCHING_PROTOCOLS if !request.headers.contains_key(UPGRADE) => break,
                    StatusCode::SWITCHING_PROTOCOLS => {}
                    status if status.is_informational() => continue,
                    _ => {}
                }
                return Poll::Ready(Ok(head));
            }
            if ready!(link.poll_fill(context)).unwrap_or(0) == 0 {
                return Poll::Ready(Err(CLOSED));
            }
            *reads += 1;
        }
        Poll::Ready(Err(MALFORMED))
    }

    /// At the end of the response, puts the connection into the pool or closes it.
    fn release(&mut self) {
        if self.framing == Framing::END
            && let Some(mut link) = self.link.take()
            && self.is_reusable
            && self.is_sent
            && link.unread.is_empty()
        {
            link.shrink();
            self.pool.put(link);
        }
    }

    /// The next part of the response's body.
    pub(super) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, Refusal>> {
        self.push(context)?;
        while let Some(link) = &mut self.link {
            let frame = self.framing.read(&mut link.unread)?;
            if frame.is_some() || self.framing == Framing::END {
                self.release();
                return Poll::Ready(Ok(frame));
            }
            match ready!(link.poll_fill(context)) {
                Ok(1..) => {}
                // Many servers end TLS without an alert.
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                    return Poll::Ready(Err(CLOSED));
                }
                _ if self.framing == Framing::UntilClose => self.framing = Framing::END,
                _ => return Poll::Ready(Err(CLOSED)),
            }
        }
        Poll::Ready(Ok(None))
    }

    /// The size of the rest of the body, if it is known.
    pub(super) fn remaining(&self) -> Option<u64> {
        match self.framing {
            Framing::Length(left) => Some(left),
            _ => None,
        }
    }

    /// After an upgrade: the connection, and what was received after the head.
    pub(crate) fn into_tunnel(self) -> Option<(Stream, Bytes)> {
        self.link.map(|link| (link.stream, link.unread))
    }
}
