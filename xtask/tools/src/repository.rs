//! The files of the repository, and violations of its rules.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fault {
    /// File relative to the repository, with a line number if there is one; or the name of a crate.
    pub at: String,
    /// The violation.
    pub what: String,
}

/// A file of the repository.
#[derive(Debug, Clone)]
pub struct Source {
    /// Path relative to the repository, with slashes.
    pub path: String,
    /// Its text.
    pub text: String,
}

/// All files of the checkout, without build output and without hidden folders other than `.ci` and `.github`.
///
/// # Errors
/// When a folder cannot be read.
pub fn files(root: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut folders = vec![root.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("{}", folder.display()))? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if !entry.file_type()?.is_dir() {
                files.push(entry.path());
            } else if name != "target" && (!name.starts_with('.') || name == ".ci" || name == ".github") {
                folders.push(entry.path());
            }
        }
    }
    Ok(files)
}

/// The Rust and Markdown files among [`files`], sorted by path.
///
/// # Errors
/// When a folder or file cannot be read.
pub fn read_tree(root: &Path) -> Result<Vec<Source>> {
    let mut sources = Vec::new();
    for file in files(root)? {
        if file.extension().is_some_and(|extension| extension == "rs" || extension == "md") {
            let text = fs::read_to_string(&file).with_context(|| format!("{}", file.display()))?;
            let path = file.strip_prefix(root).unwrap_or(&file).to_string_lossy().into_owned();
            sources.push(Source { path, text });
        }
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(sources)
}

/// A file with this text, for tests.
#[must_use]
pub fn source(path: &str, text: &str) -> Source {
    Source { path: path.to_owned(), text: text.to_owned() }
}
