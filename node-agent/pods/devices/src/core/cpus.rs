//! Which containers have CPUs for themselves. Source: kubelet `cm/cpumanager/policy_static.go`.

use k8s_openapi::api::core::v1::{Container, PodSpec};
use skep_pods_lifecycle::pod::allocation::Size;
use skep_pods_lifecycle::pod::resources::{Qos, qos};
use std::str::FromStr;

/// Whether containers can have CPUs for themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CpuPolicy {
    /// All containers share all CPUs.
    #[default]
    None,
    /// Containers of Guaranteed pods that request whole CPUs have them alone.
    Static,
}

impl CpuPolicy {
    /// Its name in settings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Static => "static",
        }
    }
}

impl FromStr for CpuPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => Ok(Self::None),
            "static" => Ok(Self::Static),
            _ => Err(format!("unknown policy {text:?}; use none or static")),
        }
    }
}

/// Whether the containers of a pod can have CPUs and memory for themselves: it has to be Guaranteed. What is requested for the pod
/// as a whole belongs to no container.
pub fn is_assignable(spec: &PodSpec) -> bool {
    let of_pod = spec.resources.iter().flat_map(|r| [&r.limits, &r.requests]).flatten();
    of_pod.flatten().next().is_none() && qos(spec) == Qos::Guaranteed
}

/// How many CPUs a container has for itself: all that it requests, if the number is whole.
pub fn exclusive(spec: &PodSpec, c: &Container) -> usize {
    let milli = Size::of(c.resources.as_ref()).cpu_request;
    if milli % 1000 != 0 || !is_assignable(spec) {
        return 0;
    }
    usize::try_from(milli / 1000).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_pods_host::machine::cpu_set::CpuSet;

    fn set(text: &str) -> CpuSet {
        text.parse().unwrap()
    }

    #[test]
    fn lists_of_processors_are_read_and_written() {
        for text in ["", "0", "0-3", "0-1,3,5-9,64"] {
            assert_eq!(set(text).to_string(), text);
        }
        assert_eq!(set(" 3,1, 2\n").to_string(), "1-3");
        for bad in ["a", "3-1", "1-", "-1", "0-4294967295", "1 2"] {
            assert!(bad.parse::<CpuSet>().unwrap_err().contains("such as 0-1,8"), "{bad}");
        }
        assert_eq!(serde_json::to_value(set("1-2")).unwrap(), json!("1-2"));
        assert!(serde_json::from_value::<CpuSet>(json!("x")).is_err());
    }

    #[test]
    fn only_whole_processors_of_guaranteed_pods_are_exclusive() {
        let exclusive_for = |cpu: &str, memory: serde_json::Value| {
            let resources =
                json!({"limits": {"cpu": cpu, "memory": "1Gi"}, "requests": {"cpu": cpu, "memory": memory}});
            let spec: PodSpec =
                serde_json::from_value(json!({"containers": [{"name": "c", "resources": resources}]}))
                    .unwrap();
            exclusive(&spec, &spec.containers[0])
        };
        assert_eq!(exclusive_for("2", json!("1Gi")), 2);
        assert_eq!(exclusive_for("2000m", json!("1Gi")), 2);
        assert_eq!(exclusive_for("1500m", json!("1Gi")), 0);
        assert_eq!(exclusive_for("2", json!("512Mi")), 0, "the pod is Burstable");
    }

    #[test]
    fn containers_that_share_the_resources_of_their_pod_have_no_processors_for_themselves() {
        let all = json!({"cpu": "2", "memory": "1Gi"});
        let all = json!({"limits": all, "requests": all});
        let mut spec = json!({"containers": [{"name": "c", "resources": all}]});
        let number = |spec: &serde_json::Value| {
            let spec: PodSpec = serde_json::from_value(spec.clone()).unwrap();
            exclusive(&spec, &spec.containers[0])
        };
        assert_eq!(number(&spec), 2);
        spec["resources"] = all;
        assert_eq!(number(&spec), 0);
    }
}
