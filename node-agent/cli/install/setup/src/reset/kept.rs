//! Tells Skep's files from the user's. A file is the user's unless `packaging/own-files` lists it.

use super::mounts;
use crate::snapshot;
use skep_configuration::{Paths, Settings};
use skep_local_node::entries;
use std::collections::BTreeMap;
use std::path::PathBuf;

const OWN_FILES: &str = include_str!("../../../packaging/own-files");
/// The settings whose files stay even inside of Skep's own directories.
const KEPT: [&str; 4] =
    ["snapshot-dir", "snapshot-key-file", "snapshot-s3-ca-file", "snapshot-s3-credentials-file"];

/// The entries of the directories in which Skep keeps data.
#[derive(Default)]
pub(super) struct Entries {
    pub(super) own: Vec<PathBuf>,
    pub(super) others: Vec<PathBuf>,
}

impl Entries {
    /// Directories that all kubelets share count only if this machine was Skep's node.
    pub(super) fn read(paths: &Paths, was_node: bool) -> Self {
        let mut listed: BTreeMap<PathBuf, Vec<&str>> = BTreeMap::new();
        let start = if was_node { "/" } else { "/var/lib/skep" };
        let lines = OWN_FILES.lines().filter(|line| line.starts_with(start));
        for (dir, names) in lines.filter_map(|line| line.split_once(' ')) {
            listed.entry(paths.at(dir)).or_default().extend(names.split(' '));
        }
        let mut all = Entries::default();
        for (dir, patterns) in &listed {
            for name in entries::names(dir) {
                let (path, is_leftover) = (dir.join(&name), skep_base::file::is_leftover(&name));
                let name = name.strip_suffix(".new").unwrap_or(&name);
                if is_leftover || patterns.iter().any(|pattern| matches(pattern, name)) {
                    all.own.push(path);
                } else if !listed.contains_key(&path) {
                    all.others.push(path);
                }
            }
        }
        all
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(name) = name.strip_prefix(start) else { return false };
    (0..=name.len()).filter_map(|at| name.get(at..)).any(|end| matches(rest, end))
}

/// Snapshots, and the files that are needed to read them.
pub(super) fn backups(paths: &Paths) -> Vec<PathBuf> {
    [named_backups(paths), misplaced_snapshots(paths)].concat()
}

/// The snapshots that somebody has saved among the server's own files.
fn misplaced_snapshots(paths: &Paths) -> Vec<PathBuf> {
    let named: Vec<_> = named_backups(paths).iter().map(|path| mounts::real(path)).collect();
    let (mut rest, mut found) = (vec![paths.store(), paths.data().join("pki")], Vec::new());
    while let Some(path) = rest.pop() {
        if path.is_symlink() || named.contains(&mounts::real(&path)) {
            continue;
        }
        if path.is_dir() {
            rest.extend(entries::paths(&path));
        } else if path.extension().is_some_and(|extension| extension == "snapshot") {
            found.push(path);
        }
    }
    found
}

/// Moves misplaced snapshots to the data directory, because `skep init` takes a remaining store for the data of a server.
pub(super) fn move_snapshots_out(paths: &Paths) {
    for file in misplaced_snapshots(paths) {
        let first = paths.data().join(file.file_name().unwrap_or_default());
        let numbered = (1..1000).map(|number| first.with_extension(format!("{number}.snapshot")));
        if let Some(free) =
            std::iter::once(first.clone()).chain(numbered).find(|to| to.symlink_metadata().is_err())
        {
            // A snapshot that cannot be moved is kept in its place.
            let _ = std::fs::rename(&file, free);
        }
    }
}

/// The files of the settings in [`KEPT`].
fn named_backups(paths: &Paths) -> Vec<PathBuf> {
    // Damaged settings must not prevent the reset.
    let settings = Settings::of_machine(paths).unwrap_or_default();
    let named = KEPT.iter().filter_map(|name| settings.text(name));
    named.filter(|path| !path.is_empty()).map(|path| paths.at(&path)).collect()
}

/// The saved flags that a restore needs again, because the reset removes their file.
pub(super) fn flags_for_restore(paths: &Paths) -> Vec<String> {
    let mut flags = Settings::default();
    let _ = flags.add_file(&paths.flags_config());
    // A snapshot contains the configuration of its encryption.
    let access = snapshot::ACCESS.into_iter().filter(|name| name.starts_with("snapshot-"));
    let names = access.chain(["snapshot-url", "local-volumes-dir"]);
    names.filter_map(|name| Some(format!("--{name}={}", flags.text(name)?))).collect()
}
