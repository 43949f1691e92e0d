//! The files that cargo has built from the libraries of other projects.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::names;
use crate::layout::Layout;

/// The folders of the target directory whose libraries are kept. No shipped program is built from them.
pub(super) const BUILDS: [&str; 2] = ["debug", "ebpf-clippy/release"];
/// Their lock files.
const LOCKS: [&str; 2] = ["Cargo.lock", "ebpf/programs/Cargo.lock"];

/// The name and the checksum of each library from a registry.
pub(super) fn locked(root: &Path) -> io::Result<BTreeSet<(String, String)>> {
    let mut locked = BTreeSet::new();
    for lock in LOCKS {
        for package in fs::read_to_string(root.join(lock))?.split("[[package]]") {
            let value = |key| package.lines().find_map(|line| line.strip_prefix(key));
            let value = |key| Some(value(key)?.trim_matches('"').to_owned());
            locked.extend(value("name = ").zip(value("checksum = ")));
        }
    }
    Ok(locked)
}

/// Their files and folders, relative to the target directory. Each is named `NAME-HASH`, by one run of the compiler or of a build script.
pub(super) fn files(layout: &Layout) -> io::Result<BTreeSet<PathBuf>> {
    let libraries = BTreeSet::from_iter(locked(&layout.root)?.into_iter().map(|(name, _)| name));
    let parts = |path: &Path| {
        let (name, hash) = path.to_str()?.split('.').next()?.rsplit_once('-')?;
        Some((name.to_owned(), hash.to_owned()))
    };
    let mut files = BTreeSet::new();
    for build in BUILDS.map(Path::new) {
        let names_in = |folder| names(&layout.target.join(build).join(folder));
        let units = names_in(".fingerprint").into_iter().filter_map(|unit| parts(&unit));
        let hashes =
            BTreeSet::from_iter(units.filter(|(name, _)| libraries.contains(name)).map(|unit| unit.1));
        for folder in [".fingerprint", "build", "deps"] {
            let is_kept = |name: &PathBuf| parts(name).is_some_and(|(_, hash)| hashes.contains(&hash));
            files.extend(
                names_in(folder).into_iter().filter(is_kept).map(|name| build.join(folder).join(name)),
            );
        }
    }
    Ok(files)
}

/// Waits until cargo has finished its builds, and lets it begin no other.
pub(super) fn lock(layout: &Layout) -> io::Result<Vec<File>> {
    let locks = BUILDS.map(|build| layout.target.join(build).join(".cargo-lock"));
    locks.iter().filter(|lock| lock.exists()).map(|lock| super::lock(lock)).collect()
}
