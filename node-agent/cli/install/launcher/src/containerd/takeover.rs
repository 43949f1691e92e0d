//! Moves a node to a newly installed containerd. Until that is complete, accepts the settings and serves the agent, the node uses the
//! release that last worked, also after a reboot.

use super::additions::{self, Merged};
use super::registries_yaml;
use super::release::{self, Release, stamp};
use super::{configuration_for, dump};
use anstream::println;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use serde::{Deserialize, Serialize};
use skep_configuration::{Paths, files};
use skep_local_node::machine_runtime::MachineRuntime;
use skep_local_node::{record, units};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a new containerd may take to serve the agent.
const READY: Duration = Duration::from_secs(120);
const FORMAT: u32 = 1;
const NOT_STARTED: &str = "the installed containerd did not start: see `journalctl -u skep-containerd`, and try again with \
                           `systemctl restart skep-containerd`";

/// The start of a new release, until that has served the agent or the machine boots.
#[derive(Serialize, Deserialize)]
struct Attempt {
    format: u32,
    /// The stamps of the programs and of the files with settings.
    inputs: String,
    /// Whether the kept release was started afterwards.
    has_failed: bool,
}

impl Attempt {
    fn file(paths: &Paths) -> PathBuf {
        paths.at("/run/skep/containerd-attempt.json")
    }

    fn inputs(paths: &Paths, release: &Release) -> String {
        let files = inputs(paths, release);
        format!("{:?}", Vec::from_iter(files.iter().map(|file| stamp(file))))
    }

    /// Whether the attempt with this release and the present settings has failed; none if there is no such attempt.
    fn read(paths: &Paths, release: &Release) -> Option<bool> {
        let found: Self = record::read_versioned(&Self::file(paths), FORMAT, "").ok()??;
        (found.inputs == Self::inputs(paths, release)).then_some(found.has_failed)
    }

    fn write(paths: &Paths, release: &Release, has_failed: bool) -> Result<()> {
        let attempt = Attempt { format: FORMAT, inputs: Self::inputs(paths, release), has_failed };
        files::replace(&Self::file(paths), &serde_json::to_vec(&attempt)?, 0o644)
    }
}

/// The files that decide whether a release starts.
fn inputs(paths: &Paths, release: &Release) -> Vec<PathBuf> {
    let others = [paths.containerd_additions(), paths.registries_yaml()];
    release.files().map(PathBuf::from).into_iter().chain(others).chain(additions::files(paths)).collect()
}

/// Whether the machine's packages can replace the node's containerd.
pub(crate) fn applies(paths: &Paths) -> bool {
    !paths.machine_runtime().exists() && !paths.is_container()
}

/// The configuration of a new release, if that is complete and accepts it.
fn tried(paths: &Paths, new: &Release) -> Result<Merged> {
    let mut merged = configuration_for(paths, &new.daemon, new.whole()?)?;
    if merged.effective.is_none() {
        let (effective, _) = dump(&new.daemon, &merged.text).context(
            "the installed containerd refuses Skep's settings: upgrade Skep, or install the former containerd",
        )?;
        merged.effective = Some(effective);
    }
    Ok(merged)
}

/// The release to start, with its configuration. A new one that has ended before it served the agent is left out once.
pub(super) fn choose(paths: &Paths, installed: Release) -> Result<(Release, Merged)> {
    let kept = Release::kept(paths);
    let configured = |release: Release, version| {
        configuration_for(paths, &release.daemon, version).map(|merged| (release, merged))
    };
    let Some(Ok(kept_version)) = applies(paths).then(|| kept.whole()) else {
        ensure!(installed.daemon.exists(), "containerd is missing: install the package containerd");
        let version = release::version(&installed.daemon)?;
        return configured(installed, version);
    };
    if kept.is_same(&installed) {
        return configured(Release { shim: kept.shim, ..installed }, kept_version);
    }
    let why = if Attempt::read(paths, &installed) == Some(false) {
        Attempt::write(paths, &installed, true)?;
        NOT_STARTED.to_owned()
    } else {
        match tried(paths, &installed) {
            Ok(merged) => return Attempt::write(paths, &installed, false).map(|()| (installed, merged)),
            Err(error) => format!("{error:#}"),
        }
    };
    eprintln!("starting the former containerd, because {why}");
    configured(kept, kept_version)
}

/// The process that listens at the node's socket.
struct Running {
    /// The link to its program, which still works after the file was replaced.
    program: PathBuf,
    /// The release on its `PATH`, which may differ from that of this process.
    installed: Release,
}

impl Running {
    fn find(paths: &Paths) -> Option<Self> {
        let socket = UnixStream::connect(paths.node().containerd_socket).ok()?;
        let process = PathBuf::from(format!("/proc/{}", getsockopt(&socket, PeerCredentials).ok()?.pid()));
        let variables = fs::read(process.join("environ")).ok()?;
        let path = variables.split(|byte| *byte == 0).find_map(|one| one.strip_prefix(b"PATH="))?;
        let installed = Release::installed(paths, OsStr::from_bytes(path));
        Some(Running { program: process.join("exe"), installed })
    }

    /// Whether another daemon is installed. A script that starts the running one does not count.
    fn is_replaced(&self, paths: &Paths) -> bool {
        let (own, installed) = (stamp(&self.program), &self.installed.daemon);
        let says = |program| release::ask(program, &["--version"], "").ok();
        own != stamp(installed)
            && (self.program.read_link().is_ok_and(|to| to.to_string_lossy().ends_with(" (deleted)"))
                || own == stamp(&Release::kept(paths).daemon)
                || says(&self.program) != says(installed))
    }

    /// Fails with the reason why the installed release cannot take over.
    fn can_yield(&self, paths: &Paths) -> Result<()> {
        tried(paths, &self.installed)?;
        registries_yaml::read(paths)?;
        ensure!(Attempt::read(paths, &self.installed) != Some(true), NOT_STARTED);
        ensure!(
            release::version(&self.program)?.0 <= release::version(&self.installed.daemon)?.0,
            "the installed containerd is too old for the running pods: drain the node, and reboot it"
        );
        Ok(())
    }
}

/// A problem if the node does not run the installed containerd.
pub fn unfinished(paths: &Paths) -> Option<String> {
    let running = applies(paths).then(|| Running::find(paths))??;
    let why = if running.is_replaced(paths) {
        let waits = "the agent has not restarted it yet: wait, or run `systemctl restart skep-containerd`";
        running.can_yield(paths).map_or_else(|error| format!("{error:#}"), |()| waits.to_owned())
    } else if Release::kept(paths).is_same(&running.installed) {
        return None;
    } else {
        format!("{:#}", running.installed.whole().err()?)
    };
    Some(format!("the former containerd still runs, because {why}"))
}

/// Takes the next step towards the installed containerd. The agent runs this at its start, after a failure, and whenever one of the files
/// changes whose paths this prints.
pub fn step(paths: &Paths) -> Result<()> {
    // A stopped agent must leave nothing behind that writes files.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    println!("{}", paths.node().containerd_socket.display());
    let Some(running) = Running::find(paths) else { return Ok(()) };
    let installed = &running.installed;
    inputs(paths, installed).iter().for_each(|file| println!("{}", file.display()));
    if running.is_replaced(paths) {
        running.can_yield(paths)?;
        eprintln!("restarting containerd, whose program was replaced; pods keep running");
        return units::try_restart(units::CONTAINERD);
    }
    let kept = Release::kept(paths);
    if kept.is_same(installed) {
        return Ok(());
    }
    let began = Instant::now();
    while MachineRuntime::ask(paths, &paths.node().containerd_socket).is_err() {
        if began.elapsed() > READY {
            if Attempt::read(paths, installed) == Some(false) {
                units::try_restart(units::CONTAINERD)?;
            }
            bail!("containerd has not served Kubernetes for {READY:?}: see `journalctl -u skep-containerd`");
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    // The answer may be that of the kept release, if the new one has ended meanwhile. A package may have come, too.
    if Running::find(paths).is_none_or(|now| now.is_replaced(paths)) {
        return Ok(());
    }
    let _ = fs::remove_file(Attempt::file(paths));
    installed.whole()?;
    installed.keep(paths).unwrap_or_else(|error| eprintln!("{error:#}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kept_release_starts_while_the_installed_one_cannot() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let installed = Release::installed(&paths, "".as_ref());
        let put = |file: &PathBuf, text: &str| {
            files::replace(file, format!("#!/bin/sh\n{text}\n").as_bytes(), 0o755).unwrap();
        };
        let daemon = |version: &str, check: &str| {
            put(&installed.daemon, &format!("[ $1 = --version ] && echo containerd x {version} || {check}"));
        };
        let shim = |version: &str| put(&installed.shim, &format!("echo shim: Version: {version}"));
        let started = || {
            let (release, merged) = choose(&paths, installed.clone()).unwrap();
            let version = release.whole().unwrap();
            assert!(merged.text.contains(&format!("version = {}", version.format())));
            version.0
        };
        assert!(choose(&paths, installed.clone()).is_err_and(|error| error.to_string().contains("missing")));
        daemon("1.6.20", "true");
        shim("1.6.20");
        assert_eq!(started(), 1);
        installed.keep(&paths).unwrap();
        let (release, _) = choose(&paths, installed.clone()).unwrap();
        assert_eq!(release, Release { shim: Release::kept(&paths).shim, ..installed.clone() });

        shim("v2.1.4");
        assert_eq!(started(), 1, "only the shim is new");
        fs::remove_file(&installed.daemon).unwrap();
        assert_eq!(started(), 1, "the daemon is missing");
        daemon("v2.1.4", "false");
        assert_eq!(started(), 1, "it refuses Skep's settings");
        daemon("v2.1.4", "! grep -q old_key /dev/stdin");
        let addition = paths.containerd_additions().join("a.toml");
        put(&addition, "old_key = 1");
        assert_eq!(started(), 1, "it refuses the user's settings");
        put(&addition, "");
        assert_eq!([started(), started(), started()], [2, 1, 2], "it ends before it has served the agent");
        put(&addition, "new_key = 1");
        assert_eq!(started(), 2, "other settings get an attempt of their own");
        installed.keep(&paths).unwrap();
        assert_eq!([started(), started()], [2, 2]);

        put(&Release::kept(&paths).daemon, "false");
        assert_eq!([started(), started()], [2, 2], "a damaged copy is not used");
    }
}
