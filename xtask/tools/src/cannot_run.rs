//! The error of checks that this machine cannot run.

use std::fmt;

/// What the machine lacks. Such checks have not failed.
#[derive(Debug)]
pub struct CannotRun(pub String);

impl CannotRun {
    /// For the error of a prerequisite.
    pub fn because(why: anyhow::Error) -> anyhow::Error {
        CannotRun(format!("{why:#}")).into()
    }
}

impl fmt::Display for CannotRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CannotRun {}

/// Why a check had nothing to compare with. Unlike [`CannotRun`], that is no failure with `CI=true`: nothing that is installed helps.
#[derive(Debug)]
pub struct NotChecked(pub String);

impl fmt::Display for NotChecked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotChecked {}
