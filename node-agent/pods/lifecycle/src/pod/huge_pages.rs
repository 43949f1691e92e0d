//! Huge pages: limits of containers, and file systems for `emptyDir`. Source: kubelet `GetHugepageLimitsFromResources`,
//! `emptydir.getPageSizeMountOption`, `emptydir.calculateEmptyDirMemorySize`.

use super::pod_level;
use super::resources::{pod_kernel, units};
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use std::collections::BTreeSet;

/// Prefix of the resources, before the size of a page.
pub(super) const RESOURCE: &str = "hugepages-";

/// Name of the resource with pages of so many KiB, such as `hugepages-2Mi`.
pub fn resource(kib: u64) -> String {
    let (number, unit) = scaled(kib);
    format!("{RESOURCE}{number}{unit}i")
}

/// A number of KiB in the largest unit that divides it.
fn scaled(kib: u64) -> (u64, char) {
    if kib.is_multiple_of(1 << 20) {
        (kib >> 20, 'G')
    } else if kib.is_multiple_of(1 << 10) {
        (kib >> 10, 'M')
    } else {
        (kib, 'K')
    }
}

/// Limits of a container with these resources, for pages of these sizes in KiB. Without a limit, it may use none.
pub fn limits(resources: &ResourceRequirements, sizes: &[u64]) -> Vec<cri::HugepageLimit> {
    let limits = resources.limits.as_ref();
    let limit = |kib: &u64| {
        let amount = limits.and_then(|limits| units(limits.get(&resource(*kib))?)).unwrap_or(0);
        let (number, unit) = scaled(*kib);
        cri::HugepageLimit {
            page_size: format!("{number}{unit}B"),
            limit: u64::try_from(amount).unwrap_or(0),
        }
    };
    sizes.iter().map(limit).collect()
}

/// Limits of a pod as a whole, for pages of these sizes in KiB: what it requests itself, or else its containers together.
pub fn pod_limits(spec: &PodSpec, sizes: &[u64]) -> Vec<cri::HugepageLimit> {
    limits(&ResourceRequirements { limits: pod_level::allocated(spec), ..Default::default() }, sizes)
}

/// Where the files of an `emptyDir` are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// On the node's disk.
    Disk,
    /// In memory.
    Memory,
    /// In huge pages of so many bytes.
    HugePages(i64),
}

/// Reads the `medium` of an `emptyDir`. Without a size, `HugePages` means the pages that the containers request.
pub fn medium(text: &str, spec: &PodSpec) -> Result<Medium, String> {
    let size = match text {
        "" => return Ok(Medium::Disk),
        "Memory" => return Ok(Medium::Memory),
        "HugePages" => {
            let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
            let requests = all.filter_map(|c| c.resources.as_ref()?.requests.as_ref()).flatten();
            let sizes: BTreeSet<&str> =
                requests.filter_map(|(name, _)| name.strip_prefix(RESOURCE)).collect();
            match sizes.first() {
                Some(size) if sizes.len() == 1 => *size,
                _ => {
                    return Err("medium HugePages needs containers that request huge pages of one size; else use a medium \
                                such as HugePages-2Mi"
                        .into());
                }
            }
        }
        _ => text.strip_prefix("HugePages-").unwrap_or_default(),
    };
    let bytes = units(&Quantity(size.to_owned())).filter(|bytes| *bytes > 0);
    let unknown =
        || format!("unknown storage medium {text:?}; use Memory, or huge pages such as HugePages-2Mi");
    bytes.map(Medium::HugePages).ok_or_else(unknown)
}

/// Size of an `emptyDir` in memory: the smallest one of its own limit, the pod's limit for memory, and what the node has for pods.
/// `None` if all are unknown.
pub fn memory_size(own: Option<i64>, spec: &PodSpec, of_node: Option<i64>) -> Option<i64> {
    let limits = [own, Some(pod_kernel(spec).memory), of_node];
    limits.into_iter().flatten().filter(|bytes| *bytes > 0).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn spec(requests: &[&str]) -> PodSpec {
        let container = |name: &&str| {
            let amounts = json!({*name: "4Mi"});
            json!({"name": "c", "resources": {"requests": amounts, "limits": amounts}})
        };
        let containers: Vec<_> = requests.iter().map(container).collect();
        serde_json::from_value(json!({"containers": containers})).unwrap()
    }

    #[test]
    fn containers_without_a_limit_get_no_huge_pages() {
        let spec = spec(&["hugepages-2Mi"]);
        let limits = limits(spec.containers[0].resources.as_ref().unwrap(), &[64, 2048, 1 << 20]);
        let found: Vec<_> = limits.iter().map(|one| (one.page_size.as_str(), one.limit)).collect();
        assert_eq!(found, [("64KB", 0), ("2MB", 4 << 20), ("1GB", 0)]);
    }

    #[test]
    fn pod_may_use_what_its_containers_request_together() {
        let mut spec = spec(&["hugepages-2Mi", "hugepages-2Mi", "memory"]);
        let all = |spec: &PodSpec| {
            let limits = pod_limits(spec, &[2048, 1 << 20]);
            limits.into_iter().map(|one| (one.page_size, one.limit >> 20)).collect::<Vec<_>>()
        };
        assert_eq!(all(&spec), [("2MB".to_owned(), 8), ("1GB".to_owned(), 0)]);
        let own = json!({"memory": "1Gi", "hugepages-2Mi": "6Mi"});
        spec.resources = serde_json::from_value(json!({"requests": own, "limits": own})).unwrap();
        assert_eq!(all(&spec), [("2MB".to_owned(), 6), ("1GB".to_owned(), 0)]);
    }

    #[test]
    fn medium_has_the_size_of_its_name_or_of_the_requests() {
        let one = spec(&["hugepages-2Mi", "memory"]);
        let two = spec(&["hugepages-2Mi", "hugepages-1Gi"]);
        assert_eq!(medium("", &two), Ok(Medium::Disk));
        assert_eq!(medium("Memory", &two), Ok(Medium::Memory));
        assert_eq!(medium("HugePages-1Gi", &one), Ok(Medium::HugePages(1 << 30)));
        assert_eq!(medium("HugePages", &one), Ok(Medium::HugePages(2 << 20)));
        for bad in [medium("HugePages", &two), medium("HugePages", &spec(&["memory"])), medium("Disk", &one)]
        {
            assert!(bad.unwrap_err().contains("such as HugePages-2Mi"));
        }
    }

    #[test]
    fn volume_in_memory_is_no_larger_than_the_memory_of_its_pod() {
        let (pod, node) = (spec(&["memory"]), Some(16 << 20));
        assert_eq!(memory_size(None, &pod, node), Some(4 << 20));
        assert_eq!(memory_size(Some(1 << 20), &pod, node), Some(1 << 20));
        assert_eq!(memory_size(Some(8 << 20), &pod, node), Some(4 << 20));
        let unlimited = spec(&["hugepages-2Mi"]);
        assert_eq!(memory_size(Some(8 << 20), &unlimited, node), Some(8 << 20));
        assert_eq!(memory_size(None, &unlimited, node), node, "it is not half of the machine's memory");
        assert_eq!(memory_size(None, &unlimited, None), None);
    }
}
