//! Pods with the fields that [`Pod`](crate::Pod) leaves out to save memory, for readers that keep no view.

use crate::pod::{ContainerPort, PodIp};
use crate::{Condition, ConditionStatus, ObjectMeta, PodPhase, Present, Text, TextMap};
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
        restart_policy: Text = "restartPolicy",
        volumes: Box<[Volume]> = "volumes",
    }

    /// A volume of a pod.
    pub struct Volume {
        name: Text = "name",
        claim_name: Option<Text> = "persistentVolumeClaim" / "claimName",
        ephemeral: Option<Present> = "ephemeral",
        host_path: Option<Text> = "hostPath" / "path",
    }

    /// A container or init container.
    pub struct Container {
        name: Text = "name",
        image: Text = "image",
        ports: Box<[ContainerPort]> = "ports",
        limits: TextMap = "resources" / "limits",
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
        host_ips: Box<[PodIp]> = "hostIPs",
        start_time: Option<Timestamp> = "startTime",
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

impl PodDetails {
    /// The condition of a type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Whether the condition `Ready` is true.
    pub fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == ConditionStatus::True)
    }

    /// Whether the pod has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase, PodPhase::Succeeded | PodPhase::Failed)
    }

    /// Containers and sidecars.
    pub fn long_running(&self) -> impl Iterator<Item = &Container> {
        let sidecars = self.spec.init_containers.iter().filter(|one| one.restart_policy == "Always");
        self.spec.containers.iter().chain(sidecars)
    }

    /// The statuses of the init containers, and then those of the others.
    pub fn container_statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.status.init_container_statuses.iter().chain(&self.status.container_statuses)
    }

    /// Its own addresses: none in the host's network, where they are the node's.
    pub fn own_addresses(&self) -> impl Iterator<Item = &str> {
        self.status.pod_ips.iter().filter(|_| !self.spec.host_network).map(|one| one.ip.as_str())
    }
}

impl ContainerStatus {
    /// The last exit of the container, also if it was restarted since.
    pub fn last_exit(&self) -> Option<&StateDetails> {
        self.state.terminated.as_ref().or(self.last_state.terminated.as_ref())
    }
}
