//! Operations on files and directories that return the errors of the store.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::Path,
};

use skep_base::file::{self, Durability, sync_directory};

use crate::error::StoreError;

pub(crate) fn io_error(action: &'static str, path: &Path, error: &io::Error) -> StoreError {
    StoreError::Io { action, path: path.to_path_buf(), reason: error.to_string() }
}

/// Whether an operation failed for lack of space, and can succeed once some is freed.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The content of a text file. Bytes that are not UTF-8 are replaced, so that the caller reports them as damage.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces a file's content atomically and durably: a crash leaves either the old or the new content.
pub(crate) fn replace_file(path: &Path, content: &[u8]) -> Result<(), StoreError> {
    file::prepare(path, content, 0o600, Durability::New)
        .and_then(|()| file::commit(path, Durability::New))
        .map_err(|e| io_error("write", path, &e))
}

/// Makes the name of a new directory durable. Its parents can be new, too.
pub(crate) fn sync_parents(path: &Path) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let device = fs::metadata(&path)?.dev();
    for parent in path.ancestors().skip(1) {
        // A mount point was there before.
        if fs::metadata(parent)?.dev() != device {
            break;
        }
        match sync_directory(parent) {
            // Another user has created this directory and made it unreadable.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Makes sure that a directory exists, and that only its owner can read what is in it.
pub(crate) fn private_dir(path: &Path) -> Result<(), StoreError> {
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => return Ok(()),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        Err(e) => return Err(io_error("create", path, &e)),
    }
    let mode = fs::metadata(path).map_err(|e| io_error("read", path, &e))?.permissions().mode();
    if mode & 0o077 != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(0o700))
    {
        tracing::warn!(path = %path.display(), %error, "other users can read the data: set the directory's mode to 0700");
    }
    Ok(())
}
