//! What the node has to assign to containers, and by which policies.

use super::super::alignment::{Alignment, Distances, NodeMask, Scope};
use super::super::cpu_topology::CpuTopology;
use super::super::cpus::CpuPolicy;
use super::super::devices::Devices;
use super::super::memory::{AssignedMemory, MEMORY, MemoryTable, Sizes};
use super::super::policy_options::{CpuOptions, TopologyOptions};
use super::AssignmentRecord;
use skep_pods_host::machine::cpu_set::CpuSet;
use std::collections::{BTreeMap, BTreeSet};

/// What the node has to assign, and by which policies.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    /// Its CPUs.
    pub topology: CpuTopology,
    /// Whether containers can have CPUs for themselves.
    pub cpu_policy: CpuPolicy,
    /// How these are chosen.
    pub cpu_options: CpuOptions,
    /// CPUs that no container has for itself.
    pub reserved: CpuSet,
    /// Whether these were chosen for a reserved amount of CPU, which then still counts for what pods can request.
    pub is_chosen: bool,
    /// How the resources of a container are aligned.
    pub alignment: Alignment,
    /// Whether those of a pod are aligned together.
    pub scope: Scope,
    /// More about the alignment.
    pub topology_options: TopologyOptions,
    /// Distances of NUMA nodes, if the closest ones are preferred.
    pub distances: Distances,
    /// Memory of NUMA nodes that containers can have for themselves; `None` if all share it.
    pub memory: Option<MemoryTable>,
    /// Memory that no container can request, of all NUMA nodes together.
    pub reserved_memory: Sizes,
    /// Devices by resource.
    pub devices: BTreeMap<String, Devices>,
    /// Resources whose plugin has ended: the health of their devices is unknown.
    pub ended: BTreeSet<String>,
}

impl Inventory {
    /// Chooses CPUs for the millicores that the system reserves, as the kubelet does, if the policy needs some and none are named.
    pub fn reserve(&mut self, milli: i64) {
        if self.cpu_policy == CpuPolicy::Static && self.reserved.is_empty() {
            let count = usize::try_from(milli).unwrap_or(0).div_ceil(1000);
            self.reserved =
                self.topology.take(&self.topology.all(), count, CpuOptions::default()).unwrap_or_default();
            self.is_chosen = true;
        }
    }

    /// Why the policies cannot be applied to this machine.
    pub fn check(&self) -> Result<(), String> {
        let unknown = self.reserved.difference(&self.topology.all());
        if !unknown.is_empty() {
            let all = self.topology.all();
            return Err(format!("--reserved-cpus names {unknown}, but this machine has the CPUs {all}"));
        }
        if self.cpu_policy == CpuPolicy::Static && self.reserved.is_empty() {
            return Err("--cpu-manager-policy static needs CPUs that all containers share; name them with \
                        --reserved-cpus, such as 0, or reserve an amount with --kube-reserved"
                .into());
        }
        if self.cpu_policy == CpuPolicy::None && self.cpu_options != CpuOptions::default() {
            return Err("--cpu-manager-policy-options needs --cpu-manager-policy static".into());
        }
        if self.memory.is_some() && !self.reserved_memory.contains_key(MEMORY) {
            return Err(
                "--memory-manager-policy Static needs memory for the system; set it with --reserved-memory, \
                        such as 0:memory=1Gi"
                    .into(),
            );
        }
        let (nodes, most) = (self.nodes().count_ones(), self.topology_options.max_nodes);
        if (self.alignment != Alignment::None || self.memory.is_some()) && nodes > most {
            return Err(format!(
                "--topology-manager-policy and --memory-manager-policy support up to {most} NUMA nodes, but this machine has {nodes}; \
                 set max-allowable-numa-nodes in --topology-manager-policy-options (up to 16), or use the policies none and None"
            ));
        }
        Ok(())
    }

    /// The NUMA nodes with CPUs or memory.
    pub(super) fn nodes(&self) -> NodeMask {
        self.topology.nodes() | self.memory.as_ref().map_or(0, MemoryTable::nodes)
    }

    /// CPUs that containers can have for themselves.
    pub fn assignable(&self) -> CpuSet {
        match self.cpu_policy {
            CpuPolicy::None => CpuSet::default(),
            CpuPolicy::Static => self.topology.all().difference(&self.reserved),
        }
    }

    /// CPUs of the containers that have none for themselves.
    pub fn shared(&self, record: &AssignmentRecord) -> CpuSet {
        let left = self.topology.all().difference(&record.in_use().cpus);
        let unreserved = left.difference(&self.reserved);
        // They have to run somewhere.
        if self.cpu_options.strict_reservation && !unreserved.is_empty() { unreserved } else { left }
    }

    /// Adapts what an earlier agent process has assigned to the policies of this one.
    pub fn adopt(&self, record: &mut AssignmentRecord) {
        record.limits_cpus |= self.cpu_policy == CpuPolicy::Static;
        let memory = self.memory.as_ref().map_or(0, MemoryTable::nodes);
        for assigned in record.pods.values_mut().flat_map(BTreeMap::values_mut) {
            if self.cpu_policy == CpuPolicy::None {
                assigned.cpus = CpuSet::default();
            }
            // A container does not start with a NUMA node that is gone.
            if assigned.memory.nodes & !memory != 0 {
                assigned.memory = AssignedMemory::default();
            }
        }
    }
}
