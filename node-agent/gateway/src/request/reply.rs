//! The body of a response, with which a request ends: its time limits, its metrics and its line in the access log.

use crate::client::Client;
use crate::endpoints::Lease;
use crate::limits::Slot;
use crate::origin::Origin;
use crate::refusal::Refusal;
use crate::upstream::Download;
use crate::wire::spelling::Spelling;
use bytes::Bytes;
use http::header::{HOST, USER_AGENT};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri, Version};
use hyper::body::{Body, Frame, SizeHint};
use skep_routes::table::Entry;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// In metrics and in the log, for a request whose client left before the response.
const CANCELLED: u16 = 499;

pub(super) const LATE: Refusal =
    Refusal::new(StatusCode::GATEWAY_TIMEOUT, "the backend does not answer in time");

/// What the access log says about a request. The query is left out, since it may have tokens.
struct Logged {
    method: Method,
    uri: Uri,
    version: Version,
    host: Option<HeaderValue>,
    agent: Option<HeaderValue>,
}

/// A request in progress, which is counted and logged when this is dropped.
pub(super) struct Record {
    pub(super) client: Rc<Client>,
    pub(super) origin: Origin,
    pub(super) began: Instant,
    pub(super) entry: Option<Arc<Entry>>,
    pub(super) lease: Option<Lease>,
    pub(super) slot: Option<Slot>,
    pub(super) status: Option<StatusCode>,
    /// Why the gateway has answered itself, or has cut the response off.
    pub(super) cause: &'static str,
    /// Time limits for the body of the response: for all of it, and for each part.
    pub(super) deadline: Option<Instant>,
    pub(super) pause: Option<Duration>,
    /// How the backend has written the head of its response.
    pub(super) spelling: Spelling,
    sent: u64,
    is_busy: bool,
    logged: Option<Box<Logged>>,
}

impl Record {
    pub(super) fn begin(client: Rc<Client>, head: &Parts) -> Self {
        let logged = client.worker.is_logging().then(|| {
            let (host, agent) = (head.headers.get(HOST).cloned(), head.headers.get(USER_AGENT).cloned());
            Box::new(Logged {
                method: head.method.clone(),
                uri: head.uri.clone(),
                version: head.version,
                host,
                agent,
            })
        });
        let (entry, lease, slot, status, cause, deadline, pause, spelling, sent, is_busy) =
            Default::default();
        let began = Instant::now();
        let mut record = Record {
            origin: Origin::direct(client.address, &client.port),
            client,
            began,
            entry,
            lease,
            slot,
            status,
            cause,
            deadline,
            pause,
            spelling,
            sent,
            is_busy,
            logged,
        };
        record.set_busy(true);
        record
    }

    /// Returns whether that is a change.
    fn set_busy(&mut self, is_busy: bool) -> bool {
        let was_busy = std::mem::replace(&mut self.is_busy, is_busy);
        self.client.busy.set(self.client.busy.get() + u32::from(is_busy) - u32::from(was_busy));
        was_busy != is_busy
    }

    /// Makes it the client's turn.
    fn progress(&mut self) -> Instant {
        let now = Instant::now();
        self.set_busy(false);
        self.client.progress.set(Some(now));
        now
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let took = self.progress() - self.began;
        self.client.add_credit(if self.status.is_some() { self.lease.is_some().into() } else { -1 });
        let status = self.status.or(StatusCode::from_u16(CANCELLED).ok()).unwrap_or_default();
        let (worker, rule) = (&self.client.worker, self.entry.as_ref().map(|entry| &entry.rule));
        let endpoint = self.lease.as_ref().map(|lease| lease.0.address);
        worker.tally.count(rule, endpoint, status, took);
        let Some(request) = &self.logged else { return };
        let host = request.host.as_ref().map(HeaderValue::as_bytes);
        let host = host.or(request.uri.authority().map(|authority| authority.as_str().as_bytes()));
        worker.log(|line| {
            line.word("client", Some(self.origin.address))
                .text("method", request.method.as_str().as_bytes())
                .word("scheme", Some(self.origin.scheme()))
                .text("host", host.unwrap_or_default())
                .text("path", request.uri.path().as_bytes())
                .word("protocol", Some(format_args!("{:?}", request.version)))
                .number("status", status.as_u16())
                .number("bytes", self.sent)
                .number("seconds", format_args!("{}.{:06}", took.as_secs(), took.subsec_micros()))
                .word("route", rule.map(|rule| &rule.route))
                .word("endpoint", endpoint)
                .text("cause", self.cause.as_bytes())
                .text("agent", request.agent.as_ref().map_or(&[], HeaderValue::as_bytes));
        });
    }
}

/// Where the body of a response comes from.
pub(super) enum Content {
    /// The gateway; empty when it is sent.
    Own(Bytes),
    Backend(Download),
}

/// The body of a response to a client.
pub(crate) struct Reply {
    content: Content,
    record: Record,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Reply {
    pub(super) fn new(content: Content, mut record: Record) -> Self {
        record.progress();
        Reply { content, record, timer: None }
    }

    /// How the backend has written the head.
    pub(crate) fn take_spelling(&mut self) -> Spelling {
        std::mem::take(&mut self.record.spelling)
    }

    /// Ready when the backend has taken too long.
    fn poll_late(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.record.set_busy(true) {
            let pause = self.record.pause.map(|pause| Instant::now() + pause);
            match (pause.into_iter().chain(self.record.deadline).min(), &mut self.timer) {
                (Some(end), Some(timer)) => timer.as_mut().reset(end),
                (end, timer) => *timer = end.map(|end| Box::pin(tokio::time::sleep_until(end))),
            }
        }
        self.timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(context))
    }

    fn remaining(&self) -> Option<u64> {
        match &self.content {
            Content::Own(text) => Some(text.len() as u64),
            Content::Backend(download) => download.remaining(),
        }
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Refusal;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        let reply = self.get_mut();
        let outcome = match &mut reply.content {
            Content::Own(text) => Ok((!text.is_empty()).then(|| Frame::data(std::mem::take(text)))),
            Content::Backend(download) => match download.poll_frame(context) {
                Poll::Ready(outcome) => outcome,
                Poll::Pending => ready!(reply.poll_late(context).map(|()| Err(LATE))),
            },
        };
        match &outcome {
            Ok(frame) => {
                reply.record.sent +=
                    frame.as_ref().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64)
            }
            Err(refusal) => reply.record.cause = refusal.cause,
        }
        // After the last part, the record is dropped at once.
        if reply.record.is_busy || !reply.is_end_stream() {
            reply.record.progress();
        }
        Poll::Ready(outcome.transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.remaining() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining().map(SizeHint::with_exact).unwrap_or_default()
    }
}
