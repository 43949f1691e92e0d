//! Limits running containers to the CPUs that they may use. Those change when other pods start and end.

use crate::pod::observed::State;
use crate::pod::sandbox::id;
use crate::workers::Pods;
use crate::workers::admission::has_terminated;
use k8s_cri::v1::LinuxContainerResources;
use std::collections::HashSet;

impl Pods {
    /// Frees the CPUs and devices of pods that do not run any more.
    pub(crate) fn free_assignments(&self) {
        let workers = self.workers.lock();
        let is_used = |uid: &String| match workers.get(uid) {
            Some(handle) => {
                let snapshot = handle.snapshot.read();
                // The containers of a deleted pod may still run.
                handle.admitted && !has_terminated(&snapshot) || snapshot.observed.any_running()
            }
            // An earlier agent process has admitted it, and its directory is still there.
            None => self.cx.allocations.get(uid).is_some(),
        };
        let uids = self.cx.assignments.pods().into_iter().filter(is_used).collect();
        drop(workers);
        self.cx.assignments.retain(&uids);
    }

    /// Limits all running containers to their CPUs.
    pub(crate) async fn limit_cpus(&self) {
        let assignments = &self.cx.assignments;
        if !assignments.limits_cpus() {
            return;
        }
        self.free_assignments();
        let (mut running, mut is_complete) = (HashSet::new(), true);
        for pod in self.list() {
            let uid = id(&pod.pod).uid;
            for c in pod.observed.containers.iter().filter(|c| c.state == State::Running) {
                running.insert(c.id.clone());
                let Some(cpus) = assignments.missing_limit(uid, &c.name, &c.id) else { continue };
                let limit = LinuxContainerResources { cpuset_cpus: cpus.to_string(), ..Default::default() };
                match self.cx.rt.update_container(&c.id, limit).await {
                    Ok(()) => assignments.note_limit(&c.id, cpus),
                    Err(error) => {
                        is_complete = false;
                        tracing::warn!(container = %c.id, %cpus, %error, "cannot limit a container to its CPUs");
                    }
                }
            }
        }
        assignments.finish_limits(&running, is_complete);
    }
}
