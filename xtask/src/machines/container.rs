//! A container with systemd as process 1, which stands in for an emulated machine. It has the host's kernel, and namespaces of all kinds
//! but users and time. Its files are in memory and end with it; only its cgroups have to be removed.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;

use super::image::START;
use super::network::Namespace;
use super::system::{System, write_files};
use crate::at_end::AtEnd;
use crate::cannot_run::CannotRun;
use crate::proc::{Process, tail, until};
use crate::{kernel, prereq};

/// The script that becomes systemd.
const BOOT: &str = "usr/local/sbin/container";
/// Files besides those of every machine, with their modes.
const FILES: &[(&str, u32, &str)] = &[
    (BOOT, 0o755, include_str!("guest/container")),
    ("etc/systemd/system/steps.service.d/container.conf", 0o644, include_str!("guest/container.conf")),
];
/// The socket for steps, in the directory of the run.
const SOCKET: &str = "port";
/// Longest time that the processes of a container may take to end.
const END: Duration = Duration::from_secs(60);
const CGROUPS: &str = "/sys/fs/cgroup";
/// The names of its cgroups continue with the id of the process that made them.
const PREFIX: &str = "skep-machine-";
const NONE: Option<&str> = None;

/// Fails with [`CannotRun`] if the host's kernel cannot run a node in a container.
pub(super) fn ensure_kernel() -> Result<()> {
    prereq::kernel_ready().map_err(CannotRun::because)?;
    let file = Path::new(CGROUPS).join("cgroup.subtree_control");
    let Ok(enabled) = fs::read_to_string(&file) else { return Ok(()) };
    if ["cpu", "memory", "pids"].iter().all(|needed| enabled.split_whitespace().any(|one| one == *needed)) {
        return Ok(());
    }
    let remedy = format!("echo +cpu +memory +pids >{}", file.display());
    Err(CannotRun(format!("new cgroups lack a controller that pods need: run `{remedy}`")).into())
}

/// Starts a container, which finds the folder `files` in `/test`, and the directory of the run, `dir`, in `/host`. Returns the connection
/// to its steps, the parent of its process 1, and what ends it.
pub(super) fn start(
    system: &System,
    network: &Namespace,
    files: &Path,
    dir: &Path,
) -> Result<(UnixStream, Child, AtEnd)> {
    // The paths of sockets are limited to 107 bytes.
    let opened = fs::File::open(dir)?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", opened.as_raw_fd()))?;
    listener.set_nonblocking(true)?;
    let cgroups = cgroup_paths()?;
    let own = cgroups.clone();
    let end = AtEnd::new(move || remove(&own))?;
    cgroups.iter().try_for_each(|cgroup| create(cgroup))?;
    // `unshare` affects only the calling thread, which ends here, and the processes that it starts.
    let spawned = thread::scope(|scope| scope.spawn(|| spawn(system, network, files, dir, &cgroups)).join());
    let mut child = spawned.unwrap_or_else(|_| bail!("a thread panicked"))?;
    let mut port = None;
    let _ = until(START, || {
        port = listener.accept().ok();
        port.is_some() || !matches!(child.try_wait(), Ok(None))
    });
    let Some((port, _)) = port else {
        let _ = child.kill();
        child.wait()?;
        let console = tail(&dir.join("console"), 12);
        bail!(
            "the container did not start; its console, which is in {}, ends with:\n{console}",
            dir.display()
        );
    };
    Ok((port, child, end))
}

/// Moves this thread into a new mount namespace, fills the root directory there, and starts process 1.
fn spawn(
    system: &System,
    network: &Namespace,
    files: &Path,
    dir: &Path,
    cgroups: &[PathBuf],
) -> Result<Child> {
    let root = dir.join("root");
    fs::create_dir(&root)?;
    unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE))
        .and_then(|()| mount(Some("tmpfs"), &root, Some("tmpfs"), MsFlags::empty(), Some("mode=755,size=8G")))
        .context("cannot mount the container's root directory: run this as root with CAP_SYS_ADMIN")?;
    system.unpack(&root, &["boot", "usr/lib/modules"])?;
    write_files(&root, FILES)?;
    let mut boot = network.command("unshare".as_ref());
    boot.args(["--pid", "--uts", "--ipc", "--kill-child", "bash", BOOT, "enter"])
        .arg(dir)
        .arg(files)
        .args(cgroups);
    let console = fs::File::create(dir.join("console"))?;
    boot.current_dir(root).stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console);
    // For systemd, Ctrl-C would be a request to reboot.
    boot.process_group(0).spawn().context("cannot start nsenter: install the package util-linux")
}

/// The paths of new cgroups, one in each hierarchy.
fn cgroup_paths() -> Result<Vec<PathBuf>> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!("{PREFIX}{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let root = Path::new(CGROUPS);
    // In cgroup v2, only the root can have both processes and controllers for its children.
    if root.join("cgroup.controllers").exists() {
        return Ok(vec![root.join(name)]);
    }
    let present = fs::read_to_string("/proc/self/cgroup")?;
    let mounted =
        present.lines().filter_map(hybrid_cgroup).map(|(hierarchy, path)| (root.join(hierarchy), path));
    let below_present = |(hierarchy, path): (PathBuf, &str)| {
        // If the host is a container itself, its present cgroup may be the root of the mount.
        Some(hierarchy.join(path)).filter(|parent| parent.is_dir()).unwrap_or(hierarchy).join(&name)
    };
    Ok(mounted.filter(|(hierarchy, _)| hierarchy.is_dir()).map(below_present).collect())
}

/// For a line of `/proc/self/cgroup`, the directory of its hierarchy and the path in that, on a host with both versions of cgroups.
fn hybrid_cgroup(line: &str) -> Option<(&str, &str)> {
    let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
    let hierarchy = if controllers.is_empty() { "unified" } else { controllers.trim_start_matches("name=") };
    Some((hierarchy, path.trim_start_matches('/')))
}

/// Whether the process that made this cgroup of a container has ended. After SIGKILL, the container ends, but its empty cgroups stay.
fn is_abandoned(cgroup: &Path) -> bool {
    let owner = || cgroup.file_name()?.to_str()?.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok();
    owner().is_some_and(|pid| Process::now(pid).is_none()) && kernel::cgroup_pids(cgroup).is_empty()
}

fn create(cgroup: &Path) -> Result<()> {
    let others = kernel::subdirectories(cgroup.parent().unwrap_or(cgroup));
    others.iter().filter(|other| is_abandoned(other)).for_each(|other| _ = kernel::remove_cgroup(other));
    fs::create_dir(cgroup).with_context(|| format!("cannot create the cgroup {}", cgroup.display()))?;
    // A cpuset of version 1 accepts processes only after CPUs and memory nodes are set.
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if let Ok(value) = fs::read(cgroup.with_file_name(file)) {
            fs::write(cgroup.join(file), value)?;
        }
    }
    Ok(())
}

/// Kills all processes in the cgroups, and removes these.
fn remove(cgroups: &[PathBuf]) {
    let is_gone = |cgroup: &&PathBuf| {
        let processes = kernel::cgroup_pids(cgroup).into_iter().filter_map(Process::now);
        processes.for_each(|process| process.signal(Signal::SIGKILL));
        thaw(cgroup);
        kernel::remove_cgroup(cgroup)
    };
    if !until(END, || cgroups.iter().filter(is_gone).count() == cgroups.len()) {
        for cgroup in cgroups.iter().filter(|cgroup| cgroup.exists()) {
            eprintln!("the cgroup {} is left: end its processes, and remove it with rmdir", cgroup.display());
        }
    }
}

/// runc freezes containers for a moment. In cgroup v1, a frozen process does not even end.
fn thaw(cgroup: &Path) {
    if fs::write(cgroup.join("freezer.state"), "THAWED").is_ok() {
        kernel::subdirectories(cgroup).iter().for_each(|child| thaw(child));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cgroups_of_ended_tests_are_abandoned() {
        let own = format!("{PREFIX}{}-0", std::process::id());
        let names = [&format!("{PREFIX}{}-0", i32::MAX), &own, "skep", "system.slice"];
        assert_eq!(
            names.map(|name| is_abandoned(&Path::new("/absent").join(name))),
            [true, false, false, false]
        );
    }

    #[test]
    fn hierarchies_are_found_where_systemd_mounts_them() {
        let lines = ["9:name=systemd:/user.slice", "4:cpu,cpuacct:/a:b", "0::/"];
        let expected = [("systemd", "user.slice"), ("cpu,cpuacct", "a:b"), ("unified", "")];
        assert_eq!(lines.map(hybrid_cgroup), expected.map(Some));
    }
}
