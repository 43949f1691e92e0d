//! Prepares and starts containerd.

use crate::additions::{self, Merged};
use crate::{damage, registries_yaml};
use anyhow::{Context, Result, bail};
use nix::sys::memfd::{MFdFlags, memfd_create};
use skep_host::programs::exec;
use skep_host::record::Record;
use skep_host::secrets;
use skep_host::{entries, programs};
use skep_machine::containerd::{Containerd, Version};
use skep_machine::{PAUSE_IMAGE, Paths, Settings, files, proxy, registries};
use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Archive of the package's sandbox image.
const PAUSE_ARCHIVE: &str = "skep-pause.tar";

/// Writes containerd's configuration, and replaces this process by it; returns only when that fails.
pub(super) fn run(paths: &Paths, settings: &Settings, record: &Record) -> Result<()> {
    let node_files = paths.node();
    let Some(program) = programs::find(paths, "containerd") else {
        bail!("containerd is missing: install the package containerd")
    };
    let Merged { text, warnings, .. } = configuration(paths, &program)?;
    // The state is missing only at the first start after a boot, when no container runs. `root_path` puts layers elsewhere.
    if !node_files.containerd_state.exists() && !text.contains("root_path") {
        damage::repair(&node_files.containerd_root)?;
    }
    warnings.into_iter().chain(findings(paths)).for_each(|warning| eprintln!("{warning}"));
    for dir in
        [&node_files.cni_bin, &node_files.cni_conf, &node_files.containerd_root, &node_files.containerd_state]
    {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let hosts = registries_yaml::read(paths)?.hosts.with_mirrors(settings.values("registry-mirrors"));
    for registry in registries::write(&paths.registries(), &hosts)? {
        let file = paths.registries().join(&registry).join("hosts.toml");
        eprintln!(
            "the mirrors and CAs of {registry} are ignored, because {} was not written by skep: remove that file, or add them to it",
            file.display()
        );
    }
    let file = paths.containerd_config();
    files::replace(&file, text.as_bytes(), secrets::mode(&text))?;
    let proxy = proxy::environment(settings, &record.cluster, &record.node, |name| std::env::var(name).ok());
    let mut variables: Vec<(&str, OsString)> =
        proxy.into_iter().map(|(name, value)| (name, value.into())).collect();
    variables.push(("PATH", search_path(&program)?));
    let arguments = [OsString::from("--config"), file.into()];
    Err(exec(&program, &arguments, &variables))
}

/// What a person should correct, although containerd runs.
pub fn findings(paths: &Paths) -> Vec<String> {
    if paths.machine_runtime().exists() {
        return Vec::new();
    }
    let installed = || version(&programs::find(paths, "containerd")?).ok();
    let file = paths.registries_yaml();
    // `configuration` reports a file that cannot be read.
    let ignored = registries_yaml::read(paths).unwrap_or_default().warnings(installed);
    let mut found: Vec<String> = ignored.iter().map(|text| format!("{}: {text}", file.display())).collect();
    found.extend(damage::set_aside(&paths.node().containerd_root).map(|dir| {
        format!("damaged data of containerd was set aside: import again the images that you imported by hand, and delete {}", dir.display())
    }));
    found
}

/// The configuration for a containerd. One with additions has been read by it.
pub fn configuration(paths: &Paths, program: &Path) -> Result<Merged> {
    let (node_files, version) = (paths.node(), version(program)?);
    let private = node_files.containerd_state.join("io.containerd.grpc.v1.cri/netns");
    let own = Containerd {
        // Only the package has an image of its own; containerd pulls its default one.
        sandbox_image: node_files
            .images
            .iter()
            .any(|dir| dir.join(PAUSE_ARCHIVE).exists())
            .then(|| PAUSE_IMAGE.to_owned()),
        registries: Some(paths.registries()),
        restricted: is_restricted(&std::fs::read_to_string("/proc/self/status").unwrap_or_default()),
        // containerd allows no change while pods of an earlier version have theirs there, at most until the next boot.
        private_namespaces: entries::paths(&private).next().is_some(),
        crun: programs::find(paths, "crun"),
        has_runc: programs::find(paths, "runc").is_some(),
        ..Containerd::of(&node_files)
    };
    let own = own.config(version) + &registries_yaml::read(paths)?.logins(version.format());
    let merged = additions::merged(paths, &own, version.format())?;
    if merged.has_additions {
        let dir = paths.containerd_additions();
        accepts(program, &merged.text).with_context(|| {
            format!("containerd refuses its settings: correct the files in {}", dir.display())
        })?;
    }
    Ok(merged)
}

/// Lets containerd read a configuration, which touches no disk, since it may have passwords.
fn accepts(program: &Path, text: &str) -> Result<()> {
    let mut file = File::from(memfd_create("containerd.toml", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    let output =
        Command::new(program).args(["--config", "/dev/stdin", "config", "dump"]).stdin(file).output()?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).lines().next_back().unwrap_or_default());
    }
    Ok(())
}

/// The version of a containerd, which must be a supported one.
fn version(program: &Path) -> Result<Version> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    let output = String::from_utf8_lossy(&output.stdout);
    let version = Version::parse(&output)
        .with_context(|| format!("{} has an unknown version: {output:?}", program.display()))?;
    if version < Version::OLDEST {
        bail!("containerd {}.{} is too old: install 1.6 or later", version.0, version.1);
    }
    Ok(version)
}

/// The `PATH` for a containerd. Its own directory is the first, because the shim must be of the same release.
fn search_path(program: &Path) -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = program.parent().map(Path::to_path_buf);
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    Ok(std::env::join_paths(own.into_iter().chain(std::env::split_paths(&path)).chain(system))?)
}

/// Whether this process lacks CAP_SYS_RESOURCE, as in a container, and so cannot protect others from the OOM killer.
fn is_restricted(status: &str) -> bool {
    const SYS_RESOURCE: u64 = 1 << 24;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
    effective.is_some_and(|bits| bits & SYS_RESOURCE == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_without_cap_sys_resource_is_restricted() {
        assert!(is_restricted("Name:\tx\nCapEff:\t000001fffeffffff\n"));
        assert!(!is_restricted("Name:\tx\nCapEff:\t000001ffffffffff\n"));
        assert!(!is_restricted(""));
    }

    #[test]
    fn containerd_reads_the_merged_settings_and_names_a_wrong_one() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let program = programs::find(&Paths::below("/".as_ref()), "containerd").expect("install containerd");
        let plugin = if version(&program).unwrap().format() == 2 { "grpc.v1.cri" } else { "cri.v1.runtime" };
        std::fs::create_dir_all(paths.containerd_additions()).unwrap();
        let with = |value: &str| {
            let text = format!(
                "[plugins.'io.containerd.{plugin}']\ndevice_ownership_from_security_context = {value}"
            );
            std::fs::write(paths.containerd_additions().join("a.toml"), text).unwrap();
            configuration(&paths, &program).map(|merged| merged.text).map_err(|error| format!("{error:#}"))
        };
        assert!(with("true").unwrap().contains("\nnetns_mounts_under_state_dir = false\n"));
        assert!(with("'yes'").unwrap_err().contains("containerd refuses its settings"));
        std::fs::create_dir_all(paths.node().containerd_state.join("io.containerd.grpc.v1.cri/netns/cni-1"))
            .unwrap();
        assert!(with("true").unwrap().contains("\nnetns_mounts_under_state_dir = true\n"));
    }
}
