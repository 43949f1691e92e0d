//! Programs of earlier releases, which are built from the repository's history, without optimization.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::run::{captured, cargo, command, passthrough};

/// The commit of the last release.
const LAST: &str = "c648a923";

/// `skep-server` of the last release.
pub(crate) fn server(layout: &Layout) -> Result<PathBuf> {
    let arguments = ["build", "--locked", "--package", "skep-server", "--bin", "skep-server"];
    built(layout, LAST, &arguments, Path::new("debug/skep-server"))
}

/// A file that cargo with these arguments writes into the target directory of a commit. It is built once.
pub(crate) fn built(layout: &Layout, commit: &str, arguments: &[&str], output: &Path) -> Result<PathBuf> {
    let dir = layout.target.join("released").join(commit);
    let file = dir.join(output.file_name().unwrap_or_default());
    if file.is_file() {
        return Ok(file);
    }
    let (archive, tree, target) = (dir.join("source.tar"), dir.join("source"), dir.join("target"));
    fs::create_dir_all(&tree)?;
    let mut git = command("git");
    captured(git.current_dir(&layout.root).args(["archive", commit, "--output"]).arg(&archive)).map_err(
        |_| {
            CannotRun(format!(
                "this checkout lacks the commit {commit}: run `git fetch --unshallow` in a clone"
            ))
        },
    )?;
    tar::Archive::new(fs::File::open(&archive)?).unpack(&tree)?;
    eprintln!("... building {} of the release {commit} (once)", output.display());
    let mut build = cargo();
    build.current_dir(&tree).env("CARGO_TARGET_DIR", &target).env("CARGO_PROFILE_DEV_DEBUG", "0");
    passthrough(build.env("CARGO_INCREMENTAL", "0").args(arguments))?;
    fs::rename(target.join(output), &file)?;
    fs::remove_file(archive)?;
    [tree, target].iter().try_for_each(fs::remove_dir_all)?;
    Ok(file)
}
