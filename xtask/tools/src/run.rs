//! Runs other programs, without the variables that cargo sets for this one.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail};

/// A command without cargo's variables in its environment.
#[must_use]
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| xtask_start::is_of_cargo(name)) {
        command.env_remove(name);
    }
    command
}

/// The cargo that runs this program.
#[must_use]
pub fn cargo() -> Command {
    command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Sets the compiler's flags, and turns `xtask/lints.sh` off, because cargo makes the names of symbols depend on that script's path.
pub fn set_flags<'a>(cargo: &'a mut Command, flags: &[String]) -> &'a mut Command {
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")).env("RUSTC_WORKSPACE_WRAPPER", "")
}

/// The compiler that cargo uses.
#[must_use]
pub fn rustc() -> OsString {
    std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into())
}

/// `outer` with more arguments, and with the environment and working directory of `inner`.
#[must_use]
pub fn wrapped<'a>(
    mut outer: Command,
    arguments: impl IntoIterator<Item = &'a OsStr>,
    inner: &Command,
) -> Command {
    outer.args(arguments);
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    if let Some(dir) = inner.get_current_dir() {
        outer.current_dir(dir);
    }
    outer
}

/// A command for messages: program name and arguments.
#[must_use]
pub fn describe(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    let mut words = vec![program.to_string_lossy().into_owned()];
    words.extend(command.get_args().map(|arg| arg.to_string_lossy().into_owned()));
    words.join(" ")
}

/// Runs a command with its output on this terminal.
///
/// # Errors
/// When it cannot be started or fails.
pub fn passthrough(command: &mut Command) -> Result<()> {
    let status = command
        .stdin(Stdio::null())
        .status()
        .with_context(|| format!("cannot start {}", describe(command)))?;
    if !status.success() {
        bail!("`{}` failed ({status})", describe(command));
    }
    Ok(())
}

/// Runs a command and captures its output. An error contains the last lines of standard error.
///
/// # Errors
/// When it cannot be started or fails.
pub fn captured(command: &mut Command) -> Result<Output> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start {}", describe(command)))?;
    if !output.status.success() {
        let text =
            String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
        let lines: Vec<&str> = text.trim_end().lines().collect();
        let last = lines[lines.len().saturating_sub(12)..].join("\n");
        bail!("`{}` failed ({}): {last}", describe(command), output.status);
    }
    Ok(output)
}

/// Runs a command and returns its standard output.
///
/// # Errors
/// When it cannot be started or fails.
pub fn text(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8_lossy(&captured(command)?.stdout).into_owned())
}

/// Finds a program on PATH, then in the directories of system programs.
#[must_use]
pub fn which(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin", "/bin"].map(PathBuf::from))
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_contains_standard_error_of_the_program() {
        let error = captured(command("sh").args(["-c", "echo spoken >&2; exit 3"])).unwrap_err().to_string();
        assert!(error.contains("spoken") && error.contains("3"), "{error}");
    }

    #[test]
    fn only_existing_programs_are_found() {
        assert!(which("sh").is_some());
        assert!(which("no-such-program-anywhere").is_none());
    }
}
