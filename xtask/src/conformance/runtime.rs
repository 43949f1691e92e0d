//! Provides the containerd that the suite's tests of nodes need.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use skep_machine::containerd::Version;

use crate::containers::unpacked;
use crate::layout::Layout;
use crate::run::{command, text, which};

/// The first version with image volumes.
const NEEDED: Version = Version(2, 1);

fn is_recent(containerd: &Path) -> bool {
    let output = text(command(containerd).arg("--version"));
    output.ok().and_then(|output| Version::parse(&output)).is_some_and(|version| version >= NEEDED)
}

/// Returns if the containerd on PATH is recent enough. Otherwise it downloads one, and restarts this command with that one first on PATH.
///
/// # Errors
/// When the download fails, or its containerd does not run on this machine.
pub(super) fn ensure_recent(layout: &Layout) -> Result<()> {
    if which("containerd").is_some_and(|program| is_recent(&program)) {
        return Ok(());
    }
    let Version(major, minor) = NEEDED;
    let remedy = format!("these tests need containerd {major}.{minor} or later: put one first on PATH");
    let folder = unpacked(layout, "sid", &["containerd"]).context(remedy.clone())?.join("usr/bin");
    ensure!(
        is_recent(&folder.join("containerd")),
        "{remedy}; the one in {} is too old or does not run",
        folder.display()
    );
    eprintln!("using the containerd in {}", folder.display());
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([folder].into_iter().chain(env::split_paths(&path)))?;
    let error =
        std::process::Command::new(env::current_exe()?).args(env::args_os().skip(1)).env("PATH", path).exec();
    Err(error).context("cannot restart this command")
}
