//! The scores of the default profile by resources and images.

use super::Cluster;
use crate::core::model::{ImageId, Node, Pod};
use crate::core::state::NodeInfo;

/// Resources that are scored, with equal weight.
const SCORED: &[&str] = &["cpu", "memory"];

/// Prefers nodes with more free resources (`LeastAllocated`).
pub(super) fn least_allocated(pod: &Pod, node: &Node, info: &NodeInfo) -> i64 {
    let part = |name: &&str| {
        let capacity = node.allocatable.get(name);
        let requested = info.scored.get(name) + pod.scored.get(name);
        if capacity <= 0 || requested > capacity { 0 } else { (capacity - requested) * 100 / capacity }
    };
    SCORED.iter().map(part).sum::<i64>() / SCORED.len() as i64
}

/// Prefers nodes on which the pod evens out the use of cpu and memory (`BalancedAllocation`).
pub(super) fn balanced(pod: &Pod, node: &Node, info: &NodeInfo) -> i64 {
    if SCORED.iter().all(|name| pod.request.get(name) == 0) {
        return 0; // upstream skips pods without requests too
    }
    let balance = |with: bool| -> i64 {
        let share = |name: &&str| {
            let capacity = node.allocatable.get(name) as f64;
            let requested = info.requested.get(name) + if with { pod.request.get(name) } else { 0 };
            if capacity <= 0.0 { 0.0 } else { (requested as f64 / capacity).min(1.0) }
        };
        let shares: Vec<f64> = SCORED.iter().map(share).collect();
        let spread =
            shares.iter().copied().fold(f64::MIN, f64::max) - shares.iter().copied().fold(f64::MAX, f64::min);
        ((1.0 - spread.max(0.0) / 2.0) * 100.0) as i64
    };
    50 + (50 + balance(true) - balance(false)) / 2
}

/// Images with a smaller size in total do not count.
const MIN_SIZE: i64 = 23 << 20;
/// Total size for each container from which the score is highest.
const MAX_SIZE_PER_CONTAINER: i64 = 1000 << 20;

/// Scores of 0 to 100 by the size of the pod's images on each node. An image counts less if few nodes have it, so that its pods
/// do not gather there.
pub(super) fn images(pod: &Pod, cluster: &Cluster, nodes: &[&Node]) -> Vec<i64> {
    let total = cluster.nodes.len().max(1) as f64;
    let share = |image: &ImageId| (*image, cluster.nodes_with_image(*image) as f64 / total);
    let images: Vec<(ImageId, f64)> = pod.images.iter().map(share).collect();
    let most = MAX_SIZE_PER_CONTAINER.saturating_mul(pod.container_count.max(1));
    let score = |node: &&Node| {
        let present = images.iter().filter_map(|(image, share)| Some((node.images.get(image)?, share)));
        let size = present.map(|(size, share)| (*size as f64 * share) as i64).fold(0, i64::saturating_add);
        100 * (size.clamp(MIN_SIZE, most) - MIN_SIZE) / (most - MIN_SIZE)
    };
    nodes.iter().map(score).collect()
}
