//! Another build of the agent and the eBPF programs, for tests of upgrades.

use std::fs;
use std::io::Write as _;

use anyhow::{Context, Result};
use xtask::ebpf::{EbpfOptions, build_ebpf};
use xtask::layout::Layout;

use crate::TestCluster;

/// Creates another build in the cluster's directory: an agent with a different file, and an object whose eBPF programs replace the
/// present ones. In long tests they also write log records, for which they have an additional map.
///
/// # Errors
/// When the compiler fails, and I/O errors.
pub fn another_build(cluster: &TestCluster) -> Result<Layout> {
    let own = &cluster.layout;
    let other = Layout { root: own.root.clone(), target: cluster.config.dir.join("another-build") };
    fs::create_dir_all(other.bin()).with_context(|| format!("{}", other.bin().display()))?;
    if skep_testing::run::is_long() {
        let options = EbpfOptions { target: own.target.clone(), log: true, install: true };
        fs::copy(build_ebpf(&own.root, &options)?, other.bin().join("skep-ebpf.o"))?;
    } else {
        copy_changed(own, &other, "skep-ebpf.o")?;
    }
    copy_changed(own, &other, "skep-agent")?;
    Ok(other)
}

/// Copies a program with one more byte at its end, which changes its digest only.
fn copy_changed(from: &Layout, to: &Layout, name: &str) -> Result<()> {
    let copy = to.bin().join(name);
    fs::copy(from.bin().join(name), &copy)?;
    fs::OpenOptions::new().append(true).open(&copy)?.write_all(&[0])?;
    Ok(())
}
