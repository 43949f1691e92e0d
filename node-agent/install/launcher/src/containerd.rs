//! Prepares and starts containerd.

use crate::additions::{self, Merged};
use crate::release::{self, Release, version};
use crate::{damage, logins, registries_yaml, takeover};
use anyhow::{Context, Result};
use skep_host::programs::exec;
use skep_host::record::Record;
use skep_host::secrets;
use skep_host::{entries, programs};
use skep_machine::containerd::Containerd;
use skep_machine::{PAUSE_IMAGE, Paths, Settings, files, proxy, registries};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Archive of the package's sandbox image.
const PAUSE_ARCHIVE: &str = "skep-pause.tar";

/// Writes containerd's configuration, and replaces this process by it; returns only when that fails.
pub(super) fn run(paths: &Paths, settings: &Settings, record: &Record) -> Result<()> {
    let node_files = paths.node();
    let path = search_path(paths)?;
    let (release, Merged { text, warnings, .. }) = takeover::choose(paths, Release::installed(paths, &path))?;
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
    let wanted = registries_yaml::read(paths)?;
    let hosts = wanted.hosts.with_mirrors(settings.values("registry-mirrors"));
    for registry in registries::write(&paths.registries(), &hosts)? {
        let file = paths.registries().join(&registry).join("hosts.toml");
        eprintln!(
            "the mirrors and CAs of {registry} are ignored, because {} was not written by skep: remove that file, or add them to it",
            file.display()
        );
    }
    logins::write(paths, &wanted.logins, || dump(&release.daemon, &text).map(|(all, _)| all))?;
    release.offer_shim(paths)?;
    let file = paths.containerd_config();
    files::replace(&file, text.as_bytes(), secrets::mode(&text))?;
    let proxy = proxy::environment(settings, &record.cluster, &record.node, |name| std::env::var(name).ok());
    let mut variables: Vec<(&str, OsString)> =
        proxy.into_iter().map(|(name, value)| (name, value.into())).collect();
    variables.push(("PATH", path));
    let arguments = [OsString::from("--config"), file.into()];
    Err(exec(&release.daemon, &arguments, &variables))
}

/// What a person should correct, although containerd runs.
pub fn findings(paths: &Paths) -> Vec<String> {
    if paths.machine_runtime().exists() {
        return Vec::new();
    }
    let file = paths.registries_yaml();
    // `configuration` reports a file that cannot be read.
    let ignored = registries_yaml::read(paths).unwrap_or_default().skipped;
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
    // A file that cannot be read is an error of the configuration.
    registries_yaml::read(paths)?;
    let mut merged = additions::merged(paths, &own.config(version), version.format())?;
    if merged.has_additions {
        let dir = paths.containerd_additions();
        let (name, dir) = (format!("containerd {}.{}", version.0, version.1), dir.display());
        let (_, unknown) = dump(program, &merged.text)
            .with_context(|| format!("{name} refuses its settings: correct the files in {dir}"))?;
        let warning = |key| format!("{name} ignores the key {key}: correct the files in {dir}");
        merged.warnings.extend(unknown.iter().map(warning));
    }
    Ok(merged)
}

/// Lets containerd read a configuration. Returns it with all defaults, and the unknown keys, which containerd names from 2.0 on.
pub(super) fn dump(program: &Path, text: &str) -> Result<(String, Vec<String>)> {
    let [all, log] = release::ask(program, &["--config", "/dev/stdin", "config", "dump"], text)?;
    let key = |line: &str| {
        let (_, rest) = line.split_once("Ignoring unknown key")?.1.split_once(" key=")?;
        let words = rest.strip_prefix('"').map_or(rest.split(' ').next(), |rest| rest.split('"').next());
        Some(words?.replace(' ', "."))
    };
    Ok((all, log.lines().filter_map(key).collect()))
}

/// The `PATH` for containerd. The link to the shim is the first, and then the directory of the installed containerd.
fn search_path(paths: &Paths) -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = programs::find(paths, "containerd").and_then(|program| Some(program.parent()?.to_owned()));
    let first = [release::links(paths)].into_iter().chain(own);
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    Ok(std::env::join_paths(first.chain(std::env::split_paths(&path)).chain(system))?)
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
        assert!(with("'yes'").unwrap_err().contains("refuses its settings: correct the files"));
        std::fs::create_dir_all(paths.node().containerd_state.join("io.containerd.grpc.v1.cri/netns/cni-1"))
            .unwrap();
        assert!(with("true").unwrap().contains("\nnetns_mounts_under_state_dir = true\n"));
    }
}
