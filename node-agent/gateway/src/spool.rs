//! Collects a body without a length, for backends that read none without one, such as those of WSGI and FastCGI.

use crate::limits::Slot;
use crate::refusal::Refusal;
use crate::upload::{Incoming, Source, Upload};
use crate::worker::Shared;
use bytes::Bytes;
use http::StatusCode;
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::task::{JoinHandle, spawn_blocking};

/// So many bytes of a body are in memory.
const IN_MEMORY: usize = 64 << 10;
/// The unit in which the disk is shared among clients, in bytes.
const BLOCK: u64 = 1 << 20;

const NO_ROOM: Refusal = Refusal::new(
    StatusCode::PAYLOAD_TOO_LARGE,
    "the gateway has no room for a body without a length: send Content-Length, or turn proxy-request-buffering off",
);
const LOST: Refusal =
    Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the gateway cannot read the stored request body");

/// A body in its order: the file, the memory, and what the client has not sent yet.
#[derive(Default)]
struct Spool {
    /// It has no name, so nothing is left of it.
    file: Option<Arc<File>>,
    stored: u64,
    blocks: Vec<Slot>,
    memory: Vec<u8>,
    rest: Option<Upload>,
    /// How much of the file is read again.
    position: u64,
    reading: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

/// Reads a body to its end. If there is no room for it and `is_required` is false, the body stays without a length.
pub(crate) async fn collect(
    shared: &Shared,
    client: IpAddr,
    mut upload: Upload,
    is_required: bool,
) -> Result<Incoming, Refusal> {
    let mut spool = Spool::default();
    while let Some(piece) = poll_fn(|context| upload.poll_piece(context)).await? {
        spool.memory.extend_from_slice(&piece);
        if spool.memory.len() >= IN_MEMORY && spool.store(shared, client).await.is_none() {
            shared.metrics.uncollected.add([], 1);
            spool.rest = Some(upload);
            return if is_required { Err(NO_ROOM) } else { Ok(Some((Box::new(spool), None))) };
        }
    }
    let length = spool.stored + spool.memory.len() as u64;
    Ok(Some((Box::new(spool), Some(length))))
}

impl Spool {
    /// Moves the bytes in memory to the file; they stay if there is no room.
    async fn store(&mut self, shared: &Shared, client: IpAddr) -> Option<()> {
        let end = self.stored + self.memory.len() as u64;
        while (self.blocks.len() as u64) < end.div_ceil(BLOCK) {
            self.blocks.push(shared.disk.admit(client)?);
        }
        let (file, memory, at) = (self.file.clone(), Arc::new(std::mem::take(&mut self.memory)), self.stored);
        let bytes = memory.clone();
        let write = move || {
            let file = file.map_or_else(|| tempfile::tempfile().map(Arc::new), Ok)?;
            file.write_all_at(&bytes, at).map(|()| file)
        };
        match spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into())) {
            Ok(file) => (self.file, self.stored) = (Some(file), end),
            Err(error) => {
                tracing::debug!(%error, "cannot store a request body");
                self.memory = Arc::unwrap_or_clone(memory);
            }
        }
        (self.stored == end).then_some(())
    }
}

impl Source for Spool {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        if let Some(file) = self.file.as_ref().filter(|_| self.position < self.stored) {
            let (at, size) = (self.position, (self.stored - self.position).min(IN_MEMORY as u64));
            let reading = self.reading.get_or_insert_with(|| {
                let (file, mut piece) = (file.clone(), vec![0; size as usize]);
                spawn_blocking(move || file.read_exact_at(&mut piece, at).map(|()| piece))
            });
            let piece = ready!(Pin::new(reading).poll(context)).ok().and_then(Result::ok);
            (self.reading, self.position) = (None, at + size);
            return Poll::Ready(piece.map(|piece| Some(piece.into())).ok_or(LOST));
        }
        self.blocks.clear();
        self.file = None;
        match &mut self.rest {
            _ if !self.memory.is_empty() => Poll::Ready(Ok(Some(std::mem::take(&mut self.memory).into()))),
            Some(rest) => rest.poll_piece(context),
            None => Poll::Ready(Ok(None)),
        }
    }
}
