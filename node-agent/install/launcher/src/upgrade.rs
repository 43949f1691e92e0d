//! The check between the installation of new programs and the restart of a server.

use anyhow::{Context, Result};
use skep_host::record::Record;
use skep_host::{programs, units};
use skep_machine::{Paths, commands};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// The link to the program of this machine's server, if that runs. It still works after the file was replaced.
fn running(paths: &Paths) -> Option<PathBuf> {
    let id = programs::output(paths, "systemctl", &["show", "--value", "--property=MainPID", units::SERVER])?;
    Some(PathBuf::from(format!("/proc/{}/exe", id.trim()))).filter(|link| link.is_symlink())
}

/// A problem if the server runs a program that an installation has replaced.
pub fn unfinished(paths: &Paths) -> Option<String> {
    let program = running(paths)?.read_link().ok()?;
    program.to_string_lossy().ends_with(" (deleted)").then(|| {
        "the server still runs the program from before an installation: run `skep check --upgrade`, and if that passes, \
         `systemctl try-restart skep-server skep-dns skep-agent`"
            .to_owned()
    })
}

/// Fails unless the installed `skep-server` accepts the settings and reads a copy of the running server's data. There is nothing to
/// check if no server runs, or if it runs the installed program.
pub fn check(paths: &Paths) -> Result<()> {
    let installed = programs::find(paths, "skep-server").and_then(|file| file.canonicalize().ok());
    let Some(old) = running(paths).filter(|link| link.read_link().ok() != installed) else { return Ok(()) };
    let report = read_copy(paths).map_err(|error| anyhow::anyhow!("{error:#}\n{}", advice(&old)))?;
    print!("{}", String::from_utf8_lossy(&report));
    Ok(())
}

fn read_copy(paths: &Paths) -> Result<Vec<u8>> {
    let record = Record::existing(paths)?;
    let settings = record.settings(paths)?;
    record.cluster(&settings)?;
    let mut arguments = vec![OsString::from("--check-upgrade"), record.server.into()];
    arguments.extend(commands::server(&paths.data(), &settings));
    let arguments: Vec<&OsStr> = arguments.iter().map(OsString::as_os_str).collect();
    programs::run(paths, "skep-server", &arguments).context("the check of the new server has failed")
}

/// What to do after a failed check. `old` is the running program.
fn advice(old: &Path) -> String {
    let output = std::process::Command::new(old).arg("--version").output().map(|output| output.stdout);
    let output = String::from_utf8(output.unwrap_or_default()).unwrap_or_default();
    let version = output.split_whitespace().nth(1).unwrap_or("VERSION");
    format!(
        "Nothing was restarted, and the data is unchanged. The old server keeps running, but its next start uses the new program.\n\
         - To try again, remove the cause and run `skep check --upgrade`.\n\
         - To go on after that, or in spite of the check, run `systemctl restart skep-server skep-dns skep-agent`, and with apt then \
         `dpkg --configure skep`.\n\
         - To go back, install the former package, with\n  \
         `apt install --allow-downgrades ./skep_{version}_*.deb` or\n  \
         `dnf downgrade ./skep-{version}-*.rpm`, or unpack the former archive."
    )
}
