//! The check between the installation of new programs and their first start on a machine of a cluster.
//!
//! Before a package replaces files, it keeps the former programs in [`Paths::former_programs`]. `skep run` starts those, also after a crash
//! or a reboot, until the check has passed and has removed them.

use anstream::println;
use anyhow::{Context, Result, bail};
use skep_configuration::{Paths, commands};
use skep_local_node::last_snapshot::{self, Before};
use skep_local_node::record::{Record, Role};
use skep_local_node::{programs, terminal, units};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

const RESTART: &str = "`systemctl try-restart skep-server skep-dns skep-agent`";

/// Replaces this process by the former `skep`, with the same arguments, if there is one. Returns otherwise.
pub(crate) fn run_former(paths: &Paths) -> Result<()> {
    let Some(former) = programs::former(paths, "skep") else { return Ok(()) };
    if std::env::current_exe()? == former.canonicalize()? {
        return Ok(());
    }
    eprintln!("starting the former version, because the installed one has not passed `skep check --upgrade`");
    Err(programs::exec(&former, &Vec::from_iter(std::env::args_os().skip(1)), &[]))
}

/// The link to the program of this machine's server, if that runs. It still works after the file was replaced.
fn running(paths: &Paths) -> Option<PathBuf> {
    let id = programs::output(paths, "systemctl", &["show", "--value", "--property=MainPID", units::SERVER])?;
    Some(PathBuf::from(format!("/proc/{}/exe", id.trim()))).filter(|link| link.is_symlink())
}

/// A problem if the server does not run the installed program, or would not start it.
pub fn unfinished(paths: &Paths) -> Option<String> {
    let is_replaced = || Some(running(paths)?.read_link().ok()?.to_string_lossy().ends_with(" (deleted)"));
    (programs::former(paths, "skep").is_some() || is_replaced()?).then(|| {
        format!("this machine still uses the programs from before an installation: run `skep check --upgrade`, and if that passes, {RESTART}")
    })
}

/// A part of the check.
type Step = fn(&Paths) -> Result<()>;

/// Fails unless `of_node` passes and, on a server, the installed `skep-server` accepts the settings and reads a copy of the data, and a
/// snapshot has been written. Then `skep run` starts the installed programs. With `force`, failures are warnings.
pub fn check(paths: &Paths, force: bool, of_node: Step) -> Result<()> {
    let installed = programs::find(paths, "skep-server").and_then(|file| file.canonicalize().ok());
    let (former, running) = (programs::former(paths, "skep-server"), running(paths));
    let is_in_use = running.as_ref().is_some_and(|link| link.read_link().ok() == installed);
    if !is_in_use {
        let steps: &[Step] = if has_data(paths) { &[of_node, read_copy, keep_snapshot] } else { &[of_node] };
        for error in steps.iter().filter_map(|step| step(paths).err()) {
            if !force {
                bail!("{error:#}\n{}", advice(former.as_deref(), running.as_deref()));
            }
            terminal::report("warning", &format!("{error:#}"));
        }
    }
    let dir = paths.former_programs();
    if let Some(switch) = programs::former(paths, "skep") {
        // This file decides. Its removal is on disk before the new version can change the data.
        let removed = fs::remove_file(&switch).and_then(|()| skep_base::file::sync_parent(&switch));
        removed.with_context(|| format!("cannot remove {}", switch.display()))?;
        println!("The next start of each program uses the installed version.");
    }
    // The next installation removes what is left.
    let _ = fs::remove_dir_all(dir);
    Ok(())
}

/// Whether this machine has a server with data. One that cannot tell is checked.
fn has_data(paths: &Paths) -> bool {
    let is_server =
        Record::read(paths).map_or(true, |record| record.is_some_and(|it| it.role == Role::Server));
    is_server && !paths.joining().exists() && !matches!(paths.store().join("format").try_exists(), Ok(false))
}

fn read_copy(paths: &Paths) -> Result<()> {
    let record = Record::existing(paths)?;
    let settings = record.settings(paths)?;
    record.cluster(&settings)?;
    let mut arguments = vec![OsString::from("--check-upgrade"), record.server.into()];
    arguments.extend(commands::server(&paths.data(), &settings));
    let arguments: Vec<&OsStr> = arguments.iter().map(OsString::as_os_str).collect();
    eprintln!("Reading a copy of the server's data with the installed version");
    let report =
        programs::run(paths, "skep-server", &arguments).context("the check of the new server has failed")?;
    print!("{}", String::from_utf8_lossy(&report));
    Ok(())
}

fn keep_snapshot(paths: &Paths) -> Result<()> {
    println!(
        "The snapshot from before the upgrade is\n  {}",
        last_snapshot::write(paths, Before::Upgrade)?.display()
    );
    Ok(())
}

/// What to do after a failed check, with the former program of the server and the running one.
fn advice(former: Option<&Path>, running: Option<&Path>) -> String {
    let output = former.or(running).and_then(|old| programs::run_file(old, &["--version".as_ref()]).ok());
    let output = String::from_utf8(output.unwrap_or_default()).unwrap_or_default();
    let version = output.split_whitespace().nth(1).unwrap_or("VERSION");
    let next = match former {
        Some(_) => format!("The machine keeps using version {version}, also after a reboot."),
        None => "No package has kept the former programs, so the next start uses the new ones.".to_owned(),
    };
    format!(
        "Nothing was restarted, and the data is unchanged. {next}\n\
         - To try again, remove the cause and run `skep check --upgrade`. To go on in spite of the check, add --force.\n\
         - After that, run {RESTART}, and with apt then `dpkg --configure skep`.\n\
         - To go back, install the former package, with\n  \
         `apt install --allow-downgrades ./skep_{version}_*.deb` or\n  \
         `dnf downgrade ./skep-{version}-*.rpm`, or unpack the former archive."
    )
}
