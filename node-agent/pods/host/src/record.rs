//! Records that the agent keeps on disk.

use serde::Serialize;
use skep_base::file::{self, Durability};
use std::fs;
use std::io;
use std::path::Path;

/// Replaces a file by a record as JSON, which is synced first.
pub fn write<T: Serialize>(path: &Path, r: &T) -> io::Result<()> {
    replace(path, r, Durability::OldOrNew)
}

/// Replaces a file by a record as JSON, and creates its directory if necessary. Only root may read it: specs of pods may contain
/// passwords.
pub fn replace<T: Serialize>(path: &Path, r: &T, durability: Durability) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    file::replace(path, &serde_json::to_vec(r)?, 0o600, durability)
}
