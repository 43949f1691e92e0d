//! Resources allocated to a pod. They stay allocated, whatever the pod's spec requests, until the node accepts
//! a resize. Source: kubelet `allocation`, KEP-1287.

use super::resources::{CgroupSettings, PERIOD_US, milli, pod_kernel, quota, shares, shares_milli, units};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};
use skep_object::quantity::QuantityFormat;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Resources of a container that can be resized: millicores and bytes; 0 if not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Size {
    /// CPU request in millicores.
    pub cpu_request: i64,
    /// CPU limit in millicores.
    pub cpu_limit: i64,
    /// Memory request in bytes.
    pub memory_request: i64,
    /// Memory limit in bytes.
    pub memory_limit: i64,
}

type List = BTreeMap<String, Quantity>;

impl Size {
    /// Reads a container's resources.
    pub fn of(r: Option<&ResourceRequirements>) -> Self {
        let (requests, limits) = (r.and_then(|r| r.requests.as_ref()), r.and_then(|r| r.limits.as_ref()));
        let cpu = |l: Option<&List>| l?.get("cpu").and_then(milli);
        let memory = |l: Option<&List>| l?.get("memory").and_then(units);
        Self {
            cpu_request: cpu(requests).unwrap_or(0),
            cpu_limit: cpu(limits).unwrap_or(0),
            memory_request: memory(requests).unwrap_or(0),
            memory_limit: memory(limits).unwrap_or(0),
        }
    }

    /// Cgroup settings for these resources.
    pub fn kernel(self) -> CgroupSettings {
        let request = if self.cpu_request > 0 { self.cpu_request } else { self.cpu_limit };
        CgroupSettings {
            shares: shares(request),
            quota: quota(self.cpu_limit),
            period: PERIOD_US,
            memory: self.memory_limit,
        }
    }
}

/// Resources allocated to a pod and its containers.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Allocated {
    /// Of containers and init containers, by name.
    pub containers: BTreeMap<String, ResourceRequirements>,
    /// Pod-level resources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<ResourceRequirements>,
}

/// Containers that can be resized.
pub fn resizable(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers.iter().flatten().chain(&spec.containers)
}

fn same_list(a: Option<&List>, b: Option<&List>) -> bool {
    let empty = List::new();
    let (a, b) = (a.unwrap_or(&empty), b.unwrap_or(&empty));
    let read = |q: &Quantity| skep_object::Quantity::parse(&q.0).ok();
    a.len() == b.len()
        && a.iter()
            .all(|(k, x)| b.get(k).is_some_and(|y| x == y || (read(x).is_some() && read(x) == read(y))))
}

fn same(a: Option<&ResourceRequirements>, b: Option<&ResourceRequirements>) -> bool {
    same_list(a.and_then(|r| r.requests.as_ref()), b.and_then(|r| r.requests.as_ref()))
        && same_list(a.and_then(|r| r.limits.as_ref()), b.and_then(|r| r.limits.as_ref()))
}

impl Allocated {
    /// The resources that a spec requests.
    pub fn of(spec: &PodSpec) -> Self {
        let all = resizable(spec).map(|c| (c.name.clone(), c.resources.clone().unwrap_or_default()));
        Self { containers: all.collect(), pod: spec.resources.clone() }
    }

    /// Whether a spec requests exactly these resources.
    pub fn is(&self, spec: &PodSpec) -> bool {
        same(self.pod.as_ref(), spec.resources.as_ref())
            && resizable(spec)
                .all(|c| self.containers.get(&c.name).is_none_or(|g| same(Some(g), c.resources.as_ref())))
    }

    /// The pod with its allocated resources; the same object if it requests exactly these.
    pub fn overlay(&self, pod: &Arc<Pod>) -> Arc<Pod> {
        let Some(spec) = pod.spec.as_ref().filter(|s| !self.is(s)) else { return pod.clone() };
        let mut spec = spec.clone();
        if !same(self.pod.as_ref(), spec.resources.as_ref()) {
            spec.resources.clone_from(&self.pod);
        }
        for c in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
            if let Some(g) = self.containers.get(&c.name).filter(|g| !same(Some(g), c.resources.as_ref())) {
                c.resources = Some(g.clone());
            }
        }
        Arc::new(Pod { metadata: pod.metadata.clone(), spec: Some(spec), status: pod.status.clone() })
    }
}

/// Corrects the allocated resources of a running container by those that the runtime reports. Where it reports
/// none, `before` applies, the resources in the last status.
pub fn correct(
    mut resources: ResourceRequirements,
    reported: CgroupSettings,
    actuated: Option<Size>,
    before: &ResourceRequirements,
) -> ResourceRequirements {
    // Unknown values keep the last reported ones.
    let keep = |to: &mut List, earlier: Option<&List>, name: &str| {
        if let (Some(to), Some(q)) = (to.get_mut(name), earlier.and_then(|e| e.get(name))) {
            to.clone_from(q);
        }
    };
    let cpu = |to: &mut List, has: i64, least: i64, earlier: Option<&List>| {
        if has <= 0 {
            keep(to, earlier, "cpu");
        } else if let Some(q) = to.get_mut("cpu") {
            let allocated = milli(q).unwrap_or(0);
            // The kernel does not distinguish amounts up to the minimum.
            if has != allocated && (has > least || allocated > least) {
                q.0 = skep_object::Quantity::from_milli(has).to_string();
            }
        }
    };
    let memory = |to: &mut List, has: i64, earlier: Option<&List>| {
        if has <= 0 {
            keep(to, earlier, "memory");
        } else if let Some(q) = to.get_mut("memory").filter(|q| units(q) != Some(has)) {
            q.0 = skep_object::Quantity::new(has, QuantityFormat::BinarySi).to_string();
        }
    };
    if let Some(to) = &mut resources.limits {
        cpu(to, reported.quota_milli(), 10, before.limits.as_ref());
        memory(to, reported.memory, before.limits.as_ref());
    }
    if let Some(to) = &mut resources.requests {
        cpu(to, shares_milli(reported.shares), 2, before.requests.as_ref());
        // The runtime does not report memory requests; use the value last applied.
        memory(to, actuated.map_or(0, |t| t.memory_request), before.requests.as_ref());
    }
    resources
}

/// Resources last applied ("actuated") by the container runtime and the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Actuated {
    /// Of each container, by name.
    pub containers: BTreeMap<String, Size>,
    /// Of the pod's cgroup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cgroup: Option<CgroupSettings>,
}

/// Checkpoint of an admitted pod.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodRecord {
    /// Format version.
    pub format: u32,
    /// Allocated resources.
    #[serde(rename = "given")]
    pub allocated: Allocated,
    /// Actuated resources.
    #[serde(rename = "told")]
    pub actuated: Actuated,
}

/// Current format version.
pub const FORMAT: u32 = 1;

impl PodRecord {
    /// Record of a newly admitted pod.
    pub fn new(spec: &PodSpec) -> Self {
        Self { format: FORMAT, allocated: Allocated::of(spec), actuated: Actuated::default() }
    }

    /// Record of a pod that already runs without one: its spec counts as allocated and actuated.
    pub fn adopt(spec: &PodSpec) -> Self {
        let sizes = resizable(spec).map(|c| (c.name.clone(), Size::of(c.resources.as_ref())));
        let actuated = Actuated { containers: sizes.collect(), cgroup: Some(pod_kernel(spec)) };
        Self { actuated, ..Self::new(spec) }
    }
}
