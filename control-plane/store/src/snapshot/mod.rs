//! The snapshots that are sent to other members. The state is written to a file first, so that its history need not be kept until the
//! slowest member has received it.

mod export;

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::{
    blocking,
    codec::Values,
    error::StoreError,
    files::{io_error, private_dir},
    image::{Received, Splitter, View, with_plain_values},
    shared::Shared,
    transport::ChunkStream,
    types::{LogId, StoredMembership},
};

/// Size of the pieces in which a snapshot is sent, in bytes, and how many are read ahead.
const PIECE: usize = 256 << 10;
const PIECES: usize = 4;

/// The content of a raft snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// This member's state, to be sent.
    Source(Arc<SnapshotSource>),
    /// Another member's state, to be installed.
    Received(Box<Received>),
    /// This member's checkpoint on disk, which is never sent.
    OnDisk,
}

/// The directory of snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    dir: PathBuf,
    /// Encoding of the values in the files.
    values: Values,
    latest: Mutex<Latest>,
}

#[derive(Debug, Default)]
struct Latest {
    /// The snapshots in use, the newest last.
    sources: Vec<Weak<SnapshotSource>>,
    /// The last entry of the newest snapshot that raft knows of. Raft expects no older snapshot.
    known: Option<LogId>,
}

impl Snapshots {
    /// Removes what a killed process has left. The directory is created when it is needed.
    pub(crate) fn open(dir: PathBuf, values: Values) -> Result<Arc<Snapshots>, StoreError> {
        match fs::remove_dir_all(&dir) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(io_error("remove", &dir, &e)),
            _ => Ok(Arc::new(Snapshots { dir, values, latest: Mutex::default() })),
        }
    }

    /// Records that raft knows of a snapshot up to this entry.
    pub(crate) fn report(&self, last: Option<LogId>) {
        let mut latest = self.latest.lock();
        latest.known = latest.known.max(last);
    }

    /// The state for a member that needs it, or none if nothing was applied yet. Members that need it at the same time share one.
    pub(crate) fn current(self: &Arc<Self>, shared: &Arc<Shared>) -> Option<Arc<SnapshotSource>> {
        let mut latest = self.latest.lock();
        latest.sources.retain(|source| source.strong_count() > 0);
        if let Some(source) = latest.sources.last().and_then(Weak::upgrade)
            && source.applied >= latest.known
        {
            return Some(source);
        }
        let view = View::new(shared);
        view.applied?;
        let source = Arc::new(SnapshotSource {
            applied: view.applied,
            membership: view.membership.clone(),
            snapshots: self.clone(),
            shared: shared.clone(),
            content: Mutex::new(Content::State(view)),
        });
        latest.sources.push(Arc::downgrade(&source));
        latest.known = latest.known.max(source.applied);
        Some(source)
    }

    /// Index of the last entry in the oldest snapshot in use. Without the log after it, the member that gets it would need another one.
    pub(crate) fn oldest(&self) -> Option<u64> {
        let latest = self.latest.lock();
        let last = |source: &Weak<SnapshotSource>| source.upgrade()?.applied.map(|id| id.index);
        latest.sources.iter().filter_map(last).min()
    }
}

/// The state after one entry, to be sent.
#[derive(Debug)]
pub(crate) struct SnapshotSource {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    snapshots: Arc<Snapshots>,
    shared: Arc<Shared>,
    content: Mutex<Content>,
}

#[derive(Debug)]
enum Content {
    State(View),
    /// Written when it is first sent, so that the history can be compacted again.
    File(Arc<SnapshotFile>),
}

impl SnapshotSource {
    /// A copy of the state, as another member would receive it.
    pub(crate) fn copy(&self, history_limit: usize) -> Result<Received, StoreError> {
        match &*self.content.lock() {
            Content::State(view) => view.copy(history_limit),
            Content::File(_) => Err(StoreError::Closed),
        }
    }

    /// `first`, and then the state, as a stream of bytes.
    pub(crate) async fn stream(self: &Arc<Self>, first: Vec<u8>) -> Result<ChunkStream, StoreError> {
        let source = self.clone();
        let file = blocking::spawn(move || source.file())
            .await
            .unwrap_or_else(|panic| Err(StoreError::Failed(format!("snapshot: {panic}"))))?;
        let values = self.snapshots.values.clone();
        let (sender, pieces) = mpsc::channel::<Result<Bytes, String>>(PIECES);
        blocking::produce(sender, move |emit| {
            if let Err(error) = send(&file, first, &values, emit) {
                // The receiver may have given up.
                emit(Err(error.to_string()));
            }
        });
        Ok(Box::pin(Pieces(pieces)))
    }

    /// The file with the state. Blocks on the disk; another caller waits for the same file.
    fn file(&self) -> Result<Arc<SnapshotFile>, StoreError> {
        let mut content = self.content.lock();
        let file = match &*content {
            Content::File(file) => return Ok(file.clone()),
            Content::State(view) => Arc::new(self.write_view(view)?),
        };
        *content = Content::File(file.clone());
        Ok(file)
    }

    fn write_view(&self, view: &View) -> Result<SnapshotFile, StoreError> {
        self.snapshots.write(view, &self.shared)
    }
}

/// A file that is removed when nobody reads it any more.
#[derive(Debug)]
struct SnapshotFile {
    path: PathBuf,
}

impl SnapshotFile {
    fn create(dir: &Path, index: u64) -> Result<(SnapshotFile, File), StoreError> {
        private_dir(dir)?;
        let mut number = 0;
        loop {
            let path = dir.join(format!("{index:016x}-{number}"));
            match File::create_new(&path) {
                Ok(file) => return Ok((SnapshotFile { path }, file)),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => number += 1,
                Err(e) => return Err(io_error("create", &path, &e)),
            }
        }
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a snapshot that was sent");
        }
    }
}

/// Sends `first` and the file's content, with plain values. Returns early if the receiver gives up.
fn send(
    file: &SnapshotFile,
    first: Vec<u8>,
    values: &Values,
    emit: &mut dyn FnMut(Result<Bytes, String>) -> bool,
) -> Result<(), StoreError> {
    let mut send = |chunk: Vec<u8>| {
        let mut rest = Bytes::from(chunk);
        while !rest.is_empty() {
            let piece = rest.split_to(rest.len().min(PIECE));
            if !emit(Ok(piece)) {
                return false;
            }
        }
        true
    };
    if !send(first) {
        return Ok(());
    }
    let error = |e: io::Error| io_error("read", &file.path, &e);
    let mut input = File::open(&file.path).map_err(error)?;
    let (mut splitter, mut buffer) = (Splitter::default(), vec![0; PIECE]);
    loop {
        let read = input.read(&mut buffer).map_err(error)?;
        if read == 0 {
            return Ok(());
        }
        splitter.push(&buffer[..read]);
        while let Some(chunk) = splitter.next().map_err(|e| StoreError::Failed(format!("snapshot: {e}")))? {
            if !send(with_plain_values(chunk, values)?) {
                return Ok(());
            }
        }
    }
}

/// The pieces of a snapshot.
struct Pieces(mpsc::Receiver<Result<Bytes, String>>);

impl Stream for Pieces {
    type Item = Result<Bytes, String>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(context)
    }
}

#[cfg(test)]
mod tests;
