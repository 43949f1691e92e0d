//! The crates of the workspace.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::layout::Layout;
use crate::run::{cargo, text};

/// The output of `cargo metadata`.
#[derive(Deserialize)]
pub struct Workspace {
    #[serde(rename = "workspace_root")]
    root: PathBuf,
    /// Its crates.
    pub packages: Vec<Package>,
}

/// A crate.
#[derive(Deserialize)]
pub struct Package {
    /// Its name.
    pub name: String,
    manifest_path: PathBuf,
    /// Its direct dependencies.
    pub dependencies: Vec<Dependency>,
    /// What cargo builds from it.
    pub targets: Vec<Target>,
}

/// A dependency of a crate.
#[derive(Deserialize)]
pub struct Dependency {
    /// The other crate.
    pub name: String,
    /// `dev` for tests, or `build` for the build script.
    pub kind: Option<String>,
}

/// A library, a program, a test or an example.
#[derive(Deserialize)]
pub struct Target {
    /// Its name.
    pub name: String,
    /// Such as `lib` or `bin`.
    pub kind: BTreeSet<String>,
    /// Whether cargo compiles it as a test.
    pub test: bool,
    /// Its first file.
    pub src_path: PathBuf,
}

impl Workspace {
    /// Asks cargo.
    ///
    /// # Errors
    /// When a manifest is invalid.
    pub fn read(layout: &Layout) -> Result<Self> {
        let mut metadata = cargo();
        metadata.current_dir(&layout.root).args(["metadata", "--no-deps", "--format-version", "1"]);
        serde_json::from_str(&text(&mut metadata)?).context("cargo metadata has an unknown shape")
    }

    /// The folder of a crate, relative to the repository and with a slash at the end.
    #[must_use]
    pub fn folder(&self, package: &Package) -> String {
        let manifest = package.manifest_path.strip_prefix(&self.root).unwrap_or(&package.manifest_path);
        manifest.to_string_lossy().trim_end_matches("Cargo.toml").to_owned()
    }
}
