//! CRI-O instead of containerd, on nodes in network namespaces. Its settings are its defaults, except for paths and cgroups.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use skep_configuration::PAUSE_IMAGE;

use super::config::{Config, Node};
use super::daemons;
use super::program::{CRIO, process_name};
use crate::file;
use crate::proc::Process;
use crate::run::command;

/// runc for machines that are containers themselves, where no process can be protected from the OOM killer. containerd has a setting
/// for that.
const RUNC: &str = r#"#!/bin/sh
for word; do
    [ "$before" != --bundle ] || sed -i 's/"oomScoreAdj": *-[0-9]*/"oomScoreAdj": 0/' "$word/config.json"
    before=$word
done
exec runc "$@"
"#;

/// The absolute path of a folder with CRI-O's programs.
///
/// # Errors
/// When one of them is missing.
pub fn folder(dir: &Path) -> Result<PathBuf> {
    for program in ["crio", "pinns"] {
        ensure!(dir.join(program).is_file(), "--crio {}: put CRI-O's program {program} there", dir.display());
    }
    Ok(std::path::absolute(dir)?)
}

/// The directories of a node's CRI-O: one that survives a reboot, and one that does not.
fn directories(config: &Config, node: &Node) -> [PathBuf; 2] {
    [config.node_dir(node).join("crio"), config.node_run(node).join("crio")]
}

/// Writes CRI-O's configuration and returns its command line.
///
/// # Errors
/// When a file cannot be written.
pub fn prepare(config: &Config, node: &Node) -> Result<Command> {
    let programs = config.crio.as_ref().context("this cluster does not use CRI-O")?;
    let (files, [dir, run]) = (daemons::paths(config, node), directories(config, node));
    for dir in [&files.cni_bin, &files.cni_conf, &dir, &run] {
        fs::create_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
    }
    let settings = format!(
        r#"[crio]
log_dir = "{dir}/logs"
version_file = "{run}/version"
clean_shutdown_file = "{dir}/clean.shutdown"
[crio.api]
listen = "{socket}"
[crio.runtime]
cgroup_manager = "cgroupfs"
container_exits_dir = "{run}/exits"
container_attach_socket_dir = "{run}"
namespaces_dir = "{run}"
pinns_path = "{programs}/pinns"
default_runtime = "runc"
[crio.runtime.runtimes.runc]
runtime_path = "{dir}/runc"
runtime_root = "{run}/runc"
monitor_cgroup = "pod"
monitor_env = ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
[crio.image]
pause_image = "{PAUSE_IMAGE}"
pause_command = ""
signature_policy = "{dir}/policy.json"
[crio.network]
network_dir = "{conf}"
plugin_dirs = ["{bin}"]
[crio.nri]
enable_nri = false
"#,
        dir = dir.display(),
        run = run.display(),
        socket = files.containerd_socket.display(),
        programs = programs.display(),
        conf = files.cni_conf.display(),
        bin = files.cni_bin.display(),
    );
    let storage = format!(
        "[storage]\ndriver = \"overlay\"\ngraphroot = \"{}/storage\"\nrunroot = \"{}/storage\"\n",
        dir.display(),
        run.display()
    );
    fs::write(dir.join("crio.conf"), settings)?;
    fs::write(dir.join("storage.conf"), storage)?;
    fs::write(dir.join("policy.json"), r#"{"default": [{"type": "insecureAcceptAnything"}]}"#)?;
    fs::write(dir.join("registries.conf"), "")?;
    file::update(&dir.join("runc"), RUNC.as_bytes(), 0o755)?;
    let mut start = command(programs.join(CRIO.name));
    start.arg("--config").arg(dir.join("crio.conf")).args(["--config-dir", ""]);
    start.arg("--registries-conf").arg(dir.join("registries.conf"));
    start.env("CONTAINERS_STORAGE_CONF", dir.join("storage.conf"));
    Ok(start)
}

/// Whether a node's CRI-O accepts connections.
#[must_use]
pub fn is_ready(config: &Config, node: &Node) -> bool {
    UnixStream::connect(config.containerd_socket(node)).is_ok()
}

/// Podman with the storage of a node's CRI-O.
#[must_use]
pub fn podman(config: &Config, node: &Node) -> Command {
    let [dir, run] = directories(config, node);
    let mut podman = command("podman");
    podman.env("CONTAINERS_STORAGE_CONF", dir.join("storage.conf")).arg("--tmpdir").arg(run.join("podman"));
    podman
}

/// Makes a node's CRI-O pull the images of these registries from a mirror without TLS.
///
/// # Errors
/// When the file cannot be written, or CRI-O does not run.
pub fn set_mirror<'a>(
    config: &Config,
    node: &Node,
    registries: impl Iterator<Item = &'a String>,
    url: &str,
) -> Result<()> {
    let location = url.trim_start_matches("http://");
    let entry =
        |name| format!("[[registry]]\nprefix = \"{name}\"\nlocation = \"{location}\"\ninsecure = true\n");
    let [dir, _] = directories(config, node);
    fs::write(dir.join("registries.conf"), registries.map(entry).collect::<String>())?;
    let process = Process::read(&config.pid_file(&process_name(CRIO.name, node)))?;
    process.context("CRI-O does not run")?.signal(Signal::SIGHUP);
    Ok(())
}
