//! The response of `/stats/summary`. Source: kubelet `apis/stats/v1alpha1/types.go`.

use serde::Serialize;
use serde_json::Value;

/// The usage of a node and its pods.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    pub(super) node: NodeSummary,
    pub(super) pods: Vec<PodSummary>,
}

/// The usage of a node.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeSummary {
    pub(super) node_name: String,
    #[serde(flatten)]
    pub(super) cgroup: CgroupSummary,
    pub(super) swap: Value,
    pub(super) network: Value,
    pub(super) system_containers: Vec<ContainerSummary>,
    pub(super) fs: Space,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) runtime: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rlimit: Option<Value>,
}

/// The usage of a pod.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSummary {
    pub(super) pod_ref: Value,
    #[serde(flatten)]
    pub(super) cgroup: CgroupSummary,
    pub(super) swap: Value,
    pub(super) containers: Vec<ContainerSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) network: Option<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) volume: Vec<VolumeSummary>,
    #[serde(rename = "ephemeral-storage")]
    pub(super) ephemeral_storage: Space,
    #[serde(rename = "process_stats", skip_serializing_if = "Option::is_none")]
    pub(super) process_stats: Option<Value>,
}

/// The usage of a container, or of a part of the system. One that is not measured has only its name.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContainerSummary {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) cgroup: Option<CgroupSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) swap: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rootfs: Option<Space>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) logs: Option<Space>,
}

/// What nodes, pods and containers all have.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CgroupSummary {
    pub(super) start_time: Option<String>,
    pub(super) cpu: Cpu,
    pub(super) memory: Memory,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) io: Option<Value>,
}

/// The usage of CPUs.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cpu {
    pub(super) time: String,
    pub(super) usage_nano_cores: Option<u64>,
    pub(super) usage_core_nano_seconds: u64,
    /// Not in the kubelet's API, whose clients ignore it.
    pub(super) usage_window_nano_seconds: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) psi: Option<Value>,
}

/// The usage of memory.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Memory {
    pub(super) time: String,
    pub(super) usage_bytes: u64,
    pub(super) working_set_bytes: u64,
    pub(super) rss_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) available_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) page_faults: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) major_page_faults: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) psi: Option<Value>,
}

/// The space in a volume.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VolumeSummary {
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pvc_ref: Option<Value>,
    #[serde(flatten)]
    pub(super) space: Space,
}

/// A file system, and what something uses there.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Space {
    pub(super) time: String,
    #[serde(flatten)]
    pub(super) size: Option<Size>,
    pub(super) used_bytes: u64,
    pub(super) inodes_used: u64,
}

/// Size and free space of a file system.
#[derive(Debug, Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Size {
    pub(super) capacity_bytes: u64,
    pub(super) available_bytes: u64,
    pub(super) inodes: u64,
    pub(super) inodes_free: u64,
}

impl Space {
    /// So many bytes and inodes of a file system, whose size may be unknown.
    pub(super) fn used(now: &str, size: Option<Size>, bytes: u64, inodes: u64) -> Self {
        Self { time: now.to_owned(), size, used_bytes: bytes, inodes_used: inodes }
    }

    /// All that is not free in a file system.
    pub(super) fn whole(now: &str, size: Option<Size>) -> Self {
        let Size { capacity_bytes, available_bytes, inodes, inodes_free } = size.unwrap_or_default();
        Self::used(
            now,
            size,
            capacity_bytes.saturating_sub(available_bytes),
            inodes.saturating_sub(inodes_free),
        )
    }
}
