//! CPUs, devices and memory that containers have for themselves: what a container gets beside those that exist, and what the
//! agent keeps on disk. Source: kubelet `cm/cpumanager`, `cm/devicemanager`, `cm/memorymanager`, `cm/topologymanager`.

mod inventory;
mod request;

pub use inventory::Inventory;

use super::alignment::{Alignment, Demand, Hints, NodeMask, Scope, align};
use super::device_plugin::ContainerAllocateResponse;
use super::devices::{Choice, Devices};
use super::memory::AssignedMemory;
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Container, PodSpec};
use request::Request;
use serde::{Deserialize, Serialize};
use skep_pods_host::machine::cpu_set::CpuSet;
use skep_pods_lifecycle::pod::admit::{Amounts, Rejection};
use skep_pods_lifecycle::pod::rules::is_sidecar;
use std::collections::{BTreeMap, BTreeSet};

/// What a container has for itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    /// Its CPUs; without any, it shares those that are left.
    pub cpus: CpuSet,
    /// Its devices by resource.
    pub devices: BTreeMap<String, AssignedDevices>,
    /// Its memory, if that comes from certain NUMA nodes.
    pub memory: AssignedMemory,
}

/// Devices of a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AssignedDevices {
    /// Their ids.
    pub ids: Vec<String>,
    /// What the container needs to use them, from their plugin.
    pub settings: ContainerAllocateResponse,
}

impl Assignment {
    /// Whether the container has nothing for itself.
    pub fn is_empty(&self) -> bool {
        self.cpus.is_empty() && self.devices.is_empty() && self.memory.nodes == 0
    }

    /// Environment variables from the plugins.
    pub fn env(&self) -> impl Iterator<Item = (String, String)> {
        let all = self.devices.values().flat_map(|devices| &devices.settings.envs);
        all.map(|(name, value)| (name.clone(), value.clone()))
    }

    /// Adds everything but the environment variables to the configuration of the container.
    pub fn apply(self, config: &mut cri::ContainerConfig) {
        if let Some(resources) = config.linux.as_mut().and_then(|linux| linux.resources.as_mut()) {
            resources.cpuset_cpus = self.cpus.to_string();
            resources.cpuset_mems = self.memory.list();
        }
        for settings in self.devices.into_values().map(|devices| devices.settings) {
            config.annotations.extend(settings.annotations);
            config.mounts.extend(settings.mounts.into_iter().map(|mount| cri::Mount {
                container_path: mount.container_path,
                host_path: mount.host_path,
                readonly: mount.read_only,
                ..cri::Mount::default()
            }));
            config.devices.extend(settings.devices.into_iter().map(|device| cri::Device {
                container_path: device.container_path,
                host_path: device.host_path,
                permissions: device.permissions,
            }));
            let cdi = settings.cdi_devices.into_iter().map(|device| cri::CdiDevice { name: device.name });
            config.cdi_devices.extend(cdi);
        }
    }
}

/// Assignments of a pod's containers by name.
pub type PodAssignments = BTreeMap<String, Assignment>;

/// Whether this container of a pod ends before those in the spec after it start.
fn ends(spec: &PodSpec, name: &str) -> bool {
    spec.init_containers.iter().flatten().any(|init| init.name == name && !is_sidecar(init))
}

/// Adds what a container of a new pod gets to what those before it have.
pub fn add(spec: &PodSpec, siblings: &mut PodAssignments, c: &Container, one: Assignment) {
    let ended = siblings.iter_mut().filter(|(name, _)| ends(spec, name));
    one.memory.take_over(ended.map(|(_, sibling)| &mut sibling.memory));
    if !one.is_empty() {
        siblings.insert(c.name.clone(), one);
    }
}

/// Current format version of [`AssignmentRecord`].
pub const FORMAT: u32 = 1;

/// Checkpoint of all assignments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AssignmentRecord {
    /// Format version.
    pub format: u32,
    /// Resources that a plugin has ever offered.
    pub resources: BTreeSet<String>,
    /// Whether containers may be limited to some of the CPUs.
    pub limits_cpus: bool,
    /// Assignments by uid of the pod.
    pub pods: BTreeMap<String, PodAssignments>,
}

impl Default for AssignmentRecord {
    fn default() -> Self {
        Self { format: FORMAT, resources: BTreeSet::new(), limits_cpus: false, pods: BTreeMap::new() }
    }
}

/// CPUs and devices in use.
#[derive(Debug, Clone, Default)]
struct Items {
    cpus: CpuSet,
    devices: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> FromIterator<&'a Assignment> for Items {
    fn from_iter<I: IntoIterator<Item = &'a Assignment>>(all: I) -> Self {
        let mut out = Self::default();
        for one in all {
            out.cpus = out.cpus.union(&one.cpus);
            for (resource, devices) in &one.devices {
                out.devices.entry(resource.clone()).or_default().extend(devices.ids.iter().cloned());
            }
        }
        out
    }
}

impl Items {
    fn devices(&self, resource: &str) -> BTreeSet<String> {
        self.devices.get(resource).cloned().unwrap_or_default()
    }
}

impl AssignmentRecord {
    fn in_use(&self) -> Items {
        self.pods.values().flat_map(BTreeMap::values).collect()
    }

    /// Raises the allocatable devices to those that pods have. Otherwise a pod would not be admitted while the Node object is older
    /// than its devices.
    pub fn cover(&self, allocatable: &mut Amounts) {
        for (resource, devices) in self.in_use().devices {
            let count = i64::try_from(devices.len()).unwrap_or(i64::MAX);
            let known = allocatable.entry(resource).or_default();
            *known = count.max(*known);
        }
    }
}

/// What a container gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerPlan {
    /// Its CPUs.
    pub cpus: CpuSet,
    /// Candidates for its devices.
    pub choices: Vec<Choice>,
    /// Its memory.
    pub memory: AssignedMemory,
}

/// The rejection of a pod whose CPUs, devices or memory cannot be assigned.
pub fn unexpected(why: impl std::fmt::Display) -> Rejection {
    Rejection::new("UnexpectedAdmissionError", format!("Allocate failed due to {why}, which is unexpected"))
}

/// What a container of a new pod can choose from.
struct Candidates {
    /// Free CPUs, and those of ended init containers, which come first.
    free: CpuSet,
    inherited: CpuSet,
    choices: Vec<Choice>,
    memory: Option<Hints>,
}

impl Inventory {
    /// Chooses for a container of a new pod. `siblings` are the assignments of the containers before it; the pod is not in `record`.
    pub fn plan(
        &self,
        spec: &PodSpec,
        c: &Container,
        record: &AssignmentRecord,
        siblings: &PodAssignments,
    ) -> Result<ContainerPlan, Rejection> {
        let of = |c: &Container| Request::of(self, &record.resources, spec, c);
        let request = of(c);
        let mut found = self.candidates(spec, &request, record, siblings)?;
        let nodes = match self.scope {
            Scope::Pod if self.alignment != Alignment::None => {
                // The result is the same for all containers: what other pods have does not change meanwhile.
                let all = Request::of_pod(spec, of);
                let for_pod = self.candidates(spec, &all, record, &PodAssignments::new())?;
                self.align(&all, &for_pod)?
            }
            Scope::Pod | Scope::Container => self.align(&request, &found)?,
        };
        let cpus = self.take((&found.inherited, &found.free), request.cpus, nodes)?;
        let none = Devices::new();
        for choice in &mut found.choices {
            choice.narrow(self.devices.get(&choice.resource).unwrap_or(&none), nodes);
        }
        let memory = match (&self.memory, &found.memory) {
            (Some(table), Some(hints)) => {
                let nodes = table.choose(hints, nodes).map_err(unexpected)?;
                AssignedMemory { nodes, sizes: request.memory }
            }
            _ => AssignedMemory::default(),
        };
        Ok(ContainerPlan { cpus, choices: found.choices, memory })
    }

    /// What is free beside other pods and the containers before.
    fn candidates(
        &self,
        spec: &PodSpec,
        request: &Request,
        record: &AssignmentRecord,
        siblings: &PodAssignments,
    ) -> Result<Candidates, Rejection> {
        let others = || record.pods.values().flat_map(BTreeMap::values);
        let used: Items = others().chain(siblings.values()).collect();
        // Init containers end before the next container starts, which takes over what they had.
        let (ended, running): (Vec<_>, Vec<_>) = siblings.iter().partition(|(name, _)| ends(spec, name));
        let items = |all: &[(&String, &Assignment)]| -> Items { all.iter().map(|(_, one)| *one).collect() };
        let (ended_items, running_items) = (items(&ended), items(&running));

        let usable = |cpus: CpuSet| {
            if self.cpu_options.full_cores { self.topology.whole_cores(&cpus) } else { cpus }
        };
        let inherited = usable(ended_items.cpus.difference(&running_items.cpus));
        let free = usable(self.assignable().difference(&used.cpus));
        self.check_cores(request.cpus, free.union(&inherited).len())?;

        let mut choices = Vec::new();
        for (resource, count) in &request.devices {
            let ended = ended_items.devices(resource);
            let ended = ended.difference(&running_items.devices(resource)).cloned().collect();
            let devices = self.devices.get(resource);
            let choice = Choice::new((resource.as_str(), *count), devices, &used.devices(resource), &ended);
            choices.push(choice.map_err(unexpected)?);
        }
        let memory = self.memory.as_ref().and_then(|table| {
            let running = running.iter().map(|(_, one)| *one);
            let used: Vec<_> = others().chain(running).map(|one| &one.memory).collect();
            let ended: Vec<_> = ended.iter().map(|(_, one)| &one.memory).collect();
            table.hints(&request.memory, &used, &ended)
        });
        Ok(Candidates { free, inherited, choices, memory })
    }

    /// Rejects what cannot be assigned in whole cores, if that is required.
    fn check_cores(&self, requested: usize, available: usize) -> Result<(), Rejection> {
        if !self.cpu_options.full_cores || requested == 0 {
            return Ok(());
        }
        let threads = self.topology.threads_per_core();
        let why = if !requested.is_multiple_of(threads) {
            format!("requested {requested} cpus not multiple cpus per core = {threads}")
        } else if requested > available {
            format!(
                "not enough free physical CPUs: available physical CPUs = {available}, requested CPUs = {requested}, \
                 CPUs per core = {threads}"
            )
        } else {
            return Ok(());
        };
        Err(Rejection::new("SMTAlignmentError", format!("SMT Alignment Error: {why}")))
    }

    /// The NUMA nodes for a request.
    fn align(&self, request: &Request, found: &Candidates) -> Result<NodeMask, Rejection> {
        let mut hints = Vec::new();
        if self.alignment != Alignment::None {
            let cpus = Demand {
                count: request.cpus,
                all: self.topology.masks(&self.assignable()),
                free: self.topology.masks(&found.free.union(&found.inherited)),
            };
            let none = Devices::new();
            let devices = found.choices.iter().map(|choice| {
                let devices = self.devices.get(&choice.resource).unwrap_or(&none);
                choice.demand(devices)
            });
            let machine = self.nodes();
            hints.extend(std::iter::once(cpus).chain(devices).filter_map(|demand| demand.hints(machine)));
            hints.extend(found.memory.clone());
        }
        align(self.alignment, &self.distances, &hints).ok_or_else(|| {
            Rejection::new("TopologyAffinityError", "Resources cannot be allocated with Topology locality")
        })
    }

    /// Takes CPUs: inherited ones before free ones, those on the NUMA nodes first.
    fn take(
        &self,
        (inherited, free): (&CpuSet, &CpuSet),
        count: usize,
        nodes: NodeMask,
    ) -> Result<CpuSet, Rejection> {
        let all = inherited.union(free);
        let mut taken = CpuSet::default();
        for pool in [&self.topology.within(inherited, nodes), &self.topology.within(free, nodes), &all] {
            let pool = pool.difference(&taken);
            let part = (count - taken.len()).min(pool.len());
            taken = taken.union(&self.topology.take(&pool, part, self.cpu_options).unwrap_or_default());
        }
        if taken.len() < count {
            let available = all.len();
            return Err(unexpected(format!(
                "not enough cpus available to satisfy request: requested={count}, available={available}"
            )));
        }
        Ok(taken)
    }
}

#[cfg(test)]
mod tests;
