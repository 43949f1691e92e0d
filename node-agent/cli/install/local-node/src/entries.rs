//! The entries of directories. A directory that is missing or cannot be read has none.

use std::fs::{self, DirEntry};
use std::path::{Path, PathBuf};

/// Reads the whole directory first, because callers delete entries.
fn all(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().collect::<Vec<_>>().into_iter()
}

/// Their paths.
pub fn paths(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    all(dir).map(|entry| entry.path())
}

/// Their names.
pub fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    all(dir).map(|entry| entry.file_name().to_string_lossy().into_owned())
}
