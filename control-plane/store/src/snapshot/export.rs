//! The state in files, and as a stream for a backup, with values encoded as on disk.

use std::{
    fs::File,
    io::{Read, Write},
    sync::Arc,
};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{PIECE, PIECES, Pieces, SnapshotFile, Snapshots};
use crate::{
    blocking,
    datadir::DataDir,
    error::StoreError,
    files::io_error,
    image::{self, Chunks, View},
    shared::Shared,
    transport::ChunkStream,
    types::{KeyValue, Revision},
};

/// A file that is being read.
struct SnapshotReader {
    input: File,
    file: SnapshotFile,
}

impl Snapshots {
    /// Writes a state into a new file.
    pub(super) fn write(&self, view: &View, shared: &Shared) -> Result<SnapshotFile, StoreError> {
        let index = view.applied.map_or(0, |id| id.index);
        let (file, mut out) = SnapshotFile::create(&self.dir, index)?;
        let mut chunks = Chunks::new(view, self.values.clone());
        while let Some(chunk) = chunks.next()? {
            if shared.closed() {
                return Err(StoreError::Closed);
            }
            out.write_all(&chunk).map_err(|e| io_error("write", &file.path, &e))?;
        }
        Ok(file)
    }

    /// The current state. It is written to a file first, so that a slow reader keeps no history.
    pub(crate) async fn export(self: Arc<Self>, shared: Arc<Shared>) -> Result<ChunkStream, StoreError> {
        let write = move || -> Result<SnapshotReader, StoreError> {
            let file = self.write(&View::new(&shared), &shared)?;
            let input = File::open(&file.path).map_err(|e| io_error("read", &file.path, &e))?;
            Ok(SnapshotReader { input, file })
        };
        let reading = blocking::spawn(write)
            .await
            .unwrap_or_else(|panic| Err(StoreError::Failed(format!("snapshot: {panic}"))))?;
        Ok(Box::pin(futures::stream::try_unfold(reading, next_piece)))
    }

    /// Some keys of a revision.
    pub(crate) fn excerpt(&self, kvs: Vec<KeyValue>, revision: Revision) -> ChunkStream {
        let ((sender, pieces), values) = (mpsc::channel(PIECES), self.values.clone());
        blocking::produce(sender, move |emit| {
            for chunk in image::excerpt(&kvs, revision, &values) {
                if !emit(chunk.map(Bytes::from).map_err(|error| error.to_string())) {
                    break;
                }
            }
        });
        Box::pin(Pieces(pieces))
    }

    /// The state of a stopped store, whose directory stays locked until the end of the stream. It needs no space in the directory.
    pub(crate) fn export_stopped(self: Arc<Self>, shared: Arc<Shared>, dir: DataDir) -> ChunkStream {
        let (sender, pieces) = mpsc::channel::<Result<Bytes, String>>(PIECES);
        blocking::produce(sender, move |emit| {
            let view = View::new(&shared);
            let mut chunks = Chunks::new(&view, self.values.clone());
            loop {
                let piece = match chunks.next() {
                    Ok(None) => break,
                    Ok(Some(chunk)) => Ok(Bytes::from(chunk)),
                    Err(error) => Err(error.to_string()),
                };
                let has_failed = piece.is_err();
                // The receiver may have given up.
                if !emit(piece) || has_failed {
                    break;
                }
            }
            drop(dir);
        });
        Box::pin(Pieces(pieces))
    }
}

/// Reads the next piece. No thread waits for a slow receiver.
async fn next_piece(mut reading: SnapshotReader) -> Result<Option<(Bytes, SnapshotReader)>, String> {
    let read = move || -> Result<Option<(Bytes, SnapshotReader)>, String> {
        let mut piece = vec![0; PIECE];
        let len = reading.input.read(&mut piece);
        let len = len.map_err(|e| io_error("read", &reading.file.path, &e).to_string())?;
        piece.truncate(len);
        Ok((len > 0).then(|| (Bytes::from(piece), reading)))
    };
    blocking::spawn(read).await.unwrap_or_else(|panic| Err(format!("snapshot: {panic}")))
}
