//! The commit that results are recorded with.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::run::{command, text};

/// The records of conformance tests, which a release updates while it runs.
const RECORDS: &str = ":!tests/conformance/*.json";
/// The documents with measured figures, which are written after the benchmarks of a release.
const FIGURES: [&str; 2] = [":!README.md", ":!docs/performance.md"];

/// Runs git on all files except the records and those that are `excluded`.
fn git(root: &Path, arguments: &[&str], excluded: &[&str]) -> Result<String> {
    text(command("git").arg("-C").arg(root).args(arguments).args(["--", ".", RECORDS]).args(excluded))
        .context("this needs a clone of the repository")
}

fn last_except(root: &Path, excluded: &[&str]) -> Result<String> {
    Ok(git(root, &["log", "-1", "--format=%H"], excluded)?.chars().take(12).collect())
}

/// The last commit that changed more than the records.
pub(crate) fn last(root: &Path) -> Result<String> {
    last_except(root, &[])
}

/// The last commit that changed more than the records and the figures.
pub(crate) fn last_before_figures(root: &Path) -> Result<String> {
    last_except(root, &FIGURES)
}

/// As [`last`], but fails if the checkout differs from that commit.
pub(crate) fn clean(root: &Path) -> Result<String> {
    let changes = git(root, &["status", "--porcelain", "--untracked-files=normal"], &[])?;
    ensure!(changes.is_empty(), "the checkout has changes: commit or remove them\n{}", changes.trim_end());
    last(root)
}
