//! Pods with the fields that [`Pod`](crate::Pod) leaves out to save memory, for readers that keep no view.

use crate::pod::{ContainerPort, PodIp};
use crate::{Condition, ObjectMeta, PodPhase, Text};
use jiff::Timestamp;

views! {
    /// A pod, or the template of one.
    pub struct PodDetails: View {
        metadata: ObjectMeta = "metadata",
        spec: Spec = "spec",
        status: Status = "status",
    }

    /// The spec of a pod.
    pub struct Spec {
        node_name: Text = "nodeName",
        host_network: bool = "hostNetwork",
        service_account_name: Text = "serviceAccountName",
        containers: Box<[Container]> = "containers",
        init_containers: Box<[Container]> = "initContainers",
    }

    /// A container or init container.
    pub struct Container {
        name: Text = "name",
        image: Text = "image",
        ports: Box<[ContainerPort]> = "ports",
        restart_policy: Text = "restartPolicy",
    }

    /// The status of a pod.
    pub struct Status {
        phase: PodPhase = "phase",
        reason: Text = "reason",
        message: Text = "message",
        conditions: Box<[Condition]> = "conditions",
        pod_ip: Text = "podIP",
        pod_ips: Box<[PodIp]> = "podIPs",
        init_container_statuses: Box<[ContainerStatus]> = "initContainerStatuses",
        container_statuses: Box<[ContainerStatus]> = "containerStatuses",
    }

    /// The status of a container.
    pub struct ContainerStatus {
        name: Text = "name",
        ready: bool = "ready",
        restart_count: i64 = "restartCount",
        state: State = "state",
        last_state: State = "lastState",
    }

    /// The state of a container. At most one field is present.
    pub struct State {
        waiting: Option<StateDetails> = "waiting",
        running: Option<StateDetails> = "running",
        terminated: Option<StateDetails> = "terminated",
    }

    /// What is known about a state.
    pub struct StateDetails {
        reason: Text = "reason",
        message: Text = "message",
        exit_code: i64 = "exitCode",
        started_at: Option<Timestamp> = "startedAt",
        finished_at: Option<Timestamp> = "finishedAt",
    }
}
