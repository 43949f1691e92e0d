//! Tries what a node needs of the kernel. Versions do not tell: modules are missing, containers forbid things, distributions add them.

use crate::Problems;
use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use skep_configuration::Paths;
use skep_local_node::programs;
use std::path::Path;
use std::process::Command;

const NO_CONTAINER: &str = "use a physical or virtual machine, not an unprivileged container";

/// Needs root. Nothing is left behind, and nothing is visible outside of namespaces of its own.
pub(super) fn check(paths: &Paths, needs_overlay: bool, is_encrypted: bool, problems: &mut Problems) {
    // The newest function that the programs cannot do without.
    match is_helper_supported(ProgramType::SchedClassifier, BpfHelper::BPF_FUNC_redirect_peer) {
        Ok(true) => {}
        Ok(false) => problems.error(
            "this kernel's eBPF lacks bpf_redirect_peer: install a kernel of the distribution, 5.10 or later",
        ),
        Err(error) => problems.error(format!(
            "eBPF programs cannot be loaded ({:#}): {NO_CONTAINER}",
            anyhow::Error::new(error)
        )),
    }
    // A thread, so that this process stays in its namespaces.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let isolated = unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)
                .and_then(|()| mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>));
            if let Err(error) = isolated {
                return problems.error(format!("namespaces for pods cannot be created ({error}): {NO_CONTAINER}"));
            }
            interfaces(paths, is_encrypted, problems);
            let mut dirs = [paths.node().containerd_root, paths.data(), paths.at("/var/lib")].into_iter();
            if let Some(dir) = dirs.find(|dir| needs_overlay && dir.is_dir())
                && let Err(error) = overlay(&dir)
            {
                problems.error(format!(
                    "containers need overlayfs, which does not work in {} ({error}): run `modprobe overlay`, or mount ext4 or XFS at {}",
                    dir.display(),
                    paths.data().display()
                ));
            }
        });
    });
}

fn interfaces(paths: &Paths, is_encrypted: bool, problems: &mut Problems) {
    let Some(ip) = programs::find(paths, "ip") else { return };
    let failure = |kind: &[&str]| {
        let output = Command::new(&ip).args(["link", "add", kind[0], "type"]).args(kind).output().ok()?;
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).trim().to_owned())
    };
    const REMEDY: &str = "install the kernel's modules, such as the package linux-modules-extra, and restart the machine after an upgrade of the kernel";
    if let Some(why) = failure(&["veth"]) {
        problems.error(format!("pods need veth interfaces, which cannot be created ({why}): {REMEDY}"));
    }
    if is_encrypted {
        if let Some(why) = failure(&["wireguard"]) {
            problems.error(format!(
                "pod-encryption needs the kernel's WireGuard, but such an interface cannot be created ({why}): {REMEDY}"
            ));
        }
    } else if let Some(why) = failure(&["vxlan", "external", "dstport", "4789"]) {
        problems.warning(format!(
            "nodes on different networks need a VXLAN interface, which cannot be created ({why}): {REMEDY}"
        ));
    }
}

/// Mounts an overlay whose layers are in a directory.
fn overlay(parent: &Path) -> std::io::Result<()> {
    let dir = parent.join(format!(".skep-check-{}", std::process::id()));
    let [lower, upper, work, merged] = ["lower", "upper", "work", "merged"].map(|name| dir.join(name));
    let mounted =
        [&lower, &upper, &work, &merged].into_iter().try_for_each(std::fs::create_dir_all).and_then(|()| {
            let options = format!(
                "lowerdir={},upperdir={},workdir={}",
                lower.display(),
                upper.display(),
                work.display()
            );
            mount(Some("overlay"), &merged, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
            // Where the kernel cannot use `work`, it mounts the overlay read-only.
            let written = std::fs::write(merged.join("file"), "");
            umount2(&merged, MntFlags::MNT_DETACH)?;
            written
        });
    let _ = std::fs::remove_dir_all(&dir);
    mounted
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the trials report for a machine whose `/var/lib` is prepared by a thread with mounts of its own; none without root.
    fn tried(prepare: fn(&Path)) -> Option<Vec<String>> {
        if skep_testing::skip::unless_root() {
            return None;
        }
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let run = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
                .unwrap();
            mount(Some("tmpfs"), root.path(), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            std::fs::create_dir_all(paths.at("/var/lib")).unwrap();
            prepare(&paths.at("/var/lib"));
            let mut problems = Problems::default();
            check(&paths, true, false, &mut problems);
            assert_eq!(skep_local_node::entries::names(&paths.at("/var/lib")).count(), 0);
            umount2(root.path(), MntFlags::MNT_DETACH).unwrap();
            problems.0.into_iter().map(|problem| problem.message).collect()
        };
        Some(std::thread::scope(|scope| scope.spawn(run).join().unwrap()))
    }

    #[test]
    fn a_machine_that_runs_pods_passes() {
        assert_eq!(tried(|_| {}).unwrap_or_default(), [""; 0]);
    }

    #[test]
    fn a_data_directory_that_cannot_hold_an_overlay_is_reported() {
        // An overlay cannot be the upper layer of another one.
        let on_overlay = |dir: &Path| {
            let layers = ["lower", "upper", "work"].map(|name| {
                std::fs::create_dir(dir.with_file_name(name)).unwrap();
                format!("{name}dir={}", dir.with_file_name(name).display())
            });
            mount(Some("overlay"), dir, Some("overlay"), MsFlags::empty(), Some(layers.join(",").as_str()))
                .unwrap();
        };
        let Some(problems) = tried(on_overlay) else { return };
        assert!(problems.len() == 1 && problems[0].starts_with("containers need overlayfs"), "{problems:?}");
    }
}
