//! Lints as part of the build. `clippy-driver` generates the same code as rustc, so `cargo xtask test` compiles the workspace
//! only once for tests and lints.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::layout::Layout;
use crate::run::{command, text};

/// Makes `cargo` compile the workspace with `clippy-driver`, with warnings denied.
///
/// # Errors
/// When clippy is not installed.
pub fn add(cargo: &mut Command) -> Result<()> {
    let sysroot = text(command("rustc").args(["--print", "sysroot"]))?;
    let driver = Path::new(sysroot.trim()).join("bin/clippy-driver");
    if !driver.exists() {
        bail!("clippy is not installed: run `rustup component add clippy`");
    }
    // The format in which `cargo clippy` passes arguments to `clippy-driver`.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", driver).env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings");
    Ok(())
}

/// Makes all later builds of the workspace's tests in this target directory use `clippy-driver`, so that they reuse the first one.
///
/// # Errors
/// When the mark cannot be written.
pub fn keep(layout: &Layout) -> Result<()> {
    let mark = mark(layout);
    fs::write(&mark, "").with_context(|| format!("{}", mark.display()))
}

/// Calls [`add`] if [`keep`] was called for this target directory.
///
/// # Errors
/// As [`add`].
pub fn add_if_kept(cargo: &mut Command, layout: &Layout) -> Result<()> {
    if mark(layout).exists() { add(cargo) } else { Ok(()) }
}

fn mark(layout: &Layout) -> PathBuf {
    layout.target.join("built-with-clippy")
}
