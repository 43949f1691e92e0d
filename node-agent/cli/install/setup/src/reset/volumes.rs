//! Data of local volumes: it outlives the node, unless somebody asks for its removal.

use super::{Leftovers, trees};
use skep_configuration::{Paths, Settings};
use skep_local_node::entries;
use skep_object::local_volumes::is_volume_name;
use std::path::{Path, PathBuf};

/// The directories that may contain local volumes: the one in the settings and the default one.
pub(super) fn directories(paths: &Paths) -> Vec<PathBuf> {
    // Damaged settings must not prevent the reset.
    let set = Settings::of_machine(paths).ok().and_then(|settings| settings.text("local-volumes-dir"));
    let set = set.filter(|dir| !dir.is_empty()).map(|dir| paths.at(&dir));
    let default = paths.local_volumes();
    set.into_iter().filter(|dir| *dir != default).chain([default.clone()]).collect()
}

/// What to remove instead of `path`, so that the directory `kept` stays.
pub(super) fn beside(path: PathBuf, kept: &Path) -> Vec<PathBuf> {
    if path == kept {
        return Vec::new();
    }
    if !kept.starts_with(&path) {
        return vec![path];
    }
    entries::paths(&path).flat_map(|entry| beside(entry, kept)).collect()
}

/// The volumes in a directory, also unfinished ones. Other files there are the user's.
fn volumes(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let is_volume = |name: &String| is_volume_name(name.trim_start_matches('.'));
    entries::names(dir).filter(is_volume).map(move |name| dir.join(name))
}

/// Whether a directory contains local volumes.
pub(super) fn has_any(dir: &Path) -> bool {
    volumes(dir).next().is_some()
}

/// Removes all local volumes in a directory.
pub(super) fn purge(paths: &Paths, dir: &Path, leftovers: &mut Leftovers) {
    volumes(dir).for_each(|volume| trees::remove(paths, &volume, leftovers));
}
