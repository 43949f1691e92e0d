//! The body of a request, which is passed on as it arrives. Its beginning is kept, so that the request can be sent again.

use crate::refusal::Refusal;
use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// A piece counts with at least this size, since it may keep a larger buffer alive.
const MIN_PIECE: usize = 1 << 10;

pub(crate) const TOO_LARGE: Refusal =
    Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "the request body is larger than the route allows");
pub(crate) const INCOMPLETE: Refusal = Refusal::bad_request("the request body is incomplete or malformed");
pub(crate) const STALLED: Refusal =
    Refusal::new(StatusCode::REQUEST_TIMEOUT, "the request body does not arrive");

/// Where a body comes from.
pub(crate) trait Source {
    /// The next piece, which may be empty.
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>>;
}

/// The body of a request, if it has one, with its declared length.
pub(crate) type Incoming = Option<(Box<dyn Source>, Option<u64>)>;

/// Limits of one body.
#[derive(Clone, Copy)]
pub(crate) struct Bounds {
    /// Maximum size in bytes.
    pub(crate) size: u64,
    /// How many bytes are kept for retries and mirrors.
    pub(crate) kept: usize,
    /// How long the client may send nothing.
    pub(crate) pause: Option<Duration>,
}

/// One reader of a body. Trailers are dropped: no filter has seen them.
#[derive(Default)]
pub(crate) struct Upload {
    /// `None` for a request without a body.
    shared: Option<Rc<RefCell<Shared>>>,
    /// Number of pieces that this reader has returned.
    position: usize,
    /// Only the newest reader may read from the client.
    number: u32,
}

struct Shared {
    /// `None` after the end.
    source: Option<Box<dyn Source>>,
    length: Option<u64>,
    /// `kept` is what remains.
    bounds: Bounds,
    /// All pieces so far; `None` when they have become too many.
    pieces: Option<Vec<Bytes>>,
    received: u64,
    newest: u32,
    progress: Instant,
    /// Whether it is the client's turn.
    is_waiting: bool,
    timer: Option<Pin<Box<Sleep>>>,
    failure: Option<Refusal>,
}

impl Upload {
    /// # Errors
    /// If the declared length is too large.
    pub(crate) fn new(body: Incoming, bounds: Bounds) -> Result<Self, Refusal> {
        let Some((source, length)) = body else { return Ok(Upload::default()) };
        if length.is_some_and(|length| length > bounds.size) {
            return Err(TOO_LARGE);
        }
        let shared = Shared {
            source: Some(source),
            length,
            bounds,
            pieces: Some(Vec::new()),
            received: 0,
            newest: 0,
            progress: Instant::now(),
            is_waiting: false,
            timer: None,
            failure: None,
        };
        Ok(Upload { shared: Some(Rc::new(RefCell::new(shared))), ..Upload::default() })
    }

    /// A new reader from the beginning, unless that is not kept any more.
    pub(crate) fn reader(&self) -> Option<Upload> {
        let Some(shared) = &self.shared else { return Some(Upload::default()) };
        let mut state = shared.borrow_mut();
        state.pieces.as_ref()?;
        state.newest += 1;
        Some(Upload { shared: Some(shared.clone()), position: 0, number: state.newest })
    }

    /// Whether [`Upload::reader`] would succeed now.
    pub(crate) fn is_kept(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| shared.borrow().pieces.is_some())
    }

    /// The size in bytes, if the client has declared it.
    pub(crate) fn length(&self) -> Option<u64> {
        self.shared.as_ref().map_or(Some(0), |shared| shared.borrow().length)
    }

    /// Whether all of the body has arrived.
    pub(crate) fn is_complete(&self) -> bool {
        self.shared.as_ref().is_none_or(|shared| shared.borrow().source.is_none())
    }

    /// What the client has done wrong.
    pub(crate) fn failure(&self) -> Option<Refusal> {
        self.shared.as_ref()?.borrow().failure
    }

    /// Since when it is the backend's turn; `None` without a body.
    pub(crate) fn progress(&self) -> Option<Instant> {
        let shared = self.shared.as_ref()?.borrow();
        Some(if shared.is_waiting && shared.bounds.pause.is_some() {
            Instant::now()
        } else {
            shared.progress
        })
    }

    /// The next piece, which is not empty.
    pub(crate) fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        let Some(shared) = &self.shared else { return Poll::Ready(Ok(None)) };
        let mut shared = shared.borrow_mut();
        let piece = match shared.pieces.as_ref().and_then(|pieces| pieces.get(self.position)) {
            Some(piece) => Some(piece.clone()),
            None if shared.source.is_none() && shared.pieces.is_some() => None,
            None if shared.newest != self.number || shared.failure.is_some() => {
                return Poll::Ready(Err(INCOMPLETE));
            }
            None => {
                ready!(shared.poll_client(context)).inspect_err(|failure| shared.failure = Some(*failure))?
            }
        };
        self.position += 1;
        Poll::Ready(Ok(piece))
    }
}

impl Shared {
    fn poll_client(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        while let Some(source) = &mut self.source {
            let Poll::Ready(piece) = source.poll_piece(context)? else {
                return self.poll_pause(context).map(|()| Err(STALLED));
            };
            let Some(piece) = piece else {
                // The backend would take the beginning of the next request for the rest.
                if self.length.is_some_and(|length| length != self.received) {
                    return Poll::Ready(Err(INCOMPLETE));
                }
                (self.source, self.is_waiting, self.progress) = (None, false, Instant::now());
                break;
            };
            if !piece.is_empty() {
                return Poll::Ready(self.keep(&piece).map(|()| Some(piece)));
            }
        }
        Poll::Ready(Ok(None))
    }

    fn keep(&mut self, piece: &Bytes) -> Result<(), Refusal> {
        (self.is_waiting, self.progress) = (false, Instant::now());
        self.received += piece.len() as u64;
        if self.received > self.bounds.size.min(self.length.unwrap_or(u64::MAX)) {
            return Err(TOO_LARGE);
        }
        match (&mut self.pieces, self.bounds.kept.checked_sub(piece.len().max(MIN_PIECE))) {
            (Some(pieces), Some(room)) => {
                pieces.push(piece.clone());
                self.bounds.kept = room;
            }
            _ => self.pieces = None,
        }
        Ok(())
    }

    /// Ready when the client has sent nothing for too long.
    fn poll_pause(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let was_waiting = std::mem::replace(&mut self.is_waiting, true);
        let Some(pause) = self.bounds.pause else { return Poll::Pending };
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(pause)));
        if !was_waiting {
            timer.as_mut().reset(Instant::now() + pause);
        }
        timer.as_mut().poll(context)
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Refusal;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        self.get_mut().poll_piece(context).map(|piece| piece.map(|piece| piece.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.shared.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.length().map(SizeHint::with_exact).unwrap_or_default()
    }
}
