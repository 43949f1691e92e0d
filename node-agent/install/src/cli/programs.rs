//! Finds and runs programs of this machine.

use crate::Paths;
use anyhow::{Context, Result, bail};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The directories on the `PATH`, which may lack those of system programs.
fn directories(paths: &Paths) -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(|dir| paths.at(dir))).collect()
}

/// A program beside this one, in `../lib/skep`, or on the `PATH`.
pub(super) fn find(paths: &Paths, name: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok().and_then(|path| Some(path.parent()?.to_owned()));
    let beside = own.into_iter().flat_map(|dir| [dir.clone(), dir.join("../lib/skep")]);
    beside.chain(directories(paths)).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// The message when [`find`] finds nothing.
pub(super) fn missing(name: &str) -> String {
    format!(
        "{name} is neither beside skep nor on the PATH: install it there, or install the package skep again"
    )
}

/// The output of a program of the machine; none where it is missing or fails.
pub(super) fn output(paths: &Paths, program: &str, arguments: &[&str]) -> Option<String> {
    let program = directories(paths).into_iter().map(|dir| dir.join(program)).find(|file| file.is_file())?;
    let output =
        Command::new(program).args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs an offline command of `skep-server` with the data of this machine, and returns what it prints. An error begins with `failure`.
pub(super) fn server(paths: &Paths, command: &str, arguments: &[&str], failure: &str) -> Result<Vec<u8>> {
    let program = find(paths, "skep-server").with_context(|| missing("skep-server"))?;
    let mut server = Command::new(program);
    server.arg(command).arg("--data-dir").arg(paths.data()).args(arguments);
    let output = server.output().with_context(|| format!("skep-server {command}"))?;
    if !output.status.success() {
        bail!("{failure}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(output.stdout)
}
