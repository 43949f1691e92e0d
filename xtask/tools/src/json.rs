//! Files in JSON.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;

/// Reads a file; `None` if it does not exist.
///
/// # Errors
/// When it cannot be read or has another form.
pub fn read<T: DeserializeOwned>(file: &Path) -> Result<Option<T>> {
    let parsed = match fs::read(file) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(anyhow::Error::new),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    };
    parsed.with_context(|| format!("{}", file.display()))
}
