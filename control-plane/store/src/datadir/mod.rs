//! The data directory: its lock and the version of its layout.

mod check;
mod restore;

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use skep_base::file::sync_directory;

pub use self::restore::RestoreDir;
use crate::{
    cipher::Cipher,
    codec::Values,
    datadir::check::{CHECK_NAMES, has_check, remove_check, verify_check, write_check},
    error::StoreError,
    files::{io_error, private_dir, read_text, replace_file, sync_parents},
};

/// Newest version of the directory's layout.
const VERSION: u32 = 3;
/// The version in which no value is encrypted.
const PLAIN_VERSION: u32 = 1;
/// The version whose values can be encrypted.
const ENCRYPTED_VERSION: u32 = 2;
/// The version of the members of a cluster of several stores. Its values can be encrypted if there is a check for the cipher.
const SHARED_VERSION: u32 = VERSION;

const FORMAT: &str = "format";
const LOCK: &str = "lock";
const SUBDIRS: [&str; 2] = ["log", "checkpoint"];

/// What a data directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataFormat {
    /// No data yet.
    New,
    /// Values are stored as they are.
    Plain,
    /// Values can be encrypted. Releases that do not know this refuse the directory.
    Encrypted,
}

impl DataFormat {
    /// Reads the format of a data directory, which may be in use.
    ///
    /// # Errors
    /// If the directory cannot be read, holds no store, or is of a newer version.
    pub fn of(dir: &Path) -> Result<DataFormat, StoreError> {
        Ok(DataFormat::of_version(read_version(dir)?, dir))
    }

    fn of_version(version: Option<u32>, dir: &Path) -> DataFormat {
        match version {
            None => DataFormat::New,
            Some(PLAIN_VERSION) => DataFormat::Plain,
            Some(SHARED_VERSION) if !has_check(dir) => DataFormat::Plain,
            Some(_) => DataFormat::Encrypted,
        }
    }
}

/// The version of a directory; none if it is new.
fn read_version(dir: &Path) -> Result<Option<u32>, StoreError> {
    let format = dir.join(FORMAT);
    match read_text(&format) {
        Ok(text) => check_format(&format, &text).map(Some),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            if RestoreDir::is_interrupted(dir) {
                return Err(StoreError::Incomplete { path: dir.to_path_buf() });
            }
            for name in SUBDIRS {
                if dir.join(name).exists() {
                    let what = format!("missing, though {name} exists");
                    return Err(StoreError::Corrupt { path: format, offset: 0, what });
                }
            }
            Ok(None)
        }
        Err(e) => Err(io_error("read", &format, &e)),
    }
}

/// Creates a directory if it is missing, and locks it for this process.
fn lock(path: &Path) -> Result<File, StoreError> {
    fs::create_dir_all(path).map_err(|e| io_error("create", path, &e))?;
    let lock_path = path.join(LOCK);
    let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&lock_path);
    let lock = lock.map_err(|e| io_error("open", &lock_path, &e))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(StoreError::Locked { path: lock_path }),
        Err(TryLockError::Error(e)) => Err(io_error("lock", &lock_path, &e)),
    }
}

/// A locked data directory: no other process can open it.
#[derive(Debug)]
pub struct DataDir {
    pub(crate) path: PathBuf,
    /// The version of the layout; `None` if the directory is new.
    version: Option<u32>,
    format: DataFormat,
    /// The lock is released when the file is closed.
    _lock: File,
}

impl DataDir {
    /// Locks a directory, which is created if missing, and reads its format. Changes no data.
    ///
    /// # Errors
    /// If another process has the directory open, or as [`DataFormat::of`].
    pub fn lock(path: &Path) -> Result<DataDir, StoreError> {
        let lock = lock(path)?;
        let version = read_version(path)?;
        let format = DataFormat::of_version(version, path);
        Ok(DataDir { path: path.to_path_buf(), version, format, _lock: lock })
    }

    /// Moves the data of a damaged directory into its folder `damaged`, in place of what an earlier call has left there. If that is
    /// interrupted, the directory is still damaged.
    ///
    /// # Errors
    /// If another process has the directory open, or a file cannot be moved.
    pub fn set_aside(path: &Path) -> Result<PathBuf, StoreError> {
        let (_lock, aside) = (lock(path)?, path.join("damaged"));
        // The rest of an earlier call may be needed as long as `format` is missing.
        if path.join(FORMAT).exists() && aside.exists() {
            fs::remove_dir_all(&aside).map_err(|e| io_error("remove", &aside, &e))?;
        }
        private_dir(&aside)?;
        // Without `format`, a directory is damaged until the last of its folders is gone.
        for name in [FORMAT, "member"].into_iter().chain(CHECK_NAMES).chain(SUBDIRS) {
            let (from, to) = (path.join(name), aside.join(name));
            if from.exists() {
                let _ = fs::remove_dir_all(&to);
                fs::rename(&from, &to)
                    .and_then(|()| sync_directory(path))
                    .map_err(|e| io_error("move", &from, &e))?;
            }
        }
        Ok(aside)
    }

    /// What the directory holds.
    pub fn format(&self) -> DataFormat {
        self.format
    }

    /// Makes the directory ready for a store: a new one gets the encrypted format if there is a cipher, and the format of a cluster of
    /// several stores if it `joins` one. Returns the encoding of values to write.
    pub(crate) fn prepare(
        &mut self,
        cipher: Option<&Arc<dyn Cipher>>,
        joins: bool,
    ) -> Result<Values, StoreError> {
        let encrypted = Values::tagged(cipher.cloned());
        let version = |alone| if joins { SHARED_VERSION } else { alone };
        if self.format == DataFormat::New {
            sync_parents(&self.path).map_err(|e| io_error("sync the parents of", &self.path, &e))?;
        }
        match (self.format, cipher) {
            (DataFormat::New, None) => {
                remove_check(&self.path)?;
                self.write_format(version(PLAIN_VERSION))?;
            }
            (DataFormat::New, Some(_)) => {
                write_check(&self.path, &encrypted)?;
                self.write_format(version(ENCRYPTED_VERSION))?;
            }
            (DataFormat::Plain, _) => {}
            (DataFormat::Encrypted, _) => verify_check(&self.path, &encrypted)?,
        }
        for name in SUBDIRS {
            let dir = self.path.join(name);
            private_dir(&dir)?;
            // What a killed process has renamed or removed may not be on disk yet.
            sync_directory(&dir).map_err(|e| io_error("sync", &dir, &e))?;
        }
        sync_directory(&self.path).map_err(|e| io_error("sync", &self.path, &e))?;
        Ok(if self.format == DataFormat::Encrypted { encrypted } else { Values::plain() })
    }

    /// Changes the format to the encrypted one. The data is not changed: each file tells how its values are encoded.
    pub(crate) fn permit_encryption(&mut self, cipher: &Arc<dyn Cipher>) -> Result<(), StoreError> {
        let values = Values::tagged(Some(cipher.clone()));
        if self.format == DataFormat::Encrypted {
            verify_check(&self.path, &values)?;
        }
        // Rewrites the check file with the current key.
        write_check(&self.path, &values)?;
        self.write_format(self.version.unwrap_or_default().max(ENCRYPTED_VERSION))
    }

    /// Whether the directory belongs or belonged to a member of a cluster of several stores.
    pub(crate) fn is_shared(&self) -> bool {
        self.version == Some(SHARED_VERSION)
    }

    /// Changes the format to that of a cluster of several stores, before the first record that only its members can read.
    pub(crate) fn permit_others(&mut self) -> Result<(), StoreError> {
        if self.is_shared() {
            return Ok(());
        }
        if self.format == DataFormat::Plain {
            // Left by an encryption that was interrupted before it began.
            remove_check(&self.path)?;
        }
        self.write_format(SHARED_VERSION)
    }

    fn write_format(&mut self, version: u32) -> Result<(), StoreError> {
        write_format(&self.path, version)?;
        self.version = Some(version);
        self.format = DataFormat::of_version(self.version, &self.path);
        Ok(())
    }
}

fn write_format(dir: &Path, version: u32) -> Result<(), StoreError> {
    replace_file(&dir.join(FORMAT), format!("skep-store {version}\n").as_bytes())
}

fn check_format(path: &Path, text: &str) -> Result<u32, StoreError> {
    let version = text.strip_prefix("skep-store ").and_then(|number| number.trim_end().parse::<u32>().ok());
    match version {
        Some(found @ PLAIN_VERSION..=VERSION) => Ok(found),
        Some(found) if found > VERSION => {
            Err(StoreError::NewerFormat { path: path.to_path_buf(), found, supported: VERSION })
        }
        _ => Err(StoreError::Corrupt {
            path: path.to_path_buf(),
            offset: 0,
            what: "not the format file of a store".into(),
        }),
    }
}
