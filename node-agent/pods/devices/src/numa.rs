//! Reads the NUMA nodes of the machine, their memory and their distances from `/sys`.

use crate::core::alignment::Distances;
use crate::core::memory::{MEMORY, Sizes};
use skep_pods_host::machine::{available_huge_pages, capacity};
use skep_pods_lifecycle::pod::huge_pages;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::path::Path;

/// The numbers in names of files such as `node0`, in ascending order.
fn numbered(dir: &Path, prefix: &str, suffix: &str) -> BTreeSet<u32> {
    let names = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let number =
        |name: std::ffi::OsString| name.to_str()?.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok();
    names.filter_map(number).collect()
}

/// The NUMA nodes; none if the kernel does not know any.
pub(crate) fn nodes(system: &Path) -> BTreeSet<u32> {
    numbered(&system.join("node"), "node", "")
}

/// The memory of each NUMA node. A kernel without NUMA nodes counts as one.
pub fn memory(system: &Path) -> BTreeMap<u32, Sizes> {
    let nodes = nodes(system);
    if nodes.is_empty() {
        let mut sizes = Sizes::from([(MEMORY.to_owned(), u64::try_from(capacity().0).unwrap_or(0))]);
        let pages = available_huge_pages().into_iter();
        sizes.extend(pages.map(|(kib, count)| (huge_pages::resource(kib), kib * count * 1024)));
        return BTreeMap::from([(0, sizes)]);
    }
    nodes.into_iter().map(|node| (node, of_node(&system.join(format!("node/node{node}"))))).collect()
}

fn of_node(dir: &Path) -> Sizes {
    // Such as "Node 0 MemTotal:       16303140 kB".
    let text = read_to_string(dir.join("meminfo")).unwrap_or_default();
    let total = text.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
    let kib: u64 = total.and_then(|number| number.parse().ok()).unwrap_or(0);
    let pages = dir.join("hugepages");
    let huge = numbered(&pages, "hugepages-", "kB").into_iter().map(|kib| {
        let count = read_to_string(pages.join(format!("hugepages-{kib}kB/nr_hugepages")));
        let count: u64 = count.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        (huge_pages::resource(u64::from(kib)), u64::from(kib) * 1024 * count)
    });
    huge.chain([(MEMORY.to_owned(), kib * 1024)]).collect()
}

/// The distances of all pairs of NUMA nodes.
pub fn distances(system: &Path) -> Distances {
    let nodes = nodes(system);
    let mut out = Distances::new();
    for node in &nodes {
        // One number for each node, in their order.
        let text = read_to_string(system.join(format!("node/node{node}/distance"))).unwrap_or_default();
        let numbers = text.split_whitespace().filter_map(|word| word.parse().ok());
        out.extend(nodes.iter().zip(numbers).map(|(other, distance)| ((*node, *other), distance)));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::SYSTEM;

    #[test]
    fn memory_and_distances_are_read_although_a_node_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("node/node0/meminfo", "Node 0 MemTotal:       100 kB\nNode 0 MemFree:  50 kB\n");
        write("node/node0/hugepages/hugepages-2048kB/nr_hugepages", "3\n");
        write("node/node0/distance", "10 21\n");
        write("node/node2/meminfo", "Node 2 MemTotal: 0 kB\n");
        write("node/node2/distance", "20 10\n");
        write("node/possible", "0-2\n");
        let found = memory(dir.path());
        assert_eq!(found.keys().collect::<Vec<_>>(), [&0, &2]);
        assert_eq!(
            found[&0],
            Sizes::from([("memory".into(), 100 * 1024), ("hugepages-2Mi".into(), 6 << 20)])
        );
        assert_eq!(found[&2][MEMORY], 0);
        let expected = [((0, 0), 10), ((0, 2), 21), ((2, 0), 20), ((2, 2), 10)];
        assert_eq!(distances(dir.path()), Distances::from(expected));
    }

    #[test]
    fn this_machine_has_memory() {
        for system in [Path::new(SYSTEM), Path::new("/nonexistent")] {
            let sizes = memory(system).into_values().map(|sizes| sizes[MEMORY]);
            assert!(sizes.sum::<u64>() > 0, "{system:?}");
        }
    }
}
