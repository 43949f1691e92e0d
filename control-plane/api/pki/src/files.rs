//! Reads and writes the files of the PKI directory.

use super::{Identity, PkiError};
use skep_base::file::{self, Durability};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

fn failed(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> PkiError + use<> {
    let path = path.to_owned();
    move |source| PkiError::Io { action, path, source }
}

/// Creates a directory with mode 0700, and its parents.
pub(crate) fn make_dir(dir: &Path) -> Result<(), PkiError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed("create", dir))
}

/// The content of a file; none if it does not exist. Bytes that are not UTF-8 are replaced, so that callers treat them like other damage.
pub fn read(path: &Path) -> Result<Option<String>, PkiError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(failed("read", path)(e)),
    }
}

/// A certificate and its key; none if one of them is missing.
pub(crate) fn read_pair(cert: &Path, key: &Path) -> Result<Option<Identity>, PkiError> {
    Ok(match (read(cert)?, read(key)?) {
        (Some(cert_pem), Some(key_pem)) => Some(Identity { cert_pem, key_pem }),
        _ => None,
    })
}

/// Replaces a file atomically, also across a crash.
pub fn write_file(path: &Path, text: &[u8], mode: u32) -> Result<(), PkiError> {
    file::replace(path, text, mode, Durability::New).map_err(failed("write", path))
}
