//! Checks of the machine itself: root, programs, kernel, cgroups, container runtime, disk and clock.

use crate::{Problems, trials};
use skep_configuration::containerd::Version;
use skep_configuration::{Paths, Settings};
use skep_launcher::containerd::{configuration, findings};
use skep_local_node::machine_runtime::{self, MachineRuntime};
use skep_local_node::programs::{self, output};
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The oldest kernel that the eBPF programs run on.
const KERNEL: (u32, u32) = (5, 10);
const GIB: u64 = 1 << 30;
/// Open files that are enough for a server of 5,000 nodes.
const OPEN_FILES: u64 = 65_536;

pub(super) fn check(paths: &Paths, settings: &Settings, server: bool, problems: &mut Problems) {
    let read = |path: &str| std::fs::read_to_string(paths.at(path)).ok();
    if paths.is_machine() {
        if !nix::unistd::geteuid().is_root() {
            problems.error("skep needs root: run the command with sudo");
        }
        programs(paths, server, problems);
    }
    if !paths.at("/run/systemd/system").is_dir() && !paths.is_container() {
        problems.error("systemd does not run here, but is needed to start the node's programs: use a machine with systemd, or the node image");
    }
    let needs_overlay = match machine_runtime::wanted(settings) {
        Some(socket) => {
            runtime_of_machine(paths, settings, &socket, problems);
            false
        }
        None => !own_containerd(paths, problems).unwrap_or_default().contains("snapshotter"),
    };
    if paths.is_machine() && nix::unistd::geteuid().is_root() {
        trials::check(paths, needs_overlay, settings.encrypts_pods(), problems);
    } else if let Some(text) = kernel(read("/proc/sys/kernel/osrelease").unwrap_or_default().trim()) {
        problems.error(text);
    }
    let mounts = read("/proc/mounts").unwrap_or_default();
    if let Some(text) = cgroups(
        &mounts,
        |at| std::fs::read_to_string(paths.at(&format!("{at}/cgroup.controllers"))).ok(),
        paths.at("/boot/firmware/cmdline.txt").exists(),
    ) {
        problems.error(text);
    }
    if !mounted(&mounts, "bpf").any(|at| at == "/sys/fs/bpf") {
        let text = if paths.at("/sys/fs/bpf").is_dir() {
            "the BPF file system is not mounted: run `mount -t bpf bpf /sys/fs/bpf`, and add it to /etc/fstab"
        } else {
            "this kernel has no eBPF (CONFIG_BPF_SYSCALL): install a kernel of the distribution"
        };
        problems.error(text);
    }
    skep_dataplane::neighbors::warnings(&paths.at("/proc"))
        .into_iter()
        .for_each(|text| problems.warning(text));
    // The kernel lowers the limit of the programs' systemd units to this one.
    if let Some(limit @ ..OPEN_FILES) = read("/proc/sys/fs/nr_open").and_then(|text| text.trim().parse().ok())
    {
        problems.warning(format!(
            "a process may open only {limit} files, too few for a large cluster: run `sysctl -w fs.nr_open=1048576`, and add it to /etc/sysctl.d"
        ));
    }
    disk(paths, settings, problems);
    clock(paths, problems);
}

/// A problem with the kernel's version, which is all that can be checked without root.
fn kernel(release: &str) -> Option<String> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    let version = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    let (major, minor) = KERNEL;
    (version < KERNEL).then(|| format!("Linux {release} is too old: install a kernel from {major}.{minor} on, such as that of a newer release of the distribution"))
}

/// Where file systems of a type are mounted.
fn mounted<'a>(mounts: &'a str, kind: &'a str) -> impl Iterator<Item = &'a str> {
    mounts.lines().filter_map(move |line| {
        let mut fields = line.split(' ');
        let (_, at, found) = (fields.next()?, fields.next()?, fields.next()?);
        (found == kind).then_some(at)
    })
}

/// A problem with the cgroup controllers that limit pods. `controllers` reads those of a cgroup v2 mount.
fn cgroups(mounts: &str, controllers: impl Fn(&str) -> Option<String>, raspberry: bool) -> Option<String> {
    let Some(at) = mounted(mounts, "cgroup2").next() else {
        return Some("cgroup v2 is not mounted: add systemd.unified_cgroup_hierarchy=1 to the kernel's command line and restart the machine".to_owned());
    };
    let unified = controllers(at).unwrap_or_default();
    // In hybrid mode, cgroup v1 has a mount for each controller.
    let v1: Vec<&str> = mounts
        .lines()
        .filter(|line| line.split(' ').nth(2) == Some("cgroup"))
        .flat_map(|line| line.split(' ').nth(3).unwrap_or_default().split(','))
        .collect();
    let missing = |name: &&str| !unified.split_whitespace().any(|one| one == *name) && !v1.contains(name);
    let missing: Vec<&str> = ["cpu", "memory", "pids"].into_iter().filter(missing).collect();
    let file = if raspberry {
        "the line in /boot/firmware/cmdline.txt"
    } else {
        "GRUB_CMDLINE_LINUX in /etc/default/grub, run `update-grub` (or `grub2-mkconfig -o /boot/grub2/grub.cfg`)"
    };
    match missing.as_slice() {
        [] => None,
        ["memory"] => Some(format!(
            "the kernel does not limit memory (cgroup controller memory): add cgroup_enable=memory cgroup_memory=1 to {file} and restart the machine"
        )),
        several => Some(format!(
            "the kernel's cgroup controllers {} are off: remove cgroup_disable= from {file} and restart the machine",
            several.join(", ")
        )),
    }
}

/// The programs that `skep run` starts. A package contains them all; `cargo install` installs them one by one.
fn programs(paths: &Paths, server: bool, problems: &mut Problems) {
    let server = server.then_some("skep-server");
    for program in ["skep-agent", "skep-dns", "skep-cni"].into_iter().chain(server) {
        if programs::find(paths, program).is_none() {
            problems.error(programs::missing(program));
        }
    }
}

fn runtime_of_machine(paths: &Paths, settings: &Settings, socket: &Path, problems: &mut Problems) {
    let Some(runtime) = problems.ok(MachineRuntime::ask(paths, socket)) else { return };
    let name = runtime.name;
    for key in ["registry-mirrors", "http-proxy", "https-proxy", "no-proxy"] {
        if settings.origin(key).is_some() {
            problems.warning(format!("{key} applies only to Skep's own containerd: configure it in {name}"));
        }
    }
    if paths.registries_yaml().exists() {
        let file = paths.registries_yaml();
        problems.warning(format!(
            "{} applies only to Skep's own containerd: configure the registries in {name}",
            file.display()
        ));
    }
    if name == "cri-o" && programs::find(paths, "podman").is_none() {
        problems.warning(
            "CRI-O gets image archives, such as that of the gateway, only through Podman: install the package podman",
        );
    }
}

/// Returns the configuration that containerd would get.
fn own_containerd(paths: &Paths, problems: &mut Problems) -> Option<String> {
    let mut merged = None;
    match output(paths, "containerd", &["--version"]) {
        None => problems.error(
            "containerd is missing: install the package containerd, or set container-runtime-endpoint to the socket of CRI-O",
        ),
        Some(printed) => match Version::parse(&printed) {
            Some(version) if version < Version::OLDEST => {
                problems.error(format!(
                    "containerd {}.{} is too old: install 1.6 or later",
                    version.0, version.1
                ));
            }
            Some(_) => {
                merged = programs::find(paths, "containerd")
                    .and_then(|program| problems.ok(configuration(paths, &program)))
            }
            None => problems.warning(format!(
                "containerd has an unknown version ({}): install 1.6 to 2.x, which are known to work",
                printed.trim()
            )),
        },
    }
    if ["runc", "crun"].iter().all(|program| programs::find(paths, program).is_none()) {
        problems.error("runc is missing: install the package runc, or crun");
    }
    let merged = merged?;
    merged.warnings.into_iter().chain(findings(paths)).for_each(|warning| problems.warning(warning));
    Some(merged.text)
}

fn disk(paths: &Paths, settings: &Settings, problems: &mut Problems) {
    let Ok(found) = nix::sys::statvfs::statvfs(&paths.at("/var/lib")) else { return };
    let free = found.blocks_available() * found.fragment_size();
    let size = found.blocks() * found.fragment_size();
    let text = format!(
        "/var/lib has {:.1} GiB free, but images and pods need 5 GiB: free some space, or mount a larger disk there",
        free as f64 / GIB as f64
    );
    if free < GIB {
        problems.error(text);
    } else if free < 5 * GIB {
        problems.warning(text);
    } else if settings.origin("eviction-hard").is_none()
        && let Some(text) = pressure(free, size)
    {
        problems.warning(text);
    }
}

/// Warns of a disk on which the node evicts pods with the default of `eviction-hard`, although it has room for some images.
fn pressure(free: u64, size: u64) -> Option<String> {
    /// Threshold of `imagefs.available` in percent, and in GiB.
    const LEAST: u64 = 15;
    const MOST: u64 = 10;
    (free < (size / 100 * LEAST).min(MOST * GIB)).then(|| {
        format!(
            "only {} % of the disk with /var/lib is free, and nodes evict pods below {LEAST} % or {MOST} GiB, whichever is less: free some space, or set other thresholds \
             in /etc/skep/config.yaml, such as eviction-hard: [memory.available<100Mi, nodefs.available<5Gi, imagefs.available<5Gi]",
            free / (size / 100)
        )
    })
}

/// Certificates are only valid after the time at which they were issued.
fn clock(paths: &Paths, problems: &mut Problems) {
    const REMEDY: &str = "set it with `timedatectl set-ntp true`";
    let built = std::env::current_exe().and_then(|file| file.metadata()?.modified());
    if built.is_ok_and(|built| SystemTime::now() + Duration::from_secs(86400) < built) {
        problems.error(format!("the clock is wrong: it shows a time before skep was built: {REMEDY}"));
    } else if output(paths, "timedatectl", &["show", "--property=NTPSynchronized", "--value"])
        .is_some_and(|printed| printed.trim() == "no")
    {
        problems.warning(format!(
            "the clock is not synchronized, but certificates need the right time: {REMEDY}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_rejects_kernels_before_5_10() {
        assert!(kernel("4.19.0-27-amd64").unwrap().contains("5.10"));
        assert_eq!((kernel("5.10.0-8-amd64"), kernel("6.1.0"), kernel("odd")), (None, None, None));
    }

    #[test]
    fn disk_on_which_nodes_evict_pods_is_reported() {
        let text = pressure(6 * GIB, 50 * GIB).unwrap();
        assert!(text.contains("only 12 %") && text.contains("eviction-hard"), "{text}");
        assert_eq!(pressure(10 * GIB, 1000 * GIB), None);
        assert_eq!(pressure(0, 0), None);
    }

    #[test]
    fn cgroup_controllers_are_found_in_v1_and_v2() {
        let unified = "cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n";
        let hybrid = "cgroup /sys/fs/cgroup/memory cgroup rw,memory 0 0\ncgroup /c cgroup rw,cpu,cpuacct 0 0\n\
                      cgroup /p cgroup rw,pids 0 0\ncgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n";
        let with = |text: &'static str| move |_: &str| Some(text.to_owned());
        assert_eq!(cgroups(unified, with("cpuset cpu io memory pids"), false), None);
        assert_eq!(cgroups(hybrid, with(""), false), None);
        let pi = cgroups(unified, with("cpuset cpu io pids"), true).unwrap();
        assert!(pi.contains("cgroup_enable=memory") && pi.contains("/boot/firmware/cmdline.txt"), "{pi}");
        assert!(cgroups(unified, with("memory"), false).unwrap().contains("cpu, pids"));
        assert!(cgroups("", with(""), false).unwrap().contains("unified_cgroup_hierarchy"));
    }
}
