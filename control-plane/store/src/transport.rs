//! The interface to the program that carries messages between members.

use std::{fmt::Debug, pin::Pin, time::Duration};

use bytes::Bytes;
use futures::Stream;

/// A boxed future. Its code is compiled once in this crate, not in each program that awaits it.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A long message in pieces. An error ends the transfer.
pub type ChunkStream = Pin<Box<dyn Stream<Item = Result<Bytes, String>> + Send>>;

/// Carries messages to other members. Messages are opaque.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Sends a message to the member at `address` and returns its answer.
    fn call(
        &self,
        address: &str,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>>;

    /// Sends a long message in chunks. The timeout is for each chunk and for the answer, not for the whole.
    fn stream(
        &self,
        address: &str,
        chunks: ChunkStream,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>>;
}

/// The message did not arrive, or its answer did not.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct TransportError {
    /// What went wrong.
    pub reason: String,
    /// Whether the peer may have processed the message.
    pub sent: bool,
    /// Whether the peer's machine has refused the connection, because nobody listens there.
    pub refused: bool,
}
