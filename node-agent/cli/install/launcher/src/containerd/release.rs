//! The two programs of a release of containerd, and the copy of the last release that worked. A daemon cannot use the shim of a much newer
//! release, and a package replaces both while the daemon runs.

use super::own_shim;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use skep_configuration::Paths;
use skep_configuration::containerd::Version;
use skep_configuration::shim::{self, OF_CONTAINERD as SHIM};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

const DAEMON: &str = "containerd";
/// Time limit of a question to a program.
const LIMIT: Duration = Duration::from_secs(60);

/// Tells a file from another one. A copy has that of its original.
pub(super) fn stamp(file: &Path) -> Option<(u64, SystemTime)> {
    let found = fs::metadata(file).ok()?;
    Some((found.len(), found.modified().ok()?))
}

/// Runs a program, and returns its output and its log. Nothing touches a disk, since the input may have passwords.
pub(super) fn ask(program: &Path, arguments: &[&str], input: &str) -> Result<[String; 2]> {
    let memory = || memfd_create(DAEMON, MFdFlags::MFD_CLOEXEC).map(File::from);
    let (mut question, output, log) = (memory()?, memory()?, memory()?);
    question.write_all(input.as_bytes())?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(question).stdout(output.try_clone()?).stderr(log.try_clone()?);
    let (name, began) = (program.display(), Instant::now());
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if began.elapsed() < LIMIT => std::thread::sleep(Duration::from_millis(2)),
            None => {
                child.kill()?;
                bail!("{name} has not answered for {LIMIT:?}");
            }
        }
    };
    let text = |mut file: File| {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes))?;
        anyhow::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let (output, log) = (text(output)?, text(log)?);
    let ended = format!("{name} has ended with {status}");
    ensure!(status.success(), "{}", log.lines().next_back().unwrap_or(&ended));
    Ok([output, log])
}

/// The version of a containerd, which must be a supported one.
pub(super) fn version(program: &Path) -> Result<Version> {
    let [output, _] = ask(program, &["--version"], "")?;
    let version = Version::parse(&output)
        .with_context(|| format!("{} has an unknown version: {output:?}", program.display()))?;
    if version < Version::OLDEST {
        bail!("containerd {}.{} is too old: install 1.6 or later", version.0, version.1);
    }
    Ok(version)
}

/// The folder with the link through which containerd finds its shim. Its path never changes, because containerd records it for each
/// container, and forgets the container if the path is gone.
pub(super) fn links(paths: &Paths) -> PathBuf {
    paths.at("/run/skep/shim")
}

/// A daemon and its shim, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Release {
    pub(super) daemon: PathBuf,
    pub(super) shim: PathBuf,
}

impl Release {
    fn within(dir: &Path) -> Self {
        Release { daemon: dir.join(DAEMON), shim: dir.join(SHIM) }
    }

    /// The installed one, on the `PATH` of a daemon.
    pub(super) fn installed(paths: &Paths, path: &OsStr) -> Self {
        let find = |name: &str| {
            let dirs = std::env::split_paths(path).filter(|dir| *dir != links(paths));
            let found = dirs.map(|dir| dir.join(name)).find(|file| file.is_file());
            found.unwrap_or_else(|| paths.at("/usr/bin").join(name))
        };
        Release { daemon: find(DAEMON), shim: find(SHIM) }
    }

    /// The copy that [`Self::keep`] makes.
    pub(super) fn kept(paths: &Paths) -> Self {
        Self::within(&paths.node().containerd_root.join("programs"))
    }

    pub(super) fn files(&self) -> [&Path; 2] {
        [&self.daemon, &self.shim]
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        stamp(&self.shim).is_some() && self.files().map(stamp) == other.files().map(stamp)
    }

    /// Its version, if both programs run and belong together.
    pub(super) fn whole(&self) -> Result<Version> {
        let check = || {
            let (daemon, [shim, _]) = (version(&self.daemon)?, ask(&self.shim, &["-v"], "")?);
            // As with the daemon, the version is the third word.
            let is_matching = Version::parse(&shim) == Some(daemon);
            ensure!(is_matching, "{} is not of version {}.{}", self.shim.display(), daemon.0, daemon.1);
            Ok(daemon)
        };
        check().context("the installation of containerd is incomplete: finish or repeat it")
    }

    /// Makes new pods use this shim, unless Skep's runs them.
    pub(super) fn offer_shim(&self, paths: &Paths) -> Result<()> {
        shim::link(&links(paths), &self.shim, own_shim::refresh(paths).as_deref())
    }

    /// Replaces the kept release by this one. Within one file system, that needs no space.
    pub(super) fn keep(&self, paths: &Paths) -> Result<()> {
        let kept = Self::kept(paths);
        let dir = kept.daemon.parent().unwrap_or(&kept.daemon);
        let new = dir.with_added_extension("new");
        self.offer_shim(paths)?;
        // Also if the copy fails, the former release must not come back: it may not know the new pods.
        let _ = (fs::remove_dir_all(dir), fs::remove_dir_all(&new));
        let copy = || {
            fs::create_dir_all(&new)?;
            for (from, to) in self.files().into_iter().zip(Self::within(&new).files()) {
                if fs::hard_link(from.canonicalize()?, to).is_err() {
                    fs::copy(from, to)?;
                    let file = File::open(to)?;
                    file.set_modified(from.metadata()?.modified()?).and_then(|()| file.sync_all())?;
                }
            }
            // The file system may forbid programs.
            Self::within(&new).whole()?;
            anyhow::Ok(fs::rename(&new, dir)?)
        };
        copy()
            .inspect_err(|_| _ = fs::remove_dir_all(&new))
            .with_context(|| format!("cannot keep a copy of containerd in {}", dir.display()))?;
        kept.offer_shim(paths)
    }
}
