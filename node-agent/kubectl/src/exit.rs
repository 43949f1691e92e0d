//! Exit codes of the commands that look for problems.

use std::fmt;

/// The exit code for a problem that a command has found, as for `skep import --check`. 2 means wrong usage.
pub(crate) const PROBLEM: u8 = 3;

/// The error of a command that could not read or understand something. It takes precedence over problems.
pub(crate) const INCOMPLETE: &str = "the check is incomplete; the output says what is unknown";

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ExitCodes {
    /// Exit with code 3 if the command finds a problem, and with code 1 only if it cannot complete the check.
    #[arg(long = "detailed-exit-code")]
    pub(crate) are_detailed: bool,
}

impl ExitCodes {
    /// The error with which a command ends that has found a problem.
    pub(crate) fn problem(self, message: String) -> anyhow::Error {
        if self.are_detailed { anyhow::Error::msg(Finding(message)) } else { anyhow::Error::msg(message) }
    }
}

#[derive(Debug)]
struct Finding(String);

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The exit code for the error of a command.
pub(crate) fn code(error: &anyhow::Error) -> u8 {
    if error.is::<Finding>() { PROBLEM } else { 1 }
}
