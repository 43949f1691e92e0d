//! Prepares the files of containerd, and starts it.

use super::additions::Merged;
use super::release::{self, Release};
use super::{damage, logins, registries_yaml, takeover};
use super::{dump, findings_with};
use anyhow::{Context, Result};
use skep_configuration::containerd::SMALL_HEAP;
use skep_configuration::{Paths, Settings, files, proxy, registries};
use skep_local_node::programs::{self, exec};
use skep_local_node::record::Record;
use skep_local_node::secrets;
use std::ffi::OsString;
use std::path::PathBuf;

/// Writes containerd's configuration, and replaces this process by it; returns only when that fails.
pub(crate) fn run(paths: &Paths, settings: &Settings, record: &Record) -> Result<()> {
    let node_files = paths.node();
    let path = search_path(paths)?;
    let wanted = registries_yaml::read(paths)?;
    let (release, Merged { text, warnings, effective, .. }) =
        takeover::choose(paths, Release::installed(paths, &path))?;
    // The state is missing only at the first start after a boot, when no container runs. `root_path` puts layers elsewhere.
    if !node_files.containerd_state.exists() && !text.contains("root_path") {
        damage::repair(&node_files.containerd_root)?;
    }
    warnings
        .into_iter()
        .chain(findings_with(paths, &wanted.skipped))
        .for_each(|warning| eprintln!("{warning}"));
    for dir in
        [&node_files.cni_bin, &node_files.cni_conf, &node_files.containerd_root, &node_files.containerd_state]
    {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let hosts = wanted.hosts.with_mirrors(settings.values("registry-mirrors"));
    for registry in registries::write(&paths.registries(), &hosts)? {
        let file = paths.registries().join(&registry).join("hosts.toml");
        eprintln!(
            "the mirrors and CAs of {registry} are ignored, because {} was not written by skep: remove that file, or add them to it",
            file.display()
        );
    }
    let ask = || dump(&release.daemon, &text).map(|(all, _)| all);
    logins::write(paths, &wanted.logins, || effective.map_or_else(ask, Ok))?;
    release.offer_shim(paths)?;
    let file = paths.containerd_config();
    files::replace(&file, text.as_bytes(), secrets::mode(&text))?;
    let proxy = proxy::environment(settings, &record.cluster, &record.node, |name| std::env::var(name).ok());
    let mut variables: Vec<(&str, OsString)> =
        proxy.into_iter().map(|(name, value)| (name, value.into())).collect();
    variables.extend([("PATH", path), (SMALL_HEAP.0, SMALL_HEAP.1.into())]);
    let arguments = [OsString::from("--config"), file.into()];
    Err(exec(&release.daemon, &arguments, &variables))
}

/// The `PATH` for containerd. The link to the shim is the first, and then the directory of the installed containerd.
fn search_path(paths: &Paths) -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = programs::find(paths, "containerd").and_then(|program| Some(program.parent()?.to_owned()));
    let first = [release::links(paths)].into_iter().chain(own);
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    Ok(std::env::join_paths(first.chain(std::env::split_paths(&path)).chain(system))?)
}
