//! The check file: a known value that tells whether a cipher can read the directory.

use std::path::Path;

use skep_base::file::sync_directory;

use crate::{
    cipher::{CipherError, cipher_error},
    codec::Values,
    error::StoreError,
    files::{io_error, replace_file},
};

const CHECK_NAME: &str = "cipher";
const CHECK: &[u8] = b"skep-store";

/// Writes the file that tells whether a cipher can read the directory.
pub(super) fn write_check(dir: &Path, values: &Values) -> Result<(), StoreError> {
    let path = dir.join(CHECK_NAME);
    let mut content = Vec::new();
    values.encode(b"", CHECK, &mut content).map_err(|e| cipher_error(&path, &e))?;
    replace_file(&path, &content)
}

/// Whether the directory has the check file.
pub(super) fn has_check(dir: &Path) -> bool {
    dir.join(CHECK_NAME).exists()
}

/// Removes the check file and syncs the directory.
pub(super) fn remove_check(dir: &Path) -> Result<(), StoreError> {
    let path = dir.join(CHECK_NAME);
    match std::fs::remove_file(&path).and_then(|()| sync_directory(dir)) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(io_error("remove", &path, &e)),
        _ => Ok(()),
    }
}

/// Fails if the cipher cannot read the directory.
pub(super) fn verify_check(dir: &Path, values: &Values) -> Result<(), StoreError> {
    let path = dir.join(CHECK_NAME);
    let content = std::fs::read(&path).map_err(|e| io_error("read", &path, &e))?;
    match values.decode_or_reason(b"", &content) {
        Ok(value) if value == CHECK => Ok(()),
        Ok(_) => Err(cipher_error(&path, &CipherError("it has other content than the store wrote".into()))),
        Err(error) => Err(cipher_error(&path, &error)),
    }
}
