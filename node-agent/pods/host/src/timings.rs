//! How long the agent's work takes, under the kubelet's names.

use skep_metrics::{Durations, Exposition};

pub static RELIST: Durations<0> = Durations::new(
    "kubelet_pleg_relist_duration_seconds",
    [],
    "Time to list all pods of the container runtime.",
);
pub static POD_START: Durations<0> = Durations::new(
    "kubelet_pod_start_duration_seconds",
    [],
    "Time from the arrival of a pod on the node until it runs.",
);
pub static POD_WORK: Durations<1> = Durations::new(
    "kubelet_pod_worker_duration_seconds",
    ["operation_type"],
    "Time to create a sandbox (create), pull and start a container (sync), or resize a pod (update).",
);
pub static CGROUPS: Durations<1> = Durations::new(
    "kubelet_cgroup_manager_duration_seconds",
    ["operation_type"],
    "Time to create or destroy the cgroup of a pod.",
);
pub static VOLUMES: Durations<3> = Durations::new(
    "storage_operation_duration_seconds",
    ["operation_name", "status", "volume_plugin"],
    "Time to mount a volume.",
);

/// Appends all of them.
pub fn expose(out: &mut Exposition) {
    [&RELIST, &POD_START].into_iter().for_each(|durations| durations.expose(out));
    [&POD_WORK, &CGROUPS].into_iter().for_each(|durations| durations.expose(out));
    VOLUMES.expose(out);
}
