//! What a whole node uses: all processes in its cgroup, with the runtime, shims and pods, and the kernel's memory for them, with eBPF maps.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::idle::{mib, written};
use crate::cluster::program::cgroup_root;
use crate::cluster::{Config, Node};
use crate::kernel;
use crate::proc::Stat;

/// A node in a network namespace.
pub(super) struct Footprint {
    /// Its cgroup in the hierarchy of version 2.
    unified: PathBuf,
    /// Its cgroup in all hierarchies.
    cgroups: Vec<PathBuf>,
}

impl Footprint {
    pub(super) fn of(config: &Config, node: &Node) -> Result<Self> {
        let (unified, own) =
            cgroup_root(config, node)?.zip(config.cgroup(node)).context("the node has no cgroup")?;
        Ok(Footprint {
            unified,
            cgroups: kernel::cgroup_roots().iter().map(|root| root.join(&own)).collect(),
        })
    }

    /// The memory of the containers whose program has this name, with the kernel's memory in the cgroups of pods, in MiB.
    pub(super) fn memory_of_containers(&self, program: &str) -> Result<f64> {
        let below = |dir: &PathBuf| dir.join("kubepods");
        let pods =
            Footprint { unified: below(&self.unified), cgroups: self.cgroups.iter().map(below).collect() };
        Ok(self.memory_by_program()?.get(program).unwrap_or(&0.0) + mib(pods.kernel_memory()?))
    }

    /// The proportional set size of each program, and the kernel's memory, in MiB.
    pub(super) fn memory_by_program(&self) -> Result<BTreeMap<String, f64>> {
        let mut all = BTreeMap::from([("kernel".to_owned(), mib(self.kernel_memory()?))]);
        for pid in kernel::cgroup_pids(&self.unified) {
            let kib = number(Path::new(&format!("/proc/{pid}/smaps_rollup")), "Pss:");
            // Otherwise it has just exited.
            if let Some((stat, kib)) = Stat::of(pid).zip(kib) {
                *all.entry(stat.name).or_default() += mib(kib << 10);
            }
        }
        Ok(all)
    }

    fn kernel_memory(&self) -> Result<u64> {
        let of_version_1 = |dir: &PathBuf| number(&dir.join("memory.kmem.usage_in_bytes"), "");
        let bytes = number(&self.unified.join("memory.stat"), "kernel ")
            .or_else(|| self.cgroups.iter().find_map(of_version_1));
        bytes.context("the cgroups do not count the kernel's memory: use Linux 5.18 or later, with the controller `memory`")
    }

    /// CPU time so far, also that of processes that have exited.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        let micros = number(&self.unified.join("cpu.stat"), "usage_usec ");
        Ok(micros.context("the node's cgroup has no CPU time")? as f64 / 1e6)
    }

    /// Bytes that its processes have written to disks so far.
    pub(super) fn written(&self) -> Result<u64> {
        let counts = kernel::cgroup_pids(&self.unified).into_iter().filter_map(|pid| written(pid).ok());
        counts.reduce(|sum, bytes| sum + bytes).context("the kernel does not count the writes of processes")
    }
}

/// The number after `key` at the start of a line.
fn number(file: &Path, key: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_of_cgroups_are_read_and_a_missing_count_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let node = Footprint { unified: dir.path().to_owned(), cgroups: vec![dir.path().to_owned()] };
        assert!(node.memory_by_program().is_err() && node.cpu_seconds().is_err() && node.written().is_err());
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("memory.kmem.usage_in_bytes", "2097152\n");
        assert_eq!(node.memory_by_program().unwrap(), [("kernel".to_owned(), 2.0)].into());
        write("memory.stat", "anon 1\nkernel_stack 5\nkernel 3145728\n");
        write("cpu.stat", "usage_usec 1500000\nuser_usec 7\n");
        write("cgroup.procs", &format!("{}\n", std::process::id()));
        let memory = node.memory_by_program().unwrap();
        assert_eq!((memory["kernel"], memory.len(), node.cpu_seconds().unwrap()), (3.0, 2, 1.5));
    }
}
