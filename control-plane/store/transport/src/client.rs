//! Sends messages to peers.

use crate::connection::{Connection, Failure, connect};
use crate::protocol::{MAX_CHUNK, MAX_MESSAGE, STREAM};
use crate::tls::{self, CurrentConfig};
use crate::{BoxFuture, Identity, PeerError};
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rustls::ClientConfig;
use skep_store::{ChunkStream, Transport, TransportError};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

/// Maximum number of chunks between a source and the peer's service: in the queue, in the buffers of both ends, and on the network.
const IN_TRANSIT: u32 = 8;

/// None while the connection is being made.
type ConnectionState = watch::Receiver<Option<Result<Connection, Failure>>>;

/// Reaches peers by gRPC. A connection is opened on demand and kept. After it was closed or has failed, the next message reconnects at
/// once.
pub struct GrpcTransport {
    /// Runs the connections, whichever runtime sends the messages.
    runtime: Handle,
    tls: Mutex<CurrentConfig<ClientConfig>>,
    /// By address.
    connections: Mutex<HashMap<String, ConnectionState>>,
}

impl std::fmt::Debug for GrpcTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrpcTransport").finish_non_exhaustive()
    }
}

impl GrpcTransport {
    /// A transport without connections. When the identity changes, messages go over new connections; those under way are completed.
    ///
    /// Must be called within a tokio runtime, which then runs the connections.
    ///
    /// # Errors
    /// If the identity is invalid, or without a runtime.
    pub fn new(identity: watch::Receiver<Arc<Identity>>) -> Result<Arc<GrpcTransport>, PeerError> {
        Ok(Arc::new(GrpcTransport {
            runtime: Handle::try_current()?,
            tls: Mutex::new(CurrentConfig::new(identity, tls::client)?),
            connections: Mutex::default(),
        }))
    }

    /// The connection to a peer. Connects if there is no open connection.
    fn connection(&self, address: &str) -> ConnectionState {
        let mut connections = self.connections.lock();
        if self.tls.lock().update() {
            connections.clear();
        }
        if let Some(state) = connections.get(address).filter(|state| is_usable(state)) {
            return state.clone();
        }
        // Addresses that no peer has any more are forgotten, too.
        connections.retain(|_, state| is_usable(state));
        let (sender, state) = watch::channel(None);
        let connecting = connect(address.to_owned(), self.tls.lock().get());
        self.runtime.spawn(async move {
            let _ = sender.send(Some(connecting.await));
        });
        connections.insert(address.to_owned(), state.clone());
        state
    }
}

/// Whether a connection is open or being made.
fn is_usable(state: &ConnectionState) -> bool {
    let current = state.borrow().clone();
    match current {
        Some(made) => made.is_ok_and(|connection| connection.is_open()),
        None => state.has_changed().is_ok(),
    }
}

/// Waits until a connection is made.
async fn made(mut state: ConnectionState) -> Result<Connection, Failure> {
    let made = match state.wait_for(Option::is_some).await {
        Ok(made) => (*made).clone(),
        Err(_) => None,
    };
    let given_up = || "the connection was given up, because this server is stopping".to_owned();
    made.unwrap_or_else(|| Err(given_up().into()))
}

fn failure(address: &str, failure: impl Into<Failure>, sent: bool) -> TransportError {
    let Failure { reason, refused } = failure.into();
    TransportError { reason: format!("{address}: {reason}"), sent, refused }
}

impl Transport for GrpcTransport {
    fn call(
        &self,
        address: &str,
        message: Bytes,
        limit: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (address, length) = (address.to_owned(), message.len());
        if length > MAX_MESSAGE {
            let reason = format!("the message has {length} bytes, more than the maximum of {MAX_MESSAGE}");
            return Box::pin(async move { Err(failure(&address, reason, false)) });
        }
        let state = self.connection(&address);
        Box::pin(async move {
            // Either the connection takes the message and may send it, or it is taken back below and was certainly not sent.
            let unsent = Arc::new(Mutex::new(Some(message)));
            let message = unsent.clone();
            let answer = async move { Ok::<_, Failure>(made(state).await?.call(message).await?) };
            let why = match timeout(limit, answer).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(why)) => why,
                Err(_) => format!("no answer within {limit:?}").into(),
            };
            let sent = unsent.lock().take().is_none();
            Err(failure(&address, why, sent))
        })
    }

    fn stream(
        &self,
        address: &str,
        chunks: ChunkStream,
        limit: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (address, state) = (address.to_owned(), self.connection(address));
        Box::pin(async move {
            let connection = match timeout(limit, made(state)).await {
                Ok(Ok(connection)) => connection,
                Ok(Err(why)) => return Err(failure(&address, why, false)),
                Err(_) => return Err(failure(&address, format!("no connection within {limit:?}"), false)),
            };
            transfer(connection, chunks, limit).await.map_err(|reason| failure(&address, reason, true))
        })
    }
}

/// Sends chunks as fast as the peer receives them, and returns its answer.
async fn transfer(connection: Connection, chunks: ChunkStream, limit: Duration) -> Result<Bytes, String> {
    let (sender, mut queue) = mpsc::channel(1);
    let answer = connection.request(STREAM, stream::poll_fn(move |context| queue.poll_recv(context)));
    tokio::pin!(answer);
    let count = tokio::select! {
        // The peer may answer before it has received everything.
        early = &mut answer => return early,
        count = feed(chunks, sender, limit) => count?,
    };
    // The peer has this time for each chunk that it has not processed yet, and for the answer.
    let limit = limit.saturating_mul(count.min(IN_TRANSIT) + 1);
    match timeout(limit, answer).await {
        Ok(answer) => answer,
        Err(_) => Err(format!("no answer within {limit:?} after the last chunk")),
    }
}

/// Puts chunks into the queue, then the mark of the end. Returns their number.
async fn feed(mut chunks: ChunkStream, queue: mpsc::Sender<Bytes>, limit: Duration) -> Result<u32, String> {
    let mut count: u32 = 0;
    while let Some(chunk) = chunks.next().await {
        let mut rest = chunk.map_err(|reason| format!("the data to send cannot be read: {reason}"))?;
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(MAX_CHUNK));
            if !put(&queue, part, limit).await? {
                return Ok(count);
            }
            count = count.saturating_add(1);
        }
    }
    put(&queue, Bytes::new(), limit).await?;
    Ok(count)
}

/// Waits for room in the queue. Returns false if the request has ended; its answer tells why.
async fn put(queue: &mpsc::Sender<Bytes>, part: Bytes, limit: Duration) -> Result<bool, String> {
    match queue.send_timeout(part, limit).await {
        Ok(()) => Ok(true),
        Err(SendTimeoutError::Closed(_)) => Ok(false),
        Err(SendTimeoutError::Timeout(_)) => Err(format!("no data accepted within {limit:?}")),
    }
}
