//! Programs of conda-forge.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::layout::Layout;
use crate::run::{captured, command, which};
use crate::tools::Tool;
use crate::ui::Step;

/// Installs packages of conda-forge in a folder, unless they are there.
pub fn install(dir: &Path, name: &str, packages: &[&str]) -> Result<PathBuf> {
    once(dir, name, |to| {
        let micromamba =
            which("micromamba").context("the programs of conda-forge need micromamba: install it")?;
        let arguments =
            ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"];
        captured(command(micromamba).args(arguments).arg(to).args(packages)).map(drop)
    })
}

/// A tool in `target/tools/bin`. Only a machine that cannot get the package compiles the tool.
pub fn tool(layout: &Layout, tool: &Tool) -> Result<PathBuf> {
    let tools = layout.tools();
    if tool.installed(&tools).is_none() {
        let Tool { name, version, .. } = tool;
        let folder = format!("{name}-{version}");
        match install(&tools, &folder, &[&format!("{name}={version}")]) {
            Ok(_) => {
                let link = tool.program(&tools);
                fs::create_dir_all(tools.join("bin"))?;
                let _ = fs::remove_file(&link);
                symlink(tool.program(&Path::new("..").join(folder)), link)?;
            }
            Err(why) => eprintln!("compiling {name} instead of downloading it: {why:#}"),
        }
    }
    tool.ensure(&tools, |install| _ = install.arg("--debug").env("CARGO_PROFILE_DEV_DEBUG", "0"))
}

/// The folder with rclone, which is the S3 server of tests, and restic.
///
/// # Errors
/// Without micromamba, and when a download fails.
pub fn backup_programs(layout: &Layout) -> Result<PathBuf> {
    Ok(install(&layout.tools(), "backup", &["rclone=1.73.3", "restic=0.18.1"])?.join("bin"))
}

/// A folder that `fill` makes, unless it has done so completely before.
pub fn once(dir: &Path, name: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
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
