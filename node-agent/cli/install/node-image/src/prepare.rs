//! Gives a container the mounts and cgroups of a machine. All of them end with the container.

use anyhow::{Context, Result, bail, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use ring::rand::{SystemRandom, generate};
use skep_configuration::{Paths, files};
use std::fs;
use std::path::Path;

const CGROUPS: &str = "/sys/fs/cgroup";
const NONE: Option<&str> = None;

/// Must run before the process has further threads.
pub(super) fn container(paths: &Paths) -> Result<()> {
    check_engine()?;
    // The engine keeps the container's files over a restart, but these describe processes.
    for dir in ["/run/skep", "/run/containerd", "/run/netns"] {
        mount_new("tmpfs", dir.as_ref(), "mode=755")?;
    }
    // A machine loses this file when it restarts; kured would restart the node again and again.
    let _ = fs::remove_file("/run/reboot-required");
    // A new one, even if the host's is mounted here: the pins of two nodes have the same names.
    mount_new("bpf", &paths.node().bpffs, "mode=700")?;
    own_cgroups()?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SHARED, NONE).context("cannot share the mounts")?;
    for usual in ["/run/containerd/containerd.sock", "/run/k3s/containerd/containerd.sock"] {
        files::link(usual.as_ref(), &paths.node().containerd_socket)?;
    }
    // Add-ons such as Spegel read the layers of images there. A directory of the user's stays.
    let usual = paths.at("/var/lib/containerd");
    if usual.symlink_metadata().is_err()
        && let Err(error) = files::link(&usual, &paths.node().containerd_root)
    {
        eprintln!("{error:#}");
    }
    // Tests for kind put static pods there with `docker cp`, which creates no directory. A read-only mount is the user's choice.
    let _ = fs::create_dir_all(paths.at("/etc/kubernetes/manifests"));
    Ok(())
}

/// A server without a node needs no privileges, but must not find the sockets of its last run.
pub(super) fn for_server(paths: &Paths) -> Result<()> {
    let _ = fs::remove_dir_all("/run/skep");
    files::replace(&paths.without_node(), b"", 0o644)
}

/// Creates what a container needs in its data directory.
pub(super) fn data(paths: &Paths) -> Result<()> {
    files::private_dir(&paths.data())?;
    // `config.yaml.d` is a link to it, so that the flags stay with the data.
    fs::create_dir_all(paths.data().join("config.yaml.d"))?;
    machine_id(paths)
}

/// Refuses a container in which a node cannot work, or would change the host.
fn check_engine() -> Result<()> {
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    ensure!(
        users.is_empty() || users.split_whitespace().eq(["0", "0", "4294967295"]),
        "this container has a user namespace, as with rootless Docker or Podman, where eBPF programs cannot be loaded: use an engine \
         that runs as root (`sudo podman`, `podman machine set --rootful`), and with userns-remap add --userns=host"
    );
    let may_configure = fs::File::options().write(true).open("/proc/sys/net/ipv4/ip_forward").is_ok();
    // Engines may show the host's cgroups, in which the pods of all clusters would meet.
    ensure!(
        may_configure && unshare(CloneFlags::CLONE_NEWCGROUP).is_ok(),
        "a node needs to mount file systems and to load eBPF programs: start the container with --privileged"
    );
    ensure!(
        !["docker0", "podman0"].iter().any(|bridge| Path::new("/sys/class/net").join(bridge).exists()),
        "this container is in the host's network, which a node would change: remove --network host, and publish ports with -p"
    );
    Ok(())
}

fn mount_new(kind: &str, at: &Path, options: &str) -> Result<()> {
    let mounted = fs::create_dir_all(at)
        .and_then(|()| Ok(mount(Some(kind), at, Some(kind), MsFlags::empty(), Some(options))?));
    mounted.with_context(|| {
        format!("cannot mount {kind} at {}, as in a container with --read-only", at.display())
    })
}

/// Mounts the cgroups again, with those of the container as their roots.
fn own_cgroups() -> Result<()> {
    let root = Path::new(CGROUPS);
    let is_unified = root.join("cgroup.controllers").exists();
    // The host must not lose its mounts.
    if mount(NONE, root, NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).is_ok() {
        umount2(root, MntFlags::MNT_DETACH).with_context(|| format!("cannot unmount {CGROUPS}"))?;
    }
    let unified = if is_unified { root.to_owned() } else { root.join("unified") };
    if !is_unified {
        mount_new("tmpfs", root, "mode=755")?;
        for (name, options) in hierarchies(&fs::read_to_string("/proc/self/cgroup")?) {
            mount_new("cgroup", &root.join(name), &options)?;
            for controller in name.split(',').filter(|controller| *controller != name) {
                files::link(&root.join(controller), name.as_ref())?;
            }
        }
    }
    mount_new("cgroup2", &unified, "")?;
    // Only the root of the host lacks this file.
    ensure!(
        unified.join("cgroup.type").exists(),
        "the engine has given this container no cgroup v2 of its own, so the node's eBPF programs would apply to the whole host: \
         add systemd.unified_cgroup_hierarchy=1 to the host's kernel command line"
    );
    if is_unified { delegate(root) } else { Ok(()) }
}

/// The name and the mount options of each hierarchy of cgroup v1 in `/proc/self/cgroup`.
fn hierarchies(memberships: &str) -> impl Iterator<Item = (&str, String)> {
    let controllers = memberships.lines().filter_map(|line| line.split(':').nth(1));
    controllers.filter(|all| !all.is_empty()).map(|all| match all.strip_prefix("name=") {
        Some(name) => (name, format!("none,{all}")),
        None => (all, all.to_owned()),
    })
}

/// Enables all controllers for the children of a cgroup v2, which must have no process for that.
fn delegate(root: &Path) -> Result<()> {
    let init = root.join("init");
    fs::create_dir_all(&init).with_context(|| format!("cannot create {}", init.display()))?;
    let available = fs::read_to_string(root.join("cgroup.controllers"))?;
    let all: Vec<String> = available.split_whitespace().map(|name| format!("+{name}")).collect();
    // `docker exec` may add a process meanwhile.
    for _ in 0..100 {
        for process in fs::read_to_string(root.join("cgroup.procs"))?.lines() {
            let _ = fs::write(init.join("cgroup.procs"), process);
        }
        if fs::write(root.join("cgroup.subtree_control"), all.join(" ")).is_ok() {
            return Ok(());
        }
    }
    bail!("the controllers of this container's cgroup cannot be enabled: start it with --cgroupns=private")
}

/// 128 random bits, in hexadecimal digits.
pub(super) fn random_id() -> Result<String> {
    let bytes = generate(&SystemRandom::new()).ok().context("the kernel provides no random numbers")?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes.expose())))
}

/// Gives the node an ID that lasts as long as its data.
fn machine_id(paths: &Paths) -> Result<()> {
    let file = paths.data().join("machine-id");
    if !fs::read_to_string(&file).is_ok_and(|id| id.trim().len() == 32) {
        files::replace(&file, format!("{}\n", random_id()?).as_bytes(), 0o444)?;
    }
    files::link(&paths.at("/etc/machine-id"), &file)
}

#[cfg(test)]
mod tests {
    #[test]
    fn hierarchies_are_mounted_with_the_options_that_the_host_gave_them() {
        let found: Vec<_> = super::hierarchies("9:name=systemd:/a\n2:cpu,cpuacct:/b:c\n0::/\n").collect();
        assert_eq!(found, [("systemd", "none,name=systemd".into()), ("cpu,cpuacct", "cpu,cpuacct".into())]);
    }
}
