//! The directory of a store that is being restored.
//!
//! The file `format` is written last, and no release opens a directory that has data but not this file. So an interrupted restore leaves
//! nothing that a store would start with.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use skep_base::file::sync_directory;

use super::{ENCRYPTED_VERSION, FORMAT, LOCK, PLAIN_VERSION, lock, write_format};
use crate::{
    cipher::Cipher,
    codec::{ValueCodec, Values},
    datadir::check::write_check,
    error::StoreError,
    files::{io_error, private_dir, sync_parents},
};

/// Tells the files of an interrupted restore from data that lost its file `format`.
const MARK: &str = "restore";
const CHECKPOINT: &str = "checkpoint";
const LOG: &str = "log";

/// A locked directory for a store that is being restored.
#[derive(Debug)]
pub struct RestoreDir {
    path: PathBuf,
    /// The lock is released when the file is closed.
    _lock: File,
}

impl RestoreDir {
    /// Whether a restore into this directory was interrupted.
    pub fn is_interrupted(path: &Path) -> bool {
        path.join(MARK).exists() && !path.join(FORMAT).exists()
    }

    /// Locks an empty directory, which is created if missing, or one in which a restore was interrupted. No store opens it until the
    /// restore is complete.
    ///
    /// # Errors
    /// If the directory holds other files, or another process has locked it.
    pub fn lock(path: &Path) -> Result<RestoreDir, StoreError> {
        let lock = lock(path)?;
        let is_interrupted = RestoreDir::is_interrupted(path);
        for item in fs::read_dir(path).map_err(|e| io_error("list", path, &e))? {
            let item = item.map_err(|e| io_error("list", path, &e))?;
            let name = item.file_name();
            if name == LOCK || name == MARK {
                continue;
            }
            if !is_interrupted {
                let what = format!("{} is not empty, so nothing can be restored there", path.display());
                return Err(StoreError::Invalid(what));
            }
            remove(&item.path()).map_err(|e| io_error("remove", &item.path(), &e))?;
        }
        // The mark is written first, so that the next restore may remove the files that follow.
        let mark = path.join(MARK);
        File::create(&mark).and_then(|_| sync_directory(path)).map_err(|e| io_error("create", &mark, &e))?;
        private_dir(&path.join(CHECKPOINT))?;
        private_dir(&path.join(LOG))?;
        sync_directory(path).map_err(|e| io_error("sync", path, &e))?;
        Ok(RestoreDir { path: path.to_path_buf(), _lock: lock })
    }

    /// The directory for the checkpoint.
    pub(crate) fn checkpoint(&self) -> PathBuf {
        self.path.join(CHECKPOINT)
    }

    /// The directory for the log.
    pub(crate) fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Makes the directory ready for encrypted values if there is a cipher. Returns the encoding of values to write.
    pub(crate) fn prepare(&self, cipher: Option<&Arc<dyn Cipher>>) -> Result<Values, StoreError> {
        let Some(cipher) = cipher else { return Ok(Values::plain()) };
        let values = Values::tagged(Some(cipher.clone()));
        write_check(&self.path, &values)?;
        Ok(values)
    }

    /// Finishes the restore and syncs the directory.
    pub(crate) fn complete(self, values: &Values) -> Result<(), StoreError> {
        let version = match values.codec() {
            ValueCodec::Identity => PLAIN_VERSION,
            ValueCodec::Tagged => ENCRYPTED_VERSION,
        };
        sync_parents(&self.path).map_err(|e| io_error("sync the parents of", &self.path, &e))?;
        write_format(&self.path, version)?;
        // The mark is ignored once `format` exists, so an error does not matter.
        let _ = fs::remove_file(self.path.join(MARK));
        Ok(())
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}
