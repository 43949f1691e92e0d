//! The server's end of the stream of short messages.

use super::Service;
use crate::BoxFuture;
use crate::exchange::{Content, HEAD, decode, encode};
use crate::protocol::MAX_MESSAGE;
use bytes::Bytes;
use futures::future::{AbortHandle, Aborted, abortable};
use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt};
use std::collections::HashMap;
use std::task::{Poll, ready};
use tonic::{Status, Streaming};

/// Answers each message as soon as its answer is ready.
pub(crate) fn answer(
    service: impl Service,
    mut messages: Streaming<Bytes>,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let mut answers: FuturesUnordered<BoxFuture<(u64, Result<Content, Aborted>)>> = FuturesUnordered::new();
    let mut handles: HashMap<u64, AbortHandle> = HashMap::new();
    let limit = |answer: Bytes| match answer.len() + HEAD {
        0..=MAX_MESSAGE => Ok(answer),
        _ => Err("the answer is too long".to_owned()),
    };
    Box::pin(stream::poll_fn(move |context| {
        loop {
            match answers.poll_next_unpin(context) {
                Poll::Ready(Some((number, Ok(answer)))) => {
                    handles.remove(&number);
                    return Poll::Ready(Some(Ok::<_, Status>(encode(number, answer.and_then(limit)))));
                }
                Poll::Ready(Some((_, Err(Aborted)))) => continue,
                Poll::Ready(None) | Poll::Pending => {}
            }
            match ready!(messages.poll_next_unpin(context)).and_then(|message| decode(message.ok()?)) {
                Some((number, Ok(message))) => {
                    let (answer, handle) = abortable(service.clone().answer(message));
                    handles.insert(number, handle);
                    answers.push(Box::pin(async move { (number, answer.await) }));
                }
                Some((number, Err(_))) => handles.remove(&number).iter().for_each(AbortHandle::abort),
                None => return Poll::Ready(None),
            }
        }
    }))
}
