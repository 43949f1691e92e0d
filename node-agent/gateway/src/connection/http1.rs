//! The server's side of a connection of HTTP/1: one request after the other.

use crate::client::Client;
use crate::refusal::Refusal;
use crate::request::{self, Reply};
use crate::upload::{INCOMPLETE, Source};
use crate::wire::framing::{Breaks, Framing};
use crate::wire::link::Link;
use crate::wire::request::{Head, LARGE_HEAD};
use crate::wire::response::allows_body;
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, DATE};
use http::{Method, Response, StatusCode, Version};
use hyper::body::{Body as _, Frame};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::Write as _;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

/// A head is parsed again after each read, so their number has a limit.
const MAX_HEAD_READS: u32 = 1024;

/// A client's connection, which its task shares with the reader of the current body.
struct Inbound {
    /// `None` after the last request.
    link: Option<Link>,
    /// The rest of the current body.
    framing: Framing,
    /// Whether the client waits for `100 Continue`.
    owes_continue: bool,
    /// Counts the responses. The reader of an earlier body gets nothing.
    answered: u64,
    /// The task of the connection, which looks for its end once the body is read.
    task: Option<Waker>,
}

/// The body of one request.
struct Body {
    inbound: Rc<RefCell<Inbound>>,
    number: u64,
}

impl Source for Body {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        let mut inbound = self.inbound.borrow_mut();
        if inbound.answered != self.number {
            return Poll::Ready(Err(INCOMPLETE));
        }
        inbound.poll_piece(context)
    }
}

impl Inbound {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        let link = self.link.as_mut().ok_or(INCOMPLETE)?;
        if std::mem::take(&mut self.owes_continue) {
            link.output.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
            // What a full socket does not take goes with the response.
            let _ = link.poll_send(context);
        }
        loop {
            let frame = self.framing.read(&mut link.unread, Breaks::Strict).map_err(|_| INCOMPLETE)?;
            let piece = frame.and_then(|frame| frame.into_data().ok());
            if self.framing == Framing::END {
                self.task
                    .take()
                    .filter(|task| !task.will_wake(context.waker()))
                    .into_iter()
                    .for_each(Waker::wake);
            }
            if piece.is_some() || self.framing == Framing::END {
                return Poll::Ready(Ok(piece));
            }
            if ready!(link.poll_fill(context)).unwrap_or(0) == 0 {
                return Poll::Ready(Err(INCOMPLETE));
            }
        }
    }

    /// Whether the client has closed the connection after a whole request.
    fn has_left(&mut self, context: &mut Context<'_>) -> bool {
        let Some(link) = &mut self.link else { return true };
        if self.framing != Framing::END {
            self.task = Some(context.waker().clone());
            return false;
        }
        !link.has_input() && matches!(link.poll_fill(context), Poll::Ready(Ok(0) | Err(_)))
    }

    /// The next head; `None` if the client leaves, or is to leave and has sent nothing.
    fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        reads: &mut u32,
        must_leave: bool,
    ) -> Poll<Option<Result<Head, Refusal>>> {
        let Some(link) = &mut self.link else { return Poll::Ready(None) };
        while *reads < MAX_HEAD_READS {
            if !link.unread.is_empty()
                && let Some(head) = Head::read(&mut link.unread).transpose()
            {
                return Poll::Ready(Some(head));
            }
            match link.poll_fill(context) {
                Poll::Ready(Ok(1..)) => *reads += 1,
                Poll::Pending if !must_leave || link.has_input() => return Poll::Pending,
                _ => return Poll::Ready(None),
            }
        }
        Poll::Ready(Some(Err(LARGE_HEAD)))
    }
}

/// What a request means for the form of its response.
#[derive(Clone, Copy, Default)]
struct Terms {
    is_head: bool,
    is_old: bool,
    is_persistent: bool,
    wants_trailers: bool,
}

/// Serves requests until the connection is to be closed or becomes a tunnel. Returns it, unless the client is gone.
pub(crate) async fn serve(client: &Rc<Client>, link: Link, must_leave: &Cell<bool>) -> Option<Link> {
    let inbound =
        Inbound { link: Some(link), framing: Framing::END, owes_continue: false, answered: 0, task: None };
    let inbound = Rc::new(RefCell::new(inbound));
    let is_open = loop {
        match exchange(client, &inbound, must_leave).await {
            Some(true) => {}
            outcome => break outcome.is_some(),
        }
    };
    inbound.borrow_mut().link.take().filter(|_| is_open)
}

/// Serves one request, and returns whether another may follow; `None` if the client is gone or the response is cut off.
async fn exchange(
    client: &Rc<Client>,
    inbound: &Rc<RefCell<Inbound>>,
    must_leave: &Cell<bool>,
) -> Option<bool> {
    let mut reads = 0;
    let head = poll_fn(|context| inbound.borrow_mut().poll_head(context, &mut reads, must_leave.get())).await;
    let (response, mut terms) = match head {
        None => return Some(false),
        Some(Err(refusal)) => (request::reject(client.clone(), refusal), Terms::default()),
        Some(Ok(Head { parts, form, framing, is_persistent, expects_continue, wants_trailers })) => {
            let (is_head, is_old) = (parts.method == Method::HEAD, parts.version == Version::HTTP_10);
            let body = {
                let mut state = inbound.borrow_mut();
                (state.framing, state.owes_continue) = (framing, expects_continue);
                let source = || Box::new(Body { inbound: inbound.clone(), number: state.answered }) as _;
                (framing != Framing::END).then(|| (source(), framing.length()))
            };
            let mut answer = pin!(request::serve(client.clone(), parts, form, body));
            let response = poll_fn(|context| match answer.as_mut().poll(context) {
                Poll::Pending if inbound.borrow_mut().has_left(context) => Poll::Ready(None),
                outcome => outcome.map(Some),
            });
            (response.await?, Terms { is_head, is_old, is_persistent, wants_trailers })
        }
    };
    // A client that was not told to continue may send its body or not.
    terms.is_persistent &= !std::mem::take(&mut inbound.borrow_mut().owes_continue) && !must_leave.get();
    let is_persistent = respond(client, inbound, response, terms).await?;
    inbound.borrow_mut().answered += 1;
    // Many clients send all of a body before they read the answer.
    let is_read = inbound.borrow().framing == Framing::END;
    let rest = |context: &mut Context<'_>| inbound.borrow_mut().poll_piece(context);
    Some(is_persistent && (is_read || Box::pin(client.discard(rest)).await))
}

/// Writes a response, and returns whether another request may follow.
async fn respond(
    client: &Client,
    inbound: &RefCell<Inbound>,
    response: Response<Reply>,
    terms: Terms,
) -> Option<bool> {
    let (mut head, mut reply) = response.into_parts();
    let (status, is_upgrade) = (head.status, head.status == StatusCode::SWITCHING_PROTOCOLS);
    let mut is_complete = terms.is_head || !allows_body(status);
    let lacks_length = !is_complete && !head.headers.contains_key(CONTENT_LENGTH);
    let length = reply.size_hint().exact().filter(|_| lacks_length);
    let is_open_ended = lacks_length && length.is_none();
    let is_chunked = is_open_ended && !terms.is_old;
    let is_closing = head.headers.remove(CONNECTION).is_some() || is_open_ended && terms.is_old;
    let is_persistent = terms.is_persistent && !is_closing && !is_upgrade;
    {
        let (spelling, mut inbound) = (reply.take_spelling(), inbound.borrow_mut());
        let out = &mut inbound.link.as_mut()?.output;
        let reason = spelling.reason().or(status.canonical_reason().map(str::as_bytes)).unwrap_or_default();
        for part in [b"HTTP/1.1 ", status.as_str().as_bytes(), b" ", reason, b"\r\n"] {
            out.extend_from_slice(part);
        }
        spelling.write_all(out, &head.headers);
        if !head.headers.contains_key(DATE) {
            client.worker.write_date(out);
        }
        if let Some(length) = length {
            let _ = write!(out, "Content-Length: {length}\r\n");
        } else if is_chunked {
            out.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
        }
        out.extend_from_slice(match (is_persistent, terms.is_old) {
            _ if is_upgrade => b"Connection: upgrade\r\n\r\n",
            (false, _) => b"Connection: close\r\n\r\n",
            (true, true) => b"Connection: keep-alive\r\n\r\n",
            (true, false) => b"\r\n",
        });
    }
    drop(head);
    let mut is_cut = false;
    poll_fn(|context| {
        loop {
            // Polling the reply may read the request's body, so the connection is not borrowed meanwhile.
            let has_room = || inbound.borrow().link.as_ref().is_some_and(Link::has_room);
            let mut is_waiting = false;
            while !is_complete && !is_waiting && has_room() {
                let frame = Pin::new(&mut reply).poll_frame(context);
                let mut inbound = inbound.borrow_mut();
                let Some(link) = &mut inbound.link else { break };
                match frame.map(|frame| frame.map(|frame| frame.map(Frame::into_data))) {
                    Poll::Pending => is_waiting = true,
                    Poll::Ready(Some(Ok(Ok(piece)))) if piece.is_empty() => {}
                    Poll::Ready(Some(Ok(Ok(piece)))) => {
                        link.put(piece, is_chunked);
                        is_complete = !is_chunked && reply.is_end_stream();
                    }
                    Poll::Ready(Some(Err(_))) => (is_complete, is_cut) = (true, true),
                    Poll::Ready(last) => {
                        is_complete = true;
                        if is_chunked {
                            let trailers = last.and_then(|last| last.ok()?.err()?.into_trailers().ok());
                            link.put_last_chunk(trailers.as_ref().filter(|_| terms.wants_trailers));
                        }
                    }
                }
            }
            let mut inbound = inbound.borrow_mut();
            let Some(link) = &mut inbound.link else { return Poll::Ready(None) };
            match ready!(link.poll_send(context)) {
                Err(_) => return Poll::Ready(None),
                Ok(()) if is_complete => {
                    link.shrink();
                    return Poll::Ready((!is_cut).then_some(is_persistent));
                }
                Ok(()) if !is_waiting => {}
                Ok(()) if inbound.has_left(context) => return Poll::Ready(None),
                Ok(()) => return Poll::Pending,
            }
        }
    })
    .await
}
