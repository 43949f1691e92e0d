//! `skep reset`: removes what Skep created on this machine and nothing else. It needs no part of the cluster to work, because
//! any part may be broken. First it stops the server and writes a last snapshot. Then it ends processes, unmounts volumes, and last
//! deletes files, so that it never deletes the content of a volume.

mod kept;
mod kernel;
mod last_copy;
mod leaving;
mod mounts;
mod processes;
mod trees;
mod volumes;

use crate::system_files;
use anstream::{print, println};
use anyhow::{Result, bail, ensure};
use kept::Entries;
use last_copy::LastCopy;
use leaving::Rest;
use skep_configuration::{Paths, registries};
use skep_launcher::containerd::loopback;
use skep_local_node::machine_runtime::{self, MachineRuntime};
use skep_local_node::record::{Record, Role};
use skep_local_node::servers::member;
use skep_local_node::{entries, forwarding, terminal, units};
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

/// Directories that Skep creates if they are missing. They are removed if they are empty.
const DIRECTORIES: &[&str] = &[
    "/etc/kubernetes",
    "/etc/skep/config.yaml.d",
    "/etc/skep",
    "/etc/systemd/logind.conf.d",
    "/etc/systemd/networkd.conf.d",
    "/etc/cni/net.d",
    "/etc/cni",
    "/etc/containerd/certs.d",
    "/etc/containerd",
    "/run/netns",
    "/opt/cni/bin",
    "/opt/cni",
    "/run/containerd/s",
    "/run/containerd",
    // Even `crun --version` creates it.
    "/run/crun",
    "/var/lib/cni/results",
    "/var/lib/cni",
    "/var/lib/kubelet",
    "/var/lib/skep/containerd",
    "/var/lib/skep/images",
    "/var/lib/skep/snapshots",
    "/var/lib/skep/volumes",
    "/var/lib/skep",
    "/var/log/containers",
    "/var/log/pods",
];

/// What to keep.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Options {
    /// Keep the data of the cluster and of pods; `skep init` or `skep join` then reuse the data
    #[arg(long)]
    keep_data: bool,
    /// Also remove the data of local volumes, which is kept otherwise
    #[arg(long, conflicts_with = "keep_data")]
    purge_volumes: bool,
    /// Do not ask before removing the cluster's only server or the data of volumes; without a terminal, the command refuses that otherwise.
    /// Also remove this machine's server if the other servers lose their quorum
    #[arg(short, long, visible_alias = "yes", short_alias = 'y')]
    force: bool,
    /// Write the last snapshot for a purge of the package, which comes when no program is left
    #[arg(long, hide = true, requires = "keep_data")]
    before_purge: bool,
}

/// What could not be removed.
#[derive(Debug, Default)]
struct Leftovers(Vec<String>);

impl Leftovers {
    fn add(&mut self, what: impl Into<String>) {
        self.0.push(what.into());
    }

    fn ok<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.add(format!("{error:#}"))).ok()
    }
}

/// Removes everything; fails with a list of what is left. A server leaves its cluster first.
pub fn reset(paths: &Paths, options: Options) -> Result<()> {
    if paths.is_machine() && !nix::unistd::geteuid().is_root() {
        bail!("skep reset needs root: run it with sudo");
    }
    // Skep starts nothing before it writes the record. Without a record, directories and cgroups that all kubelets share belong
    // to another kubelet.
    let unfinished = paths.reset_unfinished();
    let was_node = paths.record().exists() || unfinished.exists();
    // A damaged record must not prevent the reset.
    let record = Record::read(paths).ok().flatten();
    let has_left = std::fs::read(&unfinished).is_ok_and(|text| !text.is_empty());
    if options.purge_volumes && !options.force {
        confirm("the data of all local volumes on this machine, of which snapshots have no copy")?;
    }
    let rest = match &record {
        Some(record) if record.role == Role::Server && !options.keep_data && !has_left => {
            leaving::leave(paths, record, options.force)?
        }
        Some(record) if record.role == Role::Server => Rest::Nothing,
        Some(_) => Rest::Servers(None),
        None => rest_without_record(paths),
    };
    let ends_cluster = matches!(rest, Rest::Nothing) && !options.keep_data && !has_left;
    if ends_cluster && !options.force {
        confirm("the only server, and with it the whole cluster")?;
    }
    if was_node && !options.keep_data {
        // A full disk must not prevent the reset.
        let _ = std::fs::write(&unfinished, "left the cluster\n");
    }
    let had_plugin =
        record.as_ref().is_some_and(|it| it.settings(paths).is_ok_and(|all| all.has_external_network()));
    let local_volumes = volumes::directories(paths);
    let (backups, flags) = (kept::backups(paths), kept::flags_for_restore(paths));
    // A container runtime watches this directory, and would not notice a new one in its place.
    let watched = machine_runtime::runs_any(paths).then_some("/etc/cni/net.d");
    let leftovers = remove(paths, options, was_node, has_left, &local_volumes);
    if leftovers.0.is_empty() {
        let _ = std::fs::remove_file(&unfinished);
    }
    for dir in DIRECTORIES.iter().filter(|dir| (was_node || dir.contains("skep")) && Some(**dir) != watched) {
        let _ = std::fs::remove_dir(paths.at(dir));
    }
    if !leftovers.0.is_empty() {
        bail!(
            "the following could not be removed; restart the machine and run `skep reset` again, or remove it by hand:\n  {}",
            leftovers.0.join("\n  ")
        );
    }
    println!("This machine is no longer a node.");
    if had_plugin {
        let text = "the interfaces, routes and rules of the CNI plugin remain: remove its files in /etc/cni/net.d, and restart the machine";
        skep_local_node::terminal::report("warning", text);
    }
    if !options.keep_data {
        print_kept([backups, Entries::read(paths, was_node).others].concat(), &local_volumes, &flags);
    } else if member::is_replicated(paths) {
        println!("Its server still belongs to the cluster: the other servers see it as unreachable.");
    }
    if let (Some(Record { node, .. }), Rest::Servers(api)) = (record, rest) {
        let name = node.name;
        if api.is_none_or(|api| api.delete(&format!("/api/v1/nodes/{name}")).is_err()) {
            println!("If the cluster still exists, remove the node from it: kubectl delete node {name}");
        }
    }
    Ok(())
}

/// What there is of the cluster where no record tells the role of this machine. If it has the data of a server, that may be the only one.
fn rest_without_record(paths: &Paths) -> Rest {
    if paths.store().exists() { Rest::Nothing } else { Rest::Servers(None) }
}

/// Ends processes, unmounts volumes and deletes files, in this order. `is_repeated` says that an earlier reset has begun that.
fn remove(
    paths: &Paths,
    options: Options,
    was_node: bool,
    is_repeated: bool,
    local_volumes: &[PathBuf],
) -> Leftovers {
    let mut leftovers = Leftovers::default();
    eprintln!("Stopping programs and pods");
    units::withdraw_routes();
    leftovers.ok(units::stop(units::ALL));
    // Before the pods end, because one of them may be the key management service.
    let last_copy = (!options.keep_data).then(|| LastCopy::write(paths, is_repeated));
    if options.before_purge {
        last_copy::write_for_purge(paths);
    }
    if let Some(Some(runtime)) = leftovers.ok(MachineRuntime::recorded(paths))
        && leftovers.ok(runtime.remove_pods(paths)).is_none()
    {
        // The pods may still run. The next reset needs their directories to tell them from the runtime's other pods.
        return leftovers;
    }
    processes::end_containers(paths, &mut leftovers);
    let mut mounted = vec![paths.at("/run/skep"), paths.data()];
    if was_node {
        mounted.push(paths.node().agent_data);
    }
    let mut kept = Entries::read(paths, was_node).others;
    kept.retain(|path| !path.is_symlink());
    kept.extend_from_slice(local_volumes);
    mounts::unmount_below(paths, &mounted, &kept, &mut leftovers);
    for namespace in namespaces(paths) {
        mounts::unmount(&namespace, &mut leftovers);
        trees::remove(paths, &namespace, &mut leftovers);
    }
    eprintln!("Removing network and files");
    kernel::remove(paths, was_node, &mut leftovers);
    leftovers.ok(forwarding::restore(paths));
    if let Some(last_copy) = last_copy {
        kept::move_snapshots_out(paths);
        if leftovers.ok(last_copy.release_data(paths)).is_none() {
            return leftovers;
        }
    }
    for path in files(paths, options.keep_data, was_node) {
        trees::remove(paths, &path, &mut leftovers);
    }
    if options.purge_volumes {
        local_volumes.iter().for_each(|dir| volumes::purge(paths, dir, &mut leftovers));
    }
    system_files::reload(paths);
    leftovers.ok(registries::write(&paths.registries(), &registries::Registries::default()));
    leftovers
}

/// Prints what stays on the machine although it belonged to the node.
fn print_kept(mut files: Vec<PathBuf>, local_volumes: &[PathBuf], flags: &[String]) {
    for dir in local_volumes.iter().filter(|dir| volumes::has_any(dir)) {
        let text =
            format!("The data of local volumes was kept: delete {} if nobody needs it.", dir.display());
        print!("{}", terminal::wrap(&text, "", ""));
        files.retain(|path| path != dir);
    }
    files.retain(|path| path.exists());
    files.sort();
    files.dedup();
    if !files.is_empty() {
        println!("Snapshots, which contain the cluster's keys, and your own files were kept:");
        files.iter().for_each(|path| println!("  {}", path.display()));
    }
    if !flags.is_empty() {
        println!(
            "To restore a snapshot, give `skep init --from` these flags again:\n  {}",
            flags.join("\n  ")
        );
    }
}

/// Fails unless somebody at a terminal agrees to the removal of `what`.
fn confirm(what: &str) -> Result<()> {
    ensure!(
        std::io::stdin().is_terminal(),
        "this would remove {what}, and there is no terminal to ask. Nothing was removed: add --force if you mean it"
    );
    eprint!("{}Type yes to continue: ", terminal::wrap(&format!("This removes {what}."), "", ""));
    std::io::stderr().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was removed");
    Ok(())
}

/// The files that Skep created, without local volumes and backups.
fn files(paths: &Paths, keep_data: bool, was_node: bool) -> Vec<PathBuf> {
    let node_files = machine_runtime::node_files(paths);
    let mut files = vec![
        paths.at("/run/skep"),
        paths.machine_runtime(),
        node_files.cni_conf.join("10-skep.conflist"),
        node_files.cni_bin.join("skep-cni"),
        paths.at("/etc/systemd/logind.conf.d/99-skep.conf"),
        paths.at("/etc/systemd/logind.conf.d/zz-skep.conf"),
    ];
    if was_node {
        // Earlier versions wrote a copy instead of a link. Any other file is the user's.
        let (admin, own) = (paths.admin(), paths.server_admin());
        let is_copy =
            std::fs::read(&own).is_ok_and(|own| std::fs::read(&admin).is_ok_and(|text| text == own));
        if is_copy || std::fs::read_link(&admin).is_ok_and(|to| to == own) {
            files.push(admin);
        }
        files.extend(loopback::files(paths, &node_files.cni_bin));
    }
    files.extend(cached_results(paths));
    files.extend(system_files::written(paths));
    if !keep_data {
        if was_node {
            files.extend(links_to_logs(&paths.at("/var/log/containers")));
        }
        files.push(paths.former_programs());
        let own = Entries::read(paths, was_node).own;
        files.extend(own.into_iter().filter(|path| *path != paths.reset_unfinished()));
        // Last, because a reset that is repeated after an interruption reads from it what to keep.
        files.push(paths.flags_config());
    }
    let files: Vec<PathBuf> = files.iter().map(|file| mounts::in_real_directory(file)).collect();
    [volumes::directories(paths), kept::backups(paths)]
        .concat()
        .iter()
        .flat_map(|dir| [mounts::in_real_directory(dir), mounts::real(dir)])
        .fold(files, |files, kept| files.into_iter().flat_map(|path| volumes::beside(path, &kept)).collect())
}

/// Results of CNI calls that containerd has cached for pods that ended without a CNI DEL.
fn cached_results(paths: &Paths) -> Vec<PathBuf> {
    let node_files = paths.node();
    let state = node_files.containerd_state.display().to_string();
    let sandboxes: Vec<String> =
        entries::names(&node_files.containerd_root.join("io.containerd.grpc.v1.cri/sandboxes")).collect();
    let is_own = |file: &PathBuf| {
        let is_named = sandboxes.iter().any(|id| file.to_string_lossy().contains(id));
        is_named || std::fs::read_to_string(file).is_ok_and(|text| text.contains(&state))
    };
    entries::paths(&paths.at("/var/lib/cni/results")).filter(is_own).collect()
}

/// The network namespaces of those pods. Others in the same directory belong to other programs.
fn namespaces(paths: &Paths) -> Vec<PathBuf> {
    let results: String =
        cached_results(paths).iter().filter_map(|file| std::fs::read_to_string(file).ok()).collect();
    let dir = mounts::real(&paths.at("/run/netns"));
    let own = entries::names(&dir)
        .filter(|name| name.starts_with("cni-") && results.contains(&format!("/run/netns/{name}\"")));
    own.map(|name| dir.join(name)).collect()
}

/// Links to logs of pods, which are removed.
fn links_to_logs(dir: &Path) -> Vec<PathBuf> {
    entries::paths(dir)
        .filter(|path| std::fs::read_link(path).is_ok_and(|to| to.to_string_lossy().contains("/log/pods/")))
        .collect()
}

#[cfg(test)]
mod tests;
