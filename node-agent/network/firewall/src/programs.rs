//! Runs the host's programs that list and change rules.

use std::io::{self, Write as _};
use std::process::{Command, Output, Stdio};

use nix::sched::{CloneFlags, unshare};

/// The variable with the path of the host's root directory, for an agent in a container. Only the host's own programs match its rules.
const HOST_ROOT: &str = "SKEP_HOST_ROOT";

/// The command for a program of system administration, whose directories `PATH` may lack.
pub(super) fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin:/usr/bin:/bin");
    command
}

/// Runs a program of the host to its end, whatever its exit code.
pub(super) fn output(name: &str, arguments: &[&str], input: &str) -> io::Result<Output> {
    let run = || {
        let mut command = program(name);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        // A program that does not read its input fails with a better message.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        child.wait_with_output()
    };
    let Some(root) = std::env::var_os(HOST_ROOT) else { return run() };
    // Only this thread and its child change their root directory.
    let on_host = || {
        unshare(CloneFlags::CLONE_FS)?;
        std::os::unix::fs::chroot(&root)?;
        std::env::set_current_dir("/")?;
        run()
    };
    std::thread::scope(|scope| scope.spawn(on_host).join())
        .unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))
}

/// The standard output of a program that has to succeed. The kind of the error is `NotFound` if it is not installed.
pub(super) fn run(name: &str, arguments: &[&str], input: &str) -> io::Result<String> {
    let output = output(name, arguments, input)
        .map_err(|error| io::Error::new(error.kind(), format!("`{name}` does not start ({error})")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("`{name}` fails ({})", text.lines().next().unwrap_or_default())))
}
