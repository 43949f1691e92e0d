//! Alignment of CPUs, memory and devices on NUMA nodes. Source: kubelet `cm/topologymanager`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

/// NUMA nodes, one bit each.
pub type NodeMask = u64;

/// All NUMA nodes, and resources whose place is unknown.
pub const ANY: NodeMask = NodeMask::MAX;

/// The mask of one NUMA node.
pub fn node_bit(node: u32) -> NodeMask {
    1u64.checked_shl(node).unwrap_or(0)
}

/// The NUMA nodes of a mask.
pub fn nodes(mask: NodeMask) -> impl Iterator<Item = u32> {
    (0..NodeMask::BITS).filter(move |node| mask & node_bit(*node) != 0)
}

/// All combinations of these NUMA nodes.
pub fn combinations(nodes: NodeMask) -> impl Iterator<Item = NodeMask> {
    // Each is a part of the mask, counted down from the whole.
    let parts = std::iter::successors(Some(nodes), move |mask| (*mask != 0).then(|| (mask - 1) & nodes));
    parts.filter(|mask| *mask != 0)
}

/// Whether the node admits containers whose resources are on more NUMA nodes than necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Alignment {
    /// NUMA nodes do not matter.
    #[default]
    None,
    /// It chooses as few NUMA nodes as possible, and admits all containers.
    BestEffort,
    /// It rejects containers unless all their resources are on the same NUMA nodes, and on no more than an empty machine would need.
    Restricted,
    /// It rejects containers that do not fit on one NUMA node.
    SingleNumaNode,
}

impl Alignment {
    /// Its name in settings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::BestEffort => "best-effort",
            Self::Restricted => "restricted",
            Self::SingleNumaNode => "single-numa-node",
        }
    }
}

impl FromStr for Alignment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => Ok(Self::None),
            "best-effort" => Ok(Self::BestEffort),
            "restricted" => Ok(Self::Restricted),
            "single-numa-node" => Ok(Self::SingleNumaNode),
            _ => {
                Err(format!("unknown policy {text:?}; use none, best-effort, restricted or single-numa-node"))
            }
        }
    }
}

/// What is aligned together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Scope {
    /// Each container for itself.
    #[default]
    Container,
    /// All containers of a pod.
    Pod,
}

impl Scope {
    /// Its name in settings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Pod => "pod",
        }
    }
}

impl FromStr for Scope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "container" => Ok(Self::Container),
            "pod" => Ok(Self::Pod),
            _ => Err(format!("unknown scope {text:?}; use container or pod")),
        }
    }
}

/// Where a resource could come from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hints {
    /// The combinations of NUMA nodes that have enough of it.
    pub sufficient: BTreeSet<NodeMask>,
    /// Number of NUMA nodes that would be enough if nothing was in use.
    pub least: u32,
}

impl Hints {
    /// The combinations with as few NUMA nodes as on an empty machine.
    fn preferred(&self) -> BTreeSet<NodeMask> {
        self.sufficient.iter().copied().filter(|mask| mask.count_ones() == self.least).collect()
    }
}

/// What a container needs of items that are on known NUMA nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demand {
    /// How many items. With 0, any NUMA node is as good as another.
    pub count: usize,
    /// The NUMA nodes of all items of the machine.
    pub all: Vec<NodeMask>,
    /// The NUMA nodes of the free items.
    pub free: Vec<NodeMask>,
}

impl Demand {
    /// Where the items could come from on a machine with these NUMA nodes; `None` if it does not matter.
    pub fn hints(&self, machine: NodeMask) -> Option<Hints> {
        let suffices = |items: &[NodeMask], nodes: NodeMask| {
            items.iter().filter(|item| **item & nodes != 0).count() >= self.count
        };
        let least =
            combinations(machine).filter(|nodes| suffices(&self.all, *nodes)).map(NodeMask::count_ones);
        (self.count > 0).then(|| Hints {
            least: least.min().unwrap_or(0),
            sufficient: combinations(machine).filter(|nodes| suffices(&self.free, *nodes)).collect(),
        })
    }
}

/// Distances of pairs of NUMA nodes; empty if they do not matter.
pub type Distances = BTreeMap<(u32, u32), u32>;

/// The sum of the distances between these NUMA nodes.
fn extent(distances: &Distances, mask: NodeMask) -> u64 {
    let pairs = distances.iter().filter(|((a, b), _)| node_bit(*a) & mask != 0 && node_bit(*b) & mask != 0);
    pairs.map(|(_, distance)| u64::from(*distance)).sum()
}

/// The NUMA nodes from which to take all resources, as far as these have them; `None` if the policy rejects the container.
pub fn align(policy: Alignment, distances: &Distances, hints: &[Hints]) -> Option<NodeMask> {
    if policy == Alignment::None || hints.is_empty() {
        return Some(ANY);
    }
    let common = hints.iter().map(Hints::preferred).reduce(|all, one| &all & &one).unwrap_or_default();
    let allowed =
        common.into_iter().filter(|mask| policy != Alignment::SingleNumaNode || mask.count_ones() == 1);
    let best = allowed.min_by_key(|mask| (extent(distances, *mask), *mask));
    match policy {
        Alignment::Restricted | Alignment::SingleNumaNode => best,
        Alignment::None | Alignment::BestEffort => {
            Some(best.or_else(|| compromise(distances, hints)).unwrap_or(ANY))
        }
    }
}

/// The NUMA nodes for resources that do not all prefer the same ones: those that one of them needs and that have at least a part of the
/// others, and about as many as the largest request needs.
fn compromise(distances: &Distances, hints: &[Hints]) -> Option<NodeMask> {
    // A resource of which too little is free anywhere does not matter.
    let possible: Vec<&BTreeSet<NodeMask>> =
        hints.iter().map(|one| &one.sufficient).filter(|masks| !masks.is_empty()).collect();
    let fewest = |masks: &&BTreeSet<NodeMask>| masks.iter().map(|mask| mask.count_ones()).min();
    let needed = possible.iter().filter_map(fewest).max()?;
    // Large combinations come last and include most others.
    let has_part =
        |mask: NodeMask| possible.iter().all(|masks| masks.iter().rev().any(|whole| mask & !*whole == 0));
    let candidates = possible.iter().flat_map(|masks| masks.iter().copied()).filter(|mask| has_part(*mask));
    candidates.min_by_key(|mask| {
        let count = mask.count_ones();
        (count > needed, count.abs_diff(needed), extent(distances, *mask), *mask)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::random_numbers;

    /// Items by NUMA node.
    fn items(by_node: &[usize]) -> Vec<NodeMask> {
        by_node.iter().enumerate().flat_map(|(node, count)| vec![1 << node; *count]).collect()
    }

    fn hints(count: usize, all: &[usize], free: &[usize]) -> Hints {
        let machine = node_bit(all.len() as u32) - 1;
        Demand { count, all: items(all), free: items(free) }.hints(machine).unwrap()
    }

    fn aligned(policy: Alignment, hints: &[Hints]) -> Option<NodeMask> {
        align(policy, &Distances::new(), hints)
    }

    #[test]
    fn processors_and_devices_come_from_the_same_node() {
        let both = [hints(2, &[4, 4], &[4, 4]), hints(1, &[1, 1], &[0, 1])];
        for policy in [Alignment::BestEffort, Alignment::Restricted, Alignment::SingleNumaNode] {
            assert_eq!(aligned(policy, &both), Some(0b10), "{policy:?}");
        }
        assert_eq!(aligned(Alignment::None, &both), Some(ANY));
    }

    #[test]
    fn policies_differ_when_no_node_has_everything() {
        // The free device is on the other node than the free CPUs.
        let apart = [hints(4, &[4, 4], &[4, 1]), hints(1, &[1, 1], &[0, 1])];
        assert_eq!(aligned(Alignment::Restricted, &apart), None);
        assert_eq!(aligned(Alignment::SingleNumaNode, &apart), None);
        assert_eq!(aligned(Alignment::BestEffort, &apart), Some(0b01));
        // Six CPUs need both nodes on an empty machine, too.
        let large = [hints(6, &[4, 4], &[4, 4])];
        assert_eq!(aligned(Alignment::Restricted, &large), Some(0b11));
        assert_eq!(aligned(Alignment::SingleNumaNode, &large), None);
        // Too few are free at all.
        let lacking = [hints(6, &[4, 4], &[1, 1])];
        assert_eq!(aligned(Alignment::Restricted, &lacking), None);
        assert_eq!(aligned(Alignment::BestEffort, &lacking), Some(ANY));
    }

    #[test]
    fn containers_without_demands_are_always_admitted() {
        assert_eq!(Demand::default().hints(0b11), None);
        for policy in [Alignment::Restricted, Alignment::SingleNumaNode] {
            assert_eq!(aligned(policy, &[]), Some(ANY));
        }
    }

    #[test]
    fn close_nodes_are_preferred_if_distances_matter() {
        let five = [hints(5, &[4; 4], &[4; 4])];
        assert_eq!(aligned(Alignment::Restricted, &five), Some(0b0011));
        let distance = |a: u32, b: u32| {
            if a == b {
                10
            } else if a.abs_diff(b) == 2 {
                12
            } else {
                32
            }
        };
        let pairs = (0..4).flat_map(|a| (0..4).map(move |b| ((a, b), distance(a, b))));
        assert_eq!(align(Alignment::Restricted, &pairs.collect(), &five), Some(0b0101));
    }

    #[test]
    fn combinations_leave_out_missing_nodes() {
        let all: BTreeSet<NodeMask> = combinations(0b1001).collect();
        assert_eq!(all, BTreeSet::from([0b0001, 0b1000, 0b1001]));
        assert_eq!(combinations(0).count(), 0);
    }

    #[test]
    fn restricted_containers_get_everything_from_the_chosen_nodes() {
        let mut below = random_numbers(3);
        for _ in 0..500 {
            let hints: Vec<Hints> = (0..2)
                .map(|_| {
                    let all: Vec<usize> = (0..4).map(|_| below(5) as usize).collect();
                    let free: Vec<usize> =
                        all.iter().map(|count| below(*count as u32 + 1) as usize).collect();
                    hints(1 + below(7) as usize, &all, &free)
                })
                .collect();
            let any = aligned(Alignment::BestEffort, &hints).unwrap();
            assert_ne!(any, 0, "{hints:?}");
            let Some(mask) = aligned(Alignment::Restricted, &hints) else { continue };
            assert!(hints.iter().all(|one| one.sufficient.contains(&mask)), "{hints:?} {mask:b}");
            assert_eq!(any, mask, "best effort finds it, too: {hints:?}");
            let single = aligned(Alignment::SingleNumaNode, &hints);
            assert_eq!(single, Some(mask).filter(|mask| mask.count_ones() == 1), "{hints:?}");
        }
    }
}
