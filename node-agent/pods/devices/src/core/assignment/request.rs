//! What containers and pods request for themselves: whole CPUs, devices and memory of certain NUMA nodes.

use super::super::cpus::{CpuPolicy, exclusive};
use super::super::memory::{self, Sizes};
use super::Inventory;
use k8s_openapi::api::core::v1::{Container, PodSpec};
use skep_pods_lifecycle::pod::resources::units;
use skep_pods_lifecycle::pod::rules::is_sidecar;
use std::collections::{BTreeMap, BTreeSet};

/// Numbers of CPUs and devices, and sizes of memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Request {
    /// Number of CPUs.
    pub(super) cpus: usize,
    /// Number of devices by resource.
    pub(super) devices: BTreeMap<String, usize>,
    /// Memory.
    pub(super) memory: Sizes,
}

impl Request {
    /// What a container requests; `resources` are those of device plugins.
    pub(super) fn of(
        inventory: &Inventory,
        resources: &BTreeSet<String>,
        spec: &PodSpec,
        c: &Container,
    ) -> Self {
        Self {
            cpus: if inventory.cpu_policy == CpuPolicy::Static { exclusive(spec, c) } else { 0 },
            devices: device_limits(c, resources),
            memory: if inventory.memory.is_some() { memory::requested(spec, c) } else { Sizes::new() },
        }
    }

    /// The most that the containers of a pod have at a time.
    pub(super) fn of_pod(spec: &PodSpec, of: impl Fn(&Container) -> Self) -> Self {
        let (mut sidecars, mut most) = (Self::default(), Self::default());
        for c in spec.init_containers.iter().flatten() {
            let now = sidecars.clone().plus(of(c));
            if is_sidecar(c) {
                sidecars = now.clone();
            }
            most = most.or(now);
        }
        most.or(spec.containers.iter().map(of).fold(sidecars, Self::plus))
    }

    fn plus(self, other: Self) -> Self {
        self.merged(other, usize::saturating_add, u64::saturating_add)
    }

    fn or(self, other: Self) -> Self {
        self.merged(other, usize::max, u64::max)
    }

    fn merged(mut self, other: Self, counts: fn(usize, usize) -> usize, sizes: fn(u64, u64) -> u64) -> Self {
        self.cpus = counts(self.cpus, other.cpus);
        for (resource, count) in other.devices {
            let own = self.devices.entry(resource).or_default();
            *own = counts(*own, count);
        }
        for (kind, size) in other.memory {
            let own = self.memory.entry(kind).or_default();
            *own = sizes(*own, size);
        }
        self
    }
}

/// The devices that a container requests; limits equal requests.
fn device_limits(c: &Container, resources: &BTreeSet<String>) -> BTreeMap<String, usize> {
    let limits = c.resources.iter().flat_map(|r| r.limits.iter().flatten());
    let devices = limits.filter(|(name, _)| resources.contains(*name));
    let counts =
        devices.filter_map(|(name, amount)| Some((name.clone(), usize::try_from(units(amount)?).ok()?)));
    counts.filter(|(_, count)| *count > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pods_request_what_their_containers_have_at_a_time() {
        let spec: PodSpec = serde_json::from_value(json!({
            "initContainers": [{"name": "5"}, {"name": "2", "restartPolicy": "Always"}, {"name": "4"}],
            "containers": [{"name": "1"}, {"name": "1"}],
        }))
        .unwrap();
        let of = |c: &Container| {
            let count: usize = c.name.parse().unwrap();
            Request {
                cpus: count,
                devices: BTreeMap::from([("x.y/gpu".to_owned(), count)]),
                memory: Sizes::from([("memory".to_owned(), count as u64)]),
            }
        };
        let all = Request::of_pod(&spec, of);
        assert_eq!((all.cpus, all.devices["x.y/gpu"], all.memory["memory"]), (6, 6, 6));
    }
}
