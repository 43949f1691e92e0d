//! The commit that results are recorded with.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::run::{command, text};

/// All files except the records of conformance tests, which a release updates while it runs.
const FILES: [&str; 3] = ["--", ".", ":!tests/conformance/*.json"];

fn git(root: &Path, arguments: &[&str]) -> Result<String> {
    text(command("git").arg("-C").arg(root).args(arguments).args(FILES))
        .context("this needs a clone of the repository")
}

/// The last commit that changed more than those records.
pub(crate) fn last(root: &Path) -> Result<String> {
    Ok(git(root, &["log", "-1", "--format=%H"])?.chars().take(12).collect())
}

/// As [`last`], but fails if the checkout differs from that commit.
pub(crate) fn clean(root: &Path) -> Result<String> {
    let changes = git(root, &["status", "--porcelain", "--untracked-files=normal"])?;
    ensure!(changes.is_empty(), "the checkout has changes: commit or remove them\n{}", changes.trim_end());
    last(root)
}
