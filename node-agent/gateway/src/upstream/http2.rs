//! HTTP/2 to a backend.

use super::{Failure, Outgoing, Peer, Reach};
use crate::headers::HOPS;
use crate::refusal::Refusal;
use crate::upload::Upload;
use http::header::UPGRADE;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use std::cell::Cell;
use std::error::Error as _;
use std::rc::Rc;
use tokio::sync::OnceCell;

/// Further requests get another connection.
const MAX_STREAMS: usize = 100;
/// What one stream may buffer, in bytes. The connection's window covers all streams, so that a slow client holds up no other.
const STREAM_WINDOW: u32 = 256 << 10;

pub(super) const FAILED: Refusal =
    Refusal::bad_gateway("the backend reset the request or closed the connection");

/// Runs hyper's tasks on the current worker.
#[derive(Clone, Copy)]
pub(crate) struct Local;

impl<F: Future<Output: 'static> + 'static> hyper::rt::Executor<F> for Local {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}

/// A connection that requests share; each holds a reference while it lasts. The first one connects.
#[derive(Default)]
pub(crate) struct Multiplexed {
    sender: OnceCell<Result<SendRequest<Upload>, Refusal>>,
    has_failed: Cell<bool>,
    /// The backend's limit of streams.
    allowed: Rc<Cell<Option<usize>>>,
}

impl Multiplexed {
    pub(super) fn is_usable(&self) -> bool {
        let is_closed =
            |sender: &Result<SendRequest<Upload>, _>| sender.as_ref().map_or(true, SendRequest::is_closed);
        !self.has_failed.get() && !self.sender.get().is_some_and(is_closed)
    }

    pub(super) fn has_room(self: &Rc<Self>) -> bool {
        // One reference is the pool's.
        Rc::strong_count(self) <= self.allowed.get().unwrap_or(MAX_STREAMS).clamp(1, MAX_STREAMS)
    }

    pub(super) async fn send(
        &self,
        peer: &Peer<'_>,
        request: &Outgoing<'_>,
        upload: Upload,
    ) -> Result<Response<Incoming>, Failure> {
        let unread = |refusal| Failure { refusal, reach: Reach::Unread };
        let mut sender =
            self.sender.get_or_init(|| connect(peer, self.allowed.clone())).await.clone().map_err(unread)?;
        let request = message(request, peer.tls.is_some(), upload).ok_or(unread(FAILED))?;
        peer.reach.set(Reach::Unanswered);
        sender.try_send_request(request).await.map_err(|mut failed| {
            let is_returned = failed.take_message().is_some();
            let error = failed.into_error();
            let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
            // An orderly GOAWAY fails only the streams that the backend has ignored.
            let is_leaving =
                cause.is_some_and(|cause| cause.is_go_away() && cause.reason() == Some(h2::Reason::NO_ERROR));
            let is_refused = cause.is_some_and(|cause| cause.reason() == Some(h2::Reason::REFUSED_STREAM));
            if is_returned || cause.is_some_and(|cause| !cause.is_reset()) {
                self.has_failed.set(true);
            }
            let is_unread = is_returned || is_leaving || is_refused;
            Failure { refusal: FAILED, reach: if is_unread { Reach::Unread } else { Reach::Unanswered } }
        })
    }
}

async fn connect(peer: &Peer<'_>, allowed: Rc<Cell<Option<usize>>>) -> Result<SendRequest<Upload>, Refusal> {
    let mut builder = Builder::new(Local);
    builder
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS as u32);
    builder.max_send_buf_size(64 << 10).max_header_list_size(64 << 10);
    let (sender, mut connection) =
        builder.handshake(TokioIo::new(peer.connect().await?)).await.map_err(|_| FAILED)?;
    tokio::task::spawn_local(std::future::poll_fn(move |context| {
        let outcome = std::pin::Pin::new(&mut connection).poll(context);
        allowed.set(Some(connection.current_max_send_streams()));
        outcome
    }));
    Ok(sender)
}

fn message(request: &Outgoing<'_>, is_tls: bool, upload: Upload) -> Option<Request<Upload>> {
    let uri =
        Uri::builder().scheme(if is_tls { "https" } else { "http" }).authority(request.authority.as_bytes());
    let mut message = Request::new(upload);
    *message.uri_mut() = uri.path_and_query(request.target()).build().ok()?;
    *message.method_mut() = request.method.clone();
    *message.headers_mut() = request.headers.clone();
    message.headers_mut().remove(UPGRADE);
    message.headers_mut().append(HOPS, u16::from(request.hops).into());
    Some(message)
}
