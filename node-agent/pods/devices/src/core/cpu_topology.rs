//! CPUs of the machine, and how some of them are chosen for one container alone.
//! Source: kubelet `cm/cpumanager/cpu_assignment.go`.

use super::alignment::{ANY, NodeMask, node_bit};
use super::policy_options::CpuOptions;
use skep_pods_host::machine::cpu_set::CpuSet;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A CPU (a hardware thread), and where it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Processor {
    /// Its number.
    pub cpu: u32,
    /// The lowest number among the threads of its core.
    pub core: u32,
    /// The lowest number among the CPUs with the same last-level cache and NUMA node.
    pub cache: u32,
    /// Its socket.
    pub socket: u32,
    /// Its NUMA node.
    pub node: u32,
}

/// The CPUs of the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuTopology {
    /// All that are online.
    pub processors: Vec<Processor>,
}

/// The smallest part of the free CPUs that is in one group and has `count` of them.
fn smallest(groups: &[CpuSet], free: &CpuSet, count: usize) -> Option<CpuSet> {
    let parts = groups.iter().map(|group| group.intersection(free));
    parts.filter(|part| part.len() >= count).min_by_key(CpuSet::len)
}

impl CpuTopology {
    /// The numbers of all CPUs.
    pub fn all(&self) -> CpuSet {
        self.processors.iter().map(|p| p.cpu).collect()
    }

    /// The NUMA nodes with CPUs.
    pub fn nodes(&self) -> NodeMask {
        self.processors.iter().fold(0, |mask, p| mask | node_bit(p.node))
    }

    /// The NUMA node of each of these CPUs.
    pub fn masks(&self, cpus: &CpuSet) -> Vec<NodeMask> {
        self.processors.iter().filter(|p| cpus.contains(p.cpu)).map(|p| node_bit(p.node)).collect()
    }

    /// Those of the CPUs that are on one of these NUMA nodes.
    pub fn within(&self, cpus: &CpuSet, nodes: NodeMask) -> CpuSet {
        let inside = |p: &&Processor| nodes == ANY || node_bit(p.node) & nodes != 0;
        self.processors.iter().filter(inside).map(|p| p.cpu).filter(|cpu| cpus.contains(*cpu)).collect()
    }

    /// Those of the CPUs whose cores are among them with all threads.
    pub fn whole_cores(&self, cpus: &CpuSet) -> CpuSet {
        let cores = self.groups(|p| p.core).into_iter().filter(|core| core.is_subset(cpus));
        cores.fold(CpuSet::default(), |all, core| all.union(&core))
    }

    /// Number of threads of a core, or of the largest ones if the cores differ.
    pub fn threads_per_core(&self) -> usize {
        self.groups(|p| p.core).iter().map(CpuSet::len).max().unwrap_or(1)
    }

    /// The CPUs by socket, NUMA node, cache or core.
    fn groups(&self, group: fn(&Processor) -> u32) -> Vec<CpuSet> {
        let mut out: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for p in &self.processors {
            out.entry(group(p)).or_default().push(p.cpu);
        }
        out.into_values().map(|cpus| cpus.into_iter().collect()).collect()
    }

    /// Chooses `count` of the free CPUs; `None` if too few are free.
    pub fn take(&self, free: &CpuSet, count: usize, options: CpuOptions) -> Option<CpuSet> {
        if free.len() < count {
            return None;
        }
        let distributed = if options.distributes { self.distribute(free, count, options) } else { None };
        Some(distributed.unwrap_or_else(|| self.pack(free, count, options)))
    }

    /// From the smallest sufficient part of one NUMA node or socket if there is one, and whole cores before single threads.
    fn pack(&self, free: &CpuSet, count: usize, options: CpuOptions) -> CpuSet {
        let sockets = self.groups(|p| p.socket);
        let nodes = self.groups(|p| p.node);
        let caches = if options.by_cache { self.groups(|p| p.cache) } else { Vec::new() };
        let cores = self.groups(|p| p.core);
        let near = smallest(&nodes, free, count).or_else(|| smallest(&sockets, free, count));
        let mut left = smallest(&caches, free, count).or(near).unwrap_or_else(|| free.clone());
        let mut taken = CpuSet::default();
        for groups in [&sockets, &nodes, &caches, &cores] {
            for group in groups {
                if group.is_subset(&left) && taken.len() + group.len() <= count {
                    left = left.difference(group);
                    taken = taken.union(group);
                }
            }
            // What is still missing after whole caches comes from one more, if possible.
            left = smallest(&caches, &left, count - taken.len()).unwrap_or(left);
        }
        // Threads of cores that are partly in use come first, so that whole cores stay free.
        let free_threads = |cpu: u32| {
            let core = cores.iter().find(|core| core.contains(cpu));
            core.map_or(0, |core| core.intersection(&left).len())
        };
        let mut single: Vec<u32> = left.numbers().collect();
        single.sort_by_key(|cpu| (free_threads(*cpu), *cpu));
        single.truncate(count - taken.len());
        taken.union(&single.into_iter().collect())
    }

    /// Equal parts from as few NUMA nodes as possible; `None` if one has enough.
    fn distribute(&self, free: &CpuSet, count: usize, options: CpuOptions) -> Option<CpuSet> {
        // The largest parts are the fewest that have enough.
        let mut parts: Vec<CpuSet> =
            self.groups(|p| p.node).iter().map(|node| node.intersection(free)).collect();
        parts.sort_by_key(|part| Reverse(part.len()));
        let mut available = 0;
        let last = parts.iter().position(|part| {
            available += part.len();
            available >= count
        })?;
        if last == 0 {
            return None;
        }
        parts.truncate(last + 1);
        // Smaller parts come first, so that larger ones can make up for them.
        parts.reverse();
        let unit = if options.full_cores { self.threads_per_core() } else { 1 };
        let mut taken = CpuSet::default();
        for (index, part) in parts.iter().enumerate() {
            let share = (count - taken.len()) / (parts.len() - index) / unit * unit;
            taken = taken.union(&self.pack(part, share.min(part.len()), options));
        }
        (taken.len() == count).then_some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::random_numbers;

    fn set(text: &str) -> CpuSet {
        text.parse().unwrap()
    }

    /// Sockets with one NUMA node each, and two caches per node; the second threads of all cores have the highest numbers, as on most
    /// machines.
    fn machine(sockets: u32, cores: u32, threads: u32) -> CpuTopology {
        let total = sockets * cores;
        let processor = |cpu: u32| {
            let core = cpu % total;
            let half = cores.div_ceil(2);
            let cache = core / cores * cores + core % cores / half * half;
            Processor { cpu, core, cache, socket: core / cores, node: core / cores }
        };
        CpuTopology { processors: (0..total * threads).map(processor).collect() }
    }

    fn take(topology: &CpuTopology, free: &str, count: usize) -> Option<CpuSet> {
        topology.take(&set(free), count, CpuOptions::default())
    }

    #[test]
    fn whole_cores_of_one_node_are_preferred() {
        let topology = machine(2, 4, 2);
        assert_eq!(take(&topology, "0-15", 2), Some(set("0,8")));
        assert_eq!(take(&topology, "0-15", 8), Some(set("0-3,8-11")));
        assert_eq!(take(&topology, "0,4-7,12-15", 4), Some(set("4-5,12-13")));
        // Single threads come from cores that are in use already.
        assert_eq!(take(&topology, "0-3,9-11", 1), Some(set("0")));
        assert_eq!(take(&topology, "0-1", 3), None);
    }

    #[test]
    fn cores_with_a_thread_in_use_are_not_whole() {
        let topology = machine(2, 2, 2);
        assert_eq!(topology.threads_per_core(), 2);
        assert_eq!(topology.whole_cores(&set("0-2,4,6-7")), set("0,2,4,6"));
    }

    #[test]
    fn processors_share_a_cache_if_one_has_enough() {
        let topology = machine(2, 4, 1);
        let options = CpuOptions { by_cache: true, ..CpuOptions::default() };
        let take = |free: &str, count| topology.take(&set(free), count, options);
        // The first node would be the smallest part, but its free CPUs have different caches.
        assert_eq!(take("1-2,4-7", 2), Some(set("4-5")));
        // One cache whole, and the rest from one other.
        assert_eq!(take("1-7", 3), Some(set("1-3")));
        assert_eq!(take("0-7", 6), Some(set("0-5")));
        assert_eq!(take("1,3", 2), Some(set("1,3")), "it is only a preference");
    }

    #[test]
    fn several_nodes_give_equal_parts() {
        let topology = machine(4, 4, 2);
        let options = CpuOptions { distributes: true, ..CpuOptions::default() };
        let by_node = |cpus: &CpuSet| -> Vec<usize> {
            (0..4).map(|node| topology.within(cpus, node_bit(node)).len()).collect()
        };
        let take = |free: &CpuSet, count, options| by_node(&topology.take(free, count, options).unwrap());
        let all = topology.all();
        assert_eq!(take(&all, 8, options), [8, 0, 0, 0], "one is enough");
        assert_eq!(take(&all, 10, options).iter().filter(|count| **count == 5).count(), 2);
        let whole = CpuOptions { full_cores: true, ..options };
        let mut parts = take(&all, 10, whole);
        parts.sort_unstable();
        assert_eq!(parts, [0, 0, 4, 6], "no core is divided");
        // Node 1 has one CPU less than its share.
        assert_eq!(take(&set("0-3,4-6"), 7, options), [4, 3, 0, 0]);
    }

    #[test]
    fn choices_are_free_and_split_no_core_without_need() {
        let mut below = random_numbers(7);
        for round in 0..1000 {
            let (sockets, cores) = (1 + below(3), 1 + below(6));
            let topology = machine(sockets, cores, 2);
            let options = CpuOptions {
                full_cores: below(2) == 0,
                distributes: round % 3 == 0,
                by_cache: round % 3 == 1,
                strict_reservation: false,
            };
            let free: CpuSet = topology.all().numbers().filter(|_| below(3) > 0).collect();
            let free = if options.full_cores { topology.whole_cores(&free) } else { free };
            let unit = if options.full_cores { 2 } else { 1 };
            let count = below(sockets * cores * 2 / unit + 1) as usize * unit as usize;
            let Some(taken) = topology.take(&free, count, options) else {
                assert!(free.len() < count);
                continue;
            };
            assert_eq!(taken.len(), count);
            assert!(taken.is_subset(&free), "{taken} of {free}");
            if topology.groups(|p| p.node).iter().any(|node| node.intersection(&free).len() >= count) {
                let nodes = topology.masks(&taken).into_iter().fold(0, |all, node| all | node);
                assert!(nodes.count_ones() <= 1, "{taken} of {free}");
            }
            if options.full_cores {
                assert_eq!(topology.whole_cores(&taken), taken, "{options:?} {free}");
            } else if !options.distributes && !options.by_cache {
                let is_split = |core: &&CpuSet| core.is_subset(&free) && core.intersection(&taken).len() == 1;
                let split = topology.groups(|p| p.core).iter().filter(is_split).count();
                assert!(split <= 1, "{split} free cores are split: {taken} of {free}");
            }
        }
    }
}
