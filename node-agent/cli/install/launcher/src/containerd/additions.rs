//! Merges the user's settings of containerd into Skep's, key by key. containerd's own `imports` replace the whole table of a plugin.

use anyhow::{Context, Result, anyhow};
use skep_configuration::containerd::HEADER;
use skep_configuration::{Paths, text};
use skep_local_node::entries;
use skep_shim_names::FASTEST;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The plugin that runs pods in the formats 2 and 3.
pub(super) const RUNTIME: [&str; 2] = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.runtime"];
/// The plugin that pulls images in the format 3.
pub(super) const IMAGES: &str = "io.containerd.cri.v1.images";
/// The keys that the format 3 has there. This list and the next are those of `migrateConfig` in containerd's `plugins/cri`.
const OF_IMAGES: &[&[&str]] = &[
    &["registry"],
    &["image_decryption"],
    &["max_concurrent_downloads"],
    &["image_pull_progress_timeout"],
    &["image_pull_with_sync_fs"],
    &["stats_collect_period"],
    &["containerd", "snapshotter"],
    &["containerd", "disable_snapshot_annotations"],
    &["containerd", "discard_unpacked_layers"],
];
/// The only keys that the format 3 leaves in the former plugin.
const OF_STREAMS: &[&str] = &[
    "disable_tcp_service",
    "stream_server_address",
    "stream_server_port",
    "stream_idle_timeout",
    "enable_tls_streaming",
    "x509_key_pair_streaming",
];
/// The keys on which Skep depends, by the ends of their paths.
const FIXED: &[&[&str]] = &[
    &["version"],
    &["root"],
    &["state"],
    &["imports"],
    &["grpc", "address"],
    &["ttrpc", "address"],
    &["cni", "bin_dir"],
    &["cni", "bin_dirs"],
    &["cni", "conf_dir"],
    &["runc", "options", "Root"],
    &["runc", "options", "SystemdCgroup"],
];
/// Where NVIDIA's toolkit adds its runtimes to the distribution's containerd.
const NVIDIA: &str = "/etc/containerd/conf.d/99-nvidia.toml";

/// A configuration, and what was left out of it.
pub struct Merged {
    /// The configuration in TOML.
    pub text: String,
    /// What the user should know about the additions.
    pub warnings: Vec<String>,
    /// Whether any file has been added.
    pub has_additions: bool,
    /// The configuration with all defaults, if containerd has read it.
    pub(super) effective: Option<String>,
}

/// Adds the runtimes of NVIDIA's file to Skep's configuration in this format, and then all `*.toml` of the user in the order of their names.
pub(super) fn merged(paths: &Paths, own: &str, format: u32) -> Result<Merged> {
    let plugin = RUNTIME[usize::from(format > 2)];
    let (mut all, mut warnings): (Table, _) = (own.parse()?, Vec::new());
    let dir = paths.containerd_additions();
    if let Err(error) = std::fs::read_dir(&dir)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("cannot read {}", dir.display()));
    }
    let files = files(paths);
    let nvidia = paths.at(NVIDIA);
    let has_additions = nvidia.exists() || !files.is_empty();
    if nvidia.exists() {
        // The rest of it is a copy of the other containerd's settings.
        match read(&nvidia, plugin) {
            Ok(theirs) => merge(&mut all, only_runtimes(theirs, plugin), &mut Vec::new(), &mut Vec::new()),
            Err(error) => warnings.push(format!("{error:#}")),
        }
    }
    let runc = handler(&mut all, plugin, "runc").cloned();
    for file in files {
        let mut fixed = Vec::new();
        merge(&mut all, read(&file, plugin)?, &mut Vec::new(), &mut fixed);
        warnings.extend(fixed.iter().map(|key| {
            format!(
                "{key} in {} is ignored, because Skep depends on its own value: remove it",
                file.display()
            )
        }));
    }
    // Users' settings for the handler runc must keep applying to all pods, and Skep's shim supports only two snapshotters.
    if handler(&mut all, plugin, "runc").cloned() != runc || has_other_snapshotter(&mut all) {
        forget_default(&mut all, plugin, FASTEST);
    }
    share_cgroup_driver(&mut all, plugin);
    Ok(Merged { text: format!("{HEADER}{all}"), warnings, has_additions, effective: None })
}

fn handler<'a>(all: &'a mut Table, plugin: &str, name: &str) -> Option<&'a mut Table> {
    table(all, &["plugins", plugin, "containerd", "runtimes", name])
}

fn has_other_snapshotter(all: &mut Table) -> bool {
    [&["plugins", RUNTIME[0], "containerd"][..], &["plugins", IMAGES]].into_iter().any(|path| {
        let name = table(all, path).and_then(|settings| settings.get("snapshotter")?.as_str());
        name.is_some_and(|name| !matches!(name, "overlayfs" | "native"))
    })
}

/// Removes the choice of a handler as the default. containerd's own default is `runc`.
fn forget_default(all: &mut Table, plugin: &str, name: &str) {
    if let Some(settings) = table(all, &["plugins", plugin, "containerd"]) {
        settings.retain(|key, value| key != "default_runtime_name" || value.as_str() != Some(name));
    }
}

/// The user's files, in the order of their names.
pub(super) fn files(paths: &Paths) -> Vec<PathBuf> {
    let dir = paths.containerd_additions();
    let mut files: Vec<_> =
        entries::paths(&dir).filter(|file| file.extension().is_some_and(|end| end == "toml")).collect();
    files.sort();
    files
}

/// Takes the keys out of a file that the format 3 has elsewhere, and returns them at their places there.
fn take_format_2(all: &mut Table) -> Option<Table> {
    let former = table(all, &["plugins", RUNTIME[0]])?;
    let (streams, mut rest): (Table, Table) =
        std::mem::take(former).into_iter().partition(|(key, _)| OF_STREAMS.contains(&key.as_str()));
    *former = streams;
    let mut images = Table::new();
    for (key, above) in OF_IMAGES.iter().filter_map(|path| path.split_last()) {
        images.extend(table(&mut rest, above).and_then(|table| table.remove_entry(*key)));
    }
    if let Some(image) = rest.remove("sandbox_image") {
        images.extend(nested(&["pinned_images", "sandbox"], image));
    }
    let runtimes = table(&mut rest, &["containerd", "runtimes"]).into_iter().flat_map(|all| all.iter_mut());
    for runtime in runtimes.filter_map(|(_, runtime)| runtime.as_table_mut()) {
        if let Some(mode) = runtime.remove("sandbox_mode") {
            runtime.entry("sandboxer").or_insert(mode);
        }
    }
    let plugins = [(IMAGES, images), (RUNTIME[1], rest)].map(|(name, keys)| (name.to_owned(), keys.into()));
    Some(nested(&["plugins"], Table::from_iter(plugins).into()))
}

/// Reads a file for a plugin. All keys of the format 2 apply to the format 3, and runtimes also the other way round.
fn read(file: &Path, plugin: &str) -> Result<Table> {
    let text = text::read(file)?;
    // The parser's own message quotes the line, which may have a password.
    let mut all: Table = text.parse().map_err(|error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        anyhow!(
            "{} line {}: {}: correct or remove the file",
            file.display(),
            before.split('\n').count(),
            error.message()
        )
    })?;
    all.remove("version");
    let moved = if plugin == RUNTIME[0] {
        let runtimes = table(&mut all, &["plugins", RUNTIME[1]]).and_then(|other| other.remove("containerd"));
        runtimes.map(|runtimes| nested(&["plugins", plugin, "containerd"], runtimes))
    } else {
        take_format_2(&mut all)
    };
    fill(&mut all, moved.unwrap_or_default());
    if let Some(plugins) = table(&mut all, &["plugins"]) {
        plugins.retain(|_, settings| settings.as_table().is_none_or(|settings| !settings.is_empty()));
    }
    Ok(all)
}

fn table<'a>(all: &'a mut Table, path: &[&str]) -> Option<&'a mut Table> {
    path.iter().try_fold(all, |table, key| table.get_mut(*key)?.as_table_mut())
}

/// A table with one value at a path.
fn nested(path: &[&str], value: Value) -> Table {
    let outer = path.iter().rfold(value, |inner, key| Table::from_iter([((*key).to_owned(), inner)]).into());
    outer.as_table().cloned().unwrap_or_default()
}

/// The runtimes of a file other than runc, and its choice of one of them as the default.
fn only_runtimes(mut all: Table, plugin: &str) -> Table {
    forget_default(&mut all, plugin, "runc");
    let path = ["plugins", plugin, "containerd"];
    let mut kept = table(&mut all, &path).map(std::mem::take).unwrap_or_default();
    kept.retain(|key, _| matches!(key, "runtimes" | "default_runtime_name"));
    table(&mut kept, &["runtimes"]).map(|runtimes| runtimes.remove("runc"));
    nested(&path, kept.into())
}

/// Adds the keys that a table lacks.
fn fill(all: &mut Table, more: Table) {
    for (key, value) in more {
        match (all.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(more)) => fill(inner, more),
            (None, value) => _ = all.insert(key, value),
            _ => {}
        }
    }
}

/// Adds tables to tables, and replaces all other values. `fixed` gets the keys that may not be changed.
fn merge(all: &mut Table, more: Table, path: &mut Vec<String>, fixed: &mut Vec<String>) {
    for (key, value) in more {
        path.push(key.clone());
        let names: Vec<&str> = path.iter().map(String::as_str).collect();
        let is_fixed = FIXED.iter().any(|end| {
            names == *end || (names.first() == Some(&"plugins") && end.len() > 1 && names.ends_with(end))
        });
        match (all.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(more)) => merge(inner, more, path, fixed),
            (known, value) if is_fixed || known.as_ref().is_some_and(|known| known.is_table()) => {
                fixed.extend((known.as_deref() != Some(&value)).then(|| path.join(".")));
            }
            (_, value) => _ = all.insert(key, value),
        }
        path.pop();
    }
}

/// Gives runc's cgroup driver to all runtimes with its shim: the agent names the cgroups of all pods for that driver.
fn share_cgroup_driver(all: &mut Table, plugin: &str) -> Option<()> {
    let runtimes = table(all, &["plugins", plugin, "containerd", "runtimes"])?;
    let runc = runtimes.get("runc")?.clone();
    let driver = nested(&["options", "SystemdCgroup"], runc.get("options")?.get("SystemdCgroup")?.clone());
    for (_, runtime) in
        runtimes.iter_mut().filter(|(_, runtime)| runtime.get("runtime_type") == runc.get("runtime_type"))
    {
        merge(runtime.as_table_mut()?, driver.clone(), &mut Vec::new(), &mut Vec::new());
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_configuration::containerd::{Containerd, Version};

    /// The configuration of a machine with these files, as the table of the plugin for pods and as a whole, and the warnings.
    fn with(version: Version, files: &[(&str, &str)]) -> Result<(Value, Table, Vec<String>)> {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        for (name, text) in files {
            let file =
                if name.starts_with('/') { paths.at(name) } else { paths.containerd_additions().join(name) };
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        let own = Containerd::of(&Paths::below("/".as_ref()).node());
        let own = Containerd { systemd_cgroup: true, has_own_shim: true, ..own };
        let merged = merged(&paths, &own.config(version), version.format())?;
        let all: Table = merged.text.parse().unwrap();
        Ok((all["plugins"][RUNTIME[usize::from(version.format() > 2)]].clone(), all, merged.warnings))
    }

    #[test]
    fn later_files_change_single_keys_of_any_table() {
        let first = "\u{feff}version = 2\r\ndisabled_plugins = []\r\n[plugins.'io.containerd.grpc.v1.cri']\r\nenable_selinux = true\r\nmax_concurrent_downloads = 1";
        let second = "plugins.'io.containerd.grpc.v1.cri'.max_concurrent_downloads = 2";
        let (pods, all, warnings) =
            with(Version(1, 7), &[("2.toml", second), ("1.toml", first), ("3.toml.old", "[")]).unwrap();
        assert_eq!((&pods["enable_selinux"], &pods["max_concurrent_downloads"]), (&true.into(), &2.into()));
        assert_eq!(pods["cni"]["conf_dir"].as_str(), Some("/etc/cni/net.d"));
        assert!(
            all["disabled_plugins"].as_array().unwrap().is_empty() && warnings.is_empty(),
            "{warnings:?}"
        );
    }

    #[test]
    fn a_file_for_containerd_1_means_the_same_to_containerd_2() {
        let former = "version = 2\n[plugins.'io.containerd.grpc.v1.cri']\nenable_unprivileged_ports = false\n\
            max_concurrent_downloads = 9\nsandbox_image = 'p'\nstream_idle_timeout = '1h'\nenable_selinux = false\n\
            cni.max_conf_num = 2\ncontainerd = {snapshotter = 'zfs', runtimes.a.sandbox_mode = 'shim'}\n\
            [plugins.'io.containerd.cri.v1.runtime']\nenable_selinux = true";
        let present = "[plugins]\n'io.containerd.grpc.v1.cri'.stream_idle_timeout = '1h'\n\
            'io.containerd.cri.v1.images' = {max_concurrent_downloads = 9, pinned_images.sandbox = 'p', snapshotter = 'zfs'}\n\
            [plugins.'io.containerd.cri.v1.runtime']\nenable_unprivileged_ports = false\nenable_selinux = true\n\
            cni.max_conf_num = 2\ncontainerd.runtimes.a.sandboxer = 'shim'";
        let [former, present] =
            [former, present].map(|text| with(Version(2, 1), &[("a.toml", text)]).unwrap());
        assert_eq!(former, present);
        assert_eq!(former.0["enable_unprivileged_ports"], false.into());
    }

    #[test]
    fn the_keys_that_skep_depends_on_stay() {
        for (version, plugin) in [Version(1, 6), Version(2, 1)].into_iter().zip(RUNTIME) {
            let (_, own, _) = with(version, &[]).unwrap();
            for key in FIXED[1..].iter().chain(&[&["grpc"][..]]) {
                let above = match key[0] {
                    "cni" => format!("plugins.'{plugin}'."),
                    "runc" => format!("plugins.'{plugin}'.containerd.runtimes."),
                    _ => String::new(),
                };
                let (_, all, warnings) =
                    with(version, &[("a.toml", &format!("{above}{} = 'other'", key.join(".")))]).unwrap();
                assert!(
                    all == own && warnings.len() == 1 && warnings[0].contains("a.toml is ignored"),
                    "{key:?}: {warnings:?}"
                );
            }
        }
    }

    #[test]
    fn runtimes_of_nvidia_are_added_from_either_format() {
        for (format, plugin) in [2, 3].into_iter().zip(RUNTIME) {
            let file = format!(
                "version = {format}\n[plugins.'{plugin}']\nenable_unprivileged_ports = false\n\
                 [plugins.'{plugin}'.containerd]\ndefault_runtime_name = 'nvidia'\n\
                 runtimes.runc.options.BinaryName = 'other'\n\
                 runtimes.nvidia = {{runtime_type = 'io.containerd.runc.v2', options = {{BinaryName = 'n', SystemdCgroup = false}}}}"
            );
            for version in [Version(1, 6), Version(2, 1)] {
                let (pods, _, warnings) = with(version, &[(NVIDIA, &file)]).unwrap();
                let (own, runtimes) = (with(version, &[]).unwrap().0, &pods["containerd"]["runtimes"]);
                assert_eq!(
                    runtimes["nvidia"]["options"],
                    Value::from(toml::toml! { BinaryName = "n" SystemdCgroup = true })
                );
                assert_eq!(pods["containerd"]["default_runtime_name"].as_str(), Some("nvidia"));
                assert_eq!(runtimes["runc"], own["containerd"]["runtimes"]["runc"]);
                assert!(pods["enable_unprivileged_ports"] == true.into() && warnings.is_empty());
            }
        }
    }

    #[test]
    fn runc_stays_the_default_where_the_users_settings_need_it() {
        for (file, setting, expected) in [
            ("a.toml", "runtimes.runsc.runtime_type = 'io.containerd.runsc.v1'", Some(FASTEST)),
            ("a.toml", "snapshotter = 'native'", Some(FASTEST)),
            (NVIDIA, "default_runtime_name = 'runc'", Some(FASTEST)),
            ("a.toml", "default_runtime_name = 'runc'", Some("runc")),
            ("a.toml", "runtimes.runc.base_runtime_spec = '/limits.json'", None),
            ("a.toml", "snapshotter = 'fuse-overlayfs'", None),
            ("a.toml", "snapshotter = 'zfs'\ndefault_runtime_name = 'a'", Some("a")),
        ] {
            for version in [Version(1, 6), Version(2, 1)] {
                let text = format!("[plugins.'{}'.containerd]\n{setting}", RUNTIME[0]);
                let (pods, ..) = with(version, &[(file, &text)]).unwrap();
                let default = pods["containerd"].get("default_runtime_name").and_then(Value::as_str);
                assert_eq!(default, expected, "{setting} for {version:?}");
            }
        }
    }

    #[test]
    fn a_damaged_file_is_named_without_its_content() {
        let damaged = "[a]\npassword = secret";
        let error = with(Version(1, 7), &[("a.toml", damaged)]).unwrap_err().to_string();
        assert!(error.contains("a.toml line 2: ") && !error.contains("secret"), "{error}");
        // That of another program must not keep the node from starting.
        assert!(with(Version(1, 7), &[(NVIDIA, damaged)]).unwrap().2[0].contains("99-nvidia.toml line 2"));
    }
}
