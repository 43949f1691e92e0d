//! Provides the containerd and the OCI runtime that the suite's tests of nodes need.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use skep_configuration::containerd::Version;

use super::Group;
use crate::conda;
use crate::containers::unpacked;
use crate::layout::Layout;
use crate::run::{command, text, which};

/// A program's name, the version that is needed, and the download, which returns its folder.
type Program = (&'static str, Version, fn(&Layout) -> Result<PathBuf>);

/// The first version with image volumes.
const CONTAINERD: Program =
    ("containerd", Version(2, 1), |layout| Ok(unpacked(layout, "sid", &["containerd"])?.join("usr/bin")));
/// A version that this containerd can use, and that has user namespaces. Debian's recent builds need a newer C library.
const CRUN: Program = ("crun", Version(1, 15), |layout| {
    Ok(conda::install(&layout.tools(), "crun", &["crun=1.27"])?.join("bin"))
});
/// The first version with user namespaces, for machines that crun refuses.
const RUNC: Program = ("runc", Version(1, 2), |layout| {
    Ok(conda::install(&layout.tools(), "runc", &["runc=1.4.1"])?.join("bin"))
});

fn is_at_least(program: &Path, needed: Version) -> bool {
    let output = text(command(program).arg("--version"));
    output.ok().and_then(|output| Version::parse(&output)).is_some_and(|version| version >= needed)
}

/// Returns if the runtimes on PATH are recent enough for a group. Otherwise it downloads them, and restarts this command with those first on PATH.
///
/// # Errors
/// When a download fails, or its program does not run on this machine.
pub(super) fn ensure_recent(layout: &Layout, group: Group) -> Result<()> {
    let mut folders = Vec::new();
    let programs = [CONTAINERD, CRUN].into_iter().chain((group == Group::Extended).then_some(RUNC));
    for (name, needed @ Version(major, minor), download) in programs {
        if which(name).is_some_and(|program| is_at_least(&program, needed)) {
            continue;
        }
        let remedy = format!("these tests need {name} {major}.{minor} or later: put one first on PATH");
        let folder = download(layout).context(remedy.clone())?;
        ensure!(
            is_at_least(&folder.join(name), needed),
            "{remedy}; the one in {} is too old or does not run",
            folder.display()
        );
        eprintln!("using the {name} in {}", folder.display());
        folders.push(folder);
    }
    if folders.is_empty() {
        return Ok(());
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(folders.into_iter().chain(env::split_paths(&path)))?;
    let error =
        std::process::Command::new(env::current_exe()?).args(env::args_os().skip(1)).env("PATH", path).exec();
    Err(error).context("cannot restart this command")
}
