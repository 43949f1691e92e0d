//! Finds and runs programs of this machine.

use anyhow::{Context, Result, anyhow, bail};
use skep_configuration::Paths;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The directories on the `PATH`, which may lack those of system programs.
fn directories(paths: &Paths) -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(|dir| paths.at(dir))).collect()
}

/// A program beside this one, in `../lib/skep`, or on the `PATH`.
pub fn find(paths: &Paths, name: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok().and_then(|path| Some(path.parent()?.to_owned()));
    let beside = own.into_iter().flat_map(|dir| [dir.clone(), dir.join("../lib/skep")]);
    beside.chain(directories(paths)).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// A program from before an upgrade, as long as the installed version has not passed its check.
pub fn former(paths: &Paths, name: &str) -> Option<PathBuf> {
    let dir = paths.former_programs().join("bin");
    dir.join("skep").is_file().then(|| dir.join(name))
}

/// The message when [`find`] finds nothing.
pub fn missing(name: &str) -> String {
    format!(
        "{name} is neither beside skep nor on the PATH: install it there, or install the package skep again"
    )
}

/// The output of a program of the machine; none where it is missing or fails.
pub fn output(paths: &Paths, program: &str, arguments: &[&str]) -> Option<String> {
    let program = directories(paths).into_iter().map(|dir| dir.join(program)).find(|file| file.is_file())?;
    let output =
        Command::new(program).args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs another program of Skep, and returns what it prints. If it fails, the error is its message.
pub fn run(paths: &Paths, name: &str, arguments: &[&OsStr]) -> Result<Vec<u8>> {
    run_file(&find(paths, name).with_context(|| missing(name))?, arguments)
}

/// As [`run`], for the program in this file.
pub fn run_file(file: &Path, arguments: &[&OsStr]) -> Result<Vec<u8>> {
    let mut program = Command::new(file);
    program.args(arguments).env_remove("RUST_BACKTRACE").stdin(Stdio::null());
    let output = program.output().with_context(|| format!("cannot run {}", file.display()))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        bail!("{}", message.trim_start_matches("Error: ").split_whitespace().collect::<Vec<_>>().join(" "));
    }
    Ok(output.stdout)
}

/// Runs an offline command of `skep-server` with the data of this machine, and returns what it prints. An error begins with `failure`.
pub fn server(paths: &Paths, command: &str, arguments: &[&str], failure: &str) -> Result<Vec<u8>> {
    let data = paths.data();
    let mut all = vec![command.as_ref(), "--data-dir".as_ref(), data.as_os_str()];
    all.extend(arguments.iter().map(OsStr::new));
    run(paths, "skep-server", &all).map_err(|error| anyhow!("{failure}: {error:#}"))
}

/// Replaces this process by a program of Skep; returns only when that fails.
pub fn exec_daemon(
    paths: &Paths,
    name: &str,
    arguments: &[OsString],
    variables: &[(&str, OsString)],
) -> Result<()> {
    let program = find(paths, name).with_context(|| missing(name))?;
    Err(exec(&program, arguments, variables))
}

/// Replaces this process by a program; returns why that fails.
pub fn exec(program: &Path, arguments: &[OsString], variables: &[(&str, OsString)]) -> anyhow::Error {
    let error = Command::new(program)
        .arg0(title(program))
        .args(arguments)
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .exec();
    anyhow::Error::new(error).context(format!("cannot run {}", program.display()))
}

/// The first argument of a program. Longhorn installs its CSI driver only if it finds a process whose first argument ends in `/kubelet`.
/// With a space in that argument, `pidof` still finds the agent by its own name.
fn title(program: &Path) -> OsString {
    let mut title = OsString::from(program);
    if program.ends_with("skep-agent") {
        title.push(" as/kubelet");
    }
    title
}
