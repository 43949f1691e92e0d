//! Runs credential providers, with a time limit.

use nix::sys::memfd::{MFdFlags, memfd_create};
use skep_pods_host::command::kill;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Maximum number of bytes that are read of what a program wrote.
const OUTPUT_MAX: u64 = 1 << 20;
/// Maximum number of characters of its error output in messages.
const ERROR_MAX: usize = 1024;

/// A file in memory. Unlike a pipe, it never blocks: neither a program that reads nothing nor one that goes on in the background.
fn file() -> io::Result<File> {
    Ok(File::from(memfd_create("credential-provider", MFdFlags::MFD_CLOEXEC)?))
}

fn contents(mut file: File) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_MAX).read_to_end(&mut out)?;
    Ok(out)
}

/// Runs a program that reads `input`; returns what it wrote. It must end within the time limit, with exit code 0.
pub(super) fn run(mut command: Command, input: &[u8], limit: Duration) -> Result<Vec<u8>, String> {
    let broken = |error: io::Error| format!("cannot run it: {error}");
    let (mut stdin, stdout, stderr) =
        (file().map_err(broken)?, file().map_err(broken)?, file().map_err(broken)?);
    stdin.write_all(input).and_then(|()| stdin.rewind()).map_err(broken)?;
    command.stdin(stdin).process_group(0);
    command.stdout(Stdio::from(stdout.try_clone().map_err(broken)?));
    command.stderr(Stdio::from(stderr.try_clone().map_err(broken)?));
    let mut child = command.spawn().map_err(broken)?;
    let end = Instant::now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait().map_err(broken)? {
            break status;
        }
        if Instant::now() >= end {
            kill(&mut child);
            return Err(format!("it did not end within {} seconds", limit.as_secs()));
        }
        sleep(Duration::from_millis(10));
    };
    if status.success() {
        return contents(stdout).map_err(broken);
    }
    let why = contents(stderr).map_err(broken)?;
    let why: String = String::from_utf8_lossy(&why).trim().chars().take(ERROR_MAX).collect();
    Err(format!("it failed ({status}): {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str, input: &[u8], limit: Duration) -> Result<Vec<u8>, String> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        run(command, input, limit)
    }

    #[test]
    fn input_and_output_may_be_larger_than_a_pipe() {
        let input = vec![b'x'; 200_000];
        assert_eq!(sh("cat; echo ignored >&2", &input, Duration::from_secs(60)).unwrap(), input);
        assert_eq!(sh("echo done", &input, Duration::from_secs(60)).unwrap(), b"done\n");
    }

    #[test]
    fn failures_say_what_the_program_wrote() {
        let error = sh("echo no credentials >&2; exit 3", b"", Duration::from_secs(60)).unwrap_err();
        assert!(error.contains("exit status: 3") && error.ends_with("no credentials"), "{error}");
        let error = sh("sleep 60", b"", Duration::from_millis(100)).unwrap_err();
        assert!(error.contains("did not end"), "{error}");
    }
}
