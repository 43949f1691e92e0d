//! CPUs, devices and memory that containers have for themselves: assigned when a pod is admitted, kept on disk, and free again
//! after the pod. The decisions are in [`crate::core::assignment`].

mod cpusets;
mod plugins;

use crate::core::allocated_devices::of_plugins;
use crate::core::assignment::{
    AssignedDevices, Assignment, AssignmentRecord, FORMAT, Inventory, PodAssignments, add, unexpected,
};
use crate::core::cpus::CpuPolicy;
use crate::core::memory::Sizes;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use parking_lot::Mutex;
use plugins::Plugin;
use skep_pods_host::machine::cpu_set::CpuSet;
use skep_pods_lifecycle::pod::admit::{Amounts, Rejection};
use skep_pods_lifecycle::pod::observed::AllocatedDevices;
use skep_pods_lifecycle::pod::sandbox::id;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;

/// Name of the checkpoint in the agent's data directory.
const FILE: &str = "assignments.json";

/// The assignments of all pods; clones share them.
#[derive(Debug, Clone)]
pub struct Assignments(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    file: PathBuf,
    state: Mutex<State>,
    /// Notified when the number of devices changes.
    changed: Notify,
    /// Notified when the health of devices may have changed.
    health: Notify,
}

#[derive(Debug)]
struct State {
    inventory: Inventory,
    record: AssignmentRecord,
    /// The plugin of each resource.
    plugins: BTreeMap<String, Plugin>,
    /// The CPUs to which running containers were limited, by id of the container.
    applied: HashMap<String, CpuSet>,
}

fn read(path: &Path) -> io::Result<AssignmentRecord> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(AssignmentRecord::default()),
        other => other?,
    };
    let record: AssignmentRecord = serde_json::from_slice(&bytes)?;
    if record.format != FORMAT {
        return Err(io::Error::other(format!("unsupported format {}", record.format)));
    }
    Ok(record)
}

impl Assignments {
    /// Reads what the node has to assign, and what it has assigned.
    pub fn read<T>(&self, read: impl FnOnce(&Inventory, &AssignmentRecord) -> T) -> T {
        let state = self.0.state.lock();
        read(&state.inventory, &state.record)
    }

    /// Reads the assignments of earlier agent processes in the data directory.
    pub fn open(data_dir: &Path, inventory: Inventory) -> Self {
        let file = data_dir.join(FILE);
        let mut record = read(&file).unwrap_or_else(|error| {
            tracing::error!(
                path = %file.display(), %error,
                "cannot read which devices, CPUs and memory pods have; new pods may share them until the old pods are deleted"
            );
            AssignmentRecord::default()
        });
        inventory.adopt(&mut record);
        let state = State { inventory, record, plugins: BTreeMap::new(), applied: HashMap::new() };
        Self(Arc::new(Shared {
            file,
            state: Mutex::new(state),
            changed: Notify::new(),
            health: Notify::new(),
        }))
    }

    /// Writes the record to its file.
    pub fn save(&self, record: &AssignmentRecord) {
        if let Err(error) = skep_pods_host::record::write(&self.0.file, record) {
            // The pods keep running; only after a restart the agent would not know what they have.
            tracing::error!(path = %self.0.file.display(), %error, "cannot write devices, CPUs and memory of pods");
        }
    }

    /// Resources of plugins, each with the number of its devices and of the healthy ones. Without a plugin, both are 0.
    pub fn resources(&self) -> Vec<(String, usize, usize)> {
        let state = self.0.state.lock();
        let count = |resource: &String| {
            let devices = state.inventory.devices.get(resource);
            let healthy = devices.iter().flat_map(|all| all.values()).filter(|device| device.healthy).count();
            (resource.clone(), devices.map_or(0, BTreeMap::len), healthy)
        };
        state.record.resources.iter().map(count).collect()
    }

    /// Waits until the number of devices changes.
    pub async fn resources_changed(&self) {
        self.0.changed.notified().await;
    }

    /// Waits until the health of devices may have changed.
    pub async fn health_changed(&self) {
        self.0.health.notified().await;
    }

    /// The devices of a pod's containers with their health.
    pub fn devices(&self, uid: &str) -> AllocatedDevices {
        let state = self.0.state.lock();
        state.record.pods.get(uid).map(|pod| of_plugins(pod, &state.inventory)).unwrap_or_default()
    }

    /// Number of CPUs and sizes of memory that are kept for the system.
    pub fn reserved(&self) -> (usize, Sizes) {
        let state = self.0.state.lock();
        (
            if state.inventory.is_chosen { 0 } else { state.inventory.reserved.len() },
            state.inventory.reserved_memory.clone(),
        )
    }

    /// Raises the allocatable devices to those that pods have.
    pub fn cover(&self, allocatable: &mut Amounts) {
        self.0.state.lock().record.cover(allocatable);
    }

    /// Whether a pod has CPUs for itself.
    pub fn has_cpus(&self, uid: &str) -> bool {
        let state = self.0.state.lock();
        state.record.pods.get(uid).is_some_and(|pod| pod.values().any(|assigned| !assigned.cpus.is_empty()))
    }

    /// Whether a container has CPUs for itself.
    pub fn has_own_cpus(&self, uid: &str, container: &str) -> bool {
        let state = self.0.state.lock();
        let own = state.record.pods.get(uid).and_then(|pod| pod.get(container));
        own.is_some_and(|assigned| !assigned.cpus.is_empty())
    }

    /// Whether a pod has memory of certain NUMA nodes.
    pub fn has_memory(&self, uid: &str) -> bool {
        let state = self.0.state.lock();
        state.record.pods.get(uid).is_some_and(|pod| pod.values().any(|assigned| assigned.memory.nodes != 0))
    }

    /// The uids of pods that have something for themselves.
    pub fn pods(&self) -> Vec<String> {
        self.0.state.lock().record.pods.keys().cloned().collect()
    }

    /// Frees what all other pods than these have.
    pub fn retain(&self, uids: &HashSet<String>) {
        let mut state = self.0.state.lock();
        let before = state.record.pods.len();
        state.record.pods.retain(|uid, _| uids.contains(uid));
        if state.record.pods.len() != before {
            self.save(&state.record);
        }
    }

    /// Frees what a pod has.
    pub fn release(&self, uid: &str) {
        let mut state = self.0.state.lock();
        if state.record.pods.remove(uid).is_some() {
            self.save(&state.record);
        }
    }

    /// Assigns CPUs, devices and memory to the containers of a new pod. Pods are admitted one after the other, so nothing else is
    /// assigned meanwhile.
    pub async fn assign(&self, pod: &Pod) -> Result<(), Rejection> {
        let uid = id(pod).uid;
        self.release(uid);
        let Some(spec) = &pod.spec else { return Ok(()) };
        let mut assigned = PodAssignments::new();
        for c in spec.init_containers.iter().flatten().chain(&spec.containers) {
            let one = self.assign_container(spec, c, &assigned).await?;
            add(spec, &mut assigned, c, one);
        }
        if !assigned.is_empty() {
            let mut state = self.0.state.lock();
            state.record.pods.insert(uid.to_owned(), assigned);
            self.save(&state.record);
        }
        Ok(())
    }

    async fn assign_container(
        &self,
        spec: &PodSpec,
        c: &Container,
        siblings: &PodAssignments,
    ) -> Result<Assignment, Rejection> {
        let plan = {
            let state = self.0.state.lock();
            state.inventory.plan(spec, c, &state.record, siblings)?
        };
        let mut devices = BTreeMap::new();
        for choice in plan.choices {
            let ids = self.choose(&choice).await;
            let settings = self.allocate(&choice.resource, &ids).await.map_err(unexpected)?;
            devices.insert(choice.resource, AssignedDevices { ids, settings });
        }
        Ok(Assignment { cpus: plan.cpus, devices, memory: plan.memory })
    }

    /// What a container has, after the plugins have prepared its devices for the start. Its CPUs are those that it may use, or
    /// none if it may use all.
    pub async fn prepare(&self, pod: &Pod, container: &str) -> Result<Assignment, String> {
        let assigned = {
            let state = self.0.state.lock();
            let own = state.record.pods.get(id(pod).uid).and_then(|pod| pod.get(container));
            let mut assigned = own.cloned().unwrap_or_default();
            if assigned.cpus.is_empty() && state.inventory.cpu_policy == CpuPolicy::Static {
                assigned.cpus = state.inventory.shared(&state.record);
            }
            assigned
        };
        for (resource, devices) in &assigned.devices {
            self.prepare_devices(resource, &devices.ids).await?;
        }
        Ok(assigned)
    }
}

#[cfg(test)]
mod tests;
