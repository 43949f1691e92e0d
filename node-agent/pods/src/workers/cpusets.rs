//! Limits running containers to the CPUs that they may use. Those change when other pods start and end.

use crate::workers::Pods;
use crate::workers::admission::has_terminated;
use futures::future::join_all;
use k8s_cri::v1::LinuxContainerResources;
use skep_pods_host::machine::cpu_set::CpuSet;
use skep_pods_lifecycle::pod::observed::State;
use skep_pods_lifecycle::pod::sandbox::id;
use std::collections::HashSet;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Time limit for one container.
const LIMIT: Duration = Duration::from_secs(10);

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

    /// Limits all running containers to their CPUs. That happens in `task`, unless the last one still runs: a shim may hang.
    pub(crate) fn limit_cpus(&self, task: &mut Option<JoinHandle<()>>) {
        if self.cx.assignments.limits_cpus() && task.as_ref().is_none_or(JoinHandle::is_finished) {
            self.free_assignments();
            *task = Some(tokio::spawn(self.clone().apply_limits()));
        }
    }

    async fn apply_limits(self) {
        let (mut running, mut limits) = (HashSet::new(), Vec::new());
        for pod in self.list() {
            for c in pod.observed.containers.iter().filter(|c| c.state == State::Running) {
                running.insert(c.id.clone());
                let cpus = self.cx.assignments.missing_limit(id(&pod.pod).uid, &c.name, &c.id);
                limits.extend(cpus.map(|cpus| self.apply_limit(c.id.clone(), cpus)));
            }
        }
        let are_applied = join_all(limits).await;
        self.cx.assignments.finish_limits(&running, !are_applied.contains(&false));
    }

    /// Returns whether the container was limited.
    async fn apply_limit(&self, container: String, cpus: CpuSet) -> bool {
        let limit = LinuxContainerResources { cpuset_cpus: cpus.to_string(), ..Default::default() };
        let error = match timeout(LIMIT, self.cx.rt.update_container(&container, limit)).await {
            Ok(Ok(())) => {
                self.cx.assignments.note_limit(&container, cpus);
                return true;
            }
            Ok(Err(error)) => error.to_string(),
            Err(late) => late.to_string(),
        };
        tracing::warn!(%container, %cpus, %error, "cannot limit a container to its CPUs");
        false
    }
}
