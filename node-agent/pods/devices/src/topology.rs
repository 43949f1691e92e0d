//! Reads the CPUs of the machine and their places from `/sys`.

use super::numa;
use crate::core::cpu_topology::{CpuTopology, Processor};
use skep_pods_host::machine::cpu_set::CpuSet;
use std::collections::BTreeMap;
use std::path::Path;

/// Where the kernel describes CPUs and NUMA nodes.
pub const SYSTEM: &str = "/sys/devices/system";

/// The CPUs that are online. A missing place counts as 0, and a core of its own.
pub fn read(system: &Path) -> CpuTopology {
    let text = |path: String| std::fs::read_to_string(system.join(path)).unwrap_or_default();
    let list = |path: String| text(path).parse::<CpuSet>().unwrap_or_default();
    let mut nodes: BTreeMap<u32, u32> = BTreeMap::new();
    for node in numa::nodes(system) {
        nodes.extend(list(format!("node/node{node}/cpulist")).numbers().map(|cpu| (cpu, node)));
    }
    let processor = |cpu: u32| {
        let threads = list(format!("cpu/cpu{cpu}/topology/thread_siblings_list"));
        let core = threads.numbers().next().unwrap_or(cpu);
        // The third level is the last one. Where it is missing, no cores share a cache.
        let sharing = list(format!("cpu/cpu{cpu}/cache/index3/shared_cpu_list"));
        let cache = sharing.numbers().find(|other| nodes.get(other) == nodes.get(&cpu)).unwrap_or(core);
        let socket = text(format!("cpu/cpu{cpu}/topology/physical_package_id")).trim().parse().unwrap_or(0);
        Processor { cpu, core, cache, socket, node: nodes.get(&cpu).copied().unwrap_or(0) }
    };
    CpuTopology { processors: list("cpu/online".to_owned()).numbers().map(processor).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_of_processors_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("cpu/online", "0-1,3-4\n");
        write("cpu/cpu1/topology/thread_siblings_list", "0-1\n");
        write("cpu/cpu3/topology/physical_package_id", "1\n");
        // A cache of two NUMA nodes.
        write("cpu/cpu3/cache/index3/shared_cpu_list", "1-3\n");
        write("node/node1/cpulist", "2-3\n");
        write("node/possible", "0-1\n");
        let expected = [(0, 0, 0, 0, 0), (1, 0, 0, 0, 0), (3, 3, 2, 1, 1), (4, 4, 4, 0, 0)];
        let expected =
            expected.map(|(cpu, core, cache, socket, node)| Processor { cpu, core, cache, socket, node });
        assert_eq!(read(dir.path()).processors, expected);
    }

    #[test]
    fn this_machine_has_processors() {
        let found = read(Path::new(SYSTEM));
        assert!(!found.processors.is_empty() && found.nodes() != 0, "{found:?}");
    }
}
