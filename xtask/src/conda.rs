//! Programs of conda-forge.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::layout::Layout;
use crate::run::{captured, command, which};
use crate::ui::Step;

/// Installs packages of conda-forge in a folder, unless they are there.
pub(crate) fn install(dir: &Path, name: &str, packages: &[&str]) -> Result<PathBuf> {
    once(dir, name, |to| {
        let micromamba =
            which("micromamba").context("the programs of conda-forge need micromamba: install it")?;
        let arguments =
            ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"];
        captured(command(micromamba).args(arguments).arg(to).args(packages)).map(drop)
    })
}

/// The folder with rclone, which is the S3 server of tests, and restic.
///
/// # Errors
/// Without micromamba, and when a download fails.
pub(crate) fn backup_programs(layout: &Layout) -> Result<PathBuf> {
    Ok(install(&layout.tools(), "backup", &["rclone=1.73.3", "restic=0.18.1"])?.join("bin"))
}

/// A folder that `fill` makes, unless it has done so completely before.
pub(crate) fn once(dir: &Path, name: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let (folder, mark) = (dir.join(name), dir.join(format!("{name}.complete")));
    if !mark.exists() {
        let step = Step::begin(format!("downloading into {}", folder.display()));
        fs::create_dir_all(dir)?;
        let _ = fs::remove_dir_all(&folder);
        fill(&folder)?;
        let _ = fs::remove_dir_all(dir.join("apt"));
        fs::write(mark, "")?;
        step.done("");
    }
    Ok(folder)
}
