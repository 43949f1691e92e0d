//! The server's side of a connection of HTTP/2, by hyper.

use crate::client::Client;
use crate::refusal::Refusal;
use crate::request::{self, Reply};
use crate::routing;
use crate::upload::{INCOMPLETE, Source};
use crate::upstream::Local;
use crate::wire::framing::MAX_HEAD;
use crate::wire::request::Form;
use bytes::Bytes;
use http::{Request, Response};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http2::Builder;
use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot::{self, error::TryRecvError};

const MAX_STREAMS: u32 = 100;

/// The limits of a connection.
pub(crate) fn builder() -> Builder<Local> {
    let mut builder = Builder::new(Local);
    builder
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD as u32)
        .max_send_buf_size(16 << 10);
    builder.initial_stream_window_size(512 << 10).initial_connection_window_size(1 << 20);
    // A browser that leaves a page resets all its streams at once.
    builder.max_pending_accept_reset_streams(MAX_STREAMS as usize);
    builder
}

/// The body of a request. If it is dropped before its end, the rest goes to the channel.
struct Body(Option<(Incoming, oneshot::Sender<Incoming>)>);

fn poll_piece(body: &mut Incoming, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
    let frame = ready!(Pin::new(body).poll_frame(context)).transpose().map_err(|_| INCOMPLETE)?;
    Poll::Ready(Ok(frame.map(|frame| frame.into_data().unwrap_or_default())))
}

impl Source for Body {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        let Some((body, _)) = &mut self.0 else { return Poll::Ready(Ok(None)) };
        let piece = ready!(poll_piece(body, context));
        self.0.take_if(|_| piece == Ok(None));
        Poll::Ready(piece)
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        if let Some((body, rest)) = self.0.take() {
            let _ = rest.send(body);
        }
    }
}

/// Answers a request. The rest of a body is read after an early answer: some clients take a reset for a failure, and lose the answer.
pub(crate) fn serve(
    client: &Rc<Client>,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<Reply>, Infallible>> + use<> {
    let (head, body) = request.into_parts();
    let (mut unread, length) = (None, body.size_hint().exact());
    let body = (!body.is_end_stream()).then(|| {
        let (sender, receiver) = oneshot::channel();
        unread = (!routing::is_grpc(&head)).then(|| (client.clone(), receiver));
        (Box::new(Body(Some((body, sender)))) as _, length)
    });
    let answer = request::serve(client.clone(), head, Form::default(), body);
    async move {
        let response = answer.await;
        if let Some((client, mut receiver)) = unread {
            let early = receiver.try_recv();
            if !matches!(early, Err(TryRecvError::Closed)) {
                tokio::task::spawn_local(async move {
                    let Some(mut rest) = (if early.is_ok() { early.ok() } else { receiver.await.ok() })
                    else {
                        return;
                    };
                    client.discard(|context| poll_piece(&mut rest, context)).await;
                });
            }
        }
        Ok(response)
    }
}
