//! Checks that programs run in their own unit tests, on their real definitions:
//!
//! - [`released`]: no name that users' scripts rely on is gone. The names are in `released.tsv`.
//! - [`settings`]: the flags of a daemon match the table of settings and the command line that the installer builds.
//! - [`page`]: [`docs/configuration.md`](../../../docs/configuration.md) has the flags and help texts of the programs.
//!   `cargo xtask docs` writes it.

pub mod page;
pub mod released;
pub mod settings;
#[cfg(test)]
mod source;

use clap::Command;
use skep_settings::Daemon;
use std::path::{Path, PathBuf};

/// The repository's root.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Checks the flags of a daemon against the released names, the table of settings and `docs/configuration.md`.
///
/// # Panics
/// When a released name is gone, a setting is not a flag, or the page is stale.
pub fn check_program(daemon: Daemon, command: &Command) {
    released::check_command(daemon.program(), command);
    settings::check_flags(daemon, command);
    page::check(daemon.program(), &page::program(daemon, command));
}
