//! The crates in a `Cargo.lock`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

/// The lock files of everything that is shipped, relative to the repository.
const FILES: [&str; 2] = ["Cargo.lock", "ebpf/programs/Cargo.lock"];

/// A crate from the registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct Locked {
    pub(crate) name: String,
    pub(crate) version: String,
    /// SHA-256 of its archive.
    #[serde(default)]
    pub(crate) checksum: String,
}

#[derive(Deserialize)]
struct LockFile {
    package: Vec<Locked>,
}

/// The crates that are not of this repository, sorted.
pub(crate) fn dependencies(root: &Path) -> Result<Vec<Locked>> {
    let mut all = Vec::new();
    for name in FILES {
        let file: LockFile =
            toml::from_str(&fs::read_to_string(root.join(name)).context(name)?).context(name)?;
        all.extend(file.package.into_iter().filter(|locked| !locked.checksum.is_empty()));
    }
    all.sort();
    all.dedup();
    Ok(all)
}
