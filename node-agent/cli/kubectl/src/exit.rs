//! Exit codes of the commands that look for problems.

use std::fmt;

/// The exit code for a problem that a command has found, as for `skep import --check`. 2 means wrong usage.
pub(crate) const PROBLEM: u8 = 3;

/// The error of a command that could not read or understand something. It takes precedence over problems.
pub(crate) const INCOMPLETE: &str = "the check is incomplete; the output says what is unknown";

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ExitCodes {
    /// Exit with code 3 if the command finds a problem, and with code 1 if it cannot complete the check. With false, problems give 0 for
    /// status and why and 1 otherwise, and an uncertain trace gives 0.
    #[arg(long = "detailed-exit-code", value_name = "BOOL", action = clap::ArgAction::Set, default_value_t = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) are_detailed: bool,
}

impl ExitCodes {
    /// The error with which a command ends that has found a problem.
    pub(crate) fn problem(self, message: String) -> anyhow::Error {
        if self.are_detailed { anyhow::Error::msg(Finding(message)) } else { anyhow::Error::msg(message) }
    }
}

/// The error with which a command ends with the code [`PROBLEM`].
pub(crate) fn finding(message: String) -> anyhow::Error {
    anyhow::Error::msg(Finding(message))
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn all_checks_have_detailed_codes_unless_they_are_turned_off() {
        for command in ["status", "why svc/a", "trace pod/a b:80", "policy check -f a", "check ingresses"] {
            for (flag, expected) in
                [("", true), ("--detailed-exit-code", true), ("--detailed-exit-code=false", false)]
            {
                let line = format!("skep {command} {flag}");
                let mut matches =
                    &crate::Flags::command().try_get_matches_from(line.split_whitespace()).unwrap();
                while let Some((_, inner)) = matches.subcommand() {
                    matches = inner;
                }
                assert_eq!(matches.get_one::<bool>("are_detailed"), Some(&expected), "{line}");
            }
        }
        let before_a_name = ["skep", "status", "--detailed-exit-code", "node-1"];
        crate::Flags::command().try_get_matches_from(before_a_name).unwrap();
    }
}
