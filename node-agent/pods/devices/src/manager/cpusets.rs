//! To which CPUs running containers are limited.

use super::Assignments;
use crate::core::cpus::CpuPolicy;
use skep_pods_host::machine::cpu_set::CpuSet;
use std::collections::HashSet;

impl Assignments {
    /// Whether containers are, or were, limited to some of the CPUs.
    pub fn limits_cpus(&self) -> bool {
        self.0.state.lock().record.limits_cpus
    }

    /// The CPUs to which a running container has to be limited; `None` if it is.
    pub fn missing_limit(&self, uid: &str, name: &str, container_id: &str) -> Option<CpuSet> {
        let state = self.0.state.lock();
        let own = state.record.pods.get(uid).and_then(|pod| pod.get(name)).map(|assigned| &assigned.cpus);
        let own = own.filter(|cpus| !cpus.is_empty()).cloned();
        let wanted = own.unwrap_or_else(|| state.inventory.shared(&state.record));
        (state.applied.get(container_id) != Some(&wanted)).then_some(wanted)
    }

    /// Forgets the limits of ended containers. After a change to the policy `none`, all limits are removed once.
    pub fn finish_limits(&self, running: &HashSet<String>, is_complete: bool) {
        let mut state = self.0.state.lock();
        state.applied.retain(|container_id, _| running.contains(container_id));
        if is_complete && state.inventory.cpu_policy == CpuPolicy::None {
            state.record.limits_cpus = false;
            self.save(&state.record);
        }
    }

    /// Notes that a container was limited to these CPUs.
    pub fn note_limit(&self, container_id: &str, cpus: CpuSet) {
        self.0.state.lock().applied.insert(container_id.to_owned(), cpus);
    }
}
