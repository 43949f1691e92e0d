//! The seats of a request, from its start until its response has been sent.

use super::FlowControl;
use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use skep_registry::hooks::{Body, BodyError};
use skep_registry::request::RequestInfo;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The seats of a request, or its place in a queue. Dropping it gives them back.
pub(crate) struct Seat {
    flow_control: Arc<FlowControl>,
    id: u64,
    watch: Option<CountedWatch>,
}

/// A running watch, which makes writes more expensive until it is dropped.
struct CountedWatch {
    flow_control: Arc<FlowControl>,
    key: u64,
}

impl Seat {
    pub(super) fn new(flow_control: Arc<FlowControl>, id: u64) -> Self {
        Seat { flow_control, id, watch: None }
    }

    /// Counts the watch that the request starts.
    pub(super) fn watch(&mut self, info: &RequestInfo) {
        let key = self.flow_control.state.lock().limiter.begin_watch(info);
        let flow_control = self.flow_control.clone();
        self.watch = key.map(|key| CountedWatch { flow_control, key });
    }

    /// Keeps the seats until the response has been sent. They are given back earlier if the body is in memory already, or when it has
    /// nothing to send for the first time: a watch needs seats only for its initial events.
    pub(crate) fn hold(mut self, response: Response<Body>) -> Response<Body> {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let watch = self.watch.take();
        response.map(|body| HeldBody { body, seat: Some(self), _watch: watch }.boxed_unsync())
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.flow_control.leave(self.id);
    }
}

impl Drop for CountedWatch {
    fn drop(&mut self) {
        self.flow_control.state.lock().limiter.end_watch(self.key);
    }
}

/// A body whose request has seats.
struct HeldBody {
    body: Body,
    seat: Option<Seat>,
    _watch: Option<CountedWatch>,
}

impl HttpBody for HeldBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if !matches!(polled, Poll::Ready(Some(Ok(_)))) {
            self.seat = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
