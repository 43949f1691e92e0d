//! The commit that results are recorded with.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::run::{command, text};

/// The record of the checks of a release.
pub(crate) const RELEASE_RECORD: &str = "tests/release.json";
/// The files that checks write while they run.
const RECORDS: [&str; 2] = ["tests/conformance/*.json", RELEASE_RECORD];

/// The output of git for all files except `excluded`.
fn git(root: &Path, arguments: &[&str], excluded: &[&str]) -> Result<String> {
    let mut git = command("git");
    git.arg("-C").arg(root).args(arguments).arg("--").args(excluded.iter().map(|path| format!(":!{path}")));
    text(&mut git).context("this needs a clone of the repository")
}

fn short(id: &str) -> String {
    id.chars().take(12).collect()
}

/// The commit that is checked out.
pub(crate) fn head(root: &Path) -> Result<String> {
    Ok(short(&git(root, &["rev-list", "-1", "HEAD"], &[])?))
}

/// The commit that is checked out, and its ancestors.
pub(crate) fn history(root: &Path) -> Result<Vec<String>> {
    Ok(git(root, &["rev-list", "HEAD"], &[])?.lines().map(short).collect())
}

/// The last commit that changed more than the records.
pub(crate) fn last(root: &Path) -> Result<String> {
    Ok(short(&git(root, &["rev-list", "-1", "HEAD"], &RECORDS)?))
}

/// As [`last`], but fails if other files than the records have changes.
pub(crate) fn clean(root: &Path) -> Result<String> {
    let changes = changes(root, &RECORDS)?;
    ensure!(changes.is_empty(), "the checkout has changes: commit or remove them\n{}", changes.trim_end());
    last(root)
}

/// Whether everything is committed, including the records.
pub(crate) fn has_everything(root: &Path) -> Result<bool> {
    Ok(changes(root, &[])?.is_empty())
}

fn changes(root: &Path, excluded: &[&str]) -> Result<String> {
    git(root, &["status", "--porcelain", "--untracked-files=normal"], excluded)
}
