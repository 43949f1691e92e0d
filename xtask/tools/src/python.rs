//! Installs Python packages for the tests, in virtual environments below `target/tools`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::layout::Layout;
use crate::run::{captured, command, text};
use crate::ui::Step;

/// The client of Kubernetes with its tested version.
pub const CLIENT: &str = "kubernetes==37.0.2";
/// The linter.
const RUFF: &str = "ruff==0.17.8";

/// A Python interpreter with the client and the linter; installs them if they are missing.
///
/// # Errors
/// As [`with_packages`].
pub fn with_client(layout: &Layout) -> Result<PathBuf> {
    with_packages(layout, "python", &[CLIENT, RUFF])
}

/// The interpreter of the environment `name`, with these packages in the form `NAME==VERSION`.
///
/// # Errors
/// Without Python, and when a package cannot be installed.
pub fn with_packages(layout: &Layout, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let folder = layout.tools().join(name);
    let python = folder.join("bin/python3");
    let freeze = text(command(&python).args(["-m", "pip", "freeze", "--disable-pip-version-check"]));
    if freeze
        .is_ok_and(|installed| packages.iter().all(|package| installed.lines().any(|line| line == *package)))
    {
        return Ok(python);
    }
    let step = Step::begin(format!("installing {} into {}", packages.join(", "), folder.display()));
    let _ = fs::remove_dir_all(&folder);
    captured(command("python3").args(["-m", "venv"]).arg(&folder))
        .context("the tests need python3 with its venv module: install python3-venv")?;
    captured(
        command(&python)
            .args(["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check"])
            .args(packages),
    )?;
    step.done("");
    Ok(python)
}
