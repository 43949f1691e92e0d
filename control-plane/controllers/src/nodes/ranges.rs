//! Allocation of pod CIDRs from the cluster CIDRs. Pure: no clock or I/O.

use skep_base::cidr::{self, IpNet};
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

/// A cluster CIDR that is divided into node CIDRs, such as `10.244.0.0/16` into `/24`s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ranges {
    cluster: IpNet,
    node_prefix: u8,
}

/// Maximum number of node CIDRs in a cluster CIDR, as a power of two (`maxSubnets` of upstream's allocator).
const MAX_SUBNETS_BITS: u8 = 16;

impl Ranges {
    /// Parses a cluster CIDR; `None` if it is invalid, smaller than a node CIDR, or has more than 2^16 of them. `masks` are the
    /// prefix lengths of node CIDRs for IPv4 and IPv6.
    pub(super) fn parse(cidr: &str, masks: (u8, u8)) -> Option<Self> {
        let cluster = cidr::parse(cidr)?.trunc();
        let (width, prefix) = (cluster.max_prefix_len(), cluster.prefix_len());
        let node_prefix = if width == 32 { masks.0 } else { masks.1 };
        if prefix == 0
            || prefix > node_prefix
            || node_prefix > width
            || node_prefix - prefix > MAX_SUBNETS_BITS
        {
            return None;
        }
        Some(Ranges { cluster, node_prefix })
    }

    /// Parses a comma-separated list of cluster CIDRs, at most one per family; the first is the default family. The error says what is
    /// valid.
    pub(super) fn parse_all(cidrs: &str, masks: (u8, u8)) -> Result<Vec<Self>, String> {
        let all: Option<Vec<_>> = cidrs.split(',').map(|cidr| Self::parse(cidr.trim(), masks)).collect();
        let families = |all: &[Self]| {
            all.iter().map(|range| range.cluster.max_prefix_len()).collect::<BTreeSet<_>>().len()
        };
        all.filter(|all| families(all) == all.len()).ok_or_else(|| {
            format!(
                "--cluster-cidr {cidrs:?} must be a range such as 10.244.0.0/16, or one of each IP family, and have room for 1 to {} nodes \
                 with /{} (--node-cidr-mask-size-ipv4) or /{} (--node-cidr-mask-size-ipv6) each",
                1u32 << MAX_SUBNETS_BITS,
                masks.0,
                masks.1
            )
        })
    }

    /// Number of host bits in a node CIDR.
    fn host_bits(&self) -> u8 {
        self.cluster.max_prefix_len() - self.node_prefix
    }

    /// Number of node CIDRs.
    fn count(&self) -> usize {
        1 << (self.node_prefix - self.cluster.prefix_len())
    }

    fn range(&self, n: usize) -> String {
        format!("{}/{}", cidr::nth(&self.cluster, (n as u128) << self.host_bits()), self.node_prefix)
    }

    /// Indexes of the node CIDRs that overlap another range, which may have been allocated with another size.
    fn overlapping(&self, other: &str) -> Range<usize> {
        let Some(other) = cidr::parse(other).filter(|other| cidr::overlap(&self.cluster, other)) else {
            return 0..0;
        };
        if other.contains(&self.cluster) {
            return 0..self.count();
        }
        let first = (cidr::offset(&self.cluster, other.network()).unwrap_or(0) >> self.host_bits()) as usize;
        first..first + (1 << self.node_prefix.saturating_sub(other.prefix_len()))
    }
}

/// Checks that nodes can get CIDRs from the cluster CIDRs. `masks` are the prefix lengths of node CIDRs for IPv4 and IPv6.
///
/// # Errors
/// The message says what is valid.
pub fn check_cluster_cidr(cidrs: &str, masks: (u8, u8)) -> Result<(), String> {
    Ranges::parse_all(cidrs, masks).map(drop)
}

/// Node CIDRs of one cluster CIDR, each with the number of nodes that have it. The number can exceed one, because other clients can
/// assign the same range to several nodes.
#[derive(Debug)]
struct Pool {
    ranges: Ranges,
    nodes: Vec<u16>,
    /// All CIDRs before this index are allocated.
    full: usize,
    /// Number of CIDRs that nodes have.
    used: usize,
}

impl Pool {
    /// Marks overlapping CIDRs as used, and returns whether one was used already.
    fn mark_used(&mut self, cidr: &str) -> bool {
        let mut shared = false;
        for nodes in &mut self.nodes[self.ranges.overlapping(cidr)] {
            shared |= *nodes > 0;
            self.used += usize::from(*nodes == 0);
            *nodes = nodes.saturating_add(1);
        }
        shared
    }

    fn release(&mut self, cidr: &str) {
        let overlapping = self.ranges.overlapping(cidr);
        self.full = self.full.min(if overlapping.is_empty() { self.full } else { overlapping.start });
        for nodes in &mut self.nodes[overlapping] {
            self.used -= usize::from(*nodes == 1);
            *nodes = nodes.saturating_sub(1);
        }
    }

    /// The first free CIDR.
    fn free(&mut self) -> Option<String> {
        let free = self.nodes[self.full..].iter().position(|nodes| *nodes == 0);
        self.full = free.map_or(self.nodes.len(), |free| self.full + free);
        free.map(|_| self.ranges.range(self.full))
    }
}

#[derive(Debug)]
struct Node {
    uid: Box<str>,
    ranges: Vec<String>,
    /// Whether the Node object has these ranges, as far as known.
    written: bool,
}

/// How many node CIDRs of a cluster CIDR are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) cluster: IpNet,
    pub(super) used: usize,
    pub(super) free: usize,
}

/// The IP family of which less than a tenth of the node CIDRs is free. A cluster with room for one node is not meant to grow.
pub(super) fn short_family(usage: &[Usage]) -> Option<&'static str> {
    let is_short = |is_ipv4: bool| {
        let of_family = usage.iter().filter(|one| one.cluster.addr().is_ipv4() == is_ipv4);
        let (free, all) = of_family.fold((0, 0), |sum, one| (sum.0 + one.free, sum.1 + one.free + one.used));
        all > 1 && free * 10 < all
    };
    [("IPv4", true), ("IPv6", false)]
        .into_iter()
        .find(|(_, is_ipv4)| is_short(*is_ipv4))
        .map(|(name, _)| name)
}

/// The node CIDRs of all nodes.
#[derive(Debug)]
pub(super) struct Allocator {
    /// The ranges of `--cluster-cidr`, one for each family of the cluster.
    first: Vec<Ranges>,
    /// Those of `first`, then the added ones.
    pools: Vec<Pool>,
    nodes: HashMap<Box<str>, Node>,
}

impl Allocator {
    pub(super) fn new(first: Vec<Ranges>) -> Self {
        let mut allocator = Allocator { first, pools: Vec::new(), nodes: HashMap::new() };
        allocator.set_added(Vec::new());
        allocator
    }

    /// Replaces the added cluster CIDRs, which are used in this order when the first of their family is exhausted.
    pub(super) fn set_added(&mut self, added: Vec<Ranges>) {
        let pool = |ranges: Ranges| {
            let mut pool = Pool { nodes: vec![0; ranges.count()], ranges, full: 0, used: 0 };
            for range in self.nodes.values().flat_map(|node| &node.ranges) {
                pool.mark_used(range);
            }
            pool
        };
        self.pools = self.first.iter().cloned().chain(added).map(pool).collect();
    }

    /// The usage of each cluster CIDR.
    pub(super) fn usage(&self) -> Vec<Usage> {
        let of = |pool: &Pool| Usage {
            cluster: pool.ranges.cluster,
            used: pool.used,
            free: pool.nodes.len() - pool.used,
        };
        self.pools.iter().map(of).collect()
    }

    /// Whether this node is known to have its ranges.
    pub(super) fn has(&self, name: &str, uid: &str) -> bool {
        self.nodes.get(name).is_some_and(|node| node.written && *node.uid == *uid)
    }

    /// Records the ranges of a Node object, and returns whether another node has one of them.
    pub(super) fn record(&mut self, name: &str, uid: &str, ranges: Vec<String>) -> bool {
        self.forget(name);
        let mut shared = false;
        for range in &ranges {
            self.pools.iter_mut().for_each(|pool| shared |= pool.mark_used(range));
        }
        self.nodes.insert(name.into(), Node { uid: uid.into(), ranges, written: true });
        shared
    }

    /// Releases the ranges of a deleted node.
    pub(super) fn forget(&mut self, name: &str) {
        let old = self.nodes.remove(name).map(|node| node.ranges);
        for range in old.iter().flatten() {
            self.pools.iter_mut().for_each(|pool| pool.release(range));
        }
    }

    /// Allocates a range of each family to a node, the same one on each retry until it is [`written`](Self::written). `None` if a
    /// family is exhausted.
    pub(super) fn allocate(&mut self, name: &str, uid: &str) -> Option<Vec<String>> {
        if let Some(node) = self.nodes.get(name).filter(|node| *node.uid == *uid) {
            return Some(node.ranges.clone());
        }
        let free = |first: &Ranges| {
            let family = first.cluster.max_prefix_len();
            self.pools
                .iter_mut()
                .filter(|pool| pool.ranges.cluster.max_prefix_len() == family)
                .find_map(Pool::free)
        };
        let ranges: Vec<String> = self.first.iter().map(free).collect::<Option<_>>()?;
        self.record(name, uid, ranges.clone());
        self.nodes.entry(name.into()).and_modify(|node| node.written = false);
        Some(ranges)
    }

    /// Records that the Node object has the allocated ranges.
    pub(super) fn written(&mut self, name: &str, uid: &str) {
        if let Some(node) = self.nodes.get_mut(name).filter(|node| *node.uid == *uid) {
            node.written = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MASKS: (u8, u8) = (24, 64);

    fn allocator(cidrs: &str) -> Allocator {
        Allocator::new(Ranges::parse_all(cidrs, MASKS).unwrap())
    }

    fn give(allocator: &mut Allocator, name: &str) -> Option<String> {
        allocator.allocate(name, name).map(|ranges| ranges.join(","))
    }

    #[test]
    fn ranges_are_allocated_in_order_and_once() {
        let mut all = allocator("10.244.0.0/16");
        for n in 0..256 {
            assert_eq!(give(&mut all, &n.to_string()).unwrap(), format!("10.244.{n}.0/24"));
        }
        assert_eq!(give(&mut all, "more"), None);
        all.forget("7");
        assert_eq!(give(&mut all, "more").as_deref(), Some("10.244.7.0/24"));
        assert_eq!(give(&mut allocator("10.1.2.0/24"), "a").as_deref(), Some("10.1.2.0/24"));
    }

    #[test]
    fn dual_stack_clusters_allocate_a_range_of_each_family() {
        let mut both = allocator("10.244.0.0/16, fd00:10:244::/56");
        assert_eq!(give(&mut both, "a").unwrap(), "10.244.0.0/24,fd00:10:244::/64");
        assert_eq!(give(&mut both, "b").unwrap(), "10.244.1.0/24,fd00:10:244:1::/64");
        both.record("all", "all", vec!["fd00:10::/32".into()]);
        assert_eq!(give(&mut both, "c"), None, "no range is allocated without the other family's");
        both.forget("all");
        assert_eq!(give(&mut both, "c").unwrap(), "10.244.2.0/24,fd00:10:244:2::/64");
    }

    #[test]
    fn ranges_assigned_by_others_are_not_allocated_whatever_their_size() {
        let mut all = allocator("10.244.0.0/16");
        for (name, range, shared) in [
            ("same", "10.244.0.0/24", false),
            ("larger", "10.244.2.0/23", false),
            ("smaller", "10.244.4.128/25", false),
            ("elsewhere", "10.245.5.0/24", false),
            ("other family", "fd00::/64", false),
            ("twice", "10.244.3.0/24", true),
        ] {
            assert_eq!(all.record(name, name, vec![range.into()]), shared, "{name}");
        }
        assert_eq!(give(&mut all, "a").as_deref(), Some("10.244.1.0/24"));
        assert_eq!(give(&mut all, "b").as_deref(), Some("10.244.5.0/24"));
        all.forget("larger");
        assert_eq!(give(&mut all, "c").as_deref(), Some("10.244.2.0/24"));
        assert_eq!(
            give(&mut all, "d").as_deref(),
            Some("10.244.6.0/24"),
            "10.244.3.0/24 is still used by another node"
        );
        all.record("whole", "whole", vec!["10.0.0.0/8".into()]);
        assert_eq!(give(&mut all, "e"), None);
    }

    #[test]
    fn a_range_belongs_to_a_node_until_its_name_is_reused() {
        let mut all = allocator("10.244.0.0/16");
        let first = all.allocate("a", "1").unwrap();
        assert!(!all.has("a", "1"));
        assert_eq!(all.allocate("a", "1").unwrap(), first, "a retry gets the same range");
        all.written("a", "1");
        assert!(all.has("a", "1") && !all.has("a", "2"));
        assert_eq!(all.allocate("a", "2").unwrap(), ["10.244.1.0/24"]);
        assert_eq!(all.allocate("b", "3").unwrap(), first);
        // Another client assigned a range first.
        all.record("b", "3", vec!["10.244.9.0/24".into()]);
        assert_eq!(all.allocate("c", "4").unwrap(), first);
    }

    #[test]
    fn added_cidrs_are_used_when_the_first_of_their_family_is_exhausted() {
        let added = |all: &[&str]| all.iter().map(|cidr| Ranges::parse(cidr, MASKS).unwrap()).collect();
        let mut both = allocator("10.244.0.0/24,fd00::/63");
        assert_eq!(give(&mut both, "a").unwrap(), "10.244.0.0/24,fd00::/64");
        both.record("earlier", "earlier", vec!["10.1.0.0/24".into()]);
        assert_eq!(give(&mut both, "b"), None);
        both.set_added(added(&["fd01::/56", "10.1.0.0/16"]));
        assert_eq!(give(&mut both, "b").unwrap(), "10.1.1.0/24,fd00:0:0:1::/64");
        assert_eq!(give(&mut both, "c").unwrap(), "10.1.2.0/24,fd01::/64");
        both.forget("a");
        let used: Vec<_> = both.usage().iter().map(|usage| (usage.used, usage.free)).collect();
        assert_eq!(used, [(0, 1), (1, 1), (1, 255), (3, 253)]);
        assert_eq!(give(&mut both, "d").unwrap(), "10.244.0.0/24,fd00::/64");
    }

    #[test]
    fn a_family_is_short_below_a_tenth() {
        let mut both = allocator("10.0.0.0/8,fd00::/56");
        for n in 1..=256 {
            give(&mut both, &n.to_string()).unwrap();
            assert_eq!(short_family(&both.usage()), (n > 230).then_some("IPv6"), "{n}");
        }
        both.set_added(vec![Ranges::parse("fd01::/56", MASKS).unwrap()]);
        assert_eq!(short_family(&both.usage()), None);
        let mut single = allocator("10.244.0.0/24");
        give(&mut single, "a").unwrap();
        assert_eq!(short_family(&single.usage()), None);
    }

    #[test]
    fn invalid_cluster_cidrs_are_rejected() {
        for bad in
            ["", "10.244.0.0", "10.244.0.0/25", "x/16", "fd00::/47", "fd00::/65", "10.0.0.0/0", "10.0.0.0/40"]
        {
            assert_eq!(Ranges::parse(bad, MASKS), None, "{bad}");
        }
        for bad in ["", "10.244.0.0/16,10.245.0.0/16", "10.244.0.0/16,", "10.244.0.0/16,fd00::/48,fd01::/48"]
        {
            assert_eq!(Ranges::parse_all(bad, MASKS).ok(), None, "{bad}");
        }
    }
}
