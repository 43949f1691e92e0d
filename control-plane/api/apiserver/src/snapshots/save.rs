//! Writes snapshot files, from a running server or from a stopped one.

use super::file::{Header, check, content, is_replaceable};
use super::{PATH, SnapshotError, SnapshotInfo, blocking, failed};
use crate::administrators::LocalServer;
use crate::encryption::{Settings, backup};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http::Method;
use http_body_util::BodyExt;
use skep_store::{ChunkStream, DataDir, DataFormat, Store, StoreError};
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tokio::io::AsyncWriteExt;

/// A file is synced each time that it has grown by this many bytes, so that the store never waits long for a disk that both use.
const SYNC_BYTES: usize = 8 << 20;
/// Suffix of incomplete files.
pub(super) const PARTIAL: &str = ".partial";

/// The content of a snapshot of a running server, with every write that was acknowledged before the call.
///
/// # Errors
/// If the cluster has no quorum, or a file cannot be read or written.
pub async fn of_server(store: &Store, settings: &Settings) -> Result<ChunkStream, SnapshotError> {
    let state = store.snapshot().await?;
    // After the state: the keys are written before the first value that needs them.
    let settings = settings.clone();
    let header = blocking(move || Header::of(&settings)).await?;
    content(&header, state)
}

/// Locks the data of a stopped server. Returns it with the settings of its store.
pub(super) async fn lock(settings: &Settings) -> Result<(DataDir, skep_store::Config), SnapshotError> {
    let path = settings.data_dir.join("store");
    // Before the lock, which would create the directory.
    if DataFormat::of(&path)? == DataFormat::New {
        return Err(SnapshotError::Empty(settings.data_dir.clone()));
    }
    let dir = DataDir::lock(&path)?;
    let cipher = backup::cipher(settings, dir.format()).await?;
    Ok((dir, skep_store::Config { cipher, ..skep_store::Config::new(path) }))
}

/// The content of a snapshot of a stopped server. The directory stays locked until its end.
async fn of_directory(settings: &Settings) -> Result<ChunkStream, SnapshotError> {
    let (dir, config) = lock(settings).await?;
    let header = Header::of(settings)?;
    content(&header, Store::snapshot_offline(dir, config).await?)
}

/// The content of a snapshot that the running server sends.
async fn of_api(data_dir: &Path) -> Result<ChunkStream, SnapshotError> {
    let connected = LocalServer::new(data_dir, None).and_then(|server| server.connect());
    let (_, client) = connected.map_err(SnapshotError::Refused)?;
    let answer = client.send(Method::GET, PATH, "", Bytes::new()).await.map_err(SnapshotError::Refused)?;
    Ok(Box::pin(answer.into_body().into_data_stream().map_err(|why| why.to_string())))
}

/// Writes a snapshot of the server with this data directory, whether it runs or not.
///
/// # Errors
/// If the snapshot cannot be made or written. An existing file is replaced only by a complete one.
pub async fn save(file: &Path, settings: &Settings) -> Result<SnapshotInfo, SnapshotError> {
    let content = match of_directory(settings).await {
        Err(SnapshotError::Store(StoreError::Locked { .. })) => of_api(&settings.data_dir).await?,
        content => content?,
    };
    write(file, content).await
}

/// An incomplete file, which is removed on drop.
struct PartialFile(PathBuf);

impl Drop for PartialFile {
    fn drop(&mut self) {
        // It is gone if it was completed.
        let _ = fs::remove_file(&self.0);
    }
}

/// Writes a file that only its owner can read, and checks it. It gets its name when it is complete and on disk.
///
/// # Errors
/// If the content ends early, the file cannot be written, or another kind of file has its name. Then nothing is left.
pub async fn write(path: &Path, mut content: ChunkStream) -> Result<SnapshotInfo, SnapshotError> {
    if !is_replaceable(path) {
        let why = format!("{} exists and is no snapshot: choose another name", path.display());
        return Err(SnapshotError::Impossible(why));
    }
    let mut name: OsString = path.as_os_str().to_owned();
    // Several processes may write the same file.
    name.push(format!(".{}{PARTIAL}", std::process::id()));
    let partial = PartialFile(name.into());
    let error = failed("write", path);
    let mut options = tokio::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&partial.0).await.map_err(&error)?;
    // A file left by a killed process may have another mode.
    file.set_permissions(Permissions::from_mode(0o600)).await.map_err(&error)?;
    let mut unsynced = 0;
    while let Some(piece) = content.next().await {
        let piece = piece.map_err(SnapshotError::Interrupted)?;
        file.write_all(&piece).await.map_err(&error)?;
        unsynced += piece.len();
        if unsynced >= SYNC_BYTES {
            file.flush().await.map_err(&error)?;
            file.sync_data().await.map_err(&error)?;
            unsynced = 0;
        }
    }
    file.flush().await.map_err(&error)?;
    file.sync_all().await.map_err(&error)?;
    drop(file);
    let path = path.to_owned();
    blocking(move || complete(&partial, &path)).await
}

/// Checks an incomplete file and gives it its name, durably.
fn complete(partial: &PartialFile, path: &Path) -> Result<SnapshotInfo, SnapshotError> {
    let info = check(&partial.0)?;
    fs::rename(&partial.0, path)
        .and_then(|()| skep_base::file::sync_parent(path))
        .map_err(failed("write", path))?;
    Ok(info)
}
