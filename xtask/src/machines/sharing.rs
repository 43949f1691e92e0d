//! Lets several processes run machines at the same time. They share Skep's packages, which one process at a time makes. Each has its
//! own disks of files and logs. Machines use no port of the host.

use std::{env, fs};

use anyhow::{Context, Result};

use crate::file;
use crate::layout::Layout;

/// The variable with a name that distinguishes this process from the others.
pub(crate) const RUN: &str = "SKEP_RUN";

/// The name of a file that belongs to this process.
pub(super) fn own(name: &str) -> String {
    env::var(RUN).map_or_else(|_| name.to_owned(), |run| format!("{run}-{name}"))
}

/// Waits until no other process or thread holds the lock of this name.
pub(super) fn lock(layout: &Layout, name: &str) -> Result<fs::File> {
    let dir = layout.target.join("machines/locks").join(name);
    fs::create_dir_all(&dir).with_context(|| format!("{}", dir.display()))?;
    file::lock(&dir)
}
