//! The configuration of a containerd on this machine, and what is wrong with it.

mod additions;
mod bolt;
mod damage;
pub(crate) mod logins;
pub mod loopback;
pub mod lost_registries;
pub(crate) mod own_shim;
mod registries_yaml;
mod release;
pub(crate) mod start;
pub mod takeover;

use self::additions::Merged;
use self::release::version;
use anyhow::{Context, Result};
use skep_configuration::containerd::{Containerd, Version};
use skep_configuration::{PAUSE_IMAGE, Paths, crun, shim};
use skep_local_node::{entries, programs};
use std::path::Path;

/// Archive of the package's sandbox image.
const PAUSE_ARCHIVE: &str = "skep-pause.tar";

/// What a person should correct, although containerd runs.
pub fn findings(paths: &Paths) -> Vec<String> {
    if paths.machine_runtime().exists() {
        return Vec::new();
    }
    // `configuration` reports a file that cannot be read.
    findings_with(paths, &registries_yaml::read(paths).unwrap_or_default().skipped)
}

/// As [`findings`], with the entries of `registries.yaml` that are ignored.
fn findings_with(paths: &Paths, ignored: &[String]) -> Vec<String> {
    let file = paths.registries_yaml();
    let mut found: Vec<String> = ignored.iter().map(|text| format!("{}: {text}", file.display())).collect();
    found.extend(damage::set_aside(&paths.node().containerd_root).map(|dir| {
        format!("damaged data of containerd was set aside: import again the images that you imported by hand, and delete {}", dir.display())
    }));
    found
}

/// The configuration for a containerd. One with additions has been read by it.
pub fn configuration(paths: &Paths, program: &Path) -> Result<Merged> {
    let version = version(program)?;
    // A file that cannot be read is an error of the configuration.
    registries_yaml::read(paths)?;
    configuration_for(paths, program, version)
}

/// As [`configuration`], for a known version and without a check of `registries.yaml`.
fn configuration_for(paths: &Paths, program: &Path, version: Version) -> Result<Merged> {
    let node_files = paths.node();
    let private = node_files.containerd_state.join("io.containerd.grpc.v1.cri/netns");
    let (crun, has_runc) = (programs::find(paths, "crun"), programs::find(paths, "runc").is_some());
    let selinux = confines_containers(paths);
    // Skep's shim supports neither SELinux labels nor checkpoints. Without it, crun differs too much from runc.
    let has_own_shim =
        programs::find(paths, shim::OWN).is_some() && !selinux && programs::find(paths, "criu").is_none();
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
        prefers_crun: has_own_shim && crun.as_ref().is_some_and(|crun| is_usable_crun(paths, crun, version)),
        crun,
        has_runc,
        has_own_shim,
        selinux,
        ..Containerd::of(&node_files)
    };
    let mut merged = additions::merged(paths, &own.config(version), version.format())?;
    if merged.has_additions {
        let dir = paths.containerd_additions();
        let (name, dir) = (format!("containerd {}.{}", version.0, version.1), dir.display());
        let (effective, unknown) = dump(program, &merged.text)
            .with_context(|| format!("{name} refuses its settings: correct the files in {dir}"))?;
        let warning = |key| format!("{name} ignores the key {key}: correct the files in {dir}");
        merged.warnings.extend(unknown.iter().map(warning));
        merged.effective = Some(effective);
    }
    Ok(merged)
}

/// Whether an installed crun can run all pods of this machine.
fn is_usable_crun(paths: &Paths, program: &Path, containerd: Version) -> bool {
    let [printed, _] = release::ask(program, &["--version"], "").unwrap_or_default();
    let hybrid = std::fs::read_to_string(paths.at(crun::HYBRID_CONTROLLERS)).unwrap_or_default();
    crun::check(&printed, containerd, paths.node().systemd_cgroup, &hybrid).is_ok()
}

/// Lets containerd read a configuration. Returns it with all defaults, and the unknown keys, which containerd names from 2.0 on.
fn dump(program: &Path, text: &str) -> Result<(String, Vec<String>)> {
    let [all, log] = release::ask(program, &["--config", "/dev/stdin", "config", "dump"], text)?;
    let key = |line: &str| {
        let (_, rest) = line.split_once("Ignoring unknown key")?.1.split_once(" key=")?;
        let words = rest.strip_prefix('"').map_or(rest.split(' ').next(), |rest| rest.split('"').next());
        Some(words?.replace(' ', "."))
    };
    Ok((all, log.lines().filter_map(key).collect()))
}

/// Whether SELinux is enforced, with the policy of the package `container-selinux`. Without that, labelled containers would not start.
fn confines_containers(paths: &Paths) -> bool {
    std::fs::read(paths.at("/sys/fs/selinux/enforce")).is_ok_and(|mode| mode.starts_with(b"1"))
        && paths.at("/usr/share/containers/selinux/contexts").exists()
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
    fn containers_get_labels_where_selinux_is_enforced_with_their_policy() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let program = programs::find(&Paths::below("/".as_ref()), "containerd").expect("install containerd");
        for (file, text, expected) in [
            ("/sys/fs/selinux/enforce", "1", false),
            ("/usr/share/containers/selinux/contexts", "", true),
            ("/sys/fs/selinux/enforce", "0", false),
        ] {
            skep_configuration::files::replace(&paths.at(file), text.as_bytes(), 0o644).unwrap();
            let config = configuration(&paths, &program).unwrap().text;
            assert!(config.contains(&format!("\nenable_selinux = {expected}\n")), "{config}");
        }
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
        assert!(with("'yes'").unwrap_err().contains("refuses its settings: correct the files"));
        std::fs::create_dir_all(paths.node().containerd_state.join("io.containerd.grpc.v1.cri/netns/cni-1"))
            .unwrap();
        assert!(with("true").unwrap().contains("\nnetns_mounts_under_state_dir = true\n"));
    }
}
