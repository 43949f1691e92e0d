//! The client's end of the stream of short messages.

use super::Channel;
use crate::exchange::{Content, decode, encode};
use crate::protocol::{EXCHANGE, RawCodec, reason};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{mpsc, oneshot};
use tonic::client::Grpc;
use tonic::{Request, Streaming};

const ENDED: &str = "the connection has ended";

/// A message that can be taken back until it is sent.
pub(crate) type Unsent = Mutex<Option<Bytes>>;

/// The callers that wait for answers, by message number. `None` after the end of the stream.
type Callers = Mutex<Option<HashMap<u64, oneshot::Sender<Content>>>>;

/// The client's end of the stream, which ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Client {
    /// Numbers and messages. A number without a message means that nobody waits for the answer any more.
    messages: mpsc::UnboundedSender<(u64, Weak<Unsent>)>,
    last: AtomicU64,
    callers: Arc<Callers>,
}

impl Client {
    /// Begins the stream.
    pub(crate) async fn open(mut grpc: Grpc<Channel>) -> Result<Arc<Client>, String> {
        let (messages, mut queue) = mpsc::unbounded_channel::<(u64, Weak<Unsent>)>();
        let request = stream::poll_fn(move |context| queue.poll_recv(context)).map(|(number, message)| {
            let message = message.upgrade().and_then(|message| message.lock().take());
            encode(number, message.ok_or_else(String::new))
        });
        let path = PathAndQuery::from_static(EXCHANGE);
        let response = grpc.streaming(Request::new(request), path, RawCodec).await;
        let answers = response.map_err(|status| reason(&status))?.into_inner();
        let callers: Arc<Callers> = Arc::new(Mutex::new(Some(HashMap::new())));
        tokio::spawn(receive(answers, callers.clone()));
        Ok(Arc::new(Client { messages, last: AtomicU64::new(0), callers }))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.callers.lock().is_some()
    }

    /// Sends a message, and returns the answer.
    pub(crate) async fn call(&self, message: &Arc<Unsent>) -> Result<Bytes, String> {
        let (caller, answer) = oneshot::channel();
        let number = self.last.fetch_add(1, Ordering::Relaxed);
        self.callers.lock().as_mut().ok_or(ENDED)?.insert(number, caller);
        let _withdrawal = Withdrawal(self, number);
        // An error means that the stream has ended, which also fails `answer`.
        let _ = self.messages.send((number, Arc::downgrade(message)));
        answer.await.unwrap_or_else(|_| Err(ENDED.to_owned()))
    }
}

/// Tells the peer that nobody waits for an answer, if it is dropped before the answer has arrived.
struct Withdrawal<'a>(&'a Client, u64);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        let Withdrawal(client, number) = *self;
        if remove(&client.callers, number).is_some() {
            let _ = client.messages.send((number, Weak::new()));
        }
    }
}

fn remove(callers: &Callers, number: u64) -> Option<oneshot::Sender<Content>> {
    callers.lock().as_mut()?.remove(&number)
}

/// Passes answers to their callers until the stream ends. It waits for nothing else, so that the peer can always send.
async fn receive(mut answers: Streaming<Bytes>, callers: Arc<Callers>) {
    while let Ok(Some(answer)) = answers.message().await
        && let Some((number, answer)) = decode(answer)
    {
        if let Some(caller) = remove(&callers, number) {
            let _ = caller.send(answer);
        }
    }
    *callers.lock() = None;
}
