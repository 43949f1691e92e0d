//! Encryption of values on disk: the interface to the program that has the keys.

use std::{fmt::Debug, path::Path};

use crate::error::StoreError;

/// Encrypts values before they are written to disk. In memory they are plain.
///
/// The empty key stands for the directory itself: a value of the store's own, encrypted under it, tells at the next start whether the
/// cipher can read the data. It must be encrypted if any value is.
pub trait Cipher: Debug + Send + Sync {
    /// Appends the encrypted value of `key` to `out`. Returns false, and appends nothing, if the value is to be stored as it is.
    ///
    /// # Errors
    /// If the value cannot be encrypted; the store then refuses the write.
    fn encrypt(&self, key: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<bool, CipherError>;

    /// Decrypts a value of `key`.
    ///
    /// # Errors
    /// If the value was changed, or the key that encrypted it is missing.
    fn decrypt(&self, key: &[u8], stored: &[u8]) -> Result<Vec<u8>, CipherError>;
}

/// Why a value can be neither encrypted nor decrypted, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CipherError(pub String);

pub(crate) fn cipher_error(path: &Path, error: &CipherError) -> StoreError {
    StoreError::Cipher { path: path.to_path_buf(), reason: error.to_string() }
}
