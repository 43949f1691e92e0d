//! Records that the agent keeps on disk.

use serde::Serialize;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

/// Replaces a file by a record as JSON, which is synced first.
pub(crate) fn write<T: Serialize>(path: &Path, r: &T) -> io::Result<()> {
    replace(path, r, true)
}

pub(crate) fn replace<T: Serialize>(path: &Path, r: &T, is_synced: bool) -> io::Result<()> {
    let unfinished = path.with_extension("tmp");
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let mut file = fs::File::create(&unfinished)?;
    file.write_all(&serde_json::to_vec(r)?)?;
    if is_synced {
        file.sync_data()?;
    }
    fs::rename(unfinished, path)
}
