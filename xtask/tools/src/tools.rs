//! Tools that are built with `cargo install` into `target/tools`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use crate::run::{self, captured, command, text};
use crate::ui::Step;

/// A tool from the crate registry.
pub struct Tool {
    /// Name of the crate and of its program.
    pub name: &'static str,
    /// Tested version.
    pub version: &'static str,
    /// Its purpose, printed before it is installed.
    pub purpose: &'static str,
}

/// Checks licences, sources and bans of dependencies.
pub const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    version: "0.19.0",
    purpose: "checks licences and sources of dependencies (takes a few minutes to build, once)",
};

/// Runs each test in a process of its own, which the tests of namespaces and clusters rely on.
pub const NEXTEST: Tool = Tool {
    name: "cargo-nextest",
    version: "0.9.132",
    purpose: "runs the tests (takes a few minutes to build, once)",
};

impl Tool {
    /// Its path in `tools`.
    #[must_use]
    pub fn program(&self, tools: &Path) -> PathBuf {
        tools.join("bin").join(self.name)
    }

    /// The tool in `tools`, if it is installed in the tested version.
    #[must_use]
    pub fn installed(&self, tools: &Path) -> Option<PathBuf> {
        let program = self.program(tools);
        let version = text(command(&program).arg("--version")).ok()?;
        version.split_whitespace().any(|word| word == self.version).then_some(program)
    }

    /// The tool in `tools`; builds it if it is missing. `prepare` can add arguments to `cargo install`.
    ///
    /// # Errors
    /// When it cannot be built or run.
    pub fn ensure(&self, tools: &Path, prepare: impl FnOnce(&mut std::process::Command)) -> Result<PathBuf> {
        if let Some(program) = self.installed(tools) {
            return Ok(program);
        }
        let Tool { name, version, purpose } = self;
        eprintln!("Missing on this machine:\n  - {name} {version}: {purpose}");
        let step = Step::begin(format!("building {name}"));
        let mut cargo = run::cargo();
        cargo.args(["install", name, "--version", version, "--locked", "--force"]);
        cargo.arg("--root").arg(tools).arg("--target-dir").arg(tools.join("build"));
        prepare(&mut cargo);
        captured(&mut cargo)?;
        step.done("");
        // Intermediate files are large and not needed again.
        let _ = fs::remove_dir_all(tools.join("build"));
        match self.installed(tools) {
            Some(program) => Ok(program),
            None => bail!("{} was built but does not run", self.program(tools).display()),
        }
    }
}
