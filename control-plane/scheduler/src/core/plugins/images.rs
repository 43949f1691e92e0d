//! Preference for nodes that have the pod's images already (`ImageLocality`).

use crate::core::model::Pod;
use crate::core::state::{Cluster, NodeId};

/// Images with a smaller size in total do not count.
const MIN_SIZE: i64 = 23 << 20;
/// Total size for each container from which the score is highest.
const MAX_SIZE_PER_CONTAINER: i64 = 1000 << 20;

/// Scores of 0 to 100 by the size of the pod's images on each node. An image counts less if few nodes have it, so that its pods
/// do not gather there.
pub fn scores(pod: &Pod, cluster: &Cluster, nodes: &[NodeId]) -> Vec<i64> {
    let total = cluster.node_count().max(1) as f64;
    let images = pod.images.iter().filter_map(|image| cluster.image(*image));
    let images: Vec<_> = images.map(|sizes| (sizes, sizes.len() as f64 / total)).collect();
    let most = MAX_SIZE_PER_CONTAINER.saturating_mul(pod.container_count.max(1));
    let score = |node: &NodeId| {
        let present = images.iter().filter_map(|(sizes, share)| Some((sizes.get(node)?, share)));
        let size = present.map(|(size, share)| (*size as f64 * share) as i64).fold(0, i64::saturating_add);
        100 * (size.clamp(MIN_SIZE, most) - MIN_SIZE) / (most - MIN_SIZE)
    };
    nodes.iter().map(score).collect()
}
