//! How much containers may swap out. Source: kubelet `configureContainerSwapResources`.

use super::admit::is_critical;
use super::allocation::Size;
use super::resources::{Qos, qos};
use super::sandbox::Node;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::str::FromStr;

/// The file of a cgroup with the limit in bytes. Cgroups of version 1 have none.
pub const FILE: &str = "memory.swap.max";

/// Which containers may use swap space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwapBehavior {
    /// None.
    NoSwap,
    /// Those of Burstable pods, in proportion to the memory that they request.
    LimitedSwap,
}

impl SwapBehavior {
    /// Name in the kubelet's configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoSwap => "NoSwap",
            Self::LimitedSwap => "LimitedSwap",
        }
    }
}

impl FromStr for SwapBehavior {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "NoSwap" => Ok(Self::NoSwap),
            "LimitedSwap" => Ok(Self::LimitedSwap),
            _ => Err(format!("unknown behavior {text:?}; use NoSwap or LimitedSwap")),
        }
    }
}

/// [`FILE`] and its content for a container; `None` if the node cannot limit swap space.
pub fn limit(pod: &Pod, c: &Container, node: &Node) -> Option<(String, String)> {
    let bytes = match node.settings.swap.filter(|_| node.cgroup_v2)? {
        SwapBehavior::NoSwap => 0,
        SwapBehavior::LimitedSwap => share(pod, c, node),
    };
    Some((FILE.to_owned(), bytes.to_string()))
}

/// Of the node's swap space, the same part as a container requests of the memory.
fn share(pod: &Pod, c: &Container, node: &Node) -> i64 {
    let size = Size::of(c.resources.as_ref());
    let request = if size.memory_request > 0 { size.memory_request } else { size.memory_limit };
    let is_burstable = pod.spec.as_ref().is_some_and(|spec| qos(spec) == Qos::Burstable);
    // A container with equal request and limit shall have all its memory at hand, and so shall a critical pod.
    if !is_burstable || is_critical(pod) || request == size.memory_limit || request > node.memory {
        return 0;
    }
    let bytes = i128::from(request) * i128::from(node.swap) / i128::from(node.memory);
    i64::try_from(bytes).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::settings::PodSettings;
    use serde_json::{Value, json};

    fn limits(swap: Option<SwapBehavior>, spec: Value) -> Vec<Option<String>> {
        let settings = PodSettings { swap, ..PodSettings::default() };
        let node = Node { memory: 1 << 30, swap: 1 << 20, cgroup_v2: true, settings, ..Node::default() };
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let containers = &pod.spec.as_ref().unwrap().containers;
        containers.iter().map(|c| limit(&pod, c, &node).map(|(_, bytes)| bytes)).collect()
    }

    #[test]
    fn swap_space_is_divided_as_the_requested_memory() {
        let container = |request: &str, limit: &str| {
            let (requests, limits) = (json!({"memory": request}), json!({"memory": limit}));
            json!({"name": "c", "resources": {"requests": requests, "limits": limits}})
        };
        let mut spec = json!({"containers": [container("256Mi", "1Gi"), container("1Gi", "1Gi"),
            container("2Gi", "4Gi"), {"name": "c"}]});
        let bytes = |all: [&str; 4]| all.map(|bytes| Some(bytes.to_owned()));
        assert_eq!(limits(Some(SwapBehavior::LimitedSwap), spec.clone()), bytes(["262144", "0", "0", "0"]));
        assert_eq!(limits(Some(SwapBehavior::NoSwap), spec.clone()), bytes(["0"; 4]));
        assert!(limits(None, spec.clone()).iter().all(Option::is_none), "the runtime decides");
        spec["priority"] = json!(2_000_000_000);
        assert_eq!(limits(Some(SwapBehavior::LimitedSwap), spec), bytes(["0"; 4]));
    }
}
