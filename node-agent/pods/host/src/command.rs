//! Programs for mounting, with a time limit: an unreachable file server must not block the agent.

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::io::{ErrorKind, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The result of a program that has ended.
#[derive(Debug)]
pub struct Exit {
    /// The exit code; `None` after a signal.
    pub code: Option<i32>,
    /// What it wrote.
    pub output: String,
}

/// Runs a program until it ends. After the time limit it is killed together with its children. `package` is named if the program
/// is missing.
pub fn run<A: AsRef<OsStr>>(
    program: &str,
    arguments: impl IntoIterator<Item = A>,
    package: &str,
    limit: Duration,
) -> Result<Exit, String> {
    run_with_input(Stdio::null(), program, arguments, package, limit)
}

/// [`run`] with a standard input.
pub fn run_with_input<A: AsRef<OsStr>>(
    input: Stdio,
    program: &str,
    arguments: impl IntoIterator<Item = A>,
    package: &str,
    limit: Duration,
) -> Result<Exit, String> {
    let broken = |error: std::io::Error| format!("cannot run {program}: {error}");
    let (mut pipe, writer) = std::io::pipe().map_err(broken)?;
    // Services that the program starts may keep the pipe open, so it cannot be read to the end.
    fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(|error| broken(error.into()))?;
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").env("PATH", format!("{path}:/usr/sbin:/sbin:/usr/bin:/bin"));
    command.stdin(input).stdout(writer.try_clone().map_err(broken)?).stderr(writer).process_group(0);
    let mut child = command.spawn().map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            format!("{program} is not installed on this node: install the package {package}")
        }
        _ => broken(error),
    })?;
    let (end, mut output) = (Instant::now() + limit, Vec::new());
    loop {
        let status = child.try_wait().map_err(broken)?;
        drain(&mut pipe, &mut output);
        if let Some(status) = status {
            let output = String::from_utf8_lossy(&output).trim().to_owned();
            return Ok(Exit { code: status.code(), output });
        }
        if Instant::now() >= end {
            kill(&mut child);
            return Err(format!("{program} did not end within {} seconds", limit.as_secs()));
        }
        sleep(Duration::from_millis(20));
    }
}

/// Maximum length of the output that is kept for messages.
const OUTPUT_MAX: usize = 4096;

fn drain(pipe: &mut impl Read, output: &mut Vec<u8>) {
    let mut part = [0; 1024];
    // No more than a pipe holds: the program may write faster than this reads.
    for _ in 0..64 {
        let Ok(length @ 1..) = pipe.read(&mut part) else { return };
        let free = OUTPUT_MAX.saturating_sub(output.len());
        output.extend_from_slice(&part[..length.min(free)]);
    }
}

/// Ends the program and its children, which are a process group.
pub fn kill(child: &mut Child) {
    let group = i32::try_from(child.id()).map(Pid::from_raw);
    if !group.is_ok_and(|group| matches!(killpg(group, Signal::SIGKILL), Ok(()) | Err(Errno::ESRCH))) {
        let _ = child.kill();
    }
    // It may be stuck in the kernel, so nobody waits for it for long.
    for _ in 0..50 {
        if !matches!(child.try_wait(), Ok(None)) {
            return;
        }
        sleep(Duration::from_millis(20));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str, limit: Duration) -> Result<Exit, String> {
        run("sh", ["-c", script], "dash", limit)
    }

    #[test]
    fn output_and_exit_code_are_returned() {
        let done = sh("echo a; echo b >&2; exit 3", Duration::from_secs(60)).unwrap();
        assert_eq!(done.code, Some(3));
        assert!(done.output.contains('a') && done.output.contains('b'), "{done:?}");
        let long = sh("head -c 1000000 /dev/zero", Duration::from_secs(60)).unwrap();
        assert_eq!((long.code, long.output.len()), (Some(0), OUTPUT_MAX));
    }

    #[test]
    fn a_program_that_hangs_is_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("late");
        let script = format!("(sleep 1; touch {}) & wait", file.display());
        let error = sh(&script, Duration::from_millis(200)).unwrap_err();
        assert!(error.contains("did not end within"), "{error}");
        sleep(Duration::from_millis(1500));
        assert!(!file.exists(), "a child went on");
    }

    #[test]
    fn a_missing_program_is_named_with_its_package() {
        let error = run("skep-no-such-program", ["-a"], "nfs-common", Duration::from_secs(1)).unwrap_err();
        assert!(error.contains("install the package nfs-common"), "{error}");
    }
}
